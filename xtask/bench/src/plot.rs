//! SVG plots of the scaling curves.

use std::path::Path;

use plotters::prelude::*;

use crate::case::Curve;
use crate::report::Line;
use crate::role::text;

const SIZE: (u32, u32) = (900, 500);

/// Writes `NAME.svg` into the directory `into` for each curve with at least two points.
pub(crate) fn curves(lines: &[Line], into: &Path) -> Result<(), String> {
    for curve in Curve::ALL {
        let points: Vec<&Line> = lines.iter().filter(|line| line.case.curve == Some(curve)).collect();
        if points.len() > 1 {
            let file = into.join(format!("{}.svg", curve.name()));
            draw(curve, &points, &file).map_err(|error| format!("{}: {error}", file.display()))?;
        }
    }
    Ok(())
}

fn draw(curve: Curve, lines: &[&Line], file: &Path) -> Result<(), String> {
    let points = |rate: &dyn Fn(&Line) -> Option<f64>| -> Vec<(f64, f64)> {
        lines.iter().filter_map(|line| Some((line.case.at() as f64, rate(line)? / 1e3))).collect()
    };
    let series = [
        ("Macula", BLUE, points(&|line| Some(line.ours.rate))),
        ("raw QUIC", RED, points(&|line| Some(line.raw?.rate))),
    ];
    let all = || series.iter().flat_map(|(_, _, points)| points.iter().copied());
    let left = all().map(|at| at.0).fold(f64::MAX, f64::min);
    let right = all().map(|at| at.0).fold(1.0, f64::max);
    let bottom = all().map(|at| at.1).fold(f64::MAX, f64::min) / 2.0;
    let top = all().map(|at| at.1).fold(1.0, f64::max) * 2.0;
    let area = SVGBackend::new(file, SIZE).into_drawing_area();
    area.fill(&WHITE).map_err(text)?;
    let mut chart = ChartBuilder::on(&area)
        .caption(format!("Deliveries over {}", curve.name()), ("sans-serif", 22))
        .margin(16)
        .x_label_area_size(40)
        .y_label_area_size(70)
        .build_cartesian_2d((left..right).log_scale(), (bottom..top).log_scale())
        .map_err(text)?;
    let mut mesh = chart.configure_mesh();
    let of = if curve == Curve::Payload { "bytes" } else { curve.name() };
    mesh.x_desc(of).y_desc("thousands a second").light_line_style(TRANSPARENT).draw().map_err(text)?;
    for (name, color, points) in series {
        let drawn =
            chart.draw_series(LineSeries::new(points, color.stroke_width(2)).point_size(3)).map_err(text)?;
        drawn.label(name).legend(move |(x, y)| PathElement::new([(x, y), (x + 20, y)], color));
    }
    chart
        .configure_series_labels()
        .position(SeriesLabelPosition::UpperRight)
        .border_style(BLACK)
        .draw()
        .map_err(text)?;
    area.present().map_err(text)
}

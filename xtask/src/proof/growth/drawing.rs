//! SVG bar chart of cost growth relative to workload growth.

use super::{EXCESS_MAX, Measured};

const WIDTH: f64 = 820.0;

/// Position of the first bar.
const LEFT: f64 = 200.0;
const TOP: f64 = 92.0;

const ROW_HEIGHT: f64 = 46.0;
const BAR_HEIGHT: f64 = 15.0;

/// Length of a bar whose cost grows in proportion to the workload.
const UNIT: f64 = 220.0;

/// Maximum bar length. The label of a truncated bar still shows the full value.
const BAR_MAX: f64 = UNIT * EXCESS_MAX * 1.2;

const SERIES: [(&str, &str); 2] = [("CPU time", "#2a6fb0"), ("memory", "#e39a2d")];

pub(super) fn svg(all: &[Measured]) -> String {
    let bottom = TOP + ROW_HEIGHT * all.len() as f64;
    let height = bottom + 16.0;
    let mut parts = vec![
        format!(
            r##"<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}" font-family="sans-serif" font-size="13" fill="#222">"##
        ),
        bar(0.0, 0.0, WIDTH, height, "white"),
        text(16.0, 28.0, r#"font-size="17" font-weight="bold""#, "What ten times the size costs"),
        text(
            16.0,
            48.0,
            r##"fill="#666""##,
            "Bars: growth of the cost, relative to the growth of the job. Labels: growth of the cost.",
        ),
    ];
    for (x, (name, colour)) in [WIDTH - 200.0, WIDTH - 100.0].into_iter().zip(SERIES) {
        parts.extend([bar(x, 17.0, 12.0, 12.0, colour), text(x + 18.0, 28.0, "", name)]);
    }
    for (excess, name, colour) in [(1.0, "as fast as the job", "#888"), (EXCESS_MAX, "limit", "#c0392b")] {
        let x = LEFT + UNIT * excess;
        parts.push(format!(
            r#"<path d="M{x} {} V{bottom}" stroke="{colour}" stroke-dasharray="4 3"/>"#,
            TOP - 10.0
        ));
        parts.push(text(x, TOP - 16.0, &format!(r#"text-anchor="middle" fill="{colour}""#), name));
    }
    for (at, measured) in all.iter().enumerate() {
        parts.extend(row(TOP + ROW_HEIGHT * at as f64, measured));
    }
    parts.join("\n") + "\n</svg>\n"
}

fn row(y: f64, measured: &Measured) -> Vec<String> {
    let size = measured.size;
    let sizes = format!("{} → {}, job × {}", size.usual, size.usual * 10, size.job_growth);
    let mut parts = vec![
        text(LEFT - 10.0, y + 13.0, r#"text-anchor="end""#, size.name),
        text(LEFT - 10.0, y + 28.0, r##"text-anchor="end" font-size="11" fill="#666""##, &sizes),
    ];
    for ((y, growth), (_, colour)) in [y, y + BAR_HEIGHT + 2.0].into_iter().zip(measured.growth()).zip(SERIES)
    {
        let length = (UNIT * growth / size.job_growth).min(BAR_MAX);
        // A white outline keeps the label readable where it crosses a line.
        let outline = r#"font-size="12" stroke="white" stroke-width="4" paint-order="stroke""#;
        parts.push(bar(LEFT, y, length, BAR_HEIGHT, colour));
        parts.push(text(LEFT + length + 6.0, y + 12.0, outline, &format!("× {growth:.1}")));
    }
    parts
}

fn bar(x: f64, y: f64, width: f64, height: f64, colour: &str) -> String {
    format!(r#"<rect x="{x}" y="{y}" width="{width:.0}" height="{height}" fill="{colour}"/>"#)
}

fn text(x: f64, y: f64, attributes: &str, words: &str) -> String {
    format!(r#"<text x="{x:.0}" y="{y}" {attributes}>{words}</text>"#)
}

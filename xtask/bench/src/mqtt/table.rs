//! Per-broker medians and their ratios to Macula.

use std::fmt;

use crate::report::{median, short};

/// One measurement from one run.
#[derive(Clone, Copy)]
pub(super) struct Figure {
    /// Label, including the unit.
    pub(super) what: &'static str,
    pub(super) value: f64,
}

/// A measurement and the broker it belongs to.
pub(super) struct Sample {
    pub(super) broker: &'static str,
    pub(super) figure: Figure,
}

/// The median of one measurement for each broker, with Macula first.
pub(super) struct Row {
    case: String,
    what: &'static str,
    medians: Vec<(&'static str, f64)>,
}

impl Row {
    /// Builds one row per distinct label in `samples`.
    pub(super) fn all(case: &str, samples: &[Sample]) -> Vec<Self> {
        let mut labels: Vec<&'static str> = Vec::new();
        for Sample { figure, .. } in samples {
            if !labels.contains(&figure.what) {
                labels.push(figure.what);
            }
        }
        labels.into_iter().map(|what| Self::of(case, what, samples)).collect()
    }

    fn of(case: &str, what: &'static str, samples: &[Sample]) -> Self {
        let mut brokers: Vec<(&'static str, Vec<f64>)> = Vec::new();
        for Sample { broker, figure } in samples.iter().filter(|sample| sample.figure.what == what) {
            match brokers.iter_mut().find(|(name, _)| name == broker) {
                Some((_, values)) => values.push(figure.value),
                None => brokers.push((broker, vec![figure.value])),
            }
        }
        let medians = brokers.into_iter().map(|(broker, values)| (broker, median(values))).collect();
        Self { case: case.into(), what, medians }
    }
}

/// Formats a row as `messages a second: macula 250000, mosquitto 120000 (2.08 times)`.
impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: ", self.what)?;
        for (at, (broker, value)) in self.medians.iter().enumerate() {
            match at {
                0 => write!(f, "{broker} {}", short(*value))?,
                _ => write!(f, ", {broker} {} ({:.2} times)", short(*value), self.medians[0].1 / value)?,
            }
        }
        Ok(())
    }
}

/// Formats the rows as lines, each prefixed with its case.
pub(super) fn of(rows: &[Row]) -> String {
    rows.iter().map(|row| format!("{}, {row}\n", row.case)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn medians_are_compared_with_the_first_broker() {
        let sample = |broker, value| Sample { broker, figure: Figure { what: "messages a second", value } };
        let samples =
            [("macula", 1.0), ("other", 100.0), ("macula", 300.0), ("other", 50.0), ("macula", 200.0)];
        let samples = samples.map(|(broker, value)| sample(broker, value));
        let rows = Row::all("QoS 0", &samples);
        assert_eq!(of(&rows), "QoS 0, messages a second: macula 200, other 75.0 (2.67 times)\n");
    }
}

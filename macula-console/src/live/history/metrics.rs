//! Parses the metrics text format and derives chart values from it.

use std::collections::BTreeMap;
use std::time::Duration;

/// The quantiles charted for histograms.
const QUANTILES: [(&str, f64); 2] = [("p50", 0.5), ("p99", 0.99)];

/// One sample of all metrics.
#[derive(Default)]
pub(super) struct Metrics {
    pub(super) by_name: BTreeMap<String, Metric>,
}

/// A metric family. Its name excludes suffixes such as `_total`.
#[derive(Default)]
pub(super) struct Metric {
    pub(super) help: String,
    /// `counter`, `gauge`, `histogram`, …
    pub(super) kind: String,
    /// Counter or gauge values, keyed by label text.
    values: BTreeMap<String, f64>,
    /// Histogram buckets as (upper bound, cumulative count), keyed by label text.
    buckets: BTreeMap<String, Vec<(f64, f64)>>,
}

impl Metric {
    /// Returns the number of series in the metric's chart.
    pub(super) fn lines(&self) -> usize {
        self.values.len() + self.buckets.len() * QUANTILES.len()
    }
}

impl Metrics {
    /// Parses the node's own metrics output, skipping unrecognized lines.
    pub(super) fn read(text: &str) -> Self {
        let mut metrics = Self::default();
        for line in text.lines() {
            // `None` means that the line was not recognized.
            let _ = match line.strip_prefix("# ") {
                Some(about) => metrics.read_about(about),
                None => metrics.read_sample(line),
            };
        }
        metrics
    }

    fn read_about(&mut self, about: &str) -> Option<()> {
        let (what, about) = about.split_once(' ')?;
        let (name, about) = about.split_once(' ').unwrap_or((about, ""));
        let metric = self.by_name.entry(name.to_owned()).or_default();
        match what {
            "HELP" => about.trim_end_matches('.').clone_into(&mut metric.help),
            "TYPE" => about.clone_into(&mut metric.kind),
            _ => {}
        }
        Some(())
    }

    fn read_sample(&mut self, line: &str) -> Option<()> {
        let (series, value) = line.rsplit_once(' ')?;
        let value = value.parse().ok()?;
        let (name, labels) = match series.split_once('{') {
            Some((name, labels)) => (name, labels.strip_suffix('}')?),
            None => (series, ""),
        };
        if let Some(metric) = name.strip_suffix("_bucket").and_then(|name| self.by_name.get_mut(name)) {
            let (labels, bound) = without_bound(labels)?;
            metric.buckets.entry(labels).or_default().push((bound, value));
            return Some(());
        }
        let metric = self.by_name.get_mut(name.strip_suffix("_total").unwrap_or(name))?;
        metric.values.insert(labels.to_owned(), value);
        Some(())
    }
}

/// Splits the `le` label from the other labels. The search is safe because quotes inside label values are
/// escaped.
fn without_bound(labels: &str) -> Option<(String, f64)> {
    let at = if labels.starts_with("le=\"") { 0 } else { labels.find(",le=\"")? + 1 };
    let (bound, after) = labels[at + "le=\"".len()..].split_once('"')?;
    let bound = if bound == "+Inf" { f64::INFINITY } else { bound.parse().ok()? };
    let others = format!("{}{after}", labels[..at].trim_end_matches(','));
    Some((others.trim_start_matches(',').to_owned(), bound))
}

/// Returns the chart value of each series, keyed by name and labels.
///
/// Gauges give their value, counters their rate per second, and histograms the quantiles of the observations
/// since `before`. Unknown values are NaN.
pub(super) fn levels(
    before: Option<&Metrics>,
    after: &Metrics,
    passed: Duration,
) -> BTreeMap<(String, String), f32> {
    let mut levels = BTreeMap::new();
    for (name, metric) in &after.by_name {
        let before = before.and_then(|before| before.by_name.get(name));
        for (labels, value) in &metric.values {
            let level = match &*metric.kind {
                // A new series starts at zero, provided that the metric was sampled before.
                "counter" => before.map_or(f64::NAN, |before| {
                    (value - before.values.get(labels).unwrap_or(&0.0)) / passed.as_secs_f64()
                }),
                _ => *value,
            };
            levels.insert((name.clone(), labels.clone()), level as f32);
        }
        for (labels, buckets) in &metric.buckets {
            let before = before.and_then(|before| before.buckets.get(labels));
            for (quantile, share) in QUANTILES {
                let line =
                    if labels.is_empty() { quantile.to_owned() } else { format!("{labels},{quantile}") };
                let level = quantile_of(before.map_or(&[], Vec::as_slice), buckets, share);
                levels.insert((name.clone(), line), level.unwrap_or(f64::NAN) as f32);
            }
        }
    }
    levels
}

/// Estimates a quantile of the observations between two samples by interpolating within a bucket. Returns
/// `None` if there were none.
fn quantile_of(before: &[(f64, f64)], after: &[(f64, f64)], share: f64) -> Option<f64> {
    let added = |at: usize| after[at].1 - before.get(at).map_or(0.0, |(_, count)| *count);
    let all = added(after.len().checked_sub(1)?);
    let rank = all * share;
    let at = (0..after.len()).find(|at| all > 0.0 && added(*at) >= rank)?;
    let (low, below) = if at == 0 { (0.0, 0.0) } else { (after[at - 1].0, added(at - 1)) };
    let high = after[at].0;
    if high.is_infinite() {
        return Some(low);
    }
    Some(low + (high - low) * (rank - below) / (added(at) - below).max(f64::MIN_POSITIVE))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "# HELP call_seconds Duration of calls.
# TYPE call_seconds histogram
# UNIT call_seconds seconds
call_seconds_sum 4.5
call_seconds_count 10
call_seconds_bucket{le=\"0.1\"} 0
call_seconds_bucket{le=\"0.2\"} 10
call_seconds_bucket{le=\"+Inf\"} 10
# HELP dropped Messages.
# TYPE dropped counter
dropped_total{reason=\"a } b \\\" le=\"} 3
# TYPE members gauge
members 7
# EOF
";

    #[test]
    fn bucket_bound_is_removed_from_labels() {
        for labels in ["le=\"0.5\",role=\"a\"", "role=\"a\",le=\"0.5\""] {
            assert_eq!(without_bound(labels), Some(("role=\"a\"".into(), 0.5)), "{labels}");
        }
        assert_eq!(without_bound("le=\"+Inf\""), Some((String::new(), f64::INFINITY)));
    }

    #[test]
    fn levels_are_values_rates_and_quantiles() {
        let metrics = Metrics::read(TEXT);
        assert_eq!(metrics.by_name["call_seconds"].help, "Duration of calls");
        let levels = levels(Some(&Metrics::default()), &metrics, Duration::from_secs(2));
        let level = |name: &str, line: &str| levels[&(name.to_owned(), line.to_owned())];
        assert_eq!(level("members", ""), 7.0);
        assert!((level("call_seconds", "p50") - 0.15).abs() < 1e-6);
        assert!(levels.contains_key(&("dropped".into(), "reason=\"a } b \\\" le=\"".into())));
        let idle = super::levels(Some(&metrics), &metrics, Duration::from_secs(2));
        assert!(idle[&("call_seconds".to_owned(), "p99".to_owned())].is_nan(), "no call was made");
        assert_eq!(idle[&("dropped".to_owned(), "reason=\"a } b \\\" le=\"".to_owned())], 0.0);
    }
}

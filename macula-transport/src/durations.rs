//! A lock-free latency histogram that is cheap enough to update on every call.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;

/// Upper bound of the first bucket, in nanoseconds. An in-process call typically takes about 50 µs. Each
/// following bucket doubles the bound.
const FIRST_NANOS: u64 = 50_000;

/// Number of buckets. The last finite bound is 26 s, which covers calls that wait for user input.
const BUCKETS: usize = 21;

/// A histogram of durations in seconds. Cloning it shares the counts.
#[derive(Clone, Debug, Default)]
pub struct DurationHistogram(Arc<Counts>);

#[derive(Debug, Default)]
struct Counts {
    buckets: [AtomicU64; BUCKETS],
    sum_nanos: AtomicU64,
}

impl DurationHistogram {
    /// Records one duration.
    pub fn observe(&self, took: Duration) {
        let nanos = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        self.0.buckets[bucket(nanos)].fetch_add(1, Relaxed);
        self.0.sum_nanos.fetch_add(nanos, Relaxed);
    }

    /// Returns the number of recorded durations.
    pub fn count(&self) -> u64 {
        self.0.buckets.iter().map(|count| count.load(Relaxed)).sum()
    }
}

/// Returns the index of the first bucket whose upper bound is at least `nanos`.
fn bucket(nanos: u64) -> usize {
    let firsts = nanos.div_ceil(FIRST_NANOS).max(1);
    ((u64::BITS - (firsts - 1).leading_zeros()) as usize).min(BUCKETS - 1)
}

impl EncodeMetric for DurationHistogram {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let bound = |nth: usize| match nth {
            last if last == BUCKETS - 1 => f64::INFINITY,
            nth => Duration::from_nanos(FIRST_NANOS << nth).as_secs_f64(),
        };
        let counts = self.0.buckets.iter().map(|count| count.load(Relaxed));
        let buckets: Vec<(f64, u64)> = counts.enumerate().map(|(nth, count)| (bound(nth), count)).collect();
        // Derive the count from the same snapshot, so that it is consistent with the buckets.
        let count = buckets.iter().map(|(_, count)| count).sum();
        let sum = Duration::from_nanos(self.0.sum_nanos.load(Relaxed)).as_secs_f64();
        encoder.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::encoding::text::encode;
    use prometheus_client::registry::{Registry, Unit};

    use super::*;

    #[test]
    fn durations_fall_into_the_buckets_that_are_shown() {
        let histogram = DurationHistogram::default();
        let mut registry = Registry::default();
        registry.register_with_unit("call", "Calls", Unit::Seconds, histogram.clone());
        for micros in [0, 50, 51, 100, 101, 26_000_000, 60_000_000] {
            histogram.observe(Duration::from_micros(micros));
        }
        let mut text = String::new();
        encode(&mut text, &registry).unwrap();
        let shown = |line: &str| assert!(text.contains(line), "no `{line}` in\n{text}");
        shown("call_seconds_bucket{le=\"0.00005\"} 2\n");
        shown("call_seconds_bucket{le=\"0.0001\"} 4\n");
        shown("call_seconds_bucket{le=\"0.0002\"} 5\n");
        shown("call_seconds_bucket{le=\"26.2144\"} 6\n");
        shown("call_seconds_bucket{le=\"+Inf\"} 7\n");
        shown("call_seconds_count 7\n");
        shown("call_seconds_sum 86.000302\n");
        assert_eq!(histogram.count(), 7);
    }
}

//! A histogram of message sizes. It is lock-free because every message updates it.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;

/// Number of buckets. Their bounds grow by a factor of four from 16 B to 1 MiB, and the last is unbounded.
const BUCKETS: usize = 10;
/// Base-2 logarithm of the first bucket's bound.
const FIRST_BITS: u32 = 4;

/// A histogram of sizes in bytes. Cloning it shares the counts.
#[derive(Clone, Debug, Default)]
pub struct SizeHistogram(Arc<Counts>);

#[derive(Debug, Default)]
struct Counts {
    buckets: [AtomicU64; BUCKETS],
    sum: AtomicU64,
}

/// Sizes of a batch of messages, to be [added](SizeHistogram::add) in one step.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sizes {
    buckets: [u32; BUCKETS],
    sum: u64,
}

impl SizeHistogram {
    /// Records the size of one message.
    pub fn observe(&self, bytes: usize) {
        self.0.buckets[bucket(bytes)].fetch_add(1, Relaxed);
        self.0.sum.fetch_add(bytes as u64, Relaxed);
    }

    /// Returns the number of recorded messages.
    pub fn count(&self) -> u64 {
        self.0.buckets.iter().map(|count| count.load(Relaxed)).sum()
    }

    pub(crate) fn add(&self, sizes: &Sizes) {
        for (count, more) in self.0.buckets.iter().zip(sizes.buckets).filter(|(_, more)| *more > 0) {
            count.fetch_add(more.into(), Relaxed);
        }
        self.0.sum.fetch_add(sizes.sum, Relaxed);
    }
}

impl Sizes {
    pub(crate) fn observe(&mut self, bytes: usize) {
        self.buckets[bucket(bytes)] += 1;
        self.sum += bytes as u64;
    }
}

/// Returns the index of the first bucket whose bound is at least `bytes`.
fn bucket(bytes: usize) -> usize {
    let bits = usize::BITS - bytes.saturating_sub(1).leading_zeros();
    (bits.saturating_sub(FIRST_BITS).div_ceil(2) as usize).min(BUCKETS - 1)
}

impl EncodeMetric for SizeHistogram {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let bound = |nth: usize| match nth {
            last if last == BUCKETS - 1 => f64::INFINITY,
            nth => f64::from(1_u32 << (FIRST_BITS as usize + 2 * nth)),
        };
        let counts = self.0.buckets.iter().map(|count| count.load(Relaxed));
        let buckets: Vec<(f64, u64)> = counts.enumerate().map(|(nth, count)| (bound(nth), count)).collect();
        // Derive the count from the same snapshot, so that it matches the buckets.
        let count = buckets.iter().map(|(_, count)| count).sum();
        encoder.encode_histogram::<NoLabelSet>(self.0.sum.load(Relaxed) as f64, count, &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::encoding::text::encode;
    use prometheus_client::registry::Registry;

    use super::*;

    #[test]
    fn sizes_are_exported_in_the_right_buckets() {
        let histogram = SizeHistogram::default();
        let mut registry = Registry::default();
        registry.register("size", "Sizes", histogram.clone());
        [0, 1, 16, 17, 64].into_iter().for_each(|bytes| histogram.observe(bytes));
        let mut together = Sizes::default();
        [65, 1 << 20, (1 << 20) + 1].into_iter().for_each(|bytes| together.observe(bytes));
        histogram.add(&together);
        let mut text = String::new();
        encode(&mut text, &registry).unwrap();
        let shown = |line: &str| assert!(text.contains(line), "no `{line}` in\n{text}");
        shown("size_bucket{le=\"16.0\"} 3\n");
        shown("size_bucket{le=\"64.0\"} 5\n");
        shown("size_bucket{le=\"256.0\"} 6\n");
        shown("size_bucket{le=\"1048576.0\"} 7\n");
        shown("size_bucket{le=\"+Inf\"} 8\n");
        shown("size_count 8\n");
        shown("size_sum 2097316.0\n");
        assert_eq!(histogram.count(), 8);
    }
}

//! Replacement for the `base2histogram` crate, limited to the API that openraft uses.
//!
//! The original allocates 27 MB of lookup tables for all precisions on first use and never frees them.
//! openraft records at one precision and, as it is built here, never reads the result. This crate computes
//! bucket bounds on demand instead.
//!
//! A bucket holds the values that share their highest set bit and the two bits below it, so a percentile is
//! accurate to within an eighth of its value.
//!
//! ```
//! let mut histogram = base2histogram::Histogram::<()>::new();
//! (1..=1000).for_each(|value| histogram.record(value));
//! let stats = histogram.percentile_stats();
//! assert_eq!(stats.samples, 1000);
//! assert!((440..=560).contains(&stats.p50));
//! ```

use std::fmt;
use std::marker::PhantomData;

/// Number of bits below the highest set bit that select a bucket.
const FINE_BITS: u32 = 2;

/// Number of buckets per power of two.
const FINE: usize = 1 << FINE_BITS;

/// A histogram with logarithmic buckets. `T` is unused, and only exists for compatibility.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Histogram<T = ()> {
    /// Count per bucket, up to the highest one in use.
    counts: Vec<u64>,
    of: PhantomData<T>,
}

impl<T> Default for Histogram<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T> Histogram<T> {
    /// Creates an empty histogram.
    pub const fn new() -> Self {
        Self { counts: Vec::new(), of: PhantomData }
    }

    /// Records a value.
    pub fn record(&mut self, value: u64) {
        self.record_n(value, 1);
    }

    /// Records several occurrences of a value.
    pub fn record_n(&mut self, value: u64, count: u64) {
        let bucket = bucket(value);
        if bucket >= self.counts.len() {
            self.counts.resize(bucket + 1, 0);
        }
        self.counts[bucket] += count;
    }

    /// Returns the number of recorded values.
    pub fn total(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// Returns the approximate quantile `part`, which is between 0 and 1.
    pub fn percentile(&self, part: f64) -> u64 {
        let rank = (self.total() as f64 * part).ceil().max(1.0) as u64;
        let mut below = 0;
        for (bucket, count) in self.counts.iter().enumerate() {
            below += count;
            if below >= rank {
                return middle(bucket);
            }
        }
        0
    }

    /// Returns the commonly used percentiles.
    pub fn percentile_stats(&self) -> PercentileStats {
        PercentileStats {
            samples: self.total(),
            p0_1: self.percentile(0.001),
            p1: self.percentile(0.01),
            p5: self.percentile(0.05),
            p10: self.percentile(0.1),
            p50: self.percentile(0.5),
            p90: self.percentile(0.9),
            p99: self.percentile(0.99),
            p99_9: self.percentile(0.999),
        }
    }
}

/// Returns the index of the bucket that holds a value.
const fn bucket(value: u64) -> usize {
    if value < FINE as u64 {
        return value as usize;
    }
    let highest = value.ilog2();
    let fine = (value >> (highest - FINE_BITS)) as usize & (FINE - 1);
    (highest - FINE_BITS + 1) as usize * FINE + fine
}

/// Returns the midpoint of a bucket.
const fn middle(bucket: usize) -> u64 {
    if bucket < FINE {
        return bucket as u64;
    }
    let shift = bucket / FINE - 1;
    let lowest = ((FINE + bucket % FINE) as u64) << shift;
    lowest + ((1 << shift) >> 1)
}

/// Percentiles of a histogram; see [`Histogram::percentile_stats`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PercentileStats {
    /// Number of recorded values.
    pub samples: u64,
    /// The 0.1th percentile.
    pub p0_1: u64,
    /// The 1st percentile.
    pub p1: u64,
    /// The 5th percentile.
    pub p5: u64,
    /// The 10th percentile.
    pub p10: u64,
    /// The median.
    pub p50: u64,
    /// The 90th percentile.
    pub p90: u64,
    /// The 99th percentile.
    pub p99: u64,
    /// The 99.9th percentile.
    pub p99_9: u64,
}

impl fmt::Display for PercentileStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { samples, p50, p90, p99, p99_9, .. } = self;
        write!(
            f,
            "{samples} values, half below {p50}, 90 % below {p90}, 99 % below {p99}, 99.9 % below {p99_9}"
        )
    }
}

/// Displays several histograms, one per line.
#[derive(Clone, Debug, Default)]
pub struct AsciiChart {
    series: Vec<(String, PercentileStats)>,
}

impl AsciiChart {
    /// Creates an empty chart.
    pub const fn new() -> Self {
        Self { series: Vec::new() }
    }

    /// Adds a named histogram.
    #[must_use]
    pub fn add(mut self, name: &str, histogram: Histogram) -> Self {
        self.series.push((name.to_owned(), histogram.percentile_stats()));
        self
    }
}

impl fmt::Display for AsciiChart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.series.iter().try_for_each(|(name, stats)| writeln!(f, "{name}: {stats}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_midpoint_is_close_to_its_values() {
        let values = (0..5_000).chain((0..64).flat_map(|bit| [1 << bit, (1 << bit) - 1, u64::MAX >> bit]));
        for value in values {
            let middle = middle(bucket(value));
            assert_eq!(bucket(middle), bucket(value), "{value}");
            assert!(middle.abs_diff(value) <= value / 8, "{middle} stands for {value}");
        }
        assert!(bucket(u64::MAX) < 256);
    }

    #[test]
    fn percentiles_are_ordered_and_handle_an_empty_histogram() {
        let mut histogram = Histogram::<()>::new();
        assert_eq!((histogram.total(), histogram.percentile(0.5)), (0, 0));
        (0..10_000).for_each(|value| histogram.record(value));
        let PercentileStats { samples, p0_1, p1, p5, p10, p50, p90, p99, p99_9 } =
            histogram.percentile_stats();
        assert_eq!(samples, 10_000);
        assert!([p0_1, p1, p5, p10, p50, p90, p99, p99_9].is_sorted());
        assert!((8_000..=10_000).contains(&p90), "{p90}");
        let chart = AsciiChart::new().add("latency", histogram).to_string();
        assert!(chart.starts_with("latency: 10000 values"), "{chart}");
    }
}

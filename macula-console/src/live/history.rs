//! Metric history for the console's charts.
//!
//! Metrics are sampled every 5 s, from when the console's listener opens until the node closes. Each series
//! keeps 15 minutes at 5 s resolution and 12 hours at 2 minute resolution, about 2 KB in total.

mod metrics;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use macula::WeakNode;
use macula_proto::erase::boxed;
use parking_lot::Mutex;
use tokio::time::{MissedTickBehavior, interval};

use self::metrics::{Metrics, levels};
use crate::api::{LiveHistory, LiveLine, LiveMetric};
use crate::fields::now_ms;
use crate::request::millis;

/// Sampling interval.
const STEP: Duration = Duration::from_secs(5);

/// Number of samples in the short history (15 minutes).
const SHORT_MAX: usize = 180;

/// Number of samples averaged into one value of the long history.
const READINGS_IN_LONG_STEP: usize = 24;

/// Number of values in the long history (12 hours).
const LONG_MAX: usize = 360;

/// Maximum number of series. A node has a few hundred, and each realm adds some.
const LINES_MAX: usize = 1000;

/// The time span of a history.
#[derive(Clone, Copy)]
pub(super) enum Range {
    Short,
    Long,
}

/// The recorded metrics of one node.
#[derive(Default)]
pub(crate) struct History {
    has_begun: AtomicBool,
    recording: Mutex<Recording>,
}

#[derive(Default)]
struct Recording {
    latest: Option<(Instant, Metrics)>,
    readings: usize,
    /// Time of the latest value in the short and in the long history.
    ends_ms: [u64; 2],
    /// Short and long history by metric name and labels, oldest first. Missing values are NaN.
    lines: BTreeMap<(String, String), [VecDeque<f32>; 2]>,
}

impl History {
    /// Starts sampling, unless it is already running.
    pub(crate) fn begin(self: &Arc<Self>, node: &WeakNode) {
        let Some(closed) = node.upgrade().map(|node| node.closed()) else { return };
        if self.has_begun.swap(true, Ordering::Relaxed) {
            return;
        }
        let history = self.clone();
        let node = node.clone();
        tokio::spawn(boxed(async move {
            let mut steps = interval(STEP);
            steps.set_missed_tick_behavior(MissedTickBehavior::Delay);
            loop {
                tokio::select! {
                    () = closed.cancelled() => return,
                    _ = steps.tick() => {}
                }
                let Some(node) = node.upgrade() else { return };
                history.recording.lock().take(
                    Instant::now(),
                    now_ms(),
                    Metrics::read(&node.operator().metrics()),
                );
            }
        }));
    }

    /// Returns all metrics by name.
    pub(super) fn metrics(&self) -> Vec<(String, LiveMetric)> {
        let recording = self.recording.lock();
        let Some((_, metrics)) = &recording.latest else { return Vec::new() };
        let row = |(name, about): (&String, &metrics::Metric)| {
            let metric =
                LiveMetric { about: about.help.clone(), kind: about.kind.clone(), lines: about.lines() };
            (name.clone(), metric)
        };
        metrics.by_name.iter().map(row).collect()
    }

    /// Returns a metric's history, or `None` if the metric does not exist.
    pub(super) fn of(&self, name: &str, range: Range) -> Option<LiveHistory> {
        let recording = self.recording.lock();
        let metric = recording.latest.as_ref()?.1.by_name.get(name)?;
        let first = (name.to_owned(), String::new());
        let lines = recording.lines.range(first..).take_while(|((of, _), _)| of == name);
        let line = |((_, labels), values): (&(String, String), &[VecDeque<f32>; 2])| LiveLine {
            labels: labels.clone(),
            values: values[range as usize].iter().map(|value| value.is_finite().then_some(*value)).collect(),
        };
        let step = match range {
            Range::Short => STEP,
            Range::Long => STEP * READINGS_IN_LONG_STEP as u32,
        };
        Some(LiveHistory {
            about: metric.help.clone(),
            kind: metric.kind.clone(),
            step_ms: millis(step),
            end_ms: recording.ends_ms[range as usize],
            lines: lines.map(line).collect(),
        })
    }
}

impl Recording {
    fn take(&mut self, at: Instant, at_ms: u64, metrics: Metrics) {
        let before = self.latest.take();
        let passed = before.as_ref().map_or(STEP, |(before, _)| at.duration_since(*before));
        let mut levels = levels(before.as_ref().map(|(_, metrics)| metrics), &metrics, passed);
        self.latest = Some((at, metrics));
        self.readings += 1;
        let ends_long_step = self.readings.is_multiple_of(READINGS_IN_LONG_STEP);
        self.ends_ms[0] = at_ms;
        if ends_long_step {
            self.ends_ms[1] = at_ms;
        }
        for (line, [short, long]) in &mut self.lines {
            push(short, levels.remove(line).unwrap_or(f32::NAN), SHORT_MAX);
            if ends_long_step {
                push(long, mean(short.iter().rev().take(READINGS_IN_LONG_STEP)), LONG_MAX);
            }
        }
        self.lines.retain(|_, [short, long]| short.iter().chain(&*long).any(|value| value.is_finite()));
        let room = LINES_MAX.saturating_sub(self.lines.len());
        let new = levels.into_iter().filter(|(_, value)| value.is_finite()).take(room);
        self.lines.extend(new.map(|(line, value)| (line, [VecDeque::from([value]), VecDeque::new()])));
    }
}

fn push(values: &mut VecDeque<f32>, value: f32, max: usize) {
    if values.len() == max {
        values.pop_front();
    }
    values.push_back(value);
}

/// Returns the mean of the finite values.
fn mean<'a>(values: impl Iterator<Item = &'a f32>) -> f32 {
    let (sum, count) = values
        .filter(|value| value.is_finite())
        .fold((0.0, 0.0), |(sum, count), value| (sum + value, count + 1.0));
    sum / count
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a sample with one counter at `total`.
    fn sent(total: usize) -> Metrics {
        Metrics::read(&format!(
            "# HELP sent Frames.\n# TYPE sent counter\nsent_total{{lane=\"a\"}} {total}\n# EOF\n"
        ))
    }

    #[test]
    fn counter_is_recorded_as_bounded_rate_history() {
        let history = History::default();
        let start = Instant::now();
        for reading in 0..SHORT_MAX + 3 * READINGS_IN_LONG_STEP {
            let at = STEP * reading as u32;
            history.recording.lock().take(start + at, millis(at), sent(10 * reading));
        }
        let short = history.of("sent", Range::Short).unwrap();
        assert_eq!(short.lines.len(), 1);
        assert_eq!(short.lines[0].labels, "lane=\"a\"");
        assert_eq!(short.lines[0].values, vec![Some(2.0); SHORT_MAX], "10 in 5 s");
        let long = history.of("sent", Range::Long).unwrap();
        let steps = (SHORT_MAX + 3 * READINGS_IN_LONG_STEP) / READINGS_IN_LONG_STEP;
        assert_eq!(long.lines[0].values, vec![Some(2.0); steps]);
        assert!(history.of("received", Range::Short).is_none());
    }

    #[test]
    fn vanished_series_leaves_gap_then_expires() {
        let history = History::default();
        let start = Instant::now();
        let take = |reading: u32, metrics| {
            history.recording.lock().take(start + STEP * reading, u64::from(reading), metrics);
        };
        take(0, sent(0));
        take(1, sent(5));
        take(2, Metrics::read("# TYPE sent counter\n"));
        assert_eq!(history.of("sent", Range::Short).unwrap().lines[0].values, [Some(1.0), None]);
        for reading in 3..3 + (SHORT_MAX + LONG_MAX * READINGS_IN_LONG_STEP) as u32 {
            take(reading, Metrics::read("# TYPE sent counter\n"));
        }
        assert!(history.of("sent", Range::Short).unwrap().lines.is_empty());
    }
}

//! The child's side of the protocol with the parent process, and the reports of sources and sinks.
//!
//! The package in `peers/` compiles this file too.

use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, BufReader, Lines, Stdin, stdin};

use crate::usage;

/// Time without deliveries after which a sink reports its results.
pub(crate) const QUIET: Duration = Duration::from_millis(300);

/// Upper bound of the latency histogram.
const LATENCY_MAX: Duration = Duration::from_secs(60);

/// The control channel from the parent process.
pub(crate) struct Parent(Lines<BufReader<Stdin>>);

impl Parent {
    pub(crate) fn new() -> Self {
        Self(BufReader::new(stdin()).lines())
    }

    /// Waits for the parent's signal to proceed.
    pub(crate) async fn go(&mut self) -> Result<(), String> {
        match self.0.next_line().await {
            Ok(Some(_)) => Ok(()),
            Ok(None) | Err(_) => Err("the parent process has exited".into()),
        }
    }
}

pub(crate) fn print_line(line: &str) {
    println!("{line}");
}

pub(crate) fn report(figures: &impl Serialize) -> Result<(), String> {
    print_line(&serde_json::to_string(figures).map_err(|error| error.to_string())?);
    Ok(())
}

/// Measurements of a sink process.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct SinkReport {
    /// Messages delivered, or calls served.
    pub(crate) received: u64,
    /// Time from the first to the last delivery.
    pub(crate) seconds: f64,
    /// User and system CPU time since the first delivery.
    pub(crate) cpu_seconds: f64,
    /// Peak resident memory.
    pub(crate) memory_bytes: u64,
}

/// Measurements of the source process.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct SourceReport {
    /// Messages published, or calls answered.
    pub(crate) sent: u64,
    /// Duration of the measurement.
    pub(crate) seconds: f64,
    /// User and system CPU time during the measurement.
    pub(crate) cpu_seconds: f64,
    /// Peak resident memory.
    pub(crate) memory_bytes: u64,
    /// Call latency.
    pub(crate) latency: Latency,
}

/// Latency quantiles in nanoseconds, or zero if there are no samples.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Latency {
    pub(crate) p50: u64,
    pub(crate) p90: u64,
    pub(crate) p99: u64,
    pub(crate) p999: u64,
}

/// Measures the elapsed time, CPU time and call latency of a source.
pub(crate) struct Stopwatch {
    pub(crate) started: Instant,
    cpu: Duration,
    pub(crate) latency: Histogram<u64>,
}

impl Stopwatch {
    pub(crate) fn start() -> Self {
        let latency = Histogram::new_with_bounds(1, LATENCY_MAX.as_nanos() as u64, 3);
        Self {
            started: Instant::now(),
            cpu: usage::cpu(),
            latency: latency.expect("the bounds are constant"),
        }
    }

    pub(crate) fn took(&mut self, since: Instant) {
        self.latency.saturating_record(since.elapsed().as_nanos() as u64);
    }

    pub(crate) fn source_report(&self, sent: u64) -> SourceReport {
        let at = |quantile| self.latency.value_at_quantile(quantile);
        SourceReport {
            sent,
            seconds: self.started.elapsed().as_secs_f64(),
            cpu_seconds: usage::cpu().saturating_sub(self.cpu).as_secs_f64(),
            memory_bytes: usage::memory_bytes(),
            latency: Latency { p50: at(0.5), p90: at(0.9), p99: at(0.99), p999: at(0.999) },
        }
    }
}

pub(crate) fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

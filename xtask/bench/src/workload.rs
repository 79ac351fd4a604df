//! The measured loops of `peers`. Every product runs the same loops, and supplies only its own calls.
//!
//! The package in `peers/` compiles this file too.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::protocol::{Parent, QUIET, SinkReport, Stopwatch, print_line, report, text};
use crate::usage;

/// File name of the self-signed certificate in [`Assignment::tls_dir`].
pub(crate) const CERTIFICATE_FILE: &str = "certificate.pem";
/// File name of the certificate's private key.
pub(crate) const KEY_FILE: &str = "key.pem";

/// Number of messages that are published or received at once, where the API has batches.
pub(crate) const BATCH_MESSAGES: usize = 256;

/// Time for the source to reach its sink.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// Messages between two clock reads.
const CLOCK_MESSAGES: u64 = 64;
/// Interval between checks for the last delivery.
const DRAIN_INTERVAL: Duration = Duration::from_millis(1);

/// The task of one process, passed as JSON on its command line.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Assignment {
    pub(crate) side: Side,
    pub(crate) api: Api,
    /// Address of the sink, or of the server if the product has one.
    pub(crate) addr: SocketAddr,
    /// Address of the host on which this process runs.
    pub(crate) own_ip: IpAddr,
    /// Directory of the certificate. NATS uses TLS and Zenoh uses QUIC if it is set.
    pub(crate) tls_dir: Option<PathBuf>,
}

/// The part of a product's API that a run uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Api {
    /// The calls in its introduction.
    Simplest,
    /// The calls that it offers for high rates, such as declared handles, callbacks and batches.
    Fastest,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum Side {
    /// Counts messages and echoes calls.
    Sink {
        /// Whether messages that arrive after the source has stopped are counted.
        drains: bool,
    },
    Source(Workload),
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Workload {
    pub(crate) payload_bytes: usize,
    /// Number of outstanding calls, or `None` to publish messages.
    pub(crate) in_flight: Option<usize>,
    pub(crate) span: Duration,
}

/// Deliveries of a sink. Another task watches them, so that the receive loop needs no timer and reads no clock.
#[derive(Default)]
pub(crate) struct Deliveries {
    count: AtomicU64,
    first: OnceLock<Instant>,
}

impl Deliveries {
    /// Counts a message of `bytes`, unless it is an empty discovery probe. Calls must not be concurrent.
    pub(crate) fn record(&self, bytes: usize) {
        if bytes > 0 {
            self.first.get_or_init(Instant::now);
            self.count.store(self.count.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
        }
    }
}

/// Runs a sink. `counting` records the deliveries until the subscription ends.
pub(crate) async fn sink(
    drains: bool,
    deliveries: &Arc<Deliveries>,
    counting: impl Future<Output = ()>,
) -> Result<(), String> {
    let reporting = tokio::spawn(report_deliveries(deliveries.clone(), drains));
    tokio::select! {
        () = counting => Err("the subscription has ended".into()),
        reported = reporting => reported.map_err(text)?,
    }
}

async fn report_deliveries(deliveries: Arc<Deliveries>, drains: bool) -> Result<(), String> {
    let cpu = usage::cpu();
    print_line("ready");
    Parent::new().go().await?;
    let last = if drains { last_change(&deliveries.count).await } else { Instant::now() };
    report(&SinkReport {
        received: deliveries.count.load(Ordering::Relaxed),
        seconds: deliveries.first.get().map_or(0.0, |first| last.duration_since(*first).as_secs_f64()),
        cpu_seconds: usage::cpu().saturating_sub(cpu).as_secs_f64(),
        memory_bytes: usage::memory_bytes(),
    })
}

/// Waits until `count` has been constant for [`QUIET`], and returns the time of its last change.
async fn last_change(count: &AtomicU64) -> Instant {
    let mut seen = count.load(Ordering::Relaxed);
    let mut changed = Instant::now();
    while changed.elapsed() < QUIET {
        sleep(DRAIN_INTERVAL).await;
        let current = count.load(Ordering::Relaxed);
        if current != seen {
            seen = current;
            changed = Instant::now();
        }
    }
    changed
}

/// Runs a source. It starts once a call is answered, so the sink must subscribe before it serves calls. `publish`
/// returns the number of messages that it has sent.
pub(crate) async fn source<F>(
    workload: Workload,
    publish: impl AsyncFn() -> Result<u64, String>,
    call: impl Fn() -> F + Clone + Send + 'static,
) -> Result<(), String>
where
    F: Future<Output = Result<(), String>> + Send,
{
    let deadline = Instant::now() + CONNECT_TIMEOUT;
    while let Err(problem) = call().await {
        if Instant::now() >= deadline {
            return Err(format!("the sink did not answer within {CONNECT_TIMEOUT:?}: {problem}"));
        }
        sleep(Duration::from_millis(100)).await;
    }
    let mut parent = Parent::new();
    print_line("ready");
    parent.go().await?;
    let watch = Arc::new(Mutex::new(Stopwatch::start()));
    let sent = match workload.in_flight {
        None => publish_for(workload.span, publish).await?,
        Some(in_flight) => call_for(workload.span, in_flight, &watch, call).await?,
    };
    report(&watch.lock().source_report(sent))?;
    // Keep running so that queued messages are sent. The parent kills this process.
    parent.go().await
}

/// Publishes as fast as the product allows, and returns the number of messages.
async fn publish_for(span: Duration, publish: impl AsyncFn() -> Result<u64, String>) -> Result<u64, String> {
    let end = Instant::now() + span;
    let mut sent = 0;
    let publishing = async {
        while Instant::now() < end {
            for _ in 0..CLOCK_MESSAGES {
                sent += publish().await?;
            }
        }
        Ok::<_, String>(())
    };
    // The clock stops a publisher that never waits, and the timeout one that is blocked.
    timeout(span, publishing).await.unwrap_or(Ok(()))?;
    Ok(sent)
}

/// Makes sequential calls on each of `in_flight` tasks, and returns their number.
pub(crate) async fn call_for<F>(
    span: Duration,
    in_flight: usize,
    watch: &Arc<Mutex<Stopwatch>>,
    call: impl Fn() -> F + Clone + Send + 'static,
) -> Result<u64, String>
where
    F: Future<Output = Result<(), String>> + Send,
{
    let end = watch.lock().started + span;
    let mut callers = JoinSet::new();
    for _ in 0..in_flight {
        let call = call.clone();
        let watch = watch.clone();
        callers.spawn(async move {
            let mut answered = 0;
            loop {
                let since = std::time::Instant::now();
                if since >= end {
                    return Ok::<u64, String>(answered);
                }
                call().await?;
                watch.lock().took(since);
                answered += 1;
            }
        });
    }
    let mut answered = 0;
    while let Some(caller) = callers.join_next().await {
        answered += caller.map_err(text)??;
    }
    Ok(answered)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_quiet_period_is_not_measured() {
        let count = AtomicU64::new(0);
        let started = Instant::now();
        let deliver = async {
            for _ in 0..3 {
                sleep(QUIET / 2).await;
                count.fetch_add(1, Ordering::Relaxed);
            }
        };
        let (last, ()) = tokio::join!(last_change(&count), deliver);
        assert!((last - started).abs_diff(QUIET * 3 / 2) <= DRAIN_INTERVAL);
    }

    #[tokio::test(start_paused = true)]
    async fn a_blocked_publisher_stops_on_time() {
        let publish = async || {
            sleep(Duration::from_millis(400)).await;
            Ok(1)
        };
        assert_eq!(publish_for(Duration::from_secs(1), publish).await, Ok(2));
    }
}

//! A node's traffic and disk writes per day.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use macula_proto::sort::CollectTree as _;
use macula_transport::{TransportMetrics, disk_writes};
use tokio::time::{Instant, sleep};

const DAY: Duration = Duration::from_hours(24);

/// Interval between updates, and between the samples that are kept.
const UPDATE_INTERVAL: Duration = Duration::from_mins(1);
const SAMPLE_INTERVAL: Duration = Duration::from_mins(15);

/// A node's traffic and disk writes, in bytes per day.
///
/// The figures are averages over the last day, or over the time since the start. The first 15 minutes are left out as
/// soon as the node has run for twice as long, since joining is not typical.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Usage {
    /// The length of the period that was measured.
    pub period: Duration,
    /// IP bytes sent and received by purpose, without those of the gateway's clients.
    pub traffic: BTreeMap<&'static str, u64>,
    /// The part of the traffic that involves public addresses, tunnels, links or bridges.
    pub internet: u64,
    /// Bytes written by purpose. They cover the whole process, and only Linux reports them.
    pub disk: BTreeMap<&'static str, u64>,
}

/// Adds the traffic of links and bridges to a node's [`Usage`]. Clones share the count.
#[derive(Clone, Debug, Default)]
pub struct LinkTraffic(Arc<AtomicU64>);

impl LinkTraffic {
    /// Counts IP bytes in either direction.
    pub fn add(&self, bytes: usize) {
        self.0.fetch_add(bytes as u64, Relaxed);
    }
}

/// The latest [`Usage`] of a node.
#[derive(Default)]
#[doc(hidden)]
pub struct UsageMeter {
    pub links: LinkTraffic,
    latest: Mutex<Option<Usage>>,
}

macula_proto::opaque_debug!(UsageMeter);

/// The totals at one time, in the fields of a [`Usage`].
struct Sample {
    at: Instant,
    totals: Usage,
}

impl UsageMeter {
    pub fn latest(&self) -> Option<Usage> {
        self.latest.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Updates the figures until the future is dropped.
    pub async fn run(&self, transport: &TransportMetrics) {
        let started = Instant::now();
        let mut samples = VecDeque::from([self.sample(transport)]);
        loop {
            sleep(UPDATE_INTERVAL).await;
            let now = self.sample(transport);
            let has_settled = now.at >= started + 2 * SAMPLE_INTERVAL;
            while samples.len() > 1
                && (now.at > samples[0].at + DAY || has_settled && samples[0].at < started + UPDATE_INTERVAL)
            {
                samples.pop_front();
            }
            *self.latest.lock().unwrap_or_else(PoisonError::into_inner) =
                Some(now.per_day_since(&samples[0]));
            if samples.back().is_none_or(|last| now.at >= last.at + SAMPLE_INTERVAL) {
                samples.push_back(now);
            }
        }
    }

    fn sample(&self, transport: &TransportMetrics) -> Sample {
        let links = self.links.0.load(Relaxed);
        let totals = Usage {
            period: Duration::ZERO,
            traffic: transport.bytes_by_purpose().into_iter().chain([("links", links)]).collect_tree(),
            internet: transport.internet_bytes() + links,
            disk: disk_writes::by_purpose().into_iter().collect_tree(),
        };
        Sample { at: Instant::now(), totals }
    }
}

impl Sample {
    fn per_day_since(&self, earlier: &Self) -> Usage {
        let period = self.at.duration_since(earlier.at).max(UPDATE_INTERVAL);
        let per_day =
            |now: u64, then: u64| (now.saturating_sub(then) as f64 * DAY.div_duration_f64(period)) as u64;
        let each = |now: &BTreeMap<&'static str, u64>, then: &BTreeMap<&'static str, u64>| {
            now.iter()
                .map(|(purpose, bytes)| (*purpose, per_day(*bytes, then.get(purpose).copied().unwrap_or(0))))
                .collect_tree()
        };
        Usage {
            period,
            traffic: each(&self.totals.traffic, &earlier.totals.traffic),
            internet: per_day(self.totals.internet, earlier.totals.internet),
            disk: each(&self.totals.disk, &earlier.totals.disk),
        }
    }
}

//! Periodic sampling of a node for `top`.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use macula_console::api::{
    Group, Member, Named, NodeEvent, Peer, Registration, Status, Subscription, WithPath,
};
use macula_proto::sort::CollectTree as _;
use serde::de::DeserializeOwned;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use crate::client::Client;
use crate::commands::{events, names};
use crate::error::CliError;
use crate::output::{Cell, Row};

/// Sampling interval.
pub(super) const PERIOD: Duration = Duration::from_secs(1);

/// Timeout for one sample.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(5);

/// Number of samples between refreshes of the node names.
const NAMES_AFTER: u32 = 10;

/// Maximum number of past events shown.
const EVENTS_MAX: usize = 200;

/// Label and metric name of each counter whose rate is shown.
const COUNTERS: [(&str, &str); 8] = [
    ("published", "macula_pubsub_published_total"),
    ("received", "macula_pubsub_received_total"),
    ("dropped", "macula_pubsub_dropped_total"),
    ("calls", "macula_rpc_calls_started_total"),
    ("served", "macula_rpc_handlers_started_total"),
    ("sent_bytes", "macula_transport_sent_bytes_total"),
    ("received_bytes", "macula_transport_received_bytes_total"),
    ("lookups", "macula_dht_lookups_started_total"),
];

/// Values keyed by the labels in [`COUNTERS`].
pub(super) type Counts = BTreeMap<&'static str, f64>;

/// The list shown below the summary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum View {
    #[default]
    Members,
    Connections,
    Subscriptions,
    Procedures,
    Groups,
    Events,
}

impl View {
    pub(super) const ALL: [Self; 6] =
        [Self::Members, Self::Connections, Self::Subscriptions, Self::Procedures, Self::Groups, Self::Events];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Members => "members",
            Self::Connections => "connections",
            Self::Subscriptions => "subscriptions",
            Self::Procedures => "procedures",
            Self::Groups => "groups",
            Self::Events => "events",
        }
    }
}

/// A snapshot of a node.
#[derive(Clone, Debug)]
pub(super) struct Sample {
    pub(super) status: Status,
    pub(super) counts: Counts,
    pub(super) at: Instant,
    pub(super) view: View,
    pub(super) rows: Vec<Vec<Cell>>,
}

impl Sample {
    pub(super) async fn take(client: &Client, view: View) -> Result<Self, CliError> {
        let status = client.get("/v1/status").await?;
        let at = Instant::now();
        let metrics = client.text("/metrics").await?;
        let rows = match view {
            View::Members => rows::<WithPath<Named<Member>>>(client, "/v1/members").await?,
            View::Connections => rows::<WithPath<Peer>>(client, "/v1/peers").await?,
            View::Subscriptions => rows::<Subscription>(client, "/v1/subscriptions").await?,
            View::Procedures => rows::<Registration>(client, "/v1/registrations").await?,
            View::Groups => rows::<Group>(client, "/v1/groups").await?,
            View::Events => {
                let mut past: Vec<NodeEvent> = events::past(client, EVENTS_MAX).await?;
                // Show the newest event first.
                past.reverse();
                past.iter().map(Row::cells).collect()
            }
        };
        Ok(Self { status, counts: counts(&metrics), at, view, rows })
    }

    /// Returns the per-second rate of each counter since `before`.
    pub(super) fn rates_since(&self, before: &Self) -> Counts {
        let seconds = self.at.saturating_duration_since(before.at).as_secs_f64().max(0.001);
        let rate = |(name, count): (&&'static str, &f64)| {
            // Counters reset when the node restarts, so the difference can be negative.
            let grown = count - before.counts.get(name).copied().unwrap_or_default();
            (*name, grown.max(0.0) / seconds)
        };
        self.counts.iter().map(rate).collect_tree()
    }
}

async fn rows<R: Row + DeserializeOwned>(client: &Client, path: &str) -> Result<Vec<Vec<Cell>>, CliError> {
    Ok(client.get::<Vec<R>>(path).await?.iter().map(Row::cells).collect())
}

fn counts(metrics: &str) -> Counts {
    let count = |(name, counter): &(&'static str, &str)| {
        let lines = metrics.lines().filter_map(|line| line.strip_prefix(*counter));
        // Require labels or a space after the name, to exclude longer metric names.
        let lines = lines.filter(|rest| rest.starts_with([' ', '{']));
        (*name, lines.filter_map(|rest| rest.rsplit(' ').next()?.parse::<f64>().ok()).sum::<f64>())
    };
    COUNTERS.iter().map(count).collect_tree()
}

/// Samples the current view until the receiver is dropped.
pub(super) async fn follow(
    client: Client,
    mut view: watch::Receiver<View>,
    samples: mpsc::Sender<Result<Sample, String>>,
) {
    for round in 0_u32.. {
        if round % NAMES_AFTER == 0 {
            names::refresh(&client).await;
        }
        let now = *view.borrow_and_update();
        let sample = match timeout(SAMPLE_TIMEOUT, Sample::take(&client, now)).await {
            Ok(sample) => sample.map_err(|error| error.to_string()),
            Err(_) => Err("the node does not answer".into()),
        };
        if samples.send(sample).await.is_err() {
            return;
        }
        let _ = timeout(PERIOD, view.changed()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_are_summed_over_their_labels() {
        let metrics = "# TYPE macula_pubsub_dropped counter\n\
                       macula_pubsub_dropped_total{reason=\"PeerFull\"} 2\n\
                       macula_pubsub_dropped_total{reason=\"SubscriberFull\"} 3\n\
                       macula_pubsub_published_total 7\n\
                       macula_pubsub_published_total_more 9\n";
        let counts = counts(metrics);
        assert_eq!((counts["dropped"], counts["published"], counts["calls"]), (5.0, 7.0, 0.0));
    }
}

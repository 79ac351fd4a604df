//! Computes the values of the `$SYS/broker/…` and `$SYS/sites/…` topics on demand.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use macula::Name;
use macula::sites::SiteStatus;
use macula_gateway_clients::metrics::Protocol;
use macula_mqtt::topics;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::hub::{Hub, Service};

/// Interval between updates. Matches mosquitto's default.
pub const INTERVAL: Duration = Duration::from_secs(10);

/// How long a sample is shared between subscribers. Taking one visits every session.
const SAMPLE_LIFETIME: Duration = Duration::from_secs(1);

/// Periods of the load averages, in minutes.
const LOAD_MINUTES: [u8; 3] = [1, 5, 15];

/// Each topic with its value.
pub type Sample = Arc<[(Name, String)]>;

/// The gateway's MQTT statistics that are not metrics, and the latest sample.
#[derive(Default)]
pub struct Statistics {
    connections: AtomicU64,
    connected: AtomicU64,
    connected_max: AtomicU64,
    sampler: Mutex<Sampler>,
}

#[derive(Default)]
struct Sampler {
    latest: Option<(Instant, Sample)>,
    loads: BTreeMap<&'static str, Load>,
    /// The topics of the latest sample that repeat another one.
    aliases: Vec<Name>,
}

/// Exponential moving averages of a counter's increase per minute.
#[derive(Default)]
struct Load {
    total: u64,
    averages: [f64; LOAD_MINUTES.len()],
}

/// Counts a client as connected until it is dropped.
pub struct Connected<'a>(&'a Statistics);

impl Drop for Connected<'_> {
    fn drop(&mut self) {
        self.0.connected.fetch_sub(1, Relaxed);
    }
}

impl Service for Statistics {}

impl Statistics {
    /// Counts an accepted connection.
    pub fn connect(&self) -> Connected<'_> {
        self.connections.fetch_add(1, Relaxed);
        let connected = self.connected.fetch_add(1, Relaxed) + 1;
        self.connected_max.fetch_max(connected, Relaxed);
        Connected(self)
    }

    /// Returns the current values.
    pub fn sample(&self, hub: &Hub) -> Sample {
        let mut sampler = self.sampler.lock();
        let elapsed = match &sampler.latest {
            Some((at, sample)) if at.elapsed() < SAMPLE_LIFETIME => return sample.clone(),
            Some((at, _)) => at.elapsed(),
            None => hub.started.elapsed().max(SAMPLE_LIFETIME),
        };
        let mut values = vec![
            ("version".to_owned(), format!("macula version {}", env!("CARGO_PKG_VERSION"))),
            ("uptime".to_owned(), format!("{} seconds", hub.started.elapsed().as_secs())),
        ];
        let counts = self.counts(hub);
        values.extend(counts.iter().map(|(name, count)| ((*name).to_owned(), count.to_string())));
        for (name, total) in [
            ("messages/received", counts["messages/received"]),
            ("messages/sent", counts["messages/sent"]),
            ("publish/received", counts["publish/messages/received"]),
            ("publish/sent", counts["publish/messages/sent"]),
            ("publish/dropped", counts["publish/messages/dropped"]),
            ("bytes/received", counts["bytes/received"]),
            ("bytes/sent", counts["bytes/sent"]),
            ("connections", self.connections.load(Relaxed)),
            ("sockets", self.connections.load(Relaxed)),
        ] {
            let load = sampler.loads.entry(name).or_default();
            load.update(total, elapsed);
            for (minutes, average) in LOAD_MINUTES.into_iter().zip(load.averages) {
                values.push((format!("load/{name}/{minutes}min"), format!("{average:.2}")));
            }
        }
        values.iter_mut().for_each(|(name, _)| name.insert_str(0, "broker/"));
        let statuses = hub.node.operator().site_statuses();
        let aliases = server_aliases(&hub.node, &statuses);
        sampler.aliases =
            aliases.iter().filter_map(|(name, _)| topics::name(&format!("$SYS/sites/{name}")).ok()).collect();
        for (site, status) in statuses.iter().chain(&aliases) {
            values.push((format!("sites/{site}"), status.as_str().into()));
        }
        let sample: Sample = values
            .into_iter()
            .filter_map(|(name, value)| Some((topics::name(&format!("$SYS/{name}")).ok()?, value)))
            .collect();
        sampler.latest = Some((Instant::now(), sample.clone()));
        sample
    }

    /// Returns whether a topic repeats another one under an earlier name, so that wildcards must not match it.
    pub fn is_alias(&self, topic: &Name) -> bool {
        self.sampler.lock().aliases.contains(topic)
    }

    fn counts(&self, hub: &Hub) -> BTreeMap<&'static str, u64> {
        let traffic = hub.metrics.traffic(Protocol::Mqtt);
        let sessions = hub.sessions.host().list();
        let connected = self.connected.load(Relaxed);
        let offline = sessions.iter().filter(|session| !session.is_attached).count() as u64;
        let queued: u64 = sessions.iter().map(|session| session.queued).sum();
        let mut counts = BTreeMap::from([
            ("clients/connected", connected),
            ("clients/active", connected),
            ("clients/disconnected", offline),
            ("clients/inactive", offline),
            ("clients/total", connected + offline),
            ("clients/maximum", self.connected_max.load(Relaxed)),
            ("subscriptions/count", sessions.iter().map(|session| session.subscriptions as u64).sum::<u64>()),
            ("messages/stored", queued),
            ("store/messages/count", queued),
            ("store/messages/bytes", sessions.iter().map(|session| session.queued_bytes).sum::<u64>()),
            ("messages/received", traffic.received.get()),
            ("messages/sent", traffic.sent.get()),
            ("bytes/received", traffic.received_bytes.get()),
            ("bytes/sent", traffic.sent_bytes.get()),
            ("publish/messages/received", traffic.received.get()),
            ("publish/messages/sent", traffic.sent.get()),
            ("publish/messages/dropped", hub.sessions.host().dropped()),
            ("publish/bytes/received", traffic.received_bytes.get()),
            ("publish/bytes/sent", traffic.sent_bytes.get()),
        ]);
        let memory = macula_gateway_clients::sys::resident_memory();
        counts.extend(memory.current_bytes.map(|bytes| ("heap/current", bytes)));
        counts.extend(memory.peak_bytes.map(|bytes| ("heap/maximum", bytes)));
        counts
    }
}

/// Returns the servers' statuses under the names that they had in 0.4.0: `node.name` for this node, and the id for another.
fn server_aliases(node: &macula::Node, statuses: &[(String, SiteStatus)]) -> Vec<(String, SiteStatus)> {
    let mesh = node.operator().mesh();
    let status_of = |name: &str| statuses.iter().find(|(site, _)| site == name).map(|(_, status)| *status);
    let mut servers = vec![(node.node_id(), node.name())];
    if !statuses.is_empty() {
        let holders = mesh.info().map(|info| info.holders).unwrap_or_default();
        servers.extend(holders.into_iter().filter(|id| *id != node.node_id()).map(|id| (id, id.short())));
    }
    servers.retain(|(id, alias)| mesh.scope_of(id).is_none() && status_of(alias).is_none());
    servers.into_iter().filter_map(|(id, alias)| Some((alias, status_of(&mesh.label_of(&id)?)?))).collect()
}

impl Load {
    /// Advances the averages, assuming that the counter has risen evenly to `total` during `elapsed`.
    fn update(&mut self, total: u64, elapsed: Duration) {
        let minutes = elapsed.as_secs_f64() / 60.0;
        let rate = total.saturating_sub(self.total) as f64 / minutes;
        self.total = total;
        for (average, period) in self.averages.iter_mut().zip(LOAD_MINUTES) {
            *average = rate + (*average - rate) * (-minutes / f64::from(period)).exp();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_does_not_depend_on_how_often_it_is_sampled() {
        for samples in [1, 6] {
            let mut load = Load::default();
            for n in 1..=samples {
                load.update(600 * n / samples, Duration::from_secs(60 / samples));
            }
            assert_eq!(load.averages.map(|average| average.round() as u64), [379, 109, 39]);
        }
    }
}

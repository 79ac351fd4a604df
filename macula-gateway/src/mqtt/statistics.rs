//! A subset of mosquitto's `$SYS` topics, sent once on subscription. Container health checks rely on them.

use macula::pubsub::{Pattern, Payload};

use super::calls::DirectMessage;
use super::topics;
use crate::hub::Hub;
use crate::metrics::Protocol;

/// Returns the statistics that match `pattern`. A leading wildcard matches none.
pub(super) fn of(hub: &Hub, pattern: &Pattern) -> Vec<DirectMessage> {
    if !pattern.as_str().starts_with("-_24SYS.") {
        return Vec::new();
    }
    let traffic = hub.metrics.traffic(Protocol::Mqtt);
    let all = [
        ("version", format!("macula version {}", env!("CARGO_PKG_VERSION"))),
        ("uptime", format!("{} seconds", hub.started.elapsed().as_secs())),
        ("clients/connected", hub.clients.count(Protocol::Mqtt).to_string()),
        ("messages/received", traffic.received.get().to_string()),
        ("messages/sent", traffic.sent.get().to_string()),
    ];
    let named = all.into_iter().filter_map(|(name, value)| {
        Some((topics::name(&format!("$SYS/broker/{name}")).ok()?, Payload::new(value)))
    });
    named.filter(|(topic, _)| pattern.matches(topic)).collect()
}

//! Prometheus metrics for links.

use macula::gateway::MeshLink;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Labels {
    link: String,
}

type Read = fn(&MeshLink) -> u64;

/// Registers the metrics of `links`. Registers nothing if there are no links.
pub(crate) fn register(links: &[MeshLink], registry: &mut Registry) {
    if links.is_empty() {
        return;
    }
    let gauge = |read: Read| {
        let family = Family::<Labels, Gauge>::default();
        for link in links {
            let value = i64::try_from(read(link)).unwrap_or(i64::MAX);
            family.get_or_create(&Labels { link: link.name.clone() }).inc_by(value);
        }
        family
    };
    registry.register(
        "gateway_link_up",
        "Links to other meshes that are up",
        gauge(|link| u64::from(link.trouble.is_none())),
    );
    registry.register(
        "gateway_link_standby",
        "Bridges that another node runs",
        gauge(|link| u64::from(link.is_standby)),
    );
    registry.register("gateway_link_waiting", "Messages queued for a link", gauge(|link| link.waiting));
    let counters: [(&str, &str, Read); 5] = [
        ("gateway_link_sent", "Messages sent to another mesh", |link| link.sent),
        ("gateway_link_received", "Messages received from another mesh", |link| link.received),
        ("gateway_link_calls", "Calls forwarded to or from another mesh", |link| link.calls),
        (
            "gateway_link_dropped",
            "Messages for another mesh that were dropped because the queue was full",
            |link| link.dropped,
        ),
        ("gateway_link_refused", "Messages and calls that were not allowed to cross a link", |link| {
            link.refused
        }),
    ];
    for (name, help, read) in counters {
        let family = Family::<Labels, Counter>::default();
        for link in links {
            family.get_or_create(&Labels { link: link.name.clone() }).inc_by(read(link));
        }
        registry.register(name, help, family);
    }
}

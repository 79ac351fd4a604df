//! Adds reachability and paths to the API's records.

use std::collections::BTreeMap;

use macula::network::MemberNetwork;
use macula::{Node, NodeId};
use macula_proto::sort::CollectTree as _;

use crate::api;
use crate::fields::{micros, texts};

/// Returns the node's own position in the network.
pub(crate) fn own_network(node: &Node) -> api::Network {
    let network = node.operator().network();
    api::Network {
        reachability: Some(network.info.reachability.to_string()),
        relays: texts(&network.relays),
        observed: texts(&network.observed),
        reservations: network.reservations,
        is_udp_blocked: network.is_udp_blocked,
        usage: node.operator().usage().map(|usage| api::Usage {
            period_s: usage.period.as_secs(),
            traffic: usage.traffic.into_iter().map(|(purpose, bytes)| (purpose.into(), bytes)).collect_tree(),
            internet: usage.internet,
            disk: usage.disk.into_iter().map(|(purpose, bytes)| (purpose.into(), bytes)).collect_tree(),
        }),
    }
}

/// A snapshot of the members' positions, taken once for all rows of a list.
pub(crate) struct NodePaths<'a> {
    node: &'a Node,
    networks: BTreeMap<NodeId, MemberNetwork>,
    versions: BTreeMap<NodeId, String>,
}

impl<'a> NodePaths<'a> {
    pub(crate) fn new(node: &'a Node) -> Self {
        let operator = node.operator();
        Self { node, networks: operator.member_networks(), versions: operator.member_versions() }
    }

    /// Adds the last known positions of dead members.
    pub(crate) fn with_dead(mut self) -> Self {
        self.networks.extend(self.node.operator().dead_member_networks());
        self
    }

    /// Returns the position of a node and the path to it.
    pub(crate) fn of(&self, id: &NodeId) -> api::NodePath {
        let network = self.networks.get(id);
        let path = self.node.operator().path_to(id);
        let path = path.as_ref();
        api::NodePath {
            reachability: network.map(|network| network.reachability.to_string()),
            site: network.and_then(|network| network.site).map(|site| site.to_string()),
            relays: network.map(|network| texts(&network.relays)).unwrap_or_default(),
            is_relay: network.is_some_and(|network| network.is_relay),
            path: path.map(|path| path.kind.to_string()),
            via: path.and_then(|path| path.relay).map(|relay| relay.to_string()),
            rtt_ms: path.map(|path| micros(path.rtt) as f64 / 1000.0),
            is_silent: self.node.operator().is_silent(id),
            path_reason: path.and_then(|path| path.reason).map(|reason| reason.to_string()),
            version: self.versions.get(id).cloned(),
        }
    }

    /// Adds [`of`](Self::of) to a record about the node.
    pub(crate) fn attach<R>(&self, id: &NodeId, row: R) -> api::WithPath<R> {
        api::WithPath { row, network: self.of(id) }
    }
}

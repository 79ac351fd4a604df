//! Reachability of nodes and the paths to them.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A record about a node, together with its position in the network and the path to it.
///
/// `GET /v1/members` and `GET /v1/peers` return such records.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "{R}WithPath")]
pub struct WithPath<R> {
    /// The record.
    #[serde(flatten)]
    pub row: R,
    /// The position and the path.
    #[serde(flatten)]
    pub network: NodePath,
}

/// A node's position in the network, and the path to it from the responding node.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct NodePath {
    /// `local`, `public` or `private`. Null if the node is not a live member, or if its release cannot use
    /// relays.
    pub reachability: Option<String>,
    /// The external address of the node's NAT. Nodes with the same site share an uplink.
    pub site: Option<String>,
    /// Ids of the relays through which the node can be reached.
    pub relays: Vec<String>,
    /// Whether the node offers to relay for others.
    pub is_relay: bool,
    /// `direct`, `relayed` or `tunnelled`. Null if the node is not connected.
    pub path: Option<String>,
    /// Id of the member that forwards the packets of a relayed path.
    pub via: Option<String>,
    /// Smoothed round-trip time in milliseconds. Null if the node is not connected.
    pub rtt_ms: Option<f64>,
    /// Whether the node has stopped answering. If so, `path`, `via` and `rtt_ms` describe the path that last
    /// worked.
    pub is_silent: bool,
    /// The reason why the path is not direct.
    pub path_reason: Option<String>,
    /// The node's software identifier, such as `macula/0.2.0`, if it is known.
    pub version: Option<String>,
}

/// Response to `POST /v1/trace/publish` and `POST /v1/trace/call`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct TraceWithPaths {
    /// The trace.
    #[serde(flatten)]
    pub trace: super::Trace,
    /// The paths to the trace's nodes at the time when it ended, by node id.
    #[serde(default)]
    pub paths: BTreeMap<String, NodePath>,
    /// The plugins that match the topic or procedure. Absent if the plugins could not be listed in time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plugins: Option<Vec<super::TracedPlugin>>,
}

/// Response to `GET /v1/status`: the node's status and its position in the network.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct StatusWithNetwork {
    /// The status.
    #[serde(flatten)]
    pub status: super::Status,
    /// The position.
    #[serde(flatten)]
    pub network: Network,
}

/// The responding node's position in the network.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct Network {
    /// `local`, `public` or `private`. Null if the node's release does not report it.
    pub reachability: Option<String>,
    /// Ids of the relays through which the node can be reached.
    pub relays: Vec<String>,
    /// The addresses that peers see the node's UDP packets come from.
    pub observed: Vec<String>,
    /// Number of nodes that use this node as a relay.
    pub reservations: usize,
    /// Whether the node reaches the outside only through tunnels.
    pub is_udp_blocked: bool,
    /// The node's traffic and disk writes. Absent during its first minute.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub usage: Option<Usage>,
}

/// A node's traffic and disk writes in bytes per day, averaged over up to a day.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct Usage {
    /// The length of the measured period in seconds.
    pub period_s: u64,
    /// IP bytes sent and received by purpose, without those of the gateway's clients.
    pub traffic: BTreeMap<String, u64>,
    /// The part of the traffic that involves public addresses, tunnels, links or bridges.
    pub internet: u64,
    /// Bytes written by purpose. Empty if the system does not report them.
    pub disk: BTreeMap<String, u64>,
}

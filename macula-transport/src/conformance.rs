//! A conformance suite for implementations of [`Transport`].
//!
//! Implement a [`Harness`] that creates nodes on an isolated network, then use the macro to generate the
//! tests:
//!
//! ```no_run
//! use macula_proto::SecretKey;
//! use macula_transport::conformance::{Harness, NodeSpec};
//! use macula_transport::memory::{MemoryConfig, MemoryNetwork, MemoryTransport};
//!
//! struct InMemory(MemoryNetwork);
//!
//! impl Harness for InMemory {
//!     type Transport = MemoryTransport;
//!
//!     async fn node(&self, spec: NodeSpec) -> MemoryTransport {
//!         let config = MemoryConfig { realms: spec.realms, ..MemoryConfig::new(spec.key) };
//!         self.0.node(MemoryConfig { connections_max: spec.connections_max, idle_timeout: spec.idle_timeout, ..config })
//!     }
//! }
//!
//! // Generates one test per check, each with a new harness. The attribute selects real or paused time.
//! macula_transport::transport_conformance! {
//!     #[tokio::test(start_paused = true)]
//!     InMemory(MemoryNetwork::new(1))
//! }
//! # fn main() {}
//! ```
//!
//! A transport over real sockets uses plain `#[tokio::test]`. The checks wait up to [`TIMEOUT`] for each
//! expected event. To confirm that something does not happen, as with back-pressure, they wait for [`QUIET`]
//! without progress.
//!
//! Every transport must pass [`transport_conformance!`](crate::transport_conformance). A harness that can
//! inject network faults also implements [`Faulty`] and uses
//! [`transport_fault_conformance!`](crate::transport_fault_conformance).
//!
//! [`Transport::local`] must return an address that the other nodes can dial.

mod closing;
mod connecting;
mod datagrams;
mod deprecated;
mod faults;
mod lanes;
mod node;
mod streams;

use std::future::Future;
use std::time::Duration;

use macula_proto::{NodeId, Realm, SecretKey};

use crate::{CloseReason, Transport};

pub use closing::*;
pub use connecting::*;
pub use datagrams::*;
pub use deprecated::*;
pub use faults::*;
pub use lanes::*;
pub use streams::*;

/// Maximum time that a check waits for an expected event.
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// Time without progress after which a check concludes that an operation is blocked.
pub const QUIET: Duration = Duration::from_millis(300);

/// A factory for the nodes of one check, on a network that is isolated from other checks.
pub trait Harness: Sync {
    /// The transport under test.
    type Transport: Transport;

    /// Creates a node that can dial immediately. The check calls [`Transport::serve`] to make it accept
    /// connections.
    fn node(&self, spec: NodeSpec) -> impl Future<Output = Self::Transport> + Send;

    /// Simulates a crash as closely as the transport allows. When this is called, the `serve` future has
    /// already been dropped, and `node` is the last handle that the check holds.
    fn crash(&self, node: Self::Transport) -> impl Future<Output = ()> + Send {
        async { drop(node) }
    }
}

/// A harness that can inject network faults.
pub trait Faulty: Harness {
    /// Drops this fraction of all packets, from 0 to 1.
    fn lose(&self, share: f64);

    /// Blocks all traffic between `a` and `b`.
    fn partition(&self, a: NodeId, b: NodeId);

    /// Blocks traffic from `from` to `to`.
    fn partition_one_way(&self, from: NodeId, to: NodeId);

    /// Removes all partitions.
    fn heal(&self);

    /// Suspends a node, like SIGSTOP.
    fn pause(&self, node: NodeId);

    /// Resumes a suspended node.
    fn resume(&self, node: NodeId);

    /// Returns how long a connection survives a partition.
    fn peer_timeout(&self) -> Duration;

    /// Returns the close reason that is reported for an unresponsive peer.
    fn silent_reason(&self) -> CloseReason {
        CloseReason::TimedOut
    }
}

/// The settings that a check requires for a node.
#[derive(Clone, Debug)]
pub struct NodeSpec {
    /// The node's private key.
    pub key: SecretKey,
    /// The realms that the node joins.
    pub realms: Vec<Realm>,
    /// Maximum number of live connections.
    pub connections_max: usize,
    /// Time without application frames after which a connection closes.
    pub idle_timeout: Duration,
}

impl NodeSpec {
    /// Returns default settings with a fixed key derived from `n`.
    pub fn numbered(n: u8) -> Self {
        Self {
            key: SecretKey::from_seed([n; 32]),
            realms: vec![Realm::default()],
            connections_max: 100,
            idle_timeout: Duration::from_secs(60),
        }
    }
}

/// Generates a test for each core check. Takes `#[attribute] harness-expression`; see
/// [`conformance`](crate::conformance).
#[macro_export]
macro_rules! transport_conformance {
    (#[$($attr:tt)*] $harness:expr) => {
        $crate::transport_conformance! { @tests [$($attr)*] [$harness]
            connect_returns_peer_info
            a_known_id_can_be_connected_to
            an_address_alone_is_enough
            a_wrong_id_is_an_error
            an_unknown_node_has_no_address
            connecting_to_self_fails
            nodes_without_a_common_realm_refuse_each_other
            many_connects_make_one_connection
            simultaneous_connects_converge
            a_full_pool_evicts_the_least_recently_used
            a_full_pool_keeps_busy_connections
            peers_lists_live_connections
            lane_frames_arrive_in_order
            lanes_work_from_the_accepting_side
            a_lane_past_the_last_is_an_error
            a_blocked_lane_fills_up_and_loses_nothing
            a_blocked_lane_blocks_no_other
            the_largest_frames_pass
            unknown_kinds_do_no_harm
            a_stream_carries_a_request_and_its_answer
            a_stream_carries_bulk_data_both_ways
            a_slow_reader_holds_the_sender_back
            a_reset_is_seen_with_its_code
            a_stop_is_seen_with_its_code
            dropping_a_half_cancels
            a_finished_stream_is_acknowledged
            many_streams_at_once
            datagrams_arrive
            a_datagram_needs_a_connection
            a_datagram_too_large_is_an_error
            a_graceful_stop_delivers_what_was_accepted
            a_graceful_stop_receives_frames_in_flight
            a_stopped_node_is_closed
            everything_ends_with_the_connection
            a_crash_is_noticed
            a_restarted_node_reconnects
            an_idle_connection_closes
        }
    };
    (@tests [$($attr:tt)*] [$harness:expr] $check:ident $($rest:ident)*) => {
        #[$($attr)*]
        async fn $check() {
            $crate::conformance::$check(&$harness).await;
        }
        $crate::transport_conformance! { @tests [$($attr)*] [$harness] $($rest)* }
    };
    (@tests [$($attr:tt)*] [$harness:expr]) => {};
}

/// Generates the tests for a transport that implements [`HangUp`](crate::HangUp). Takes
/// `#[attribute] harness-expression`.
#[macro_export]
macro_rules! transport_hang_up_conformance {
    (#[$($attr:tt)*] $harness:expr) => {
        $crate::transport_conformance! { @tests [$($attr)*] [$harness]
            a_peer_that_was_given_up_is_down
        }
    };
}

/// Generates a test for each check that needs a [`Faulty`] harness. Takes `#[attribute] harness-expression`.
#[macro_export]
macro_rules! transport_fault_conformance {
    (#[$($attr:tt)*] $harness:expr) => {
        $crate::transport_conformance! { @tests [$($attr)*] [$harness]
            loss_delays_lanes_and_loses_datagrams
            a_short_partition_loses_nothing_on_lanes
            a_peer_that_is_cut_off_is_silent
            a_long_partition_times_out_on_both_sides
            a_one_way_partition_times_out_as_well
            a_dial_into_a_partition_fails_in_time
            a_paused_node_catches_up
        }
    };
}

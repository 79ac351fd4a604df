//! Counters of a simulation run.

use std::ops::Sub;
use std::time::Duration;

macro_rules! figures {
    ($($(#[$doc:meta])* $name:ident: $kind:ty,)*) => {
        /// Cumulative counters. Subtract an earlier reading to get the counts for an interval.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct Figures {
            $($(#[$doc])* pub $name: $kind,)*
        }

        impl Sub for Figures {
            type Output = Self;

            fn sub(self, earlier: Self) -> Self {
                Self { $($name: self.$name - earlier.$name,)* }
            }
        }
    };
}

figures! {
    /// Simulated time.
    time: Duration,
    /// Datagrams sent.
    datagrams: u64,
    /// Datagram bytes sent, including framing.
    datagram_bytes: u64,
    /// Datagrams lost in transit or sent over a dead link.
    datagrams_lost: u64,
    /// Datagrams that arrived twice.
    datagrams_doubled: u64,
    /// Inputs dropped because a paused node's queue was full.
    inputs_dropped: u64,
    /// Connections dialled.
    dials: u64,
    /// Dials that failed.
    dials_failed: u64,
    /// Links closed because a node exceeded its connection limit.
    links_evicted: u64,
    /// Member list exchanges started.
    exchanges: u64,
    /// Exchanges that were refused, interrupted or timed out.
    exchanges_failed: u64,
    /// Bytes sent in member list exchanges.
    exchange_bytes: u64,
    /// DHT requests sent.
    requests: u64,
    /// DHT requests for records, which excludes routing table maintenance.
    requests_for_records: u64,
    /// Bytes of requests and responses.
    request_bytes: u64,
    /// Updates sent by malicious nodes, counted per recipient.
    lies: u64,
    /// Suspicions raised, summed over all nodes.
    suspected: u64,
    /// Suspicions refuted.
    refuted: u64,
    /// Suspicions confirmed.
    confirmed: u64,
}

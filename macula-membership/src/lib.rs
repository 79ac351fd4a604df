//! Cluster membership and failure detection using SWIM with the Lifeguard extensions.
//!
//! ```text
//!   transport ── on_datagram / on_stream / on_peer ──▶ Swim ──▶ inbox ──▶ SwimDriver
//!       ▲                                                                    │ on_packet, on_timeout, …
//!       │ datagram, connect, stream                                       Machine   (pure)
//!       └────────────────────────────── Effect ◀──────────────────────────────┘
//!                                         └──▶ Event ──▶ subscribers, snapshot
//! ```
//!
//! Create a [`Swim`] with [`Swim::new`], run its [`SwimDriver`], route the transport's membership frames to
//! it, and call [`join`](Membership::join). Simulations can use the sans-IO [`Machine`] directly.
//!
//! Members gossip two kinds of signed update. A [`Statement`] describes its signer and is authoritative. An
//! [`Accusation`] by another member only starts a suspicion, which the accused refutes with a newer
//! statement.
//!
//! `cargo run -p macula-membership --example alone` runs three members over QUIC. The following example uses
//! the in-memory network, which requires the `testing` feature of macula-transport:
//!
//! ```
//! use std::sync::Arc;
//! use macula_membership::{Membership, Swim, SwimConfig};
//! use macula_proto::{Ed25519Verifier, Frame, NodeId};
//! use macula_transport::memory::{MemoryConfig, MemoryNetwork, MemoryRx, MemoryTransport, MemoryTx};
//! use macula_transport::{Inbound, LaneId, PeerEvent, Target, TokioClock, Transport};
//! use tokio_util::sync::CancellationToken;
//!
//! /// Routes inbound traffic to the membership layer.
//! struct Route(Swim<MemoryTransport>);
//!
//! impl Inbound<MemoryTransport> for Route {
//!     fn on_peer(&self, event: PeerEvent) {
//!         self.0.on_peer(&event);
//!     }
//!     fn on_datagram(&self, from: NodeId, frame: Frame) {
//!         self.0.on_datagram(from, frame);
//!     }
//!     async fn on_lane(&self, _: NodeId, _: LaneId, _: Frame) {}
//!     async fn on_stream(&self, from: NodeId, first: Frame, tx: MemoryTx, rx: MemoryRx) {
//!         self.0.on_stream(from, first, tx, rx).await;
//!     }
//! }
//!
//! fn start(network: &MemoryNetwork, n: u8, stop: &CancellationToken) -> Swim<MemoryTransport> {
//!     let config = MemoryConfig::from(n);
//!     let key = Arc::new(config.key.clone());
//!     let transport = network.node(config);
//!     let clock = Arc::new(TokioClock::default());
//!     let (swim, driver) =
//!         Swim::new(transport.clone(), SwimConfig::default(), key, Arc::new(Ed25519Verifier), clock, n.into());
//!     let route = Route(swim.clone());
//!     let serving = stop.clone();
//!     tokio::spawn(async move { transport.serve(route, serving).await });
//!     tokio::spawn(driver.run(stop.clone()));
//!     swim
//! }
//!
//! # tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build()?.block_on(async {
//! let network = MemoryNetwork::new(7);
//! let stop = CancellationToken::new();
//! let first = start(&network, 1, &stop);
//! let second = start(&network, 2, &stop);
//! let joined = second.join(vec![Target::Contact((*first.local().contact).clone())]).await?;
//! assert_eq!(joined.members, 2);
//! # stop.cancel();
//! # Ok::<(), macula_membership::MembershipError>(())
//! # })?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Sharing a transport
//! All layers share one transport. Each frame names its service, and a stream belongs to the service of its
//! first frame. To run a `macula_dht::Kademlia` next to a [`Swim`], dispatch streams like this:
//!
//! ```text
//! async fn on_stream(&self, from: NodeId, first: Frame, tx: QuicTx, rx: QuicRx) {
//!     match first.kind().service() {
//!         Service::Membership => self.swim.on_stream(from, first, tx, rx).await,
//!         Service::Directory => self.directory.on_stream(from, first, tx, rx).await,
//!         _ => {} // dropping the stream notifies the peer
//!     }
//! }
//! ```
//!
//! # Connection usage
//! Over QUIC, the first packet to a new peer requires a handshake. A node therefore probes its successors on
//! a few rings and gossips over open connections. Regardless of mesh size, it dials only for these purposes:
//!
//! | Purpose | Open connections | Dials per second (default) |
//! |---|---|---|
//! | Predecessor and successor on each of the [`rings`](SwimConfig::rings) | 2 per ring (6) | none until they change |
//! | Random probe every [`random_probe_every`](SwimConfig::random_probe_every) periods | until idle | 1/16 |
//! | Anti-entropy with a neighbour every [`sync_interval`](SwimConfig::sync_interval) | reused | none |
//! | One dead member every [`recontact_interval`](SwimConfig::recontact_interval) | none | 1/30 |
//! | Each recently dead member five times as often, by about three members | none | 1/2 for the whole mesh, at most 8 |
//!
//! In steady state, a node dials at most 0.07 times per second (0.1 while it remembers dead members) and
//! accepts connections at the same rate. With an idle timeout of `t` seconds, about `0.2 t` connections are
//! open in addition to the six neighbours, or 18 in total for 60 s.
//!
//! A new member dials its successors immediately, is dialled by its predecessors, and syncs about five more
//! times in its first 30 s. When a member dies or leaves, its neighbours dial once per ring and direction.
//! Indirect probes through [`indirect_count`](SwimConfig::indirect_count) helpers use any open connection and
//! keep it alive, so lossy networks have more open connections. A smaller connection pool closes the least
//! recently used connections, which are not those to neighbours.
//!
//! # Other implementations
//! The `conformance` module (feature `testing`) tests implementations of [`Membership`] against a set of core
//! requirements and optional capabilities. This crate's tests also run it against the `foca` crate.
//!
//! This crate must not know about directory keys, topics or procedures.

#![warn(missing_debug_implementations)]

mod accusation;
mod admission;
mod any;
#[cfg(test)]
mod attack_test;
mod codec;
mod config;
#[cfg(feature = "testing")]
pub mod conformance;
mod deprecated;
mod digest;
mod disseminator;
mod dormant;
mod driver;
mod effect;
mod error;
mod event;
mod exchange;
mod expulsion;
mod gossip;
mod health;
mod heartbeat;
mod inbox;
mod leave;
mod lost_members;
mod machine;
mod member;
mod member_log;
mod membership;
mod message;
mod metrics;
pub mod names;
mod overlay;
mod probe;
mod queues;
mod remote_list;
mod roster;
mod segment;
mod shared;
mod size;
mod statement;
#[cfg(feature = "testing")]
mod static_membership;
mod suspicion;
mod swim;
mod sync;
mod sync_schedule;
mod tiers;
mod topology;
mod updates;

pub use accusation::Accusation;
pub use admission::Voucher;
#[doc(hidden)]
pub use any::{AnyMembership, CustomMembership, DynMembership};
pub use codec::Decoded;
pub use config::{ConfigError, PACKET_BYTES_MAX, SwimConfig};
pub use deprecated::*;
pub use dormant::AssumedMembers;
pub use driver::SwimDriver;
pub use effect::{Effect, Effects};
pub use error::CodecError;
pub use event::{Event, EventError, EventReceiver};
pub use heartbeat::{HEARTBEAT_INTERVAL_MAX, HEARTBEAT_INTERVAL_MIN, TIERS_TAG, tiers_tag};
pub use machine::{Machine, MachineParts};
pub use member::{Incarnation, Member, MemberState, TAGS_BYTES_MAX, TAGS_MAX, Tags, TagsError};
pub use member_log::MemberLog;
pub use membership::{Joined, Membership, MembershipError, SeedFailure, SyncError};
pub use message::{BucketDigest, DigestEntry, Packet, PacketKind, SyncMessage, UnconfirmedSuspicion, Update};
pub use metrics::{KindLabel, Refused, RefusedLabel, SwimMetrics};
pub use queues::Queue;
pub use remote_list::fetch_members;
pub use segment::{SEGMENT_TAG, Segment, SegmentLookup};
pub use statement::{Statement, StatementError};
#[cfg(feature = "testing")]
pub use static_membership::{StaticHub, StaticMembership};
pub use swim::{Swim, SwimOptions};

//! Who is alive: SWIM with Lifeguard, as a pure state machine and a thin driver.
//!
//! ```text
//!   transport ── on_datagram / on_stream / on_peer ──▶ Swim ──▶ inbox ──▶ SwimDriver
//!       ▲                                                                    │ on_packet, on_timeout, …
//!       │ datagram, connect, stream                                       Machine   (pure)
//!       └────────────────────────────── Effect ◀──────────────────────────────┘
//!                                         └──▶ Event ──▶ subscribers, snapshot
//! ```
//!
//! Call order: [`Swim::new`], run the [`SwimDriver`], pass the transport's frames of this layer to the [`Swim`], then
//! [`join`](Membership::join). A simulation uses the [`Machine`] alone.
//!
//! Two kinds of signed update spread through the mesh by gossip. A member's [`Statement`] about itself counts as it is. An
//! [`Accusation`] by another member only starts a suspicion, which the accused refutes with a newer statement.
//!
//! `cargo run -p macula-membership --example alone` runs three members over QUIC, with only this crate and the
//! transport. The same over the in-memory network, which needs macula-transport's feature `testing`:
//!
//! ```
//! use std::sync::Arc;
//! use macula_membership::{Membership, Swim, SwimConfig};
//! use macula_proto::{Ed25519Verifier, Frame, NodeId};
//! use macula_transport::memory::{MemoryConfig, MemoryNetwork, MemoryRx, MemoryTransport, MemoryTx};
//! use macula_transport::{Inbound, LaneId, PeerEvent, Target, TokioClock, Transport};
//! use tokio_util::sync::CancellationToken;
//!
//! /// The wiring: what arrives goes to the membership.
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
//!     let (route, serving) = (Route(swim.clone()), stop.clone());
//!     tokio::spawn(async move { transport.serve(route, serving).await });
//!     tokio::spawn(driver.run(stop.clone()));
//!     swim
//! }
//!
//! # tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build()?.block_on(async {
//! let (network, stop) = (MemoryNetwork::new(7), CancellationToken::new());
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
//! # Beside other layers
//! One transport carries all layers. Each frame names its service, and the first frame of a stream names that of the
//! stream. With a `macula_dht::Kademlia` beside the [`Swim`], streams are passed on like this:
//!
//! ```text
//! async fn on_stream(&self, from: NodeId, first: Frame, tx: QuicTx, rx: QuicRx) {
//!     match first.kind().service() {
//!         Service::Membership => self.swim.on_stream(from, first, tx, rx).await,
//!         Service::Directory => self.directory.on_stream(from, first, tx, rx).await,
//!         _ => {} // dropped, which tells the peer that nobody takes it
//!     }
//! }
//! ```
//!
//! # The budget of connections
//! Over QUIC, the first packet to a new peer costs a handshake. So a node probes its successors on a few rings, gossips
//! over open connections, and dials only for the following, however many members there are:
//!
//! | what | open connections | dials a second, by default |
//! |---|---|---|
//! | neighbours on the [`rings`](SwimConfig::rings), to both sides | 2 a ring: 6 | none, until they change |
//! | a random member every [`random_probe_every`](SwimConfig::random_probe_every) periods | until idle | 1/16 |
//! | lists exchanged with a neighbour every [`sync_interval`](SwimConfig::sync_interval) | those | none |
//! | one of the dead every [`recontact_interval`](SwimConfig::recontact_interval), while some are remembered | none | 1/30 |
//! | each recently dead member five times as often, by about three members | none | 1/2 for the whole mesh, at most 8 |
//!
//! In steady state, each node dials at most 0.07 times a second (0.1 while dead members are remembered), and accepts as
//! many connections. If the transport closes connections that are idle for `t` seconds, about `0.2 t` are open besides
//! the six: with 60 s, 18 in all. A new member dials its successors at once, is dialled by its predecessors, and
//! exchanges lists about five more times within its first half minute. A member that dies or leaves costs its
//! neighbours one dial a ring and side. Requests to [`indirect_count`](SwimConfig::indirect_count) helpers use any open
//! connection and keep it open, so there are more where packets get lost. If the connection pool is smaller than that,
//! it closes the connections that were used longest ago, which are not those of neighbours.
//!
//! # Another implementation
//! The suite in `conformance` (feature `testing`) tests other implementations of [`Membership`]: a core, and
//! capabilities that not every protocol has. This crate's own tests run the core on the crate `foca` as well.
//!
//! This crate must not know about directory keys, topics or procedures.

mod accusation;
#[cfg(test)]
mod attack_test;
mod barred;
mod codec;
mod config;
#[cfg(feature = "testing")]
pub mod conformance;
mod driver;
mod effect;
mod event;
mod exchange;
#[cfg(feature = "testing")]
mod fixed;
mod goodbye;
mod gossip;
mod health;
mod inbox;
mod look;
mod machine;
mod member;
mod membership;
mod message;
mod metrics;
mod overlay;
mod probe;
mod queues;
mod reunion;
mod roster;
mod size;
mod statement;
mod strangers;
mod suspicion;
mod swim;
mod sync;
mod updates;

pub use accusation::Accusation;
pub use codec::{CodecError, Decoded};
pub use config::{ConfigError, SwimConfig};
pub use driver::SwimDriver;
pub use effect::{Effect, Effects};
pub use event::{Event, EventError, EventReceiver};
#[cfg(feature = "testing")]
pub use fixed::{StaticHub, StaticMembership};
pub use look::look;
pub use machine::{Machine, MachineParts};
pub use member::{Incarnation, Member, MemberState, TAGS_BYTES_MAX, TAGS_MAX, Tags, TagsError};
pub use membership::{Joined, Membership, MembershipError, SeedFailure, SyncError};
pub use message::{
    BucketDigest, DigestEntry, Doubt, PACKET_BYTES_MAX, Packet, PacketKind, SyncMessage, Update,
};
pub use metrics::{KindLabel, Refused, RefusedLabel, SwimMetrics};
pub use queues::Queue;
pub use statement::{Statement, StatementError};
pub use strangers::Voucher;
pub use swim::{Swim, SwimOptions};

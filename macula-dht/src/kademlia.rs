//! A [`Directory`](crate::Directory) that runs Kademlia (Maymounkov & Mazières 2002) over a transport.
//!
//! ```text
//!   Kademlia (handle) ──commands──► KademliaDriver ──time, messages──► Node
//!        ▲                             │    ▲                           ├ Table     routing table
//!        │ Watch                       │    └───────── effects ─────────┤ Lookup    iterative lookups
//!        └────── WatchRegistry ◄───────┘                                ├ Store     records held for peers
//!                                      └──► Requester ──► streams       └ Watchers  watches of peers
//! ```
//!
//! The [`Node`] state machine performs no I/O. It takes time and messages as input and returns effects, which
//! lets the simulator run thousands of nodes.
//!
//! Create a directory with [`Kademlia::new`] and run its driver. Forward inbound directory streams to
//! [`Kademlia::on_stream`] and new connections to [`Kademlia::peer_up`], then call [`Kademlia::bootstrap`].
//! Call [`Kademlia::peer_lost`] when membership reports a death.
//!
//! ```
//! use std::sync::Arc;
//! use macula_dht::{Directory, Kademlia, KademliaConfig};
//! use macula_proto::{AllowAll, Ed25519Verifier, Frame, Key, NodeId, Realm};
//! use macula_transport::memory::{MemoryConfig, MemoryNetwork, MemoryTransport};
//! use macula_transport::{Inbound, LaneId, PeerEvent, Target, TokioClock, Transport};
//! use tokio_util::sync::CancellationToken;
//!
//! struct Wiring(Kademlia<MemoryTransport>);
//!
//! impl Inbound<MemoryTransport> for Wiring {
//!     fn on_peer(&self, event: PeerEvent) {
//!         if let PeerEvent::Up(peer) = event {
//!             self.0.peer_up(&peer);
//!         }
//!     }
//!     fn on_datagram(&self, _: NodeId, _: Frame) {}
//!     async fn on_lane(&self, _: NodeId, _: LaneId, _: Frame) {}
//!     async fn on_stream(
//!         &self,
//!         from: NodeId,
//!         first: Frame,
//!         tx: <MemoryTransport as Transport>::Tx,
//!         rx: <MemoryTransport as Transport>::Rx,
//!     ) {
//!         self.0.on_stream(from, first, tx, rx).await; // only for `Service::Directory`
//!     }
//! }
//!
//! fn start(network: &MemoryNetwork, n: u8) -> (MemoryTransport, Kademlia<MemoryTransport>) {
//!     let config = MemoryConfig::from(n);
//!     let key = Arc::new(config.key.clone());
//!     let transport = network.node(config);
//!     let (kademlia, driver) = Kademlia::new(
//!         transport.clone(),
//!         KademliaConfig::default(),
//!         key,
//!         Arc::new(Ed25519Verifier),
//!         Arc::new(TokioClock::default()),
//!         Arc::new(AllowAll),
//!         n.into(),
//!     );
//!     let stop = CancellationToken::new();
//!     tokio::spawn(driver.run(stop.clone()));
//!     let serving = transport.clone();
//!     let wiring = Wiring(kademlia.clone());
//!     tokio::spawn(async move { serving.serve(wiring, stop).await });
//!     (transport, kademlia)
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), macula_dht::DirectoryError> {
//! let network = MemoryNetwork::new(1);
//! let (seed, lamp) = start(&network, 1);
//! let (_, switch) = start(&network, 2);
//! switch.bootstrap(vec![Target::Addr(seed.local().addrs[0])]).await?;
//!
//! let key = Key::derive("example", &Realm::default(), "lamps");
//! lamp.announce(key, "in the kitchen".into()).await?;
//! assert_eq!(switch.find(key).await?.records[0].value, "in the kitchen");
//! # Ok(())
//! # }
//! ```
//!
//! # Private nodes
//! Report members with [`Kademlia::set_member`] to keep nodes behind NAT out of the routing tables. They then
//! store their records at the reachable members, and at two nodes of their own site. While no reachable member
//! responds, or all of them have only just started, nodes also exchange records directly with their connected peers.
//!
//! # Malicious nodes
//! Records are signed and cannot be forged, but malicious nodes can withhold records, return only other
//! malicious nodes as contacts, or invent contacts. The following measures limit such attacks:
//! - Half of a full bucket holds its oldest contacts, and the other half is a random sample of all contacts
//!   ever seen. An attacker cannot take over a table by joining early or by flooding it.
//! - After bootstrapping, a node repeats the lookup of its own id at increasing intervals. These lookups use
//!   a second path that starts from the node's oldest contacts.
//! - If most of the contacts that a peer returned do not respond, a lookup queries the rest of that peer's
//!   contacts last. The length of referral chains is also limited.
//! - With [`KademliaConfig::paths`] above 1, lookups, announcements and watches use disjoint paths.
//! - Routing tables, lookups and stores limit the contacts and records per subnet ([`SubnetLimits`],
//!   [`Quotas`]).
//!
//! These measures assume that at least one seed is honest. The simulator scenario `dht-liars` has 1,000
//! nodes, of which a fifth are malicious and join right after the seed. At least 99 % of lookups over four
//! paths still find the records of honest nodes.
//!
//! # Limits
//! Each request has one frame, and so has its response. Up to 64 requests share a stream. A response holds at
//! most k contacts and 52 KiB of records. Larger results are paged, up to [`Quotas::answer_records`] records. Beyond
//! that, the response is a one-page random sample with an estimate of the total. All state that peers can
//! grow is bounded by [`Quotas`], the size of the routing table, or a constant.

mod bucket;
mod config;
mod deprecated;
mod driver;
mod instances;
mod lookup;
mod member_queue;
mod message;
mod metrics;
mod node;
mod record;
mod reputation;
mod requester;
mod roles;
mod service;
mod skew;
mod store;
mod subnet;
mod table;
mod watch_holders;
mod watch_registry;
mod watchers;

pub use bucket::TableEntry;
pub use config::{KademliaConfig, Quotas, SubnetLimits};
pub use deprecated::*;
pub use driver::KademliaDriver;
pub use lookup::{LookupStep, LookupTrace, StepOutcome};
pub use message::{Find, Findings, MessageError, Refusal, Request, Response, StoreOutcome, Stored};
pub use metrics::{DhtMetrics, RefusalLabel};
pub use node::{Done, Effect, Failure, Node, Now, Op, ReplyTo, RequestId};
pub use record::{RecordBody, RecordError, SignedRecord, TTL_MAX};
pub use service::Kademlia;
pub use store::{Page, Put, Store};
pub use table::{BucketSnapshot, InsertOutcome, Table, TableSnapshot};

#[cfg(test)]
mod attack_test;
#[cfg(test)]
mod mesh_test;
#[cfg(test)]
mod node_test;
#[cfg(test)]
mod replication_test;
#[cfg(test)]
mod roles_test;

//! Authenticated connections between Macula nodes, carrying datagrams, lanes and bidirectional streams. A
//! lane is a long-lived, one-way channel that delivers frames reliably and in order.
//!
//! ```text
//!   services (membership, directory, pub/sub, rpc)
//!        │ datagram / lane / stream            ▲ Inbound
//!   ┌────▼───────────────────────────────────────────┐
//!   │ Transport:  QuicTransport  |  MemoryTransport   │
//!   └─────────────────────────────────────────────────┘
//! ```
//!
//! Create a transport and run [`serve`](Transport::serve) in a task, with an [`Inbound`] handler and a
//! cancellation token. Then [`connect`](Transport::connect) to peers and send with
//! [`datagram`](Transport::datagram), [`lane`](Transport::lane) or [`stream`](Transport::stream).
//!
//! This example sends a frame between two nodes in one process:
//!
//! ```
//! use bytes::Bytes;
//! use macula_proto::{Frame, FrameKind, NodeId, wire};
//! use macula_transport::memory::{MemoryNetwork, MemoryRx, MemoryTransport, MemoryTx};
//! use macula_transport::{Inbound, LaneId, PeerEvent, Target, Transport};
//! use tokio::sync::mpsc;
//! use tokio_util::sync::CancellationToken;
//!
//! /// Forwards lane frames to a channel. A full channel applies back-pressure to the sender.
//! struct Handler(mpsc::Sender<(NodeId, Frame)>);
//!
//! impl Inbound<MemoryTransport> for Handler {
//!     fn on_peer(&self, _event: PeerEvent) {}
//!     fn on_datagram(&self, _from: NodeId, _frame: Frame) {}
//!     async fn on_lane(&self, from: NodeId, _lane: LaneId, frame: Frame) {
//!         let _ = self.0.send((from, frame)).await;
//!     }
//!     async fn on_stream(&self, _from: NodeId, _first: Frame, _tx: MemoryTx, _rx: MemoryRx) {}
//! }
//!
//! # tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build()?.block_on(async {
//! let network = MemoryNetwork::new(1);
//! let (alice, bob) = (network.node(1), network.node(2));
//! let stop = CancellationToken::new();
//! let (to_alice, _) = mpsc::channel(16);
//! let (to_bob, mut bobs) = mpsc::channel(16);
//! let serving = [(alice.clone(), to_alice), (bob.clone(), to_bob)].map(|(node, inbox)| {
//!     let stop = stop.clone();
//!     tokio::spawn(async move { node.serve(Handler(inbox), stop).await })
//! });
//!
//! let peer = alice.connect(Target::Contact(bob.local())).await?;
//! let lane = alice.lane(peer.id, LaneId::DATA).await?;
//! lane.send(Frame::new(FrameKind::PUBLISH, &wire::LaneOpen::default(), Bytes::from_static(b"hello"))?).await?;
//!
//! let (from, frame) = bobs.recv().await.expect("bob is served");
//! assert_eq!((from, frame.payload().as_ref()), (alice.local().id, b"hello".as_slice()));
//!
//! stop.cancel(); // frames that were already accepted are still delivered
//! for node in serving {
//!     node.await?;
//! }
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! # })?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! This crate must not depend on topics, SWIM or procedures. It treats a frame as a kind and opaque bytes.

#![warn(missing_debug_implementations)]

mod address_book;
mod any;
mod authority;
mod batch;
mod claims;
mod clock;
mod codes;
#[cfg(feature = "testing")]
pub mod conformance;
mod credential;
mod deprecated;
pub mod disk_writes;
mod durations;
mod error;
mod fair_limiter;
pub mod file;
mod hmac;
mod host_names;
mod identity;
mod lane;
#[cfg(feature = "testing")]
pub mod memory;
mod metrics;
mod quic;
mod race;
mod realm_key;
pub mod resumable;
#[doc(hidden)]
pub mod runtime;
mod shared_task;
mod signer;
pub mod sys;
#[doc(hidden)]
pub mod tasks;
mod thread_upkeep;
mod ticket_search;
pub mod tls_files;
mod transport;
#[cfg(feature = "tunnel")]
pub mod websocket;

pub use address_book::AddressBook;
pub use any::{AnyRx, AnyTransport, AnyTx, reject_stream};
pub use authority::{Authority, AuthorityError};
pub use batch::FrameBatch;
pub use claims::{Claims, ClaimsError};
pub use clock::{TokioClock, deadline_after, deadline_in};
pub use codes::{CloseReason, ResetCode};
pub use credential::error::CredentialError;
#[allow(deprecated)]
pub use deprecated::{Turn, Turns};
pub use durations::DurationHistogram;
pub use error::{Refusal, StreamError, TransportError};
pub use fair_limiter::{FairLimiter, FairPermit};
pub use host_names::remember_host_name;
pub use identity::{
    Identity, IdentityError, certificate_name, certificates_pem, issuer_name, subject_name, version_one_key,
};
pub use lane::{LaneError, LaneId, LaneQueue, LaneSender, Outgoing, lane_queue};
pub use metrics::{Dropped, TransportMetrics};
#[cfg(feature = "testing")]
#[doc(hidden)]
pub use quic::fuzzing;
pub use quic::{
    Applicant, Arrival, BindError, Board, BoardCheck, BoardVerdict, CertificateSummary, CertificateWarning,
    Certified, ChainChecker, IndirectReason, Issuer, NetworkStatus, PathKind, PeerPath, QuicConfig, QuicRx,
    QuicTransport, QuicTx, RelayConfig, Trust, TrustError, Tunnel, TunnelConnector, ask_issuer,
    certificate_key, dates_warning, is_global, source_for,
};
#[cfg(feature = "testing")]
pub use quic::{BareQuic, Bottleneck, LineFaults, MemoryUdp, Router};
pub use race::race;
pub use realm_key::RealmKey;
pub use rustls::pki_types::CertificateDer;
pub use shared_task::{run_here, spawn_shared};
pub use ticket_search::find_ticket;
pub use transport::{
    HangUp, Inbound, LaneMemory, PeerEvent, PeerInfo, StreamRx, StreamTx, Target, Transport,
};

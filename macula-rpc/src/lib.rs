//! Remote procedure calls for the Macula mesh. Nodes register procedures by name, and other nodes call them.
//!
//! ```text
//!   caller                                             provider
//!   Rpc::call ── strategy ◄── Providers                Rpc::register ──► Registry ──► Directory::announce
//!      │         (pure)       one Directory::watch                          │
//!      │                      per procedure                                 │
//!      ▼                                                                    ▼
//!   CALL ───── small calls share a stream, others have ──► on_stream ──► gate, limits ──► handler (own task)
//!   reply, results ◄─── one each: RESULT … / ERROR ──────────────────────┘
//!      └── dropped, cancelled, timed out: the provider is notified and stops the handler
//! ```
//!
//! **A handler never runs twice for one call unless the call is marked idempotent.** Another provider is
//! tried only if the handler definitely did not run: there was no connection, or the provider refused the
//! call because the procedure is unknown or forbidden, or because it is overloaded or shutting down. Once the
//! request may have been delivered, a failure is returned to the caller. [`CallError::may_have_run`]
//! distinguishes the two cases.
//!
//! # Reply caching
//! A provider can mark its replies as cacheable with [`RegisterOptions::cache_for`]. The caller's node then
//! reuses a reply for requests with the same realm, procedure, payload, content type and headers, until that
//! duration has passed since the original call started. [`Reply::age`] identifies a cached reply.
//!
//! Errors, streamed responses and calls to a specific node are never cached. Providers do not invalidate
//! cached replies when the result changes or the caller loses access, so only the duration bounds staleness.
//! Callers control the cache with [`Caching`].
//!
//! # Lifecycle
//! 1. Create an [`Rpc`] from a transport and a directory, and export its metrics with
//!    [`RpcMetrics::register`].
//! 2. From the transport's `Inbound`, pass peer events to [`on_peer`](Rpc::on_peer) and streams of
//!    [`Service::Rpc`](macula_proto::Service::Rpc) to [`on_stream`](Rpc::on_stream). Spawn [`run`](Rpc::run)
//!    for background maintenance.
//! 3. Use [`register`](Procedures::register), [`call`](Procedures::call),
//!    [`call_stream`](Procedures::call_stream) and [`call_duplex`](Procedures::call_duplex).
//! 4. Call [`drain`](Rpc::drain) before stopping the transport.
//!
//! If the directory restarts, call [`replay`](Rpc::replay) to announce the procedures again.
//!
//! # Example
//! ```
//! use std::sync::Arc;
//!
//! use macula_dht::MemoryDirectoryNetwork;
//! use macula_proto::{AllowAll, Frame, NodeId, Realm, Unwatched};
//! use macula_rpc::{Call, CallRequest, HandlerError, Procedures, RegisterOptions, Reply, Rpc, RpcConfig};
//! use macula_transport::memory::{MemoryNetwork, MemoryRx, MemoryTransport, MemoryTx};
//! use macula_transport::{Inbound, LaneId, PeerEvent, TokioClock, Transport};
//! use tokio_util::sync::CancellationToken;
//!
//! type Node = Rpc<MemoryTransport, macula_dht::MemoryDirectory>;
//!
//! /// Forwards transport events to the RPC layer.
//! struct Wired(Node);
//!
//! impl Inbound<MemoryTransport> for Wired {
//!     fn on_peer(&self, event: PeerEvent) {
//!         self.0.on_peer(&event);
//!     }
//!     fn on_datagram(&self, _: NodeId, _: Frame) {}
//!     async fn on_lane(&self, _: NodeId, _: LaneId, _: Frame) {}
//!     async fn on_stream(&self, from: NodeId, first: Frame, tx: MemoryTx, rx: MemoryRx) {
//!         self.0.on_stream(from, first, tx, rx).await;
//!     }
//! }
//!
//! fn start(transport: MemoryTransport, directories: &MemoryDirectoryNetwork) -> Node {
//!     let directory = directories.directory_of(transport.local());
//!     let clock = Arc::new(TokioClock::default());
//!     let rpc = Rpc::new(transport.clone(), directory, Arc::new(AllowAll), Arc::new(Unwatched), clock, RpcConfig::default());
//!     let (wired, maintained) = (Wired(rpc.clone()), rpc.clone());
//!     tokio::spawn(async move { transport.serve(wired, CancellationToken::new()).await });
//!     tokio::spawn(async move { maintained.run(CancellationToken::new()).await });
//!     rpc
//! }
//!
//! async fn shout(call: Call) -> Result<Reply, HandlerError> {
//!     Ok(std::str::from_utf8(&call.payload)?.to_uppercase().into())
//! }
//!
//! # let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build()?;
//! # runtime.block_on(async {
//! let (network, directories) = (MemoryNetwork::new(1), MemoryDirectoryNetwork::default());
//! let anna = start(network.node(1), &directories);
//! let bert = start(network.node(2), &directories);
//!
//! let options = RegisterOptions { description: "shouts".into(), ..RegisterOptions::default() };
//! let _offer = anna.register(Realm::default(), "text.shout".parse()?, options, shout).await?;
//! let reply = bert.call(CallRequest::new("text.shout".parse()?).payload("hello")).await?;
//! assert_eq!(reply.payload, "HELLO");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! # })?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! With the `testing` feature, `MemoryRpcNetwork` provides the same interface within one process. Both
//! implementations pass the conformance suite in `macula_rpc::conformance`.
//!
//! This crate must not depend on SWIM, Kademlia's internals, topics, sockets or QUIC.

#![warn(missing_debug_implementations)]

mod client;
mod config;
#[cfg(any(test, feature = "testing"))]
pub mod conformance;
#[cfg(test)]
mod delivery_test;
mod error;
#[cfg(test)]
mod fault_points_test;
mod header_limits;
#[cfg(any(test, feature = "testing"))]
mod memory;
#[cfg(test)]
mod mesh_test;
mod message;
mod metrics;
mod mux;
#[cfg(test)]
mod observed_test;
mod procedures;
mod rpc;
mod server;
#[cfg(test)]
mod suspects_test;

pub use client::caller::Caller;
pub use client::request::{Caching, CallRequest, Copied, Headers, IntoRequestPayload, Reply};
pub use client::strategy::{Candidate, Strategy};
pub use client::stream::{PartError, PartSender, ResultStream};
pub use config::RpcConfig;
pub use error::{Attempt, CallError, Cause, HandlerError, RegisterError};
pub use header_limits::{
    CONTENT_TYPE_BYTES_MAX, HEADER_NAME_BYTES_MAX, HEADER_VALUE_BYTES_MAX, HEADERS_BYTES_MAX, HEADERS_MAX,
    HeadersError,
};
#[cfg(any(test, feature = "testing"))]
pub use memory::{MemoryRpc, MemoryRpcNetwork};
pub use metrics::{Outcome, RpcMetrics};
#[cfg(feature = "testing")]
#[doc(hidden)]
pub use mux::fuzzing;
pub use procedures::{Procedures, ProviderInfo};
pub use rpc::Rpc;
pub use server::handler::{Call, CallerGone, Handler, HandlerFuture, RequestParts};
pub use server::registry::{DESCRIPTION_BYTES_MAX, RegisterOptions, Registration, RegistrationInfo};

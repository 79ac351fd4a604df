//! Sessions, elections, locks and logs, replicated with Raft by a group of nodes.
//!
//! ```text
//!   Request ──▶ leader ── Command ──▶ replicated log ──▶ Objects::apply ──▶ Answer
//!                 ▲                                            └──────────▶ Effects: changes for watchers,
//!                 │ session expiry                                          writes to the log store
//!            lease table ◀── keep-alives ── lease holder (on the node that owns the session)
//! ```
//!
//! The state machine in [`objects`] is deterministic: it uses no clock, randomness or I/O. The same commands
//! at the same log positions produce the same state and answers on every node.
//!
//! Leases expire by time, but a process can be paused between checking its lease and acting on it. Each grant
//! therefore carries a [`FencingToken`], and the protected resource rejects older tokens ([`FencedStore`]).
//!
//! `cargo run -p macula-platform --example platform_alone` shows an election and a log that survive the loss
//! of their leader, using only this crate and the QUIC transport.
//!
//! This crate must not know about sockets, pub/sub, calls or shared state.

#![warn(missing_debug_implementations)]

#[cfg(feature = "testing")]
pub mod checker;
#[cfg(feature = "testing")]
pub mod decoders;
mod fence;
mod group;
pub mod lease;
pub mod objects;
mod raft;
#[cfg(test)]
#[path = "served_test.rs"]
mod served;

pub use self::fence::*;
pub use self::group::*;
#[doc(inline)]
pub use self::objects::*;
pub use self::raft::*;
#[doc(hidden)]
pub use macula_consensus_store::PackedReader;
pub use macula_consensus_store::{
    Batch, Done, GroupId, LogStore, MemoryFaults, MemoryStore, RedbStore, SiteShare, Slot, StoreError,
    StoreMetrics, StoreOptions, Write, mark_restored,
};

//! Coordination: sessions, elections, locks and logs that a group of nodes replicates.
//!
//! ```text
//!   Request ──▶ leader ── Command ──▶ replicated log ──▶ Objects::apply ──▶ Answer
//!                 ▲                                            └──────────▶ Effects: changes for watchers,
//!                 │ expiry of sessions                                      writes for the store of log entries
//!               Keeper ◀── keep-alives ── Holder (at the node that has the session)
//! ```
//!
//! Everything in [`objects`] is pure: no time, no chance, no input or output. The same commands at the same places give the
//! same state and the same answers everywhere.
//!
//! A lease ends by the clock, but a process may be stopped between looking at the clock and acting. So each grant has a
//! [`FencingToken`], and the resource refuses older ones ([`FencedStore`]).
//!
//! `cargo run -p macula-platform --example platform_alone` shows an election and a log that outlive their leader over QUIC, with no more of
//! Macula than this crate and the transport.

#[cfg(feature = "testing")]
pub mod checker;
#[cfg(feature = "testing")]
pub(crate) mod decoders;
mod fence;
mod group;
pub mod lease;
pub mod objects;
mod raft;
mod store;

pub use self::fence::*;
pub use self::group::*;
#[doc(inline)]
pub use self::objects::*;
pub use self::raft::*;
pub use self::store::*;

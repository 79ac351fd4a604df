//! Replicated data for the Macula mesh, in two modules that are independent of each other.
//!
//! - [`consensus`]: sessions, elections, locks and logs, replicated with Raft.
//! - [`state`]: CRDTs that any node can change at any time, without a quorum.
//!
//! Both persist their data with the help of [`storage`].
//!
//! This crate must not know about sockets, pub/sub or RPC.

pub mod consensus;
#[cfg(feature = "testing")]
pub mod decoders;
#[doc(hidden)]
#[allow(missing_docs, reason = "each wrapper links to the documented type")]
pub mod node;
#[cfg(test)]
#[path = "served_test.rs"]
mod served;
pub mod state;
pub mod storage;

// Every name is also available at the crate root, which is where released programs import it from.
#[doc(no_inline)]
pub use self::consensus::*;
#[doc(no_inline)]
pub use self::state::*;

//! Replicated data for the Macula mesh. This crate re-exports two others, which are independent of each other.
//!
//! - [`consensus`]: sessions, elections, locks and logs, replicated with Raft.
//! - [`state`]: CRDTs that any node can change at any time, without a quorum.
//!
//! Both persist their data with the help of [`storage`]. A program that needs only one can depend on it directly.

#![warn(missing_debug_implementations)]

#[cfg(feature = "testing")]
pub mod decoders;
#[doc(hidden)]
#[allow(missing_docs, reason = "each wrapper links to the documented type")]
pub mod node;

/// The contents of [`macula_consensus`].
pub mod consensus {
    #[doc(no_inline)]
    pub use macula_consensus::*;
}

/// The contents of [`macula_state`].
pub mod state {
    #[doc(no_inline)]
    pub use macula_state::*;
}

/// The contents of [`macula_storage`].
pub mod storage {
    #[doc(no_inline)]
    pub use macula_storage::*;
}

// Every name is also available at the crate root, which is where released programs import it from.
#[doc(no_inline)]
pub use macula_consensus::*;
#[doc(no_inline)]
pub use macula_state::*;

//! The sessions of a gateway's clients: routing, queues, storage and failover. [`session`] has a map.
//!
//! This crate is internal to `macula-gateway-core`, and its API may change in any release.
//!
//! It must not know about listeners, signing in or links.

#![allow(
    missing_docs,
    missing_debug_implementations,
    clippy::missing_errors_doc,
    clippy::missing_panics_doc,
    rustdoc::private_intra_doc_links,
    reason = "an internal API"
)]

pub mod bugs;
pub mod delivery;
#[cfg(feature = "testing")]
pub mod drops;
pub mod exchanges;
mod failures;
#[cfg(feature = "testing")]
pub mod fuzzing;
mod legacy;
pub mod protocol;
mod router;
pub mod session;
mod store;

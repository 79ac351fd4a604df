//! The users, clients, sessions and routing of a gateway, for all protocols. [`hub::Hub`] holds them.
//!
//! This crate is internal to `macula-gateway` and `macula-links`, and its API may change in any release.
//!
//! It must not know about listeners, HTTP routes or links.

#![allow(
    missing_docs,
    missing_debug_implementations,
    clippy::missing_errors_doc,
    clippy::missing_panics_doc,
    rustdoc::private_intra_doc_links,
    reason = "an internal API"
)]

pub mod bugs;
pub mod client;
pub mod client_admin;
pub mod client_log;
mod client_requests;
pub mod clock;
pub mod connection;
pub mod delivery;
#[cfg(feature = "testing")]
pub mod drops;
pub mod error;
pub mod exchanges;
mod failures;
#[cfg(feature = "testing")]
pub mod fuzzing;
pub mod hash;
pub mod hub;
pub mod lazy_box;
mod legacy;
pub mod message;
pub mod metrics;
pub mod namespace;
pub mod offers;
mod pace;
pub mod properties;
pub mod protocol;
pub mod publish;
pub mod quota;
mod router;
pub mod session;
pub mod state_usage;
pub mod statistics;
mod store;
mod sys;
pub mod users;
pub mod websocket;

pub use error::GatewayError;
pub use users::{UsersError, UsersFile};

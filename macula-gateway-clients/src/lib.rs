//! The users and clients of a gateway, with their rights, quotas and messages.
//!
//! This crate is internal to `macula-gateway-core`, and its API may change in any release.
//!
//! It must not know about sessions or listeners.

#![allow(
    missing_docs,
    missing_debug_implementations,
    clippy::missing_errors_doc,
    clippy::missing_panics_doc,
    rustdoc::private_intra_doc_links,
    reason = "an internal API"
)]

pub mod client;
pub mod client_log;
pub mod client_requests;
pub mod clock;
pub mod connection;
pub mod error;
mod failures;
#[cfg(feature = "testing")]
pub mod fuzzing;
pub mod hash;
pub mod lazy_box;
pub mod message;
pub mod metrics;
pub mod namespace;
pub mod offers;
pub mod own_messages;
pub mod pace;
pub mod properties;
pub mod publish;
pub mod quota;
pub mod resent;
pub mod state_usage;
pub mod sys;
pub mod users;

pub use error::GatewayError;
pub use users::{UsersError, UsersFile};

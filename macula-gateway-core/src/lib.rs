//! Joins a gateway's clients and their sessions in a [`hub::Hub`], which serves all protocols.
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

pub mod client_admin;
pub mod hub;
pub mod statistics;
pub mod websocket;

pub use macula_gateway_clients::{
    GatewayError, UsersError, UsersFile, client, client_log, clock, connection, error, hash, lazy_box,
    message, metrics, namespace, offers, properties, publish, quota, state_usage, users,
};
pub use macula_gateway_sessions::{bugs, delivery, exchanges, protocol, session};
#[cfg(feature = "testing")]
pub use macula_gateway_sessions::{drops, fuzzing};

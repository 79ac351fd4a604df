//! A gateway that connects MQTT, HTTP and WebSocket clients to a Macula mesh.
//!
//! ```text
//!   gateway.mqtt ──► listen ── a connection ──► mqtt ─┐
//!   gateway.http ──►   │                  └───► http ─┤
//!                      │ TLS, connection limits       │ authentication, authorization
//!                                                     └──► hub ── users, rights, clients ──► macula::Node
//!   gateway.links_file ──► links: to the gateways of other meshes, and to MQTT brokers ─────────────┘
//! ```
//!
//! The hub is in `macula-gateway-core`, and the links are in `macula-links`.
//!
//! The gateway runs on a dedicated thread with a current-thread runtime, so a busy application does not delay
//! it.
//!
//! This crate must not depend on Raft, SWIM or the command line.

#![warn(missing_debug_implementations)]

mod check;
mod control;
#[cfg(feature = "testing")]
#[doc(hidden)]
pub mod fuzzing;
mod gateway;
mod http;
mod listen;
mod mqtt;
#[cfg(feature = "testing")]
pub mod testing;

pub use check::check_files;
pub use gateway::{WithGateway, open};
pub use macula_gateway_core::{GatewayError, UsersError, UsersFile};
pub use macula_links::{
    RetainedMessage, RetainedMessages, check_links_file, download_retained, download_retained_with,
};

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
//! The gateway runs on a dedicated thread with a current-thread runtime, so a busy application does not delay
//! it.
//!
//! This crate must not depend on Raft, SWIM or the command line.

mod check;
mod client;
mod client_admin;
mod client_log;
mod client_requests;
mod clock;
mod connection;
mod control;
mod delivery;
mod error;
mod exchanges;
#[cfg(feature = "testing")]
#[doc(hidden)]
pub mod fuzzing;
mod gateway;
mod hash;
mod http;
mod hub;
mod lazy_box;
mod links;
mod listen;
mod message;
mod metrics;
mod mqtt;
mod offers;
mod progress;
#[cfg_attr(not(feature = "testing"), expect(unreachable_pub, reason = "exported for the simulator"))]
#[allow(missing_docs, reason = "hidden, and only exported for the simulator")]
mod protocol;
mod publish;
mod quota;
mod router;
mod session;
mod store;
#[cfg(feature = "testing")]
pub mod testing;
mod users;
mod websocket;

pub use check::check_files;
pub use error::GatewayError;
pub use gateway::{WithGateway, open};
pub use links::{RetainedMessage, RetainedMessages, check_links_file, download_retained};
pub use users::{UsersError, UsersFile};

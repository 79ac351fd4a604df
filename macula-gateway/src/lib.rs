//! Doors of a Macula mesh for clients that are no nodes: MQTT, HTTP and WebSocket.
//!
//! ```text
//!   gateway.mqtt ──► listen ── a connection ──► mqtt ─┐
//!   gateway.http ──►   │                  └───► http ─┤
//!                      │ TLS, places                  │ who is it? what may it do?
//!                                                     └──► hub ── users, rights, clients ──► macula::Node
//!   gateway.links_file ──► links: to the doors of other meshes ─────────────────────────────────────┘
//! ```
//!
//! All of it runs on a thread of its own, with a current-thread runtime, however busy the program is.
//!
//! This crate must not know Raft, SWIM or the command line.

mod client;
mod error;
mod front;
#[cfg(feature = "testing")]
#[doc(hidden)]
pub mod fuzzing;
mod gateway;
mod http;
mod hub;
mod links;
mod listen;
mod metrics;
mod mqtt;
mod offers;
mod progress;
mod publish;
mod quota;
mod router;
mod session;
mod store;
mod throttle;
mod users;

pub use error::GatewayError;
pub use gateway::{WithGateway, open};
pub use users::{UsersError, UsersFile};

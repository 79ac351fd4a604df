//! HTTP infrastructure shared by the admin API and the gateway of a Macula node.
//!
//! A request passes through these stages:
//!
//! 1. [`Port`] accepts the connection, applies [`ConnectionLimits`] and performs the [`Tls`] handshake.
//! 2. [`serve_http`] runs HTTP/1 on the stream, resolves trusted proxies and detects disconnects.
//! 3. The API authenticates the client, with help from [`headers`] and [`SignInLimiter`].
//! 4. The [`router`] passes the request to the handler of a [`Route`], which takes [`input`] types and
//!    returns an [`answer`] type or a [`Failure`]. The [`openapi`] document is generated from these types.
//!
//! [`state`], [`messaging`], [`retained`], [`history`] and [`durable`] hold the handler logic that both APIs use. This crate
//! must not define routes or access rules, which belong to the APIs.

#![warn(missing_debug_implementations)]

pub mod answer;
#[doc(hidden)]
pub mod client_tls;
mod client_user;
mod connection;
mod connection_limits;
mod deprecated;
pub mod durable;
mod exact_numbers;
pub mod failure;
pub mod headers;
pub mod history;
pub mod input;
mod linger;
pub mod messaging;
mod node_names;
pub mod openapi;
mod payload;
mod port;
pub mod progress;
mod proxy;
mod received;
pub mod retained;
mod revocation;
pub mod route;
mod sign_in_limiter;
mod socket;
pub mod state;
mod stream;
mod strict;
pub mod sys;
pub mod times;
mod tls;
mod whole_numbers;

pub use client_user::ClientUser;
pub use connection::serve_local;
pub use connection_limits::ConnectionLimits;
pub use deprecated::*;
pub use failure::{ErrorBody, ErrorCode, ErrorInfo, Failure};
pub use node_names::name_nodes;
pub use openapi::Operation;
pub use payload::{Encoding, JSON, Payload, PayloadError, written_json};
pub use port::{ConnectionInfo, PlaintextPolicy, Port, serve_http};
pub use received::Received;
pub use revocation::{OpenStreams, RequiredRight, revocable};
pub use route::{Route, Section, router};
pub use sign_in_limiter::{SignInLimiter, TooManyFailures, source};
pub use socket::DeadPeerTimeout;
pub use stream::{SHUTDOWN_GRACE, Stream};
pub use strict::JsonObject;
pub use tls::{Certificates, DeviceSettings, Tls};
pub use whole_numbers::{Whole, whole, whole_if_any};

/// Replaces a file atomically. A new file is readable by its owner only.
///
/// # Errors
/// The file cannot be written or renamed.
#[deprecated(since = "0.2.0", note = "use `macula::data_dir::file::replace_own`")]
pub fn replace(path: &std::path::Path, content: &[u8]) -> std::io::Result<()> {
    macula::data_dir::file::replace_own(path, content)
}

//! What the HTTP ports of a Macula node share: that of the admin API, and those for clients that are no nodes.
//!
//! ```text
//!   a client ──► Port ── a place, TLS or not ──► Line, and a stream ──► serve_http, or another protocol
//!                 │ places, tls                                          │ connection, proxy
//!                 │ guesses: wrong passwords                             ▼
//!                                           headers ── who asks? ──► router ──► a Route's handler
//!                                                                                │ strict, input, received
//!                                                                                │ answer, payload, failure
//!                                                                                └ openapi: what it says about itself
//! ```
//!
//! This crate must not know what is served: neither the routes of an API nor who may use them.

pub mod answer;
mod connection;
pub mod failure;
mod guesses;
pub mod headers;
pub mod input;
mod lasting;
mod neighbour;
pub mod openapi;
mod payload;
mod places;
mod port;
mod proxy;
mod received;
pub mod route;
pub mod state;
mod strict;
mod tls;
mod whole;
mod written;

pub use connection::serve_local;
pub use failure::{ErrorBody, ErrorCode, ErrorInfo, Failure};
pub use guesses::{Guesses, TooMany, source};
pub use lasting::{OpenStreams, lasting};
pub use neighbour::ClientUser;
pub use openapi::Operation;
pub use payload::{Encoding, JSON, Payload, PayloadError, written_json};
pub use places::Places;
pub use port::{LAST_WORDS, Line, Plain, Port, Stream, serve_http};
pub use received::Received;
pub use route::{Route, Section, router};
pub use strict::JsonObject;
pub use tls::{Certificates, Tls};
pub use whole::{Whole, whole, whole_if_any};

/// Replaces a file atomically. A new file is readable by its owner only.
///
/// # Errors
/// The system's error.
#[deprecated(since = "0.2.0", note = "use `macula::file::replace_own`")]
pub fn replace(path: &std::path::Path, content: &[u8]) -> std::io::Result<()> {
    macula::file::replace_own(path, content)
}

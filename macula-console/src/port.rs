//! The admin API and the web console over HTTP, where `admin.http` says.
//!
//! ```text
//!   admin.http ──► door ── opens and closes ──► macula_http::Port ──► guard ── who asks? ──► routes
//!                                                                      │ tokens, sessions, certificates
//! ```
//!
//! Handlers are those of the Unix socket. What differs is who may use them: there it is the node's user, here whoever
//! [`Caller`](crate::caller::Caller) says.

mod door;
mod guard;
mod secret;
mod sessions;
mod tokens;

pub(crate) use door::Door;
pub(crate) use guard::{Cookie, StillAdmitted, cookie, new_cookie};
pub(crate) use sessions::{LIFETIME as SESSION_LIFETIME, Proof};

#[cfg(test)]
#[path = "port_test.rs"]
mod tests;

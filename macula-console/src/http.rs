//! Serves the admin API and the web console over HTTP, on the address in `admin.http`.
//!
//! The handlers are the same as on the Unix socket. There the caller is always the node's user, while here
//! the [`guard`] middleware derives the [`Caller`](crate::caller::Caller) from a token, session or
//! certificate.

mod cookies;
mod guard;
mod secret;
mod server;
mod sessions;
mod tokens;

pub(crate) use cookies::{Cookie, cookie, new_cookie};
pub(crate) use guard::{StillAdmitted, guarded_router};
pub(crate) use server::HttpServer;
pub(crate) use sessions::{Credential, LIFETIME as SESSION_LIFETIME};

#[cfg(test)]
#[path = "http_test.rs"]
mod tests;

//! Lets a server with `fleet.wills` publish the wills of a scope whose gateways are all missing.
//!
//! ```text
//!   gateway in a scope ── WillUpdate: changed exported and shared wills ──────► server
//!                                                                                 │ the site is missing: publishes them
//!   corrects the statuses ◄── their topics, once the gateway is back ─────────────┘
//! ```
//!
//! The site stores nothing for this, and sends nothing while its wills stay the same. Each server acts on its own. They
//! give a will the same message id, so that subscribers receive it once.

mod correction;
mod message;
mod server;
mod table;
mod uploader;

pub(super) use self::server::serve_wills;
pub(super) use self::uploader::upload_wills;

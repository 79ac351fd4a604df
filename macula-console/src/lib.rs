//! The admin API of a Macula node, served on a Unix socket and, where configured, over HTTP.
//!
//! ```text
//!   macula_ctl ── HTTP/1.1 ──► Unix socket (0600) ──┬─► routes ──► macula::Node
//!   browsers, programs ──► port ── who is it? ──────┘
//!
//!   with_admin  for an application's own node      routes    all routes, and who may use them
//!   admin       the socket, from bind to close     request   a request
//!   socket      its file                           caller    who asks, and what they may do
//!   links       where clients find it by name      access    signing in, making tokens
//!   listener    lets clients in                    port      HTTP: sessions, tokens
//!   api         the JSON, shared with clients      openapi   the API's description
//!   numbered    what clients name by number
//!
//!   node        status, configuration, stop        groups    elections, locks, logs
//!   members     members and tags                   state     shared state
//!   messages    publish, subscribe                 authz     who may do what
//!   calls       calls, and who can be called       mesh      authority, certificates, tickets
//!   serve       procedures answered by a client    web       the files of the web console
//!   events      what happened to the node            live      what it shows, kept current
//!   trace       why something does not arrive      health    how the node is, and what it counts
//! ```
//!
//! What handlers take and return, and how ports let clients in, is in the crate `macula-http`.
//!
//! A program's own node gets its socket with one word, [`WithAdmin::admin`]; what `macula_ctl start` runs is [`Admin`]:
//!
//! ```no_run
//! use macula::Node;
//! use macula_console::WithAdmin;
//!
//! # async fn example() -> Result<(), macula::StartError> {
//! let node = Node::builder().name("thermostat").admin().start().await?;
//! println!("`macula_ctl --node thermostat status` sees it");
//! node.closed().cancelled().await; // a client said `stop`
//! # Ok(())
//! # }
//! ```
//!
//! This crate must not know the command line.

mod access;
mod admin;
pub mod api;
mod authz;
mod caller;
mod calls;
mod clients;
mod events;
mod groups;
mod health;
mod links;
mod listener;
mod live;
mod members;
mod mesh;
mod messages;
mod node;
mod numbered;
mod openapi;
mod port;
mod reconfigure;
mod request;
mod required_right;
mod routes;
mod serve;
mod socket;
mod state;
mod survey;
mod trace;
mod web;
mod with_admin;

pub use admin::{Admin, AdminError, Control};
use macula_http::{answer, failure, input};
pub use with_admin::WithAdmin;

//! The admin API of a Macula node, served on a Unix socket (a named pipe on Windows) and, where configured, over
//! HTTP.
//!
//! | Modules | Purpose |
//! |---|---|
//! | [`api`] | JSON types, shared with clients |
//! | [`selection`] | Selection of a node by name or id prefix, shared with clients |
//! | `admin`, `with_admin`, `control`, `error` | Entry points |
//! | `sys`, `socket_links`, `listener` | The admin socket of each operating system, and the links to it |
//! | `http` | The HTTP listener, authentication, sessions and tokens |
//! | `routes`, `shared`, `request`, `caller`, `openapi` | Routing, access levels and the OpenAPI document |
//! | `forward`, `remote` | Requests to and from other nodes |
//! | `web`, `live` | The web console's files and live views |
//! | all others | Handlers, one module per subject |
//!
//! The `macula-http` crate provides the listener and the handlers' input and response types, and `macula-fleet` the
//! [rollout](FleetRollout) of the fleet file.
//!
//! `macula_ctl start` uses [`Admin`]. An application adds the admin socket to its own node with
//! [`WithAdmin::admin`]:
//!
//! ```no_run
//! use macula::Node;
//! use macula_console::WithAdmin;
//!
//! # async fn example() -> Result<(), macula::StartError> {
//! let node = Node::builder().name("thermostat").admin().start().await?;
//! println!("try `macula_ctl --node thermostat status`");
//! node.closed().cancelled().await; // resolves after `macula_ctl stop`
//! # Ok(())
//! # }
//! ```
//!
//! This crate does not depend on the command-line interface.

#![warn(missing_debug_implementations)]

mod access;
mod admin;
pub mod api;
mod authz;
mod backup;
mod caller;
mod calls;
mod clients;
mod config;
mod control;
mod durable;
mod error;
mod events;
mod fields;
mod fleet;
mod forward;
mod groups;
mod health;
mod http;
mod id_table;
mod listener;
mod live;
mod members;
mod mesh;
mod mesh_clients;
mod messages;
mod network;
mod node;
mod older_sites;
mod openapi;
mod plugins;
mod previews;
mod queues;
mod reconfigure;
#[doc(hidden)]
pub mod redaction;
mod remote;
mod request;
mod retained;
mod routes;
pub mod selection;
mod serve;
mod services;
mod shared;
mod shares;
mod sites;
mod socket_links;
mod state;
mod survey;
mod sys;
mod trace;
mod web;
mod with_admin;

pub use admin::Admin;
pub use control::Control;
pub use error::AdminError;
pub use macula_fleet::{ApplyError, ApplyOptions, FleetRollout, SiteRollout};
pub use macula_history::LineWriter;
use macula_http::{answer, failure, input};
#[cfg(windows)]
pub use sys::pipe;
pub use with_admin::WithAdmin;

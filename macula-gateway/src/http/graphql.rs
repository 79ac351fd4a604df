//! The GraphQL API at `/v1/graphql`.
//!
//! ```text
//!   endpoint (GET, POST, server-sent events) ──┐
//!                                              ├─► params ─► operation ─► schema ─► HTTP API's handlers
//!   socket::graphql (graphql-transport-ws) ────┘
//! ```
//!
//! The resolvers in `schema` only convert arguments and results. Access control is in the functions that they share
//! with the other protocols.

mod budget;
mod context;
mod cost;
mod document;
pub(super) mod endpoint;
mod errors;
mod listings;
mod operation;
mod params;
mod scalars;
mod schema;
mod windows;

pub(super) use context::Caller;
pub(super) use errors::Errors;
pub(crate) use listings::RetainedListings;
pub(super) use operation::Operation;
pub(super) use params::Params;
pub(crate) use windows::DurableWindows;

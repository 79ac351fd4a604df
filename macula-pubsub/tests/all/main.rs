//! Pub/sub integration tests on the in-memory network, with one module per subject.
//!
//! They share one binary to save compile time. `growth` is separate because it counts allocations.

#![allow(clippy::unwrap_used, reason = "tests and their support functions fail by panicking")]

#[path = "../mesh/mod.rs"]
mod mesh;

mod acknowledged;
mod aliases;
mod conformance;
mod delivery;
mod faults;
mod feeds;
mod filters;
mod groups;
mod large;
mod publisher;
mod repeats;
mod retained;
mod routes;
mod sealed;
mod store;
mod tree_links;
mod trees;

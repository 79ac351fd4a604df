//! Integration tests of the public API, with one module per topic.
//!
//! They share one binary to save build time. The compatibility tests in `released*.rs` are separate binaries.

#![allow(clippy::unwrap_used, reason = "test support code also fails by panicking")]

#[path = "../processes/mod.rs"]
mod processes;

mod backlogs;
mod calls;
#[cfg(feature = "testing")]
mod cancellation;
mod closed_mesh;
mod examples;
#[cfg(feature = "coordination")]
mod executors;
#[cfg(feature = "coordination")]
mod first_lines;
#[cfg(feature = "coordination")]
mod fleet;
mod forward;
#[cfg(feature = "coordination")]
mod founding;
mod health;
mod hostile;
mod leader_calls;
#[cfg(feature = "coordination")]
mod lifetime;
#[cfg(feature = "coordination")]
mod metrics;
mod network_report;
mod policy;
#[cfg(feature = "coordination")]
mod queues;
mod remote_config;
mod retained;
mod runtime;
mod server_outage;
mod sites;
mod startup;
#[cfg(feature = "coordination")]
mod state;
#[cfg(feature = "coordination")]
mod state_in_sites;
mod supervision;
mod support;
mod trace;
mod volatile;
#[cfg(feature = "backup")]
mod votes;

//! Waiting, port reservation, test nodes, child processes, an MQTT client and a lossy UDP relay for the tests
//! and tools of this workspace.
//!
//! Prefer waiting for an event. Poll with [`blocking`] or the async functions only where there is none, as with
//! another process or a metric.
//!
//! This crate depends on no other crate of the workspace, so the tests of every layer can use it.

use std::time::Duration;

pub mod blocking;
mod examples;
pub mod mqtt;
pub mod network;
#[cfg(feature = "tokio")]
mod node;
mod ports;
pub mod process;
mod scale;
#[cfg(feature = "tokio")]
mod wait;

pub use examples::example;
#[cfg(feature = "tokio")]
pub use node::RunningNode;
pub use ports::{reserve_addr, reserve_port};
pub use scale::{FULL_SIZE, scaled};
#[cfg(feature = "tokio")]
pub use wait::{in_time, wait_for, wait_for_within, wait_until, wait_until_within, yield_until};

/// Time after which a test counts as hung. It is generous because a passing test never waits for it.
pub const TIMEOUT: Duration = Duration::from_secs(60);

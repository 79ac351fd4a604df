//! Waiting, port reservation and child processes for the tests and tools of this workspace.
//!
//! Prefer waiting for an event. Poll with [`blocking`] or the async functions only where there is none, as with
//! another process or a metric.
//!
//! This crate depends on no other crate of the workspace, so the tests of every layer can use it.

use std::time::Duration;

pub mod blocking;
mod ports;
pub mod process;
#[cfg(feature = "tokio")]
mod wait;

pub use ports::{reserve_addr, reserve_port};
#[cfg(feature = "tokio")]
pub use wait::{in_time, wait_for, wait_until};

/// Time after which a test counts as hung. It is generous because a passing test never waits for it.
pub const TIMEOUT: Duration = Duration::from_secs(60);

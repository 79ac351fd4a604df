//! Tests of whole services on the in-memory network, with simulated disks and paused time.

#![allow(clippy::unwrap_used, reason = "test support code also fails by panicking")]

mod attached;
mod bursts;
mod faults;
mod fleet;
mod groups;
mod history;
mod ids;
mod limits;
mod mesh;
mod moves;
mod newcomers;
mod outage;
mod rebuilds;
mod subscriptions;
mod times;

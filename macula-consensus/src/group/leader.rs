//! The leader's responsibilities: sessions, membership and version upgrades.

mod idle;
mod location;
pub(crate) mod manage;
mod placement;
pub(crate) mod planner;
pub(crate) mod request;
pub(crate) mod silence;
pub(crate) mod task;
pub(crate) mod version;

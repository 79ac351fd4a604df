//! The leader's responsibilities: sessions, membership and version upgrades.

pub(crate) mod manage;
pub(crate) mod planner;
pub(crate) mod silence;
pub(crate) mod task;
pub(crate) mod version;

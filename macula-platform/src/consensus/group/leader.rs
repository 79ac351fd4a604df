//! What the leader of a group looks after: sessions, members, versions.

pub(crate) mod duty;
pub(crate) mod manage;
pub(crate) mod planner;
pub(crate) mod silence;
pub(crate) mod version;

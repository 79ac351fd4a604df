//! This node's membership in a group: joining, resuming after a restart, and leaving.

pub(crate) mod agent;
pub(crate) mod compare;
pub(crate) mod damage;
pub(crate) mod faults;
pub(crate) mod founding;
pub(crate) mod lineage;
mod lost_group;
pub(crate) mod participation;
pub(crate) mod presence;
pub(crate) mod recover;
pub(crate) mod refresh;
pub(crate) mod replica;
mod reports;
pub(crate) mod resume;
pub(crate) mod rival_groups;
pub(crate) mod rollback;
pub(crate) mod run;
pub(crate) mod start_markers;
mod yielding;

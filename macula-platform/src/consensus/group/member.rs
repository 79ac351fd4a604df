//! This node's own place in a group: how it gets one, keeps it over restarts, and gives it up.

pub(crate) mod agent;
pub(crate) mod compare;
pub(crate) mod copies;
pub(crate) mod damage;
pub(crate) mod founding;
pub(crate) mod lookout;
pub(crate) mod place;
pub(crate) mod recover;
pub(crate) mod replica;
pub(crate) mod resume;
pub(crate) mod run;
pub(crate) mod starts;

//! Application handles for elections, locks and logs.

pub(crate) mod election;
pub(crate) mod lock;
pub(crate) mod log;

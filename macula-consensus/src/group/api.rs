//! Application handles for elections, locks and logs.

pub(crate) mod capture;
pub(crate) mod consumer;
pub(crate) mod delegated;
pub(crate) mod election;
pub(crate) mod lock;
pub(crate) mod log;
pub(crate) mod shares;

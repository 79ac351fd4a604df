//! The provider side: registration, admission control and handler execution.

pub(crate) mod announcer;
pub(crate) mod executor;
pub(crate) mod handler;
pub(crate) mod host;
pub(crate) mod incoming;
pub(crate) mod registry;
pub(crate) mod running;
pub(crate) mod share;

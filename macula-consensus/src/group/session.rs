//! This node's session in a group, and its watches.

pub(crate) mod client;
pub(crate) mod feed;
pub(crate) mod leave;
pub(crate) mod log_watch;
pub(crate) mod query;
pub(crate) mod search;
pub(crate) mod watched;
pub(crate) mod watching;
pub(crate) mod writers;

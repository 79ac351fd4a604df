//! What this node holds in a group, and what it watches there.

pub(crate) mod client;
pub(crate) mod feed;
pub(crate) mod leave;
pub(crate) mod seen;
pub(crate) mod watched;
pub(crate) mod watching;

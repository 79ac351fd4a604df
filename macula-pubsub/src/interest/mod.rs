//! Interest records, which subscribers announce in the directory and publishers look up.

pub(crate) mod keys;
pub(crate) mod known;
pub(crate) mod route;
pub(crate) mod subscribers;

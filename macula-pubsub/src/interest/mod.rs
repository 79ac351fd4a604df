//! Interest records, which subscribers announce in the directory and publishers look up.

pub(crate) mod inspect;
pub(crate) mod keys;
pub(crate) mod route;
pub(crate) mod subscribers;

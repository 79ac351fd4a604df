//! Interest records, which subscribers announce in the directory and publishers look up.

mod abbreviation;
mod announce;
pub(crate) mod inspect;
pub(crate) mod keys;
mod overflow;
mod page_watches;
pub(crate) mod route;
pub(crate) mod subscribers;
pub(crate) mod table;

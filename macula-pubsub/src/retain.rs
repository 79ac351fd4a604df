//! Retained values: the last message of each topic, stored for later subscribers.

mod copy;
pub(crate) mod entries;
pub(crate) mod keys;
pub(crate) mod large;
pub(crate) mod last_value;
mod legacy;
mod placement;
pub(crate) mod resume;
pub(crate) mod shared;
pub(crate) mod store;
pub(crate) mod values;

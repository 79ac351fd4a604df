//! The client side: selects a provider, sends the call and interprets the responses.

pub(crate) mod attempt;
pub(crate) mod cache;
pub(crate) mod caller;
pub(crate) mod fast_path;
pub(crate) mod limits;
pub(crate) mod opened;
pub(crate) mod providers;
pub(crate) mod reply_cache;
pub(crate) mod request;
pub(crate) mod responses;
pub(crate) mod stats;
pub(crate) mod strategy;
pub(crate) mod stream;
pub(crate) mod tracker;

//! The group protocol: message encoding and routing to the leader.

pub(crate) mod client;
pub(crate) mod fields;
pub(crate) mod forwarding;
pub(crate) mod message;
pub(crate) mod messenger;
pub(crate) mod pipeline;
pub(crate) mod reach;
pub(crate) mod server;

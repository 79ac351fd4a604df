//! The group protocol: message encoding and routing to the leader.

pub(crate) mod answer;
pub(crate) mod ask;
pub(crate) mod forwarding;
pub(crate) mod message;
pub(crate) mod pipeline;

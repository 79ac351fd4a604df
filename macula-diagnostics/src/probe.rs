//! Collectors for the facts that come from the operating system, the async runtime or other nodes.

pub mod descriptors;
pub mod host;
pub mod peer;
pub mod runtime;

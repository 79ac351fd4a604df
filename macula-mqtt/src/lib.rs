//! The MQTT packet [`codec`], and the mapping between MQTT [`topics`] and mesh topics.
//!
//! The gateway's server and its bridges share this crate. It must not know about nodes, sessions or users.

pub mod codec;
mod qos;
pub mod topics;

pub use qos::QoS;

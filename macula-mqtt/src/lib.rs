//! The MQTT packet [`codec`], and the mapping between MQTT [`topics`] and mesh topics.
//!
//! The gateway's server and its bridges share this crate. It must not know about nodes, sessions or users.
//!
//! The `mqtt5-protocol` crate serves only as an independent codec in tests, because it accepts invalid
//! packets, rejects MQTT 3.1 and bridges, and reorders properties.

#![warn(missing_debug_implementations)]

pub mod codec;
mod qos;
pub mod topics;

pub use qos::QoS;

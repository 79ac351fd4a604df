//! The packet codec for MQTT 3.1, 3.1.1 and 5. [`Framer`] splits the input into packets, [`Incoming`] decodes
//! them, and [`Outbox`] encodes and buffers outgoing packets.
//!
//! Section numbers refer to the MQTT 5 specification.

#![allow(missing_docs, reason = "packets, fields and codes have their names from the specification")]

pub mod client;
mod fields;
mod frame;
mod incoming;
mod outbox;
mod outgoing;
mod properties;
mod reason;
#[cfg(test)]
mod tests;

use fields::Fields;
pub use frame::{Frame, Framer};
pub use incoming::{
    Acknowledgement, Connect, Disconnect, Incoming, Publish, RetainHandling, Subscribe, SubscriptionRequest,
    Unsubscribe, Will,
};
pub use outbox::Outbox;
pub use outgoing::{Accepted, Answer, Message, put_field, put_string, put_text};
pub use properties::{Properties, id};
pub use reason::{Fault, Reason};

use crate::QoS;

/// An MQTT protocol version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version {
    V31,
    V311,
    V5,
}

impl Version {
    /// Returns the version number as the specifications write it.
    pub const fn label(self) -> &'static str {
        match self {
            Self::V31 => "3.1",
            Self::V311 => "3.1.1",
            Self::V5 => "5.0",
        }
    }

    /// Reads a property block. Only MQTT 5 has properties.
    fn properties<'a>(self, fields: &mut Fields<'a>, allowed: &[u8]) -> Result<Properties<'a>, Fault> {
        if self == Self::V5 { Properties::read(fields, allowed) } else { Ok(Properties::default()) }
    }
}

/// Decodes the QoS from the two lowest bits (section 4.3).
fn qos_of(bits: u8) -> Result<QoS, Fault> {
    QoS::of_number(bits & 0b11).ok_or(Fault::malformed("invalid QoS 3"))
}

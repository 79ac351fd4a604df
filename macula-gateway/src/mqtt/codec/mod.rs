//! The packet codec for MQTT 3.1, 3.1.1 and 5. [`Framer`] splits the input into packets, [`Incoming`] decodes
//! them, and [`Outbox`] encodes and buffers outgoing packets.
//!
//! Section numbers refer to the MQTT 5 specification.

pub(crate) mod client;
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
pub(crate) use frame::{Frame, Framer};
pub(crate) use incoming::{
    Acknowledgement, Connect, Disconnect, Incoming, Publish, RetainHandling, Subscribe, SubscriptionRequest,
    Will,
};
pub(crate) use outbox::Outbox;
pub(crate) use outgoing::{Accepted, Answer, Message, put_field, put_string, put_text};
pub(crate) use properties::{Properties, id};
pub(crate) use reason::{Fault, Reason};

use crate::session::Quality;

/// An MQTT protocol version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Version {
    V31,
    V311,
    V5,
}

impl Version {
    /// Returns the version number as the specifications write it.
    pub(crate) const fn label(self) -> &'static str {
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
fn qos_of(bits: u8) -> Result<Quality, Fault> {
    Quality::of_number(bits & 0b11).ok_or(Fault::malformed("invalid QoS 3"))
}

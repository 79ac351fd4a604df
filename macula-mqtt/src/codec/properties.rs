//! Decoding of MQTT 5 properties (section 2.2.2).

use super::Fault;
use super::fields::Fields;

/// The properties of one packet. Those that were not sent have their default value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Properties<'a> {
    pub payload_is_text: bool,
    /// Message Expiry Interval in seconds.
    pub message_expiry: Option<u32>,
    pub content_type: Option<&'a str>,
    pub response_topic: Option<&'a str>,
    pub correlation_data: Option<&'a [u8]>,
    pub subscription_id: Option<u32>,
    /// Session Expiry Interval in seconds; `u32::MAX` means that the session never expires.
    pub session_expiry: Option<u32>,
    pub authentication_method: Option<&'a str>,
    /// Whether the client set Request Problem Information to 0.
    pub rejects_problem_information: bool,
    /// Will Delay Interval in seconds.
    pub will_delay: u32,
    pub receive_maximum: Option<u16>,
    pub topic_alias_maximum: u16,
    pub topic_alias: Option<u16>,
    pub maximum_packet_size: Option<u32>,
    pub user: Vec<(&'a str, &'a str)>,
}

/// Property identifiers (section 2.2.2.2).
pub mod id {
    pub const PAYLOAD_FORMAT: u8 = 0x01;
    pub const MESSAGE_EXPIRY: u8 = 0x02;
    pub const CONTENT_TYPE: u8 = 0x03;
    pub const RESPONSE_TOPIC: u8 = 0x08;
    pub const CORRELATION_DATA: u8 = 0x09;
    pub const SUBSCRIPTION_ID: u8 = 0x0B;
    pub const SESSION_EXPIRY: u8 = 0x11;
    pub const ASSIGNED_CLIENT_ID: u8 = 0x12;
    pub const AUTHENTICATION_METHOD: u8 = 0x15;
    pub const AUTHENTICATION_DATA: u8 = 0x16;
    pub const REQUEST_PROBLEM_INFORMATION: u8 = 0x17;
    pub const WILL_DELAY: u8 = 0x18;
    pub const REQUEST_RESPONSE_INFORMATION: u8 = 0x19;
    pub const SERVER_REFERENCE: u8 = 0x1C;
    pub const REASON_STRING: u8 = 0x1F;
    pub const RECEIVE_MAXIMUM: u8 = 0x21;
    pub const TOPIC_ALIAS_MAXIMUM: u8 = 0x22;
    pub const TOPIC_ALIAS: u8 = 0x23;
    pub const USER: u8 = 0x26;
    pub const MAXIMUM_PACKET_SIZE: u8 = 0x27;
}

/// The properties allowed in each packet type. User Properties are always allowed.
pub(super) mod allowed {
    use super::id::*;

    pub(crate) const CONNECT: &[u8] = &[
        SESSION_EXPIRY,
        AUTHENTICATION_METHOD,
        AUTHENTICATION_DATA,
        REQUEST_PROBLEM_INFORMATION,
        REQUEST_RESPONSE_INFORMATION,
        RECEIVE_MAXIMUM,
        TOPIC_ALIAS_MAXIMUM,
        MAXIMUM_PACKET_SIZE,
    ];
    pub(crate) const WILL: &[u8] =
        &[PAYLOAD_FORMAT, MESSAGE_EXPIRY, CONTENT_TYPE, RESPONSE_TOPIC, CORRELATION_DATA, WILL_DELAY];
    pub(crate) const PUBLISH: &[u8] = &[
        PAYLOAD_FORMAT,
        MESSAGE_EXPIRY,
        CONTENT_TYPE,
        RESPONSE_TOPIC,
        CORRELATION_DATA,
        SUBSCRIPTION_ID,
        TOPIC_ALIAS,
    ];
    pub(crate) const ACKNOWLEDGEMENT: &[u8] = &[REASON_STRING];
    pub(crate) const SUBSCRIBE: &[u8] = &[SUBSCRIPTION_ID];
    pub(crate) const UNSUBSCRIBE: &[u8] = &[];
    pub(crate) const DISCONNECT: &[u8] = &[SESSION_EXPIRY, SERVER_REFERENCE, REASON_STRING];
}

impl<'a> Properties<'a> {
    /// Reads a length-prefixed property block.
    pub(super) fn read(fields: &mut Fields<'a>, allowed: &[u8]) -> Result<Self, Fault> {
        let length = fields.variable()?;
        let mut block = Fields(fields.take(length as usize)?);
        let mut properties = Self::default();
        let mut seen = 0_u64;
        while !block.is_empty() {
            let id = block.u8()?;
            if id == id::USER {
                properties.user.push((block.text()?, block.text()?));
                continue;
            }
            if !allowed.contains(&id) {
                return Err(Fault::malformed("property is not allowed in this packet type"));
            }
            // All allowed identifiers are below 64, so they fit the bit set.
            if seen & (1 << id) != 0 {
                return Err(Fault::protocol("duplicate property"));
            }
            seen |= 1 << id;
            properties.set(id, &mut block)?;
        }
        if seen & (1 << id::AUTHENTICATION_DATA) != 0 && properties.authentication_method.is_none() {
            return Err(Fault::protocol("authentication data without a method"));
        }
        Ok(properties)
    }

    fn set(&mut self, id: u8, block: &mut Fields<'a>) -> Result<(), Fault> {
        match id {
            id::PAYLOAD_FORMAT => self.payload_is_text = flag(block)?,
            id::MESSAGE_EXPIRY => self.message_expiry = Some(block.u32()?),
            id::CONTENT_TYPE => self.content_type = Some(block.text()?),
            id::RESPONSE_TOPIC => self.response_topic = Some(topic(block.text()?)?),
            id::CORRELATION_DATA => self.correlation_data = Some(block.binary()?),
            id::SUBSCRIPTION_ID => self.subscription_id = Some(positive(block.variable()?)?),
            id::SESSION_EXPIRY => self.session_expiry = Some(block.u32()?),
            id::AUTHENTICATION_METHOD => self.authentication_method = Some(block.text()?),
            id::AUTHENTICATION_DATA => {
                block.binary()?;
            }
            id::REQUEST_PROBLEM_INFORMATION => self.rejects_problem_information = !flag(block)?,
            id::REQUEST_RESPONSE_INFORMATION => {
                flag(block)?;
            }
            id::WILL_DELAY => self.will_delay = block.u32()?,
            id::SERVER_REFERENCE | id::REASON_STRING => {
                block.text()?;
            }
            id::RECEIVE_MAXIMUM => self.receive_maximum = Some(positive(block.u16()?)?),
            id::TOPIC_ALIAS_MAXIMUM => self.topic_alias_maximum = block.u16()?,
            id::TOPIC_ALIAS => self.topic_alias = Some(block.u16()?),
            id::MAXIMUM_PACKET_SIZE => self.maximum_packet_size = Some(positive(block.u32()?)?),
            _ => return Err(Fault::malformed("unknown property")),
        }
        Ok(())
    }
}

/// Rejects a Response Topic that contains wildcards.
fn topic(text: &str) -> Result<&str, Fault> {
    if text.contains(['+', '#']) {
        Err(Fault::protocol("response topic contains a wildcard"))
    } else {
        Ok(text)
    }
}

fn flag(block: &mut Fields<'_>) -> Result<bool, Fault> {
    match block.u8()? {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(Fault::protocol("boolean property must be 0 or 1")),
    }
}

fn positive<N: Default + PartialEq>(number: N) -> Result<N, Fault> {
    if number == N::default() { Err(Fault::protocol("a property must not be 0")) } else { Ok(number) }
}

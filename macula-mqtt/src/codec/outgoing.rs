//! Encoding of the packets that a server sends.

use bytes::Bytes;

use super::properties::id;
use super::{Outbox, Reason, Version};
use crate::QoS;
use crate::topics::is_portable;

/// An acknowledgement type whose packet has only a Packet Identifier and a Reason Code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Answer {
    Puback = 0x40,
    Pubrec = 0x50,
    Pubrel = 0x62,
    Pubcomp = 0x70,
}

/// The contents of a successful CONNACK (section 3.2).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Accepted<'a> {
    pub session_present: bool,
    pub topic_alias_maximum: u16,
    /// Assigned Client Identifier, for a client that sent none.
    pub client_id: Option<&'a str>,
    /// Session Expiry Interval in seconds, if it differs from the requested one.
    pub session_expiry: Option<u32>,
    pub receive_maximum: u16,
}

/// An outgoing PUBLISH. The parts that are the same for all clients are pre-encoded.
#[derive(Clone, Copy, Debug)]
pub struct Message<'a> {
    /// Length-prefixed Topic Name; empty if `topic_alias` is already established.
    pub topic: &'a [u8],
    /// Encoded properties that are the same for all clients.
    pub properties: &'a [u8],
    pub payload: &'a Bytes,
    pub qos: QoS,
    pub retain: bool,
    pub dup: bool,
    /// Omitted at QoS 0.
    pub packet_id: u16,
    pub topic_alias: Option<u16>,
    /// Message Expiry Interval in seconds.
    pub expiry: Option<u32>,
    pub subscription_ids: &'a [u32],
}

const NO_TOPIC: &[u8] = &[0, 0];

impl Outbox {
    /// Writes a successful CONNACK.
    pub fn accept(&mut self, version: Version, accepted: Accepted<'_>) {
        let mut body = vec![accepted.session_present.into(), 0];
        if version == Version::V5 {
            let mut properties = Vec::new();
            put_u16(&mut properties, id::TOPIC_ALIAS_MAXIMUM, Some(accepted.topic_alias_maximum));
            if let Some(client_id) = accepted.client_id {
                put_text(&mut properties, id::ASSIGNED_CLIENT_ID, client_id);
            }
            put_u32(&mut properties, id::SESSION_EXPIRY, accepted.session_expiry);
            put_u16(&mut properties, id::RECEIVE_MAXIMUM, Some(accepted.receive_maximum));
            put_variable(&mut body, properties.len());
            body.extend(properties);
        }
        self.packet(0x20, &body);
    }

    /// Writes a CONNACK that refuses the connection. A non-empty `why` becomes the Reason String.
    ///
    /// Writes nothing for a Malformed Packet or Protocol Error, or if `version` has no return code for
    /// `reason`.
    pub fn refuse(&mut self, version: Version, reason: Reason, why: &str) {
        match (version, reason.connect_return_code()) {
            (_, None) if matches!(reason, Reason::Malformed | Reason::Protocol) => {}
            (Version::V5, _) => {
                let mut body = vec![0, reason as u8];
                let mut properties = Vec::new();
                if !why.is_empty() {
                    put_text(&mut properties, id::REASON_STRING, why);
                }
                put_variable(&mut body, properties.len());
                body.extend(properties);
                self.packet(0x20, &body);
            }
            (_, Some(code)) => self.packet(0x20, &[0, code]),
            (_, None) => {}
        }
    }

    pub fn answer(&mut self, version: Version, answer: Answer, packet_id: u16, reason: Reason) {
        let [high, low] = packet_id.to_be_bytes();
        let body = [high, low, reason as u8];
        let has_reason = version == Version::V5 && reason != Reason::Success;
        self.packet(answer as u8, if has_reason { &body } else { &body[..2] });
    }

    /// Writes a SUBACK with the granted QoS or a Reason Code for each filter.
    pub fn subscribed(&mut self, version: Version, packet_id: u16, results: &[Result<QoS, Reason>]) {
        let code = |result: &Result<QoS, Reason>| match (result, version) {
            (Ok(qos), _) => qos.number(),
            (Err(reason), Version::V5) => *reason as u8,
            (Err(_), _) => 0x80,
        };
        self.results(0x90, version, packet_id, results.iter().map(code));
    }

    /// Writes an UNSUBACK. Only MQTT 5 includes a Reason Code for each filter.
    pub fn unsubscribed(&mut self, version: Version, packet_id: u16, results: &[Reason]) {
        let results = if version == Version::V5 { results } else { &[] };
        self.results(0xB0, version, packet_id, results.iter().map(|reason| *reason as u8));
    }

    pub fn pong(&mut self) {
        self.packet(0xD0, &[]);
    }

    /// Writes a DISCONNECT. Does nothing before MQTT 5, where servers do not send one.
    pub fn disconnect(&mut self, version: Version, reason: Reason) {
        if version == Version::V5 {
            self.packet(0xE0, &[reason as u8]);
        }
    }

    /// Writes a PUBLISH. Returns `false` and writes nothing if the packet would exceed `bytes_max`.
    pub fn publish(&mut self, version: Version, message: &Message<'_>, bytes_max: usize) -> bool {
        let packet_id = message.packet_id.to_be_bytes();
        let packet_id = if message.qos == QoS::AtMostOnce { &[][..] } else { &packet_id };
        let topic = if message.topic.is_empty() { NO_TOPIC } else { message.topic };
        let (own, shared) = match version {
            Version::V5 => (message.own_properties(), message.properties),
            _ => (Vec::new(), &[][..]),
        };
        let (properties, taken) = variable(own.len() + shared.len());
        let properties = if version == Version::V5 { &properties[..taken] } else { &[] };
        let parts = [topic, packet_id, properties, &own, shared];
        let length = parts.iter().map(|part| part.len()).sum::<usize>() + message.payload.len();
        if 1 + variable(length).1 + length > bytes_max {
            return false;
        }
        let flags = (u8::from(message.dup) << 3) | (message.qos.number() << 1) | u8::from(message.retain);
        self.head(0x30 | flags, length);
        for part in parts.into_iter().filter(|part| !part.is_empty()) {
            self.put(part);
        }
        self.put_payload(message.payload);
        true
    }

    fn results(&mut self, first: u8, version: Version, packet_id: u16, results: impl Iterator<Item = u8>) {
        let mut body = packet_id.to_be_bytes().to_vec();
        if version == Version::V5 {
            body.push(0);
        }
        body.extend(results);
        self.packet(first, &body);
    }

    pub(super) fn packet(&mut self, first: u8, body: &[u8]) {
        self.head(first, body.len());
        self.put(body);
    }

    fn head(&mut self, first: u8, length: usize) {
        let (length, taken) = variable(length);
        self.put(&[first]);
        self.put(&length[..taken]);
    }
}

impl Message<'_> {
    /// Encodes the properties that are specific to this client.
    fn own_properties(&self) -> Vec<u8> {
        let mut own = Vec::new();
        for identifier in self.subscription_ids {
            own.push(id::SUBSCRIPTION_ID);
            put_variable(&mut own, *identifier as usize);
        }
        put_u16(&mut own, id::TOPIC_ALIAS, self.topic_alias);
        put_u32(&mut own, id::MESSAGE_EXPIRY, self.expiry);
        own
    }
}

/// Appends a length-prefixed field. Fields over 65,535 bytes would be truncated, but no caller passes one.
pub fn put_field(into: &mut Vec<u8>, field: &[u8]) {
    let length = u16::try_from(field.len()).unwrap_or(u16::MAX);
    into.extend(length.to_be_bytes());
    into.extend(&field[..length.into()]);
}

/// Appends a string property. See [`put_string`].
pub fn put_text(into: &mut Vec<u8>, id: u8, text: &str) {
    into.push(id);
    put_string(into, text);
}

/// Appends a string that every receiver accepts (section 1.5.4). Tabs and line breaks become spaces, and other
/// control characters and noncharacters become U+FFFD. Text beyond 65,535 bytes is cut off.
pub fn put_string(into: &mut Vec<u8>, text: &str) {
    let bytes_max = usize::from(u16::MAX);
    if text.len() <= bytes_max && is_portable(text) {
        return put_field(into, text.as_bytes());
    }
    let mut portable = String::new();
    for character in text.chars() {
        let character = match character {
            '\t' | '\n' | '\r' => ' ',
            _ if is_portable(character.encode_utf8(&mut [0; 4])) => character,
            _ => char::REPLACEMENT_CHARACTER,
        };
        if portable.len() + character.len_utf8() > bytes_max {
            break;
        }
        portable.push(character);
    }
    put_field(into, portable.as_bytes());
}

pub(super) fn put_u16(into: &mut Vec<u8>, id: u8, number: Option<u16>) {
    if let Some(number) = number {
        into.push(id);
        into.extend(number.to_be_bytes());
    }
}

pub(super) fn put_u32(into: &mut Vec<u8>, id: u8, number: Option<u32>) {
    if let Some(number) = number {
        into.push(id);
        into.extend(number.to_be_bytes());
    }
}

pub(super) fn put_variable(into: &mut Vec<u8>, number: usize) {
    let (bytes, taken) = variable(number);
    into.extend(&bytes[..taken]);
}

/// Encodes a Variable Byte Integer, and returns the buffer and the number of bytes used.
fn variable(mut number: usize) -> ([u8; 4], usize) {
    let mut bytes = [0; 4];
    for (at, byte) in bytes.iter_mut().enumerate() {
        *byte = (number & 0x7F) as u8;
        number >>= 7;
        if number == 0 {
            return (bytes, at + 1);
        }
        *byte |= 0x80;
    }
    (bytes, 4)
}

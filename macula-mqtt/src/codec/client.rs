//! The packets of a bridge, which is the client of another broker.

use super::fields::Fields;
use super::outgoing::{put_u16, put_u32, put_variable};
use super::properties::allowed;
use super::{Fault, Frame, Outbox, Properties, Publish, Version, id, put_field, qos_of};
use crate::QoS;

/// Identifiers of the properties that only servers send (section 3.2.2.3).
const SERVER_KEEP_ALIVE: u8 = 0x13;
const RESPONSE_INFORMATION: u8 = 0x1A;
const MAXIMUM_QOS: u8 = 0x24;
const RETAIN_AVAILABLE: u8 = 0x25;
const WILDCARDS_AVAILABLE: u8 = 0x28;
const SUBSCRIPTION_IDS_AVAILABLE: u8 = 0x29;
const SHARING_AVAILABLE: u8 = 0x2A;

/// The contents of a CONNECT (section 3.1).
#[derive(Clone, Copy)]
pub struct ConnectRequest<'a> {
    pub version: Version,
    /// Whether to set the highest bit of the protocol level, as bridges do before MQTT 5.
    pub is_bridge: bool,
    pub is_clean: bool,
    pub keep_alive_secs: u16,
    pub receive_maximum: u16,
    pub client_id: &'a str,
    /// Topic and payload of a will.
    pub will: Option<(&'a str, &'a str)>,
    pub will_qos: QoS,
    pub is_will_retained: bool,
    pub user: Option<&'a str>,
    pub password: Option<&'a str>,
}

impl std::fmt::Debug for ConnectRequest<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ConnectRequest").finish_non_exhaustive()
    }
}

/// A filter to subscribe to. MQTT 5 also requests No Local and Retain As Published.
#[derive(Clone, Copy, Debug)]
pub struct BridgedFilter<'a> {
    pub filter: &'a str,
    pub qos: QoS,
}

/// A CONNACK (section 3.2). Absent properties have their default value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Connack {
    /// The Reason Code, or the return code of MQTT 3.1.1.
    pub code: u8,
    pub has_session: bool,
    pub receive_maximum: u16,
    pub qos_max: QoS,
    pub can_retain: bool,
    pub packet_bytes_max: usize,
    pub keep_alive_secs: Option<u16>,
}

/// A packet from a broker.
#[derive(Debug, PartialEq, Eq)]
pub enum BrokerPacket<'a> {
    Connack(Connack),
    Publish(Box<Publish<'a>>),
    Puback { packet_id: u16, code: u8 },
    Pubrec { packet_id: u16, code: u8 },
    Pubrel { packet_id: u16 },
    Pubcomp { packet_id: u16 },
    Suback { packet_id: u16, code: u8 },
    Unsuback,
    Pong,
    Disconnect { code: u8 },
}

impl<'a> BrokerPacket<'a> {
    /// Decodes a packet.
    ///
    /// # Errors
    /// Fails if the packet is malformed, or is not one that a broker sends to a bridge.
    pub fn read(frame: &'a Frame, version: Version) -> Result<Self, Fault> {
        let mut fields = Fields(&frame.body);
        // A missing Reason Code means success.
        let code = |fields: &Fields<'_>| fields.0.first().copied().unwrap_or(0);
        Ok(match frame.first >> 4 {
            2 => Self::Connack(Connack::read(&mut fields)?.0),
            3 => Self::Publish(Box::new(read_publish(frame, version)?)),
            4 => Self::Puback { packet_id: fields.packet_id()?, code: code(&fields) },
            5 => Self::Pubrec { packet_id: fields.packet_id()?, code: code(&fields) },
            6 => Self::Pubrel { packet_id: fields.packet_id()? },
            7 => Self::Pubcomp { packet_id: fields.packet_id()? },
            9 => {
                let packet_id = fields.packet_id()?;
                if version == Version::V5 {
                    property_block(&mut fields)?;
                }
                Self::Suback { packet_id, code: fields.u8()? }
            }
            11 => Self::Unsuback,
            13 => Self::Pong,
            14 => Self::Disconnect { code: code(&fields) },
            _ => return Err(Fault::protocol("packet type is not valid from a broker")),
        })
    }
}

impl Default for Connack {
    fn default() -> Self {
        Self {
            code: 0,
            has_session: false,
            receive_maximum: u16::MAX,
            qos_max: QoS::ExactlyOnce,
            can_retain: true,
            packet_bytes_max: usize::MAX,
            keep_alive_secs: None,
        }
    }
}

impl Connack {
    /// Returns the Session Expiry Interval with which a valid CONNACK replaces the requested one (section 3.2.2.3.2).
    pub fn session_expiry_secs(frame: &Frame) -> Option<u32> {
        Self::read(&mut Fields(&frame.body)).ok()?.1
    }

    /// Reads the packet and its Session Expiry Interval. Accepts the format of either version, since an older broker
    /// refuses MQTT 5 in its own format.
    fn read(fields: &mut Fields<'_>) -> Result<(Self, Option<u32>), Fault> {
        let has_session = fields.u8()? & 1 != 0;
        let mut connack = Self { has_session, code: fields.u8()?, ..Self::default() };
        let mut session_expiry_secs = None;
        if fields.is_empty() {
            return Ok((connack, None));
        }
        let mut block = property_block(fields)?;
        while !block.is_empty() {
            match block.u8()? {
                id::RECEIVE_MAXIMUM => connack.receive_maximum = block.u16()?.max(1),
                id::MAXIMUM_PACKET_SIZE => connack.packet_bytes_max = block.u32()? as usize,
                MAXIMUM_QOS => connack.qos_max = qos_of(block.u8()?)?,
                RETAIN_AVAILABLE => connack.can_retain = block.u8()? != 0,
                SERVER_KEEP_ALIVE => connack.keep_alive_secs = Some(block.u16()?),
                id::SESSION_EXPIRY => session_expiry_secs = Some(block.u32()?),
                unused => skip_property(unused, &mut block)?,
            }
        }
        Ok((connack, session_expiry_secs))
    }
}

/// Reads a PUBLISH, and omits its properties if they are invalid. Brokers forward properties without validating
/// them, and would send the same message again on each new connection.
fn read_publish(frame: &Frame, version: Version) -> Result<Publish<'_>, Fault> {
    let mut fields = Fields(&frame.body);
    let qos = qos_of(frame.first >> 1)?;
    let topic = fields.text()?;
    let packet_id = if qos == QoS::AtMostOnce { 0 } else { fields.packet_id()? };
    let mut properties = Properties::default();
    if version == Version::V5 {
        match Properties::read(&mut Fields(fields.0), allowed::PUBLISH) {
            Ok(valid) => properties = valid,
            Err(fault) => {
                tracing::debug!(?topic, why = fault.why, "omitted the properties of a broker's message");
            }
        }
        property_block(&mut fields)?;
    }
    Ok(Publish {
        topic,
        payload: frame.body.slice_ref(fields.0),
        is_cut: frame.is_cut,
        dup: frame.first & 0b1000 != 0,
        qos,
        retain: frame.first & 1 != 0,
        packet_id,
        properties,
    })
}

fn property_block<'a>(fields: &mut Fields<'a>) -> Result<Fields<'a>, Fault> {
    let length = fields.variable()?;
    fields.take(length as usize).map(Fields)
}

/// Skips the value of a CONNACK property.
fn skip_property(property: u8, block: &mut Fields<'_>) -> Result<(), Fault> {
    let value = match property {
        WILDCARDS_AVAILABLE | SUBSCRIPTION_IDS_AVAILABLE | SHARING_AVAILABLE => block.take(1),
        id::TOPIC_ALIAS_MAXIMUM => block.take(2),
        id::ASSIGNED_CLIENT_ID
        | id::REASON_STRING
        | id::AUTHENTICATION_METHOD
        | id::AUTHENTICATION_DATA
        | RESPONSE_INFORMATION
        | id::SERVER_REFERENCE => block.binary(),
        id::USER => block.binary().and_then(|_| block.binary()),
        _ => Err(Fault::malformed("unknown property")),
    };
    value.map(drop)
}

/// Describes a Reason Code that indicates failure (section 2.4), or a return code of MQTT 3.1.1.
pub fn describe(code: u8) -> String {
    let meaning = match code {
        1 | 0x84 => "unsupported protocol version",
        2 | 0x85 => "invalid client id",
        3 | 0x88 => "server unavailable",
        4 | 0x86 => "wrong user or password",
        5 | 0x87 => "not authorized",
        0x81 | 0x82 => "protocol error",
        0x89 => "server busy",
        0x8A => "banned",
        0x8B => "server shutting down",
        0x8D => "keep-alive timeout",
        0x8E => "another client uses the same client id",
        0x8F | 0x90 => "invalid topic",
        0x95 => "packet too large",
        0x96 | 0x97 | 0x9F => "quota exceeded",
        0x99 => "invalid payload format",
        0x9A => "retained messages are not supported",
        0x9B => "QoS not supported",
        _ => "failure",
    };
    format!("{meaning} (code {code:#04x})")
}

impl Outbox {
    /// Writes a CONNECT. A session that is not clean never expires.
    pub fn request_connection(&mut self, request: &ConnectRequest<'_>) {
        let is_v5 = request.version == Version::V5;
        let flag = |is_set: bool, bits: u8| if is_set { bits } else { 0 };
        let level = if is_v5 { 5 } else { 4 | flag(request.is_bridge, 0x80) };
        let flags = flag(request.is_clean, 0b0000_0010)
            | flag(request.will.is_some(), 0b0000_0100 | request.will_qos.number() << 3)
            | flag(request.will.is_some() && request.is_will_retained, 0b0010_0000)
            | flag(request.password.is_some(), 0b0100_0000)
            | flag(request.user.is_some(), 0b1000_0000);
        let mut body = Vec::new();
        put_field(&mut body, b"MQTT");
        body.extend([level, flags]);
        body.extend(request.keep_alive_secs.to_be_bytes());
        if is_v5 {
            let mut properties = Vec::new();
            put_u32(&mut properties, id::SESSION_EXPIRY, (!request.is_clean).then_some(u32::MAX));
            put_u16(&mut properties, id::RECEIVE_MAXIMUM, Some(request.receive_maximum));
            put_variable(&mut body, properties.len());
            body.extend(properties);
        }
        put_field(&mut body, request.client_id.as_bytes());
        if let Some((topic, payload)) = request.will {
            if is_v5 {
                put_variable(&mut body, 0);
            }
            put_field(&mut body, topic.as_bytes());
            put_field(&mut body, payload.as_bytes());
        }
        for field in request.user.into_iter().chain(request.password) {
            put_field(&mut body, field.as_bytes());
        }
        self.packet(0x10, &body);
    }

    /// Writes a SUBSCRIBE with one filter, since some brokers limit the number of filters in a packet.
    pub fn request_subscription(&mut self, version: Version, packet_id: u16, wanted: BridgedFilter<'_>) {
        const NO_LOCAL: u8 = 0b0000_0100;
        const RETAIN_AS_PUBLISHED: u8 = 0b0000_1000;
        let mut body = packet_id.to_be_bytes().to_vec();
        let mut options = wanted.qos.number();
        if version == Version::V5 {
            put_variable(&mut body, 0);
            options |= NO_LOCAL | RETAIN_AS_PUBLISHED;
        }
        put_field(&mut body, wanted.filter.as_bytes());
        body.push(options);
        self.packet(0x82, &body);
    }

    /// Writes an UNSUBSCRIBE with one filter.
    pub fn request_unsubscription(&mut self, version: Version, packet_id: u16, filter: &str) {
        let mut body = packet_id.to_be_bytes().to_vec();
        if version == Version::V5 {
            put_variable(&mut body, 0);
        }
        put_field(&mut body, filter.as_bytes());
        self.packet(0xA2, &body);
    }

    pub fn request_pong(&mut self) {
        self.packet(0xC0, &[]);
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::super::{Connect, Framer};
    use super::*;

    fn frame(mut bytes: BytesMut) -> Frame {
        Framer::default().next(&mut bytes, 1024).unwrap().unwrap()
    }

    #[test]
    fn server_decodes_the_connect_of_a_bridge() {
        for version in [Version::V311, Version::V5] {
            let mut out = Outbox::default();
            out.request_connection(&ConnectRequest {
                version,
                is_bridge: true,
                is_clean: false,
                keep_alive_secs: 7,
                receive_maximum: 9,
                client_id: "house",
                will: Some(("state", "0")),
                will_qos: QoS::AtLeastOnce,
                is_will_retained: true,
                user: Some("ann"),
                password: Some("secret"),
            });
            let frame = frame(out.take());
            let connect = Connect::read(&frame).unwrap();
            assert_eq!((connect.version, connect.is_bridge), (version, version == Version::V311));
            assert_eq!((connect.client_id, connect.keep_alive, connect.starts_clean), ("house", 7, false));
            assert_eq!((connect.user, connect.password), (Some("ann"), Some(&b"secret"[..])));
            let will = connect.will.unwrap();
            assert_eq!((will.topic, will.retain, will.qos), ("state", true, QoS::AtLeastOnce));
        }
    }

    #[test]
    fn invalid_properties_do_not_reject_a_message() {
        // mosquitto 2.0.11 forwards both a wildcard in a Response Topic and a Payload Format Indicator of 2.
        for (bytes, response_topic) in [
            (&b"\x32\x0d\0\x01t\0\x07\x06\x08\0\x03r/sx"[..], Some("r/s")),
            (&b"\x32\x0d\0\x01t\0\x07\x06\x08\0\x03r/#x"[..], None),
            (&b"\x32\x09\0\x01t\0\x07\x02\x01\x02x"[..], None),
        ] {
            let frame = frame(BytesMut::from(bytes));
            let Ok(BrokerPacket::Publish(publish)) = BrokerPacket::read(&frame, Version::V5) else {
                panic!("rejected {bytes:?}");
            };
            assert_eq!((publish.topic, publish.packet_id, &publish.payload[..]), ("t", 7, &b"x"[..]));
            assert_eq!(publish.properties.response_topic, response_topic);
        }
    }

    #[test]
    fn connack_reports_the_limits_of_the_broker() {
        let bytes =
            b"\x20\x1a\x01\0\x17\x11\0\0\x0e\x10\x22\0\x0a\x21\0\x05\x24\x01\x25\0\x27\0\0\x01\0\x13\0\x1e";
        let expected = Connack {
            code: 0,
            has_session: true,
            receive_maximum: 5,
            qos_max: QoS::AtLeastOnce,
            can_retain: false,
            packet_bytes_max: 256,
            keep_alive_secs: Some(30),
        };
        let frame = frame(BytesMut::from(&bytes[..]));
        assert_eq!(BrokerPacket::read(&frame, Version::V5), Ok(BrokerPacket::Connack(expected)));
        assert_eq!(Connack::session_expiry_secs(&frame), Some(3_600));
    }
}

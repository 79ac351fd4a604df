//! Zero-copy decoding of the packets that clients send.

use bytes::Bytes;

use super::fields::Fields;
use super::properties::{Properties, allowed};
use super::{Fault, Frame, Reason, Version, qos_of};
use crate::QoS;

/// A decoded packet. Strings borrow from the frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Incoming<'a> {
    Connect(Box<Connect<'a>>),
    Publish(Box<Publish<'a>>),
    Puback(Acknowledgement),
    Pubrec(Acknowledgement),
    Pubrel(Acknowledgement),
    Pubcomp(Acknowledgement),
    Subscribe(Subscribe<'a>),
    Unsubscribe(Unsubscribe<'a>),
    Ping,
    Disconnect(Disconnect),
    /// Enhanced authentication, which is only valid if CONNECT had an Authentication Method.
    Auth,
}

/// A CONNECT packet (section 3.1).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Connect<'a> {
    pub version: Version,
    /// Whether the client is a bridging broker, which implies Retain As Published and No Local.
    pub is_bridge: bool,
    pub starts_clean: bool,
    /// Keep Alive in seconds; 0 disables it.
    pub keep_alive: u16,
    pub client_id: &'a str,
    pub will: Option<Will<'a>>,
    pub user: Option<&'a str>,
    pub password: Option<&'a [u8]>,
    pub properties: Properties<'a>,
}

/// A Will Message, which is published if the connection closes abnormally.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Will<'a> {
    pub topic: &'a str,
    pub payload: &'a [u8],
    pub qos: QoS,
    pub retain: bool,
    pub properties: Properties<'a>,
}

/// A PUBLISH packet (section 3.3).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Publish<'a> {
    pub topic: &'a str,
    pub payload: Bytes,
    /// Whether the payload was truncated because the packet is too large.
    pub is_cut: bool,
    /// The DUP flag.
    pub dup: bool,
    pub qos: QoS,
    pub retain: bool,
    /// Packet Identifier; 0 at QoS 0.
    pub packet_id: u16,
    pub properties: Properties<'a>,
}

/// PUBACK, PUBREC, PUBREL or PUBCOMP (sections 3.4 to 3.7).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Acknowledgement {
    pub packet_id: u16,
    /// Whether the Reason Code indicates failure.
    pub is_refusal: bool,
}

/// A SUBSCRIBE packet (section 3.8).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subscribe<'a> {
    pub packet_id: u16,
    pub identifier: Option<u32>,
    pub filters: Vec<SubscriptionRequest<'a>>,
}

/// A Topic Filter and its Subscription Options (section 3.8.3.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SubscriptionRequest<'a> {
    pub filter: &'a str,
    pub qos: QoS,
    pub no_local: bool,
    /// Whether forwarded messages keep their RETAIN flag.
    pub retain_as_published: bool,
    pub retained: RetainHandling,
}

/// Controls whether retained messages are sent when a subscription is made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetainHandling {
    Always,
    IfNew,
    Never,
}

/// An UNSUBSCRIBE packet (section 3.10).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unsubscribe<'a> {
    pub packet_id: u16,
    pub filters: Vec<&'a str>,
}

/// A DISCONNECT packet (section 3.14).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Disconnect {
    /// Whether the Will Message must still be published.
    pub with_will: bool,
    pub session_expiry: Option<u32>,
}

impl<'a> Incoming<'a> {
    /// Decodes a packet in the `version` that [`Connect::read`] returned for the connection.
    ///
    /// # Errors
    /// Fails on a Malformed Packet or Protocol Error, including packet types that only servers send.
    pub fn read(frame: &'a Frame, version: Version) -> Result<Self, Fault> {
        let kind = frame.first >> 4;
        let flags = frame.first & 0x0F;
        // MQTT 3.1 allows the DUP flag on any packet.
        let expected = if matches!(kind, 6 | 8 | 10) { 0b0010 } else { 0 };
        // Like mosquitto, report CONNACK, PINGRESP and AUTH as unexpected whatever their flags.
        if !matches!(kind, 2 | 3 | 13 | 15) && flags != expected && version != Version::V31 {
            return Err(Fault::malformed("reserved flags are set"));
        }
        let mut fields = Fields(&frame.body);
        let packet = match kind {
            1 => Self::Connect(Box::new(Connect::read(frame)?)),
            3 => return Ok(Self::Publish(Box::new(Publish::read(frame, version)?))),
            4 => Self::Puback(Acknowledgement::read(&mut fields, version, RECEIPT_CODES)?),
            5 => Self::Pubrec(Acknowledgement::read(&mut fields, version, RECEIPT_CODES)?),
            6 => Self::Pubrel(Acknowledgement::read(&mut fields, version, RELEASE_CODES)?),
            7 => Self::Pubcomp(Acknowledgement::read(&mut fields, version, RELEASE_CODES)?),
            8 => Self::Subscribe(Subscribe::read(&mut fields, version)?),
            10 => Self::Unsubscribe(Unsubscribe::read(&mut fields, version)?),
            12 => Self::Ping,
            14 => Self::Disconnect(Disconnect::read(&mut fields, version)?),
            15 if version == Version::V5 => return Ok(Self::Auth),
            _ => return Err(Fault::protocol("packet type is not valid from a client")),
        };
        if kind != 1 {
            fields.end()?;
        }
        Ok(packet)
    }
}

const WILL: u8 = 0b0000_0100;
const WILL_RETAIN: u8 = 0b0010_0000;
const PASSWORD: u8 = 0b0100_0000;
const USER: u8 = 0b1000_0000;

impl<'a> Connect<'a> {
    /// Decodes the first packet of a connection.
    ///
    /// # Errors
    /// Fails if it is not a valid CONNECT of a supported protocol version.
    pub fn read(frame: &'a Frame) -> Result<Self, Fault> {
        // MQTT 3.1 ignores the flags.
        let ignored = if Self::version(frame) == Version::V31 { 0x0F } else { 0 };
        if frame.first & !ignored != 0x10 {
            return Err(Fault::protocol("the first packet must be CONNECT"));
        }
        let mut fields = Fields(&frame.body);
        let (version, is_bridge) = version(&mut fields)?;
        let flags = fields.u8()?;
        let has = |flag| flags & flag != 0;
        let has_stray_will_flags = !has(WILL) && flags & 0b0011_1000 != 0;
        if version != Version::V31 && (has(1) || has_stray_will_flags) {
            return Err(Fault::malformed("invalid connect flags"));
        }
        if has(PASSWORD) && !has(USER) && version != Version::V5 {
            return Err(Fault::malformed("password without a user name"));
        }
        let keep_alive = fields.u16()?;
        let properties = version.properties(&mut fields, allowed::CONNECT)?;
        let connect = Self {
            version,
            is_bridge,
            starts_clean: has(0b10),
            keep_alive,
            client_id: fields.text()?,
            will: has(WILL).then(|| Will::read(&mut fields, flags, version)).transpose()?,
            user: has(USER).then(|| fields.text()).transpose()?,
            password: has(PASSWORD).then(|| fields.binary()).transpose()?,
            properties,
        };
        fields.end()?;
        Ok(connect)
    }
}

impl Connect<'_> {
    /// Returns the version in which to reject an invalid CONNECT.
    pub fn version(frame: &Frame) -> Version {
        version(&mut Fields(&frame.body)).map_or(Version::V311, |(version, _)| version)
    }
}

/// Reads the Protocol Name and Protocol Version. Bridges set the version's highest bit.
fn version(fields: &mut Fields<'_>) -> Result<(Version, bool), Fault> {
    let name = fields.binary()?;
    let level = fields.u8()?;
    let version = match (name, level & 0x7F) {
        (b"MQIsdp", 3) => Version::V31,
        (b"MQTT", 4) => Version::V311,
        (b"MQTT", 5) => Version::V5,
        (b"MQIsdp" | b"MQTT", _) => {
            return Err(Fault { reason: Reason::UnsupportedVersion, why: "unsupported protocol version" });
        }
        _ => return Err(Fault::protocol("protocol name is not MQTT")),
    };
    Ok((version, level & 0x80 != 0))
}

impl<'a> Will<'a> {
    fn read(fields: &mut Fields<'a>, flags: u8, version: Version) -> Result<Self, Fault> {
        let properties = version.properties(fields, allowed::WILL)?;
        Ok(Self {
            topic: fields.text()?,
            payload: fields.binary()?,
            qos: qos_of(flags >> 3)?,
            retain: flags & WILL_RETAIN != 0,
            properties,
        })
    }
}

impl<'a> Publish<'a> {
    fn read(frame: &'a Frame, version: Version) -> Result<Self, Fault> {
        let qos = qos_of(frame.first >> 1)?;
        let dup = frame.first & 0b1000 != 0;
        if qos == QoS::AtMostOnce && dup && version != Version::V31 {
            return Err(Fault::malformed("DUP flag is set at QoS 0"));
        }
        let mut fields = Fields(&frame.body);
        let topic = fields.text()?;
        let packet_id = if qos == QoS::AtMostOnce { 0 } else { fields.packet_id()? };
        let properties = version.properties(&mut fields, allowed::PUBLISH)?;
        if properties.subscription_id.is_some() {
            return Err(Fault::protocol("PUBLISH from a client has a subscription identifier"));
        }
        let payload = frame.body.slice_ref(fields.0);
        let retain = frame.first & 1 != 0;
        Ok(Self { topic, payload, is_cut: frame.is_cut, dup, qos, retain, packet_id, properties })
    }
}

/// The Reason Codes of PUBACK and PUBREC (sections 3.4.2.1 and 3.5.2.1).
const RECEIPT_CODES: &[u8] = &[0x00, 0x10, 0x80, 0x83, 0x87, 0x90, 0x91, 0x97, 0x99];

/// The Reason Codes of PUBREL and PUBCOMP (sections 3.6.2.1 and 3.7.2.1).
const RELEASE_CODES: &[u8] = &[0x00, 0x92];

impl Acknowledgement {
    fn read(fields: &mut Fields<'_>, version: Version, valid_codes: &[u8]) -> Result<Self, Fault> {
        let packet_id = fields.packet_id()?;
        let code = if version == Version::V5 && !fields.is_empty() { fields.u8()? } else { 0 };
        if version == Version::V5 && !fields.is_empty() {
            Properties::read(fields, allowed::ACKNOWLEDGEMENT)?;
        }
        if !valid_codes.contains(&code) {
            return Err(Fault::protocol("reason code is not allowed in this packet type"));
        }
        Ok(Self { packet_id, is_refusal: code >= 0x80 })
    }
}

impl<'a> Subscribe<'a> {
    fn read(fields: &mut Fields<'a>, version: Version) -> Result<Self, Fault> {
        let packet_id = fields.packet_id().map_err(Fault::into_malformed)?;
        let identifier = version.properties(fields, allowed::SUBSCRIBE)?.subscription_id;
        let mut filters = Vec::new();
        while !fields.is_empty() {
            filters.push(SubscriptionRequest::read(fields, version)?);
        }
        if filters.is_empty() {
            return Err(Fault::protocol("SUBSCRIBE without a topic filter"));
        }
        Ok(Self { packet_id, identifier, filters })
    }
}

impl<'a> SubscriptionRequest<'a> {
    fn read(fields: &mut Fields<'a>, version: Version) -> Result<Self, Fault> {
        let filter = fields.text()?;
        let options = fields.u8()?;
        if options & (if version == Version::V5 { 0b1100_0000 } else { 0b1111_1100 }) != 0 {
            return Err(Fault::malformed("reserved subscription option bits are set"));
        }
        let retained = match options >> 4 {
            0 => RetainHandling::Always,
            1 => RetainHandling::IfNew,
            2 => RetainHandling::Never,
            _ => return Err(Fault::protocol("unknown retain handling")),
        };
        let no_local = options & 0b100 != 0;
        let retain_as_published = options & 0b1000 != 0;
        let qos = qos_of(options).map_err(|fault| Fault::protocol(fault.why))?;
        Ok(Self { filter, qos, no_local, retain_as_published, retained })
    }
}

impl<'a> Unsubscribe<'a> {
    fn read(fields: &mut Fields<'a>, version: Version) -> Result<Self, Fault> {
        let packet_id = fields.packet_id().map_err(Fault::into_malformed)?;
        version.properties(fields, allowed::UNSUBSCRIBE)?;
        let mut filters = Vec::new();
        while !fields.is_empty() {
            filters.push(fields.text()?);
        }
        if filters.is_empty() {
            return Err(Fault::protocol("UNSUBSCRIBE without a topic filter"));
        }
        Ok(Self { packet_id, filters })
    }
}

impl Disconnect {
    fn read(fields: &mut Fields<'_>, version: Version) -> Result<Self, Fault> {
        if version != Version::V5 || fields.is_empty() {
            return Ok(Self { with_will: false, session_expiry: None });
        }
        // Only Normal Disconnection (0x00) discards the Will Message.
        let with_will = fields.u8()? != 0;
        let session_expiry = match fields.is_empty() {
            true => None,
            false => Properties::read(fields, allowed::DISCONNECT)?.session_expiry,
        };
        Ok(Self { with_will, session_expiry })
    }
}

//! Packets that clients send, read without copying.

use bytes::Bytes;

use super::fields::Fields;
use super::properties::{Properties, allowed};
use super::{Fault, Frame, Reason, Version, qos_of};
use crate::session::Quality;

/// A client's packet. Texts are parts of the frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Incoming<'a> {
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
    /// Enhanced authentication; only with a method that the CONNECT named.
    Auth,
}

/// Opens a connection (section 3.1).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Connect<'a> {
    pub(crate) version: Version,
    /// Another broker. It wants retained messages marked as such, and none of its own back.
    pub(crate) is_bridge: bool,
    pub(crate) starts_clean: bool,
    /// In seconds; 0 is none.
    pub(crate) keep_alive: u16,
    pub(crate) client_id: &'a str,
    pub(crate) will: Option<Will<'a>>,
    pub(crate) user: Option<&'a str>,
    pub(crate) password: Option<&'a [u8]>,
    pub(crate) properties: Properties<'a>,
}

/// What is published when a client disappears.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Will<'a> {
    pub(crate) topic: &'a str,
    pub(crate) payload: &'a [u8],
    pub(crate) qos: Quality,
    pub(crate) retain: bool,
    pub(crate) properties: Properties<'a>,
}

/// A message (section 3.3).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Publish<'a> {
    pub(crate) topic: &'a str,
    pub(crate) payload: Bytes,
    /// Whether the end of the payload is missing, since it is longer than allowed.
    pub(crate) is_cut: bool,
    /// The client says that it has sent it before (DUP).
    pub(crate) is_repeated: bool,
    pub(crate) qos: Quality,
    pub(crate) retain: bool,
    /// 0 at QoS 0.
    pub(crate) packet_id: u16,
    pub(crate) properties: Properties<'a>,
}

/// PUBACK, PUBREC, PUBREL or PUBCOMP (sections 3.4 to 3.7).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Acknowledgement {
    pub(crate) packet_id: u16,
    /// Whether its reason code is an error.
    pub(crate) is_refusal: bool,
}

/// Section 3.8.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Subscribe<'a> {
    pub(crate) packet_id: u16,
    pub(crate) identifier: Option<u32>,
    pub(crate) filters: Vec<Wish<'a>>,
}

/// One subscription that a client asks for (section 3.8.3.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Wish<'a> {
    pub(crate) filter: &'a str,
    pub(crate) qos: Quality,
    pub(crate) no_local: bool,
    /// Whether messages keep their retain flag.
    pub(crate) retain_as_published: bool,
    pub(crate) retained: RetainHandling,
}

/// When a subscription begins with the retained messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetainHandling {
    Always,
    IfNew,
    Never,
}

/// Section 3.10.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Unsubscribe<'a> {
    pub(crate) packet_id: u16,
    pub(crate) filters: Vec<&'a str>,
}

/// Section 3.14.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Disconnect {
    /// Whether the will is to be published all the same.
    pub(crate) with_will: bool,
    pub(crate) session_expiry: Option<u32>,
}

impl<'a> Incoming<'a> {
    /// Reads a packet that is no CONNECT, which [`Connect::read`] does: only that one says its version.
    ///
    /// # Errors
    /// What the specification forbids, packets that only servers send included.
    pub(crate) fn read(frame: &'a Frame, version: Version) -> Result<Self, Fault> {
        let kind = frame.first >> 4;
        let flags = frame.first & 0x0F;
        // 3.1 let clients set the flags for repetitions in any packet.
        let expected = if matches!(kind, 6 | 8 | 10) { 0b0010 } else { 0 };
        if kind != 3 && flags != expected && version != Version::V31 {
            return Err(Fault::malformed("reserved flags are set"));
        }
        let mut fields = Fields(&frame.body);
        let packet = match kind {
            1 => Self::Connect(Box::new(Connect::read(frame)?)),
            3 => return Ok(Self::Publish(Box::new(Publish::read(frame, version)?))),
            4 => Self::Puback(Acknowledgement::read(&mut fields, version)?),
            5 => Self::Pubrec(Acknowledgement::read(&mut fields, version)?),
            6 => Self::Pubrel(Acknowledgement::read(&mut fields, version)?),
            7 => Self::Pubcomp(Acknowledgement::read(&mut fields, version)?),
            8 => Self::Subscribe(Subscribe::read(&mut fields, version)?),
            10 => Self::Unsubscribe(Unsubscribe::read(&mut fields, version)?),
            12 => Self::Ping,
            14 => Self::Disconnect(Disconnect::read(&mut fields, version)?),
            15 if version == Version::V5 => return Ok(Self::Auth),
            _ => return Err(Fault::protocol("a packet that clients do not send")),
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
    /// Reads the first packet of a connection.
    ///
    /// # Errors
    /// If it is none, or of another version.
    pub(crate) fn read(frame: &'a Frame) -> Result<Self, Fault> {
        if frame.first != 0x10 {
            return Err(Fault::protocol("the first packet is no CONNECT"));
        }
        let mut fields = Fields(&frame.body);
        let (version, is_bridge) = version(&mut fields)?;
        let flags = fields.u8()?;
        let has = |flag| flags & flag != 0;
        let lies_about_will = !has(WILL) && flags & 0b0011_1000 != 0;
        if version != Version::V31 && (has(1) || lies_about_will) {
            return Err(Fault::malformed("wrong flags in CONNECT"));
        }
        if has(PASSWORD) && !has(USER) && version != Version::V5 {
            return Err(Fault::malformed("a password without a user"));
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
    /// In which version somebody is answered whose CONNECT cannot be read.
    pub(crate) fn version(frame: &Frame) -> Version {
        version(&mut Fields(&frame.body)).map_or(Version::V311, |(version, _)| version)
    }
}

/// The protocol's name and level. Bridges set the level's highest bit.
fn version(fields: &mut Fields<'_>) -> Result<(Version, bool), Fault> {
    let name = fields.binary()?;
    let level = fields.u8()?;
    let version = match (name, level & 0x7F) {
        (b"MQIsdp", 3) => Version::V31,
        (b"MQTT", 4) => Version::V311,
        (b"MQTT", 5) => Version::V5,
        (b"MQIsdp" | b"MQTT", _) => {
            return Err(Fault { reason: Reason::UnsupportedVersion, why: "unknown version of MQTT" });
        }
        _ => return Err(Fault::protocol("another protocol than MQTT")),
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
        let is_repeated = frame.first & 0b1000 != 0;
        if qos == Quality::AtMostOnce && is_repeated && version != Version::V31 {
            return Err(Fault::malformed("a repetition at QoS 0"));
        }
        let mut fields = Fields(&frame.body);
        let topic = fields.text()?;
        let packet_id = if qos == Quality::AtMostOnce { 0 } else { fields.packet_id()? };
        let properties = version.properties(&mut fields, allowed::PUBLISH)?;
        let payload = frame.body.slice_ref(fields.0);
        let retain = frame.first & 1 != 0;
        Ok(Self { topic, payload, is_cut: frame.is_cut, is_repeated, qos, retain, packet_id, properties })
    }
}

impl Acknowledgement {
    fn read(fields: &mut Fields<'_>, version: Version) -> Result<Self, Fault> {
        let packet_id = fields.packet_id()?;
        let is_refusal = version == Version::V5 && !fields.is_empty() && fields.u8()? >= 0x80;
        if version == Version::V5 && !fields.is_empty() {
            Properties::read(fields, allowed::ACKNOWLEDGEMENT)?;
        }
        Ok(Self { packet_id, is_refusal })
    }
}

impl<'a> Subscribe<'a> {
    fn read(fields: &mut Fields<'a>, version: Version) -> Result<Self, Fault> {
        let packet_id = fields.packet_id()?;
        let identifier = version.properties(fields, allowed::SUBSCRIBE)?.subscription_id;
        let mut filters = Vec::new();
        while !fields.is_empty() {
            filters.push(Wish::read(fields, version)?);
        }
        if filters.is_empty() {
            return Err(Fault::protocol("SUBSCRIBE without a filter"));
        }
        Ok(Self { packet_id, identifier, filters })
    }
}

impl<'a> Wish<'a> {
    fn read(fields: &mut Fields<'a>, version: Version) -> Result<Self, Fault> {
        let filter = fields.text()?;
        let options = fields.u8()?;
        if options & (if version == Version::V5 { 0b1100_0000 } else { 0b1111_1100 }) != 0 {
            return Err(Fault::malformed("reserved options of a subscription are set"));
        }
        let retained = match options >> 4 {
            0 => RetainHandling::Always,
            1 => RetainHandling::IfNew,
            2 => RetainHandling::Never,
            _ => return Err(Fault::malformed("unknown retain handling")),
        };
        let no_local = options & 0b100 != 0;
        let retain_as_published = options & 0b1000 != 0;
        Ok(Self { filter, qos: qos_of(options)?, no_local, retain_as_published, retained })
    }
}

impl<'a> Unsubscribe<'a> {
    fn read(fields: &mut Fields<'a>, version: Version) -> Result<Self, Fault> {
        let packet_id = fields.packet_id()?;
        version.properties(fields, allowed::UNSUBSCRIBE)?;
        let mut filters = Vec::new();
        while !fields.is_empty() {
            filters.push(fields.text()?);
        }
        if filters.is_empty() {
            return Err(Fault::protocol("UNSUBSCRIBE without a filter"));
        }
        Ok(Self { packet_id, filters })
    }
}

impl Disconnect {
    fn read(fields: &mut Fields<'_>, version: Version) -> Result<Self, Fault> {
        if version != Version::V5 || fields.is_empty() {
            return Ok(Self { with_will: false, session_expiry: None });
        }
        // All reasons but a normal end (0) leave the will in force.
        let with_will = fields.u8()? != 0;
        let session_expiry = match fields.is_empty() {
            true => None,
            false => Properties::read(fields, allowed::DISCONNECT)?.session_expiry,
        };
        Ok(Self { with_will, session_expiry })
    }
}

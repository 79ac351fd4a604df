//! A client's side of an MQTT session, without I/O: the QoS 1 and 2 exchanges of MQTT 5 §4.3 and §4.4.

use std::collections::{BTreeMap, BTreeSet};

use macula_gateway::testing::probe::{block, text};

use super::client::PROFILES;
use super::history::{Event, MessageId, Recorder, Topic};

pub(crate) const PUBLISH: u8 = 0x30;
pub(crate) const PUBACK: u8 = 0x40;
pub(crate) const PUBREC: u8 = 0x50;
pub(crate) const PUBREL: u8 = 0x62;
pub(crate) const PUBCOMP: u8 = 0x70;
pub(crate) const SUBSCRIBE: u8 = 0x82;
pub(crate) const SUBACK: u8 = 0x90;
const UNSUBSCRIBE: u8 = 0xA2;
const UNSUBACK: u8 = 0xB0;
pub(crate) const DISCONNECT: u8 = 0xE0;

pub(crate) const DUP: u8 = 0b1000;
pub(crate) const RETAIN: u8 = 0b1;

/// The lowest reason code that reports a failure.
pub(crate) const FAILURE: u8 = 0x80;

const CONTENT_TYPE: u8 = 0x03;

/// The topic whose messages all have the same payload and packet identifier. Only their content type tells them apart, so
/// its clients need MQTT 5. Other publishers spread their messages over the lower topics.
pub(super) const SWITCH_TOPIC: Topic = 4;

/// A packet to send.
#[derive(Clone)]
pub(super) struct Packet {
    pub(super) first: u8,
    pub(super) body: Vec<u8>,
}

impl Packet {
    fn with_id(first: u8, packet_id: u16) -> Self {
        Self { first, body: packet_id.to_be_bytes().to_vec() }
    }
}

/// A received PUBLISH.
pub(crate) struct Publish {
    pub(crate) topic: String,
    pub(crate) payload: String,
    content_type: Option<String>,
    pub(crate) qos: u8,
    pub(crate) packet_id: u16,
}

impl Publish {
    /// Returns `None` for other packets and malformed ones.
    pub(crate) fn parse(packet: &[u8], level: u8) -> Option<Self> {
        let (&first, rest) = packet.split_first().filter(|(first, _)| **first & 0xF0 == PUBLISH)?;
        let qos = (first >> 1) & 0b11;
        let (_, body) = split_varint(rest)?;
        let (length, rest) = split_u16(body)?;
        let (topic, rest) = rest.split_at_checked(usize::from(length))?;
        let (packet_id, rest) = if qos == 0 { (0, rest) } else { split_u16(rest)? };
        let (property_bytes, rest) = if level < 5 { (0, rest) } else { split_varint(rest)? };
        let payload = String::from_utf8(rest.get(property_bytes..)?.to_vec()).ok()?;
        let content_type = match &rest[..property_bytes] {
            [CONTENT_TYPE, 0, length, text @ ..] => {
                String::from_utf8(text.get(..usize::from(*length))?.to_vec()).ok()
            }
            _ => None,
        };
        Some(Self { topic: String::from_utf8(topic.to_vec()).ok()?, payload, content_type, qos, packet_id })
    }

    fn message(&self) -> Option<MessageId> {
        identify(self.content_type.as_ref().unwrap_or(&self.payload))
    }
}

/// Parses the text form of a message's id.
pub(super) fn identify(text: &str) -> Option<MessageId> {
    let (name, number) = text.split_once('#')?;
    let publisher = PROFILES.into_iter().find(|profile| profile.name == name)?.name;
    Some(MessageId { publisher, number: number.parse().ok()? })
}

/// An incomplete exchange for a message from this client.
struct Exchange {
    packet_id: u16,
    /// The PUBLISH, or the PUBREL once the PUBREC has arrived.
    packet: Packet,
    /// The numbered message, until it is acknowledged.
    message: Option<(MessageId, Topic)>,
}

pub(super) struct Session {
    client: &'static str,
    level: u8,
    recorder: Recorder,
    /// In the order of their first transmission.
    exchanges: Vec<Exchange>,
    /// Packet identifiers of received QoS 2 messages that the gateway has not released.
    unreleased: BTreeSet<u16>,
    last_packet_id: u16,
    last_number: u32,
    /// The text that precedes all topics and filters.
    prefix: String,
    /// The QoS of each wanted subscription.
    wanted: BTreeMap<Topic, u8>,
    /// The topics whose last SUBSCRIBE or UNSUBSCRIBE is unconfirmed, with its packet identifier.
    changing: BTreeMap<Topic, u16>,
}

impl Session {
    pub(super) fn new(client: &'static str, level: u8, prefix: String, recorder: Recorder) -> Self {
        Self {
            client,
            level,
            recorder,
            exchanges: Vec::new(),
            unreleased: BTreeSet::new(),
            last_packet_id: 0,
            last_number: 0,
            prefix,
            wanted: BTreeMap::new(),
            changing: BTreeMap::new(),
        }
    }

    pub(super) fn in_flight(&self) -> usize {
        self.exchanges.len()
    }

    /// Returns the packets to resend after a CONNACK. Discards all state if the gateway has no session.
    pub(super) fn resume(&mut self, is_present: bool) -> Vec<Packet> {
        if !is_present {
            self.exchanges.clear();
            self.unreleased.clear();
            self.doubt_subscriptions();
        }
        let mut packets = Vec::new();
        for exchange in &self.exchanges {
            let mut packet = exchange.packet.clone();
            if packet.first != PUBREL {
                packet.first |= DUP;
            }
            if let Some((message, topic)) = exchange.message {
                self.record(Event::Sent { message, topic, qos: (packet.first >> 1) & 0b11 });
            }
            packets.push(packet);
        }
        packets.extend(self.changing.clone().into_keys().map(|topic| self.request_change(topic)));
        packets
    }

    /// Makes the next connection repeat all subscriptions.
    pub(super) fn doubt_subscriptions(&mut self) {
        self.changing.extend(self.wanted.keys().map(|topic| (*topic, 0)));
    }

    pub(super) fn subscribe(&mut self, topic: Topic, qos: u8) -> Packet {
        self.wanted.insert(topic, qos);
        self.request_change(topic)
    }

    pub(super) fn unsubscribe(&mut self, topic: Topic) -> Packet {
        self.wanted.remove(&topic);
        self.record(Event::Unsubscribing(topic));
        self.request_change(topic)
    }

    fn request_change(&mut self, topic: Topic) -> Packet {
        let packet_id = self.next_packet_id();
        self.changing.insert(topic, packet_id);
        let qos = self.wanted.get(&topic);
        let mut packet = Packet::with_id(if qos.is_some() { SUBSCRIBE } else { UNSUBSCRIBE }, packet_id);
        packet.body.extend([block(self.level, &[]), text(&format!("{}data/{topic}", self.prefix))].concat());
        packet.body.extend(qos);
        packet
    }

    /// Returns the PUBLISH of the next numbered message.
    pub(super) fn publish_next(&mut self, topic: Topic, qos: u8) -> Packet {
        self.last_number += 1;
        let message = MessageId { publisher: self.client, number: self.last_number };
        self.record(Event::Sent { message, topic, qos });
        let payload = if topic == SWITCH_TOPIC { "toggle".to_owned() } else { message.to_string() };
        self.publish(qos << 1, &format!("{}data/{topic}", self.prefix), &payload, Some((message, topic)))
    }

    /// Returns a retained PUBLISH at QoS 1.
    pub(super) fn publish_retained(&mut self, topic: &str, payload: &str) -> Packet {
        self.publish((1 << 1) | RETAIN, topic, payload, None)
    }

    fn publish(
        &mut self,
        flags: u8,
        topic: &str,
        payload: &str,
        message: Option<(MessageId, Topic)>,
    ) -> Packet {
        let (packet_id, properties) = match message {
            Some((id, SWITCH_TOPIC)) => (1, [vec![CONTENT_TYPE], text(&id.to_string())].concat()),
            _ => (self.next_packet_id(), Vec::new()),
        };
        let body =
            [text(topic), packet_id.to_be_bytes().to_vec(), block(self.level, &properties), payload.into()]
                .concat();
        let packet = Packet { first: PUBLISH | flags, body };
        self.exchanges.push(Exchange { packet_id, packet: packet.clone(), message });
        packet
    }

    /// Handles a packet from the gateway, and returns the response.
    pub(super) fn receive(&mut self, packet: &[u8]) -> Option<Packet> {
        if let Some(publish) = Publish::parse(packet, self.level) {
            return self.deliver(&publish);
        }
        let (_, body) = split_varint(&packet[1..])?;
        if packet[0] == DISCONNECT {
            self.record(Event::Note(format!("got DISCONNECT {:#04x}", body.first().unwrap_or(&0))));
            return None;
        }
        let (packet_id, rest) = split_u16(body)?;
        match packet[0] {
            PUBACK | PUBREC => return self.acknowledge(packet[0], packet_id, *rest.first().unwrap_or(&0)),
            PUBREL => {
                self.unreleased.remove(&packet_id);
                return Some(Packet::with_id(PUBCOMP, packet_id));
            }
            PUBCOMP => self.exchanges.retain(|exchange| exchange.packet_id != packet_id),
            SUBACK if rest.last().is_some_and(|reason| *reason < FAILURE) => {
                if let Some(topic) = self.confirm_change(packet_id) {
                    self.record(Event::Subscribed(topic));
                }
            }
            SUBACK => self.record(Event::Note(format!("subscription {packet_id} was refused"))),
            UNSUBACK => _ = self.confirm_change(packet_id),
            _ => self.record(Event::Failure(format!("unexpected packet {}", packet.escape_ascii()))),
        }
        None
    }

    fn deliver(&mut self, publish: &Publish) -> Option<Packet> {
        let Publish { qos, packet_id, .. } = *publish;
        let is_new = qos < 2 || self.unreleased.insert(packet_id);
        self.record(match publish.message() {
            Some(message) if is_new => Event::Delivered { message, qos, packet_id },
            Some(message) => Event::Suppressed { message, packet_id },
            None => Event::Failure(format!("unexpected payload {:?}", publish.payload)),
        });
        (qos > 0).then(|| Packet::with_id(if qos == 1 { PUBACK } else { PUBREC }, packet_id))
    }

    fn acknowledge(&mut self, first: u8, packet_id: u16, reason: u8) -> Option<Packet> {
        let index = self.exchanges.iter().position(|exchange| exchange.packet_id == packet_id)?;
        let message = self.exchanges[index].message.take();
        if reason >= FAILURE {
            self.record(Event::Note(format!("packet {packet_id} was refused with {reason:#04x}")));
        } else if let Some((message, _)) = message {
            self.record(Event::Acknowledged(message));
        }
        if first == PUBACK || reason >= FAILURE {
            self.exchanges.remove(index);
            return None;
        }
        let release = Packet::with_id(PUBREL, packet_id);
        self.exchanges[index].packet = release.clone();
        Some(release)
    }

    fn confirm_change(&mut self, packet_id: u16) -> Option<Topic> {
        self.changing.extract_if(.., |_, id| *id == packet_id).next().map(|(topic, _)| topic)
    }

    fn next_packet_id(&mut self) -> u16 {
        self.last_packet_id = self.last_packet_id.checked_add(1).unwrap_or(1);
        self.last_packet_id
    }

    fn record(&self, event: Event) {
        self.recorder.record(self.client, event);
    }
}

fn split_u16(bytes: &[u8]) -> Option<(u16, &[u8])> {
    let (value, rest) = bytes.split_first_chunk::<2>()?;
    Some((u16::from_be_bytes(*value), rest))
}

pub(crate) fn split_varint(bytes: &[u8]) -> Option<(usize, &[u8])> {
    let last = bytes.iter().position(|byte| *byte < 0x80)?;
    let value = bytes[..=last].iter().rfold(0_usize, |value, byte| (value << 7) | usize::from(*byte & 0x7F));
    Some((value, &bytes[last + 1..]))
}

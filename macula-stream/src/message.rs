//! Encoding of stored messages.

use std::time::Duration;

use bytes::Bytes;
use macula_proto::{Name, PublicationTime, Realm, decode, wire};
use macula_pubsub::{Headers, Payload};
use prost::Message as _;

use crate::expiry;

/// The first byte of an encoded message that has a time.
const TIME_KEY: u8 = 8 << 3;

/// The byte that follows the time, or else begins the message.
const TOPIC_KEY: u8 = (1 << 3) | 2;

/// A message being published by this node.
#[derive(Clone, Copy, Debug)]
pub struct Outgoing<'a> {
    /// The realm in which it is published.
    pub realm: &'a Realm,
    /// The topic on which it is published.
    pub topic: &'a Name,
    /// The payload, which must satisfy [`Payload::check`].
    pub payload: &'a Payload,
    /// Whether the message also becomes the topic's retained value.
    pub is_retained: bool,
    /// Whether the publisher waits for an acknowledgement.
    pub is_acknowledged: bool,
    /// A local subscription that must not cause the message to be refused.
    pub exemption: Option<&'a Exemption>,
}

/// Special treatment of one message by the local subscription with the given name.
#[derive(Clone, Debug)]
pub enum Exemption {
    /// The subscription does not get the message.
    Skipped(String),
    /// The subscription drops the message and reports a gap if it has no room.
    BestEffort(String),
}

/// A decoded and validated message.
pub(crate) struct Content {
    pub(crate) topic: Name,
    pub(crate) payload: Payload,
    pub(crate) is_retained: bool,
    pub(crate) is_acknowledged: bool,
    /// The encoded list of [`SeriesLink`](crate::SeriesLink).
    pub(crate) series: Bytes,
    pub(crate) time: Option<PublicationTime>,
}

impl Outgoing<'_> {
    /// Encodes the message. It ends with `series_bytes` zeros, which the caller replaces with the list of its series.
    pub(crate) fn encode(&self, time: Option<PublicationTime>, series_bytes: usize) -> Vec<u8> {
        let message = wire::DurableMessage {
            topic: self.topic.to_string(),
            content_type: self.payload.content_type.to_string(),
            headers: self.payload.headers.to_wire(),
            payload: self.payload.bytes.clone(),
            is_retained: self.is_retained,
            is_acknowledged: self.is_acknowledged,
            series: vec![0; series_bytes].into(),
            time: 0,
        };
        let encoded = message.encode_to_vec();
        time.map(|time| prepend_time(time, &encoded)).unwrap_or(encoded)
    }
}

/// Adds a time to an encoded message, unless it has one or only reports a gap.
pub(crate) fn with_time(encoded: &Bytes, time: impl FnOnce() -> PublicationTime) -> Bytes {
    match encoded.first() {
        None | Some(&TIME_KEY) => encoded.clone(),
        Some(_) => prepend_time(time(), encoded).into(),
    }
}

/// Returns `false` if an encoded message has no lifetime, which is faster than decoding it.
pub(crate) fn may_expire(encoded: &[u8]) -> bool {
    memchr::memmem::find(encoded, expiry::LIFETIME.as_bytes()).is_some()
}

/// Subtracts the time for which an encoded message has waited from its lifetime, if it has one.
pub(crate) fn reduce_lifetime(encoded: &mut Bytes, waited: Duration) {
    if waited.as_secs() == 0 || !may_expire(encoded) {
        return;
    }
    let (time, rest) = split_time(encoded);
    let Ok(mut message) = decode::<wire::DurableMessage>(encoded.slice_ref(rest)) else { return };
    let mut headers = Headers::from_wire(message.headers);
    expiry::reduce(&mut headers, &|| waited);
    message.headers = headers.to_wire();
    *encoded = [time, &message.encode_to_vec()].concat().into();
}

/// Returns the time of an encoded message, if it has one.
pub(crate) fn time_of(encoded: &[u8]) -> Option<PublicationTime> {
    PublicationTime::from_wire(prost::encoding::decode_varint(&mut encoded.strip_prefix(&[TIME_KEY])?).ok()?)
}

/// Returns the topic of an encoded message, which is faster than decoding it.
pub(crate) fn topic_of(encoded: &[u8]) -> Option<&str> {
    str::from_utf8(split_topic(split_time(encoded).1)?.0).ok()
}

/// Replaces the topic of an encoded message.
pub(crate) fn with_topic(encoded: &[u8], topic: &Name) -> Option<Bytes> {
    let (time, rest) = split_time(encoded);
    let mut start = [time, &[TOPIC_KEY]].concat();
    prost::encoding::encode_varint(topic.as_str().len() as u64, &mut start);
    Some([&start[..], topic.as_str().as_bytes(), split_topic(rest)?.1].concat().into())
}

/// Returns the topic and the remaining fields of an encoded message without a time.
fn split_topic(encoded: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut rest = encoded.strip_prefix(&[TOPIC_KEY])?;
    let length = prost::encoding::decode_varint(&mut rest).ok()?;
    rest.split_at_checked(length.try_into().ok()?)
}

/// Splits an encoded message after its time. The first part is empty if it has none.
fn split_time(encoded: &[u8]) -> (&[u8], &[u8]) {
    let last_byte =
        encoded.strip_prefix(&[TIME_KEY]).and_then(|varint| varint.iter().position(|byte| *byte < 0x80));
    encoded.split_at(last_byte.map_or(0, |at| at + 2))
}

fn prepend_time(time: PublicationTime, encoded: &[u8]) -> Vec<u8> {
    let mut dated = Vec::with_capacity(10 + encoded.len());
    dated.push(TIME_KEY);
    prost::encoding::encode_varint(time.to_wire(), &mut dated);
    dated.extend_from_slice(encoded);
    dated
}

impl Content {
    /// Decodes a message, or returns `None` if it is invalid.
    pub(crate) fn decode(encoded: &Bytes) -> Option<Self> {
        let message: wire::DurableMessage = decode(encoded.clone()).ok()?;
        let mut payload = Payload::new(message.payload);
        if !message.content_type.is_empty() {
            payload = payload.content_type(&message.content_type);
        }
        payload.headers = Headers::from_wire(message.headers);
        payload.check().ok()?;
        Some(Self {
            topic: message.topic.parse().ok()?,
            payload,
            is_retained: message.is_retained,
            is_acknowledged: message.is_acknowledged,
            series: message.series,
            time: PublicationTime::from_wire(message.time),
        })
    }
}

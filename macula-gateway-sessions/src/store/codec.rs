//! The encoding of stored messages and queue entries.

use std::sync::Arc;

use bytes::{Buf as _, BufMut as _, Bytes};
use macula::pubsub::durable::{SeriesLink, Span};
use macula::pubsub::{Payload, PublicationTime};
use macula::{Name, NodeId};
use macula_gateway_clients::message::{Origin, Position, Routed};
use macula_mqtt::QoS;

use crate::delivery::Delivery;
use crate::legacy;

pub(super) const RECEIVED: u8 = 1;
const RETAIN: u8 = 2;
const REPEATED: u8 = 4;

/// Size of the number in an [assigned](Position::is_assigned) position. Older releases ignore one that is this short.
const ASSIGNED_NUMBER_BYTES: usize = 7;

/// Encodes a queue entry.
pub(crate) fn write_queued(delivery: &Delivery, is_received: bool, message: u64) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(10 + 4 * delivery.identifiers.len());
    let flags = [(is_received, RECEIVED), (delivery.retain, RETAIN), (delivery.repeated, REPEATED)];
    bytes.put_u8(flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag).sum());
    bytes.put_u8(delivery.qos.number());
    bytes.put_u64_le(message);
    delivery.identifiers.iter().for_each(|identifier| bytes.put_u32_le(*identifier));
    bytes
}

/// Returns the id of the message that an encoded queue entry refers to.
pub(super) fn message_of(mut queued: &[u8]) -> Option<u64> {
    queued.try_get_u16_le().ok()?;
    queued.try_get_u64_le().ok()
}

/// Decodes the queue entry of delivery `number`, and returns it with its message id.
pub(crate) fn read_queued(
    number: u64,
    mut bytes: &[u8],
    message_of: impl FnOnce(u64) -> Option<Arc<Routed>>,
) -> Option<(u64, SavedDelivery)> {
    let flags = bytes.try_get_u8().ok()?;
    let qos = bytes.try_get_u8().ok()?;
    let message = bytes.try_get_u64_le().ok()?;
    let identifiers = bytes.as_chunks().0.iter().copied().map(u32::from_le_bytes).collect();
    let delivery = Delivery {
        number,
        message: message_of(message)?,
        qos: QoS::of_number(qos)?,
        retain: flags & RETAIN > 0,
        repeated: flags & REPEATED > 0,
        identifiers,
    };
    Some((message, SavedDelivery { delivery, is_received: flags & RECEIVED > 0 }))
}

/// Encodes a message, with the payload last.
pub(crate) fn write_message(message: &Routed) -> Vec<u8> {
    let Payload { bytes: payload, content_type, headers } = &message.payload;
    let mut bytes = Vec::with_capacity(64 + payload.len());
    let mut put = |part: &[u8]| {
        bytes.put_u32_le(part.len() as u32);
        bytes.put_slice(part);
    };
    put(message.topic.as_str().as_bytes());
    put(content_type.as_bytes());
    let Origin { publisher, epoch, sequence } = &message.origin;
    let mut identity = publisher.as_bytes().to_vec();
    identity.extend([*epoch, *sequence, message.key()].into_iter().flat_map(u64::to_le_bytes));
    if let Some(position) = &message.position {
        write_position(position, &mut identity);
    }
    put(&identity);
    // Older releases read only the number of headers from this part.
    let mut numbers = (headers.len() as u32).to_le_bytes().to_vec();
    numbers.extend(message.time.iter().flat_map(|time| time.to_wire().to_le_bytes()));
    put(&numbers);
    for (name, value) in headers.iter() {
        put(name.as_bytes());
        put(value);
    }
    bytes.put_slice(payload);
    bytes
}

/// Decodes a message. Returns `None` if it is malformed.
pub(crate) fn read_message(mut bytes: Bytes) -> Option<Routed> {
    let mut take = || {
        let len = bytes.try_get_u32_le().ok()? as usize;
        (len <= bytes.len()).then(|| bytes.split_to(len))
    };
    let text = |part: Bytes| String::from_utf8(part.into()).ok();
    let topic: Name = text(take()?)?.parse().ok()?;
    let content_type = text(take()?)?;
    let mut origin = take()?;
    let publisher = NodeId::try_from(origin.get(..32)?).ok()?;
    origin.advance(32);
    let epoch = origin.try_get_u64_le().ok()?;
    let sequence = origin.try_get_u64_le().ok()?;
    let key = origin.try_get_u64_le().ok();
    let position = read_position(&origin);
    let mut numbers = take()?;
    let headers = numbers.try_get_u32_le().ok()?;
    let mut payload = Payload::default().content_type(&content_type);
    for _ in 0..headers {
        let name = text(take()?)?;
        let value = take()?;
        payload = payload.header(&name, value);
    }
    payload.bytes = bytes;
    let mut routed = Routed::new(topic, payload, Origin { publisher, epoch, sequence });
    routed.position = position;
    routed.time = numbers.try_get_u64_le().ok().and_then(PublicationTime::from_wire);
    Some(if let Some(key) = key { routed.with_key(key) } else { routed })
}

fn read_position(mut bytes: &[u8]) -> Option<Position> {
    let source = bytes.try_get_u64_le().ok()?;
    let is_assigned = bytes.len() == ASSIGNED_NUMBER_BYTES;
    let number = bytes.try_get_uint_le(if is_assigned { ASSIGNED_NUMBER_BYTES } else { 8 }).ok()?;
    let Span { source, last: number, .. } = legacy::without_lane(Span::at(source, number));
    Some(Position { source, number, series: SeriesLink::decode(bytes).collect(), is_assigned })
}

fn write_position(position: &Position, bytes: &mut Vec<u8>) {
    bytes.put_u64_le(position.source);
    bytes.put_uint_le(position.number, if position.is_assigned { ASSIGNED_NUMBER_BYTES } else { 8 });
    position.series.iter().for_each(|series| series.encode(bytes));
}

/// A stored delivery.
#[derive(Debug, Clone)]
pub(crate) struct SavedDelivery {
    pub delivery: Delivery,
    /// Whether the client has confirmed receipt.
    pub(crate) is_received: bool,
}

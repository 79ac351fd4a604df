//! The representation of a message that all its recipients share.

use std::any::Any;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use macula::pubsub::clearing::{self, is_clearing};
use macula::pubsub::durable::{OutboxPosition, SeriesLink, Span};
pub use macula::pubsub::proxy::expiry::EXPIRES;
pub use macula::pubsub::proxy::expiry::LINK_HEADER;
use macula::pubsub::proxy::expiry::{self, LIFETIME};
use macula::pubsub::{Envelope, Group, Headers, MESSAGE_ID, Payload, PublicationTime};
use macula::{Message, Name, NodeId};
use macula_mqtt::QoS;

use crate::clock;
use crate::hash::hash;
use crate::quota::{Account, Charge};

/// Header that lists the plugins which led to a message. Clients cannot set it, because those plugins would skip the
/// message.
pub const PLUGIN_PATH: &str = "plugin-path";

/// Internal header that records the publish QoS where it cannot be inferred.
pub const QOS_HEADER: &str = clearing::QOS_HEADER;

/// Value of [`QOS_HEADER`] for a QoS 1 message that only a connected member of a shared subscription may take. Older
/// releases hide the header and ignore this value.
pub const CONNECTED_ONLY: &str = "1-connected";

/// A message for delivery to clients, with a cached encoding for each protocol.
#[derive(Debug)]
pub struct Routed {
    pub topic: Name,
    pub payload: Payload,
    pub origin: Origin,
    pub position: Option<Position>,
    pub time: Option<PublicationTime>,
    /// The shared subscription through which the message was received, if any.
    pub share: Option<Arc<Share>>,
    key: OnceLock<u64>,
    /// The message's id in the store, or 0 if it is not stored.
    pub stored: AtomicU64,
    forms: [OnceLock<Bytes>; Form::COUNT],
    /// The quota charge for the message's memory, made when it is first queued.
    charge: OnceLock<Charge>,
}

/// The identity of a mesh message, which is the same on every node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Origin {
    pub publisher: NodeId,
    /// The publisher's incarnation.
    pub epoch: u64,
    /// Sequence number among the publisher's messages on this topic.
    pub sequence: u64,
}

/// The shared subscription through which a message has arrived.
#[derive(Debug)]
pub struct Share {
    /// Its queue group in the mesh.
    pub mesh_group: Group,
    /// The router's list of its members on this gateway.
    pub local: Weak<dyn Any + Send + Sync>,
}

/// A message's position in its publisher's outbox, which is the same on all gateways.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Position {
    /// Hash of the publisher's id and run.
    pub source: u64,
    pub number: u64,
    /// The series of the message, starting with that of its topic.
    pub series: Box<[SeriesLink]>,
    /// Whether a session has assigned the position instead, because the message passed through no outbox.
    pub is_assigned: bool,
}

impl Position {
    pub fn new(publisher: &NodeId, position: OutboxPosition, series: Box<[SeriesLink]>) -> Self {
        let source = hash(&[publisher.as_bytes(), &position.run.to_le_bytes()]);
        Self { source, number: position.sequence, series, is_assigned: false }
    }

    /// Returns the span of this position alone.
    pub const fn span(&self) -> Span {
        Span::at(self.source, self.number)
    }

    /// Returns the positions of one series that the message accounts for. Spans are stored, so their sources must not
    /// change.
    pub fn span_in(&self, series: SeriesLink) -> Span {
        let offset = (u64::from(series.id) + 1).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        series.span(self.source.wrapping_add(offset), self.number)
    }
}

/// An encoding of a message that many clients can share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Form {
    /// The Topic Name of an MQTT 3.1.1 PUBLISH.
    Mqtt3,
    /// The Topic Name and shared properties of an MQTT 5 PUBLISH.
    Mqtt5,
    /// The JSON fields for WebSocket messages and server-sent events.
    Json,
}

impl Form {
    const COUNT: usize = 3;
}

impl Routed {
    pub fn new(topic: Name, payload: Payload, origin: Origin) -> Self {
        Self {
            topic,
            payload,
            origin,
            position: None,
            time: None,
            share: None,
            key: OnceLock::new(),
            stored: AtomicU64::new(0),
            forms: Default::default(),
            charge: OnceLock::new(),
        }
    }

    /// Converts a mesh message, and returns it with the QoS at which it was published.
    pub fn of(message: &Message) -> (Self, QoS) {
        let mut payload = Payload::new(message.payload.clone());
        payload.content_type = message.content_type.clone();
        let is_reliable = message.is_awaited() || !message.outbox_position.is_empty();
        let published = if is_reliable { QoS::AtLeastOnce } else { QoS::AtMostOnce };
        if message.headers.iter().all(|(name, _)| is_shown(name)) {
            payload.headers = message.headers.clone();
        } else {
            for (name, value) in message.headers.iter().filter(|(name, _)| is_shown(name)) {
                payload = payload.header(name, value.clone());
            }
        }
        let Envelope { topic, publisher, epoch, headers, .. } = &**message;
        let origin = Origin { publisher: *publisher, epoch: *epoch, sequence: message.sequence };
        let mut routed = Self::new(topic.clone(), payload, origin);
        routed.time = message.time;
        if let Some(id) = message.id() {
            // Derive the key from the id, since another gateway may have published the same message.
            routed.key = OnceLock::from(hash(&[topic.as_str().as_bytes(), &[0], id]));
        }
        (routed, qos_header(headers).unwrap_or(published))
    }

    /// Like [`of`](Self::of) for a subscription's retained value. Its key ignores the id, or the message that has set the value
    /// would count as its duplicate.
    pub fn of_value(value: &Message) -> (Self, QoS) {
        let (routed, qos) = Self::of(value);
        (Self { key: OnceLock::new(), ..routed }, qos)
    }

    /// Like [`of`](Self::of) for a message that has just been received, whose expiry is restated by this gateway's clock.
    pub fn received(message: &Message) -> (Self, QoS) {
        let (mut routed, qos) = Self::of(message);
        // A retained value keeps the lifetime with which it was published.
        if let Some(lifetime) = expiry::read(&message.headers, LIFETIME).filter(|_| !message.is_retained) {
            // A message is still delivered during the second in which it expires.
            let expires =
                if lifetime.is_zero() { Duration::ZERO } else { clock::unix().saturating_add(lifetime) };
            expiry::write(&mut routed.payload.headers, EXPIRES, expires);
        }
        (routed, qos)
    }

    /// Returns the payload for publishing the message again, with the lifetime that remains.
    pub fn payload_to_pass_on(&self) -> Payload {
        let mut payload = self.payload.clone();
        if let Some(lifetime) = time_until_expiry(&payload.headers) {
            expiry::write(&mut payload.headers, LIFETIME, lifetime);
        }
        payload
    }

    /// Identifies the message by its position, which its live and durable copies have in common.
    pub fn at(mut self, position: Position) -> Self {
        let _ = self.key.set(hash(&[&position.source.to_le_bytes(), &position.number.to_le_bytes()]));
        self.position = Some(position);
        self
    }

    /// Returns the position if it is one in the publisher's outbox.
    pub fn outbox_position(&self) -> Option<&Position> {
        self.position.as_ref().filter(|position| !position.is_assigned)
    }

    /// Gives a shared subscription's copy a distinct key, since a session may also receive the message
    /// through another subscription.
    pub fn shared(mut self, group: u64) -> Self {
        self.key = OnceLock::from(self.key() ^ group);
        self
    }

    /// Returns a copy with the same key and another position.
    pub fn with_position(&self, position: Position) -> Self {
        let copy = Self::new(self.topic.clone(), self.payload.clone(), self.origin).with_key(self.key());
        Self { position: Some(position), time: self.time, share: self.share.clone(), ..copy }
    }

    /// Sets the key of a message that was restored from storage.
    pub fn with_key(mut self, key: u64) -> Self {
        self.key = OnceLock::from(key);
        self
    }

    /// Returns the queue group through which the message was received. Unknown after a restart or a move.
    pub fn mesh_group(&self) -> Option<&Group> {
        self.share.as_ref().map(|share| &share.mesh_group)
    }

    /// Returns a deduplication key that is the same on all gateways.
    pub fn key(&self) -> u64 {
        *self.key.get_or_init(|| self.origin_key())
    }

    /// Returns the key that the message has without an id, a position or a shared subscription.
    pub fn origin_key(&self) -> u64 {
        let Origin { publisher, epoch, sequence } = &self.origin;
        let epoch = epoch.to_le_bytes();
        let sequence = sequence.to_le_bytes();
        hash(&[publisher.as_bytes(), &epoch, &sequence, self.topic.as_str().as_bytes()])
    }

    /// Returns the cached encoding, calling `encode` on first use.
    pub fn encoded(&self, form: Form, encode: impl FnOnce(&Self) -> Bytes) -> &Bytes {
        self.forms[form as usize].get_or_init(|| {
            let encoded = encode(self);
            if let Some(charge) = self.charge.get() {
                charge.add(encoded.len() as u64);
            }
            encoded
        })
    }

    /// Returns the approximate memory of the message without its encoded forms, in bytes.
    pub fn footprint(&self) -> u64 {
        let headers: usize = self.payload.headers.iter().map(|(name, value)| name.len() + value.len()).sum();
        let content = self.payload.bytes.len() + self.payload.content_type.len();
        (size_of::<Self>() + self.topic.as_str().len() + headers + content) as u64
    }

    /// Charges the message's memory to `account` until the message is dropped. Only the first call has an
    /// effect.
    pub fn charge_to(&self, account: &Arc<Account>) {
        self.charge.get_or_init(|| account.charge(self.footprint()));
    }
}

/// Returns the remaining lifetime of a message whose expiry is stated by this gateway's clock.
pub fn time_until_expiry(headers: &Headers) -> Option<Duration> {
    Some(expiry::remaining(expiry::read(headers, EXPIRES)?, clock::unix()))
}

/// Returns whether a header is visible to clients.
pub fn is_shown(header: &str) -> bool {
    ![QOS_HEADER, MESSAGE_ID, LINK_HEADER, LIFETIME].contains(&header)
}

/// Returns whether `message` is marked as [`CONNECTED_ONLY`].
pub fn is_for_connected(message: &Message) -> bool {
    message.headers.get(QOS_HEADER).is_some_and(|value| value[..] == *CONNECTED_ONLY.as_bytes())
}

/// Returns whether `message` was published with the retain flag, either to set a value or to clear it.
pub fn has_retain_flag(message: &Message) -> bool {
    message.is_last_value() || is_clearing(message)
}

pub fn qos_header(headers: &Headers) -> Option<QoS> {
    match headers.get(QOS_HEADER)?.as_ref() {
        b"0" => Some(QoS::AtMostOnce),
        b"1" => Some(QoS::AtLeastOnce),
        b"2" => Some(QoS::ExactlyOnce),
        _ => None,
    }
}

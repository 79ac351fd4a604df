//! A message on its way to clients: one for all of them.

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use macula::{Envelope, Headers, MESSAGE_ID, Message, Name, NodeId, Payload};
use sha2::{Digest as _, Sha256};

use super::groups::Group;
use crate::links;
use crate::quota::{Account, Charge};
use crate::session::Quality;

/// The header that says with which quality a message was published, where nothing else does. Clients do not see it.
pub(crate) const QUALITY: &str = "mqtt-qos";

/// A message on its way to clients. All of them share it, and what it looks like in each protocol.
#[derive(Debug)]
pub(crate) struct Routed {
    pub(crate) topic: Name,
    pub(crate) payload: Payload,
    pub(crate) origin: Origin,
    /// The shared subscription of which one client has it.
    pub(super) group: Option<Weak<Group>>,
    key: OnceLock<u64>,
    /// Its number on the disk; 0: it has none.
    pub(crate) stored: AtomicU64,
    forms: [OnceLock<Bytes>; Form::COUNT],
    /// Its memory, booked once it has been queued.
    charge: OnceLock<Charge>,
}

/// Which message of the mesh it is: nodes that get it at different times know it by this.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Origin {
    pub(crate) publisher: NodeId,
    /// Which run of the publisher.
    pub(crate) epoch: u64,
    /// Of all that it published on the topic.
    pub(crate) sequence: u64,
}

/// What a message can be encoded as for many clients at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Form {
    /// What follows the fixed header of a PUBLISH packet of MQTT 3.1.1.
    Mqtt3,
    /// The same of MQTT 5.
    Mqtt5,
    /// The JSON object of a WebSocket's message.
    Json,
}

impl Form {
    const COUNT: usize = 3;
}

impl Routed {
    pub(crate) fn new(topic: Name, payload: Payload, origin: Origin) -> Self {
        Self {
            topic,
            payload,
            origin,
            group: None,
            key: OnceLock::new(),
            stored: AtomicU64::new(0),
            forms: Default::default(),
            charge: OnceLock::new(),
        }
    }

    /// A message of the mesh, and the quality with which it was published.
    pub(crate) fn of(message: &Message) -> (Self, Quality) {
        let mut payload = Payload::new(message.payload.clone());
        payload.content_type = message.content_type.clone();
        let published = if message.is_awaited() { Quality::AtLeastOnce } else { Quality::AtMostOnce };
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
        if let Some(id) = message.id() {
            // Another gateway may have published it as well.
            routed.key = OnceLock::from(hash(&[topic.as_str().as_bytes(), &[0], id]));
        }
        (routed, said_quality(headers).unwrap_or(published))
    }

    /// The copy of one shared subscription: a session may get the same message by another subscription, too.
    pub(super) fn shared(mut self, group: u64) -> Self {
        self.key = OnceLock::from(self.key() ^ group);
        self
    }

    /// As it was written to a disk.
    pub(crate) fn with_key(mut self, key: u64) -> Self {
        self.key = OnceLock::from(key);
        self
    }

    /// Whether one client alone has it of a shared subscription.
    pub(crate) const fn is_shared(&self) -> bool {
        self.group.is_some()
    }

    /// Tells it from all other messages, at all gateways alike.
    pub(crate) fn key(&self) -> u64 {
        *self.key.get_or_init(|| {
            let Origin { publisher, epoch, sequence } = &self.origin;
            let epoch = epoch.to_le_bytes();
            let sequence = sequence.to_le_bytes();
            hash(&[publisher.as_bytes(), &epoch, &sequence, self.topic.as_str().as_bytes()])
        })
    }

    /// The message in this form; `encode` is called for the first client that needs it.
    pub(crate) fn encoded(&self, form: Form, encode: impl FnOnce(&Self) -> Bytes) -> &Bytes {
        self.forms[form as usize].get_or_init(|| {
            let encoded = encode(self);
            if let Some(charge) = self.charge.get() {
                charge.add(encoded.len() as u64);
            }
            encoded
        })
    }

    /// Returns the approximate memory of the message without its encoded forms, in bytes.
    pub(crate) fn footprint(&self) -> u64 {
        let headers: usize = self.payload.headers.iter().map(|(name, value)| name.len() + value.len()).sum();
        let content = self.payload.bytes.len() + self.payload.content_type.len();
        (size_of::<Self>() + self.topic.as_str().len() + headers + content) as u64
    }

    /// Books the message's memory to `account` until the message is dropped. Only the first call has an effect.
    pub(crate) fn charge_to(&self, account: &Arc<Account>) {
        self.charge.get_or_init(|| account.charge(self.footprint()));
    }
}

/// Whether clients see a header of this name.
pub(crate) fn is_shown(header: &str) -> bool {
    ![QUALITY, MESSAGE_ID, links::HEADER].contains(&header)
}

/// The beginning of their SHA-256.
pub(crate) fn hash(parts: &[&[u8]]) -> u64 {
    let digest = parts.iter().fold(Sha256::new(), Sha256::chain_update).finalize();
    digest[..8].iter().fold(0, |key, byte| key << 8 | u64::from(*byte))
}

fn said_quality(headers: &Headers) -> Option<Quality> {
    match headers.get(QUALITY)?.as_ref() {
        b"1" => Some(Quality::AtLeastOnce),
        b"2" => Some(Quality::ExactlyOnce),
        _ => None,
    }
}

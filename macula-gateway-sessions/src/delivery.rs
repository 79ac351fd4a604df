//! The names, subscriptions and deliveries of sessions, which the router and the store also use.

use std::sync::Arc;

use data_encoding::BASE32_NOPAD;
use macula::pubsub::{Group, Pattern};
use macula_gateway_clients::hash::hash;
use macula_gateway_clients::message::Routed;
use macula_mqtt::QoS;
use sha2::{Digest as _, Sha256};

/// Number of hash bytes in the name of a queue group.
const HASH_BYTES: usize = 20;

/// A session's identifier, unique until the gateway restarts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SessionId(pub u64);

/// A session's name. Each user has a separate namespace.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SessionName {
    pub user: Arc<str>,
    /// The MQTT client id, or the token of a WebSocket session.
    pub id: Arc<str>,
}

impl SessionName {
    /// Returns the name under which operators see the session's backlog.
    pub fn label(&self) -> String {
        format!("client {} of {}", self.id.escape_debug(), self.user.escape_debug())
    }

    /// Returns a hash that is the same on all gateways.
    pub fn digest(&self) -> u64 {
        hash(&[self.user.as_bytes(), &[0], self.id.as_bytes()])
    }
}

/// Whether a subscription begins with retained values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum SendRetained {
    #[default]
    Never,
    /// Only if the session does not have this subscription yet.
    IfNew,
    Always,
    /// The subscription has begun with large values, and the client has not acknowledged them all. Only the session
    /// sets this.
    Unfinished,
}

/// A subscription of a session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subscription {
    pub pattern: Pattern,
    /// The shared subscription group. Each message goes to one subscriber of this pattern and group in the mesh.
    pub group: Option<Arc<str>>,
    /// Maximum QoS of deliveries.
    pub qos: QoS,
    /// Whether messages published with a lower QoS are upgraded to `qos`.
    pub raises_qos: bool,
    /// Whether to skip the session's own messages.
    pub no_local: bool,
    pub retained: SendRetained,
    /// Whether live messages keep their publisher's flag in [`Delivery::retain`].
    pub keeps_retain_flag: bool,
    /// The subscription identifier, which is included in each delivery.
    pub identifier: Option<u32>,
}

/// Pattern and group of a subscription.
pub(crate) type Place = (Pattern, Option<Arc<str>>);

impl Subscription {
    pub fn place(&self) -> Place {
        (self.pattern.clone(), self.group.clone())
    }

    /// Returns whether a persistent session gets these messages through the gateway's durable subscription.
    pub fn is_durable(&self) -> bool {
        self.group.is_none() && self.qos > QoS::AtMostOnce
    }

    /// Returns the queue group for which publishers have to store messages if the session is persistent.
    pub(crate) fn durable_group(&self) -> Option<(Group, Pattern)> {
        let name = self.group.as_deref().filter(|_| self.qos > QoS::AtMostOnce)?;
        Some((mesh_group(name, &self.pattern).parse().ok()?, self.pattern.clone()))
    }

    /// Returns whether two subscriptions are equal, ignoring how they handle retained values.
    pub(crate) fn is_like(&self, other: &Self) -> bool {
        Self { retained: other.retained, ..self.clone() } == *other
    }

    /// Returns the QoS with which this subscription delivers a message that was published with `published`.
    pub(crate) fn qos_of(&self, published: QoS) -> QoS {
        if self.raises_qos { self.qos } else { self.qos.min(published) }
    }

    pub(crate) fn is_unfinished(&self) -> bool {
        self.retained == SendRetained::Unfinished
    }
}

/// Returns the name of the mesh queue group for a shared subscription.
pub(crate) fn mesh_group(name: &str, pattern: &Pattern) -> String {
    let digest =
        Sha256::new().chain_update(name).chain_update([0_u8]).chain_update(pattern.as_str()).finalize();
    format!("shared.{}", BASE32_NOPAD.encode(&digest[..HASH_BYTES]).to_lowercase())
}

/// A message for a client.
#[derive(Debug, Clone)]
pub struct Delivery {
    /// A number that increases from 1 within the session, or 0 for [`QoS::AtMostOnce`], which is not acknowledged.
    /// Deliveries in flight never share a [`packet`](Self::packet).
    pub number: u64,
    pub message: Arc<Routed>,
    pub qos: QoS,
    /// Whether it is a retained value, or was published as one and the subscription [keeps the
    /// flag](Subscription::keeps_retain_flag).
    pub retain: bool,
    /// Whether an earlier connection may have delivered it.
    pub repeated: bool,
    /// Identifiers of all matching subscriptions.
    pub identifiers: Arc<[u32]>,
}

impl Delivery {
    /// Returns whether this may be a value with which a subscription begins.
    pub(crate) fn is_retained_value(&self) -> bool {
        self.retain && self.message.outbox_position().is_none()
    }

    /// Returns the MQTT packet identifier, which stays the same on redelivery.
    pub const fn packet(&self) -> u16 {
        packet_of(self.number)
    }
}

/// Returns the packet identifier for a delivery number.
pub const fn packet_of(number: u64) -> u16 {
    (number.wrapping_sub(1) % PACKETS) as u16 + 1
}

/// Number of valid packet identifiers.
pub(crate) const PACKETS: u64 = 65_535;

/// A message for a session, before it is assigned a delivery number.
#[derive(Debug, Clone)]
pub struct Incoming {
    pub message: Arc<Routed>,
    pub qos: QoS,
    pub retain: bool,
    pub identifiers: Arc<[u32]>,
}

impl From<Delivery> for Incoming {
    fn from(Delivery { message, qos, retain, identifiers, .. }: Delivery) -> Self {
        Self { message, qos, retain, identifiers }
    }
}

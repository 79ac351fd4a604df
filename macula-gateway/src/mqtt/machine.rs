//! The sans-IO state machine of an established MQTT connection. It turns packets into [requests](Request) and
//! deliveries into bytes.
//!
//! ```text
//!   client ── frame ──► Machine::read ──► Request ──► the mesh, the session
//!   client ◄── Outbox ◄── Machine::deliver ◄── Delivery
//! ```

pub(super) mod aliases;
mod open;
mod publish;
mod subscribe;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::Duration;

use macula::pubsub::PAYLOAD_BYTES_MAX;
use macula_proto::sort::CollectTree as _;
use tokio::time::Instant;

use aliases::Aliases;
pub(crate) use open::ConnectOptions;
pub(crate) use publish::{Destination, Message, Publishing, Refused, is_reserved};
pub(crate) use subscribe::{SubscribeTarget, Subscriptions, Unsubscription};

use macula_gateway_core::delivery::{Delivery, packet_of};
use macula_gateway_core::properties;
use macula_mqtt::QoS;
use macula_mqtt::codec;
use macula_mqtt::codec::{
    Acknowledgement, Answer, Connect, Disconnect, Fault, Frame, Incoming, Outbox, Reason, Version,
};

/// Receive Maximum announced to MQTT 5 clients. Matches mosquitto's default.
///
/// It is not enforced, because popular clients ignore it. The connection stops reading while too many messages are
/// being published, and a message that only awaits PUBREL costs no more than its Packet Identifier. Reading must not
/// wait for PUBRELs, which may be queued behind further messages.
pub(crate) const RECEIVE_MAXIMUM: u16 = 20;

/// The protocol state of one connection.
#[derive(Debug)]
pub(crate) struct Machine {
    pub(crate) version: Version,
    is_bridge: bool,
    /// Whether the client has asked for times of publication.
    wants_time: bool,
    /// The client's Maximum Packet Size.
    bytes_max: usize,
    /// Maximum payload size of the client's messages.
    pub(crate) payload_bytes_max: usize,
    aliases: Aliases,
    /// Unacknowledged deliveries by Packet Identifier.
    sent: BTreeMap<u16, Sent>,
    /// One and a half times the Keep Alive.
    idle_timeout: Option<Duration>,
    last_activity: Instant,
    /// Whether the Session Expiry Interval is 0, in which case DISCONNECT must not raise it.
    ends_with_connection: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Sent {
    number: u64,
    state: Expected,
}

/// The acknowledgement expected next for a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Expected {
    Puback,
    Pubrec,
    Pubcomp,
}

/// An action that a packet requires from the session or the mesh.
#[derive(Debug)]
pub(crate) enum Request {
    Publish(Box<Publishing>),
    /// PUBREL: the client will not resend the message with this identifier.
    Release(u16),
    /// PUBREC: the client has received a QoS 2 delivery.
    Received {
        packet_id: u16,
        number: u64,
    },
    /// The client has completed the acknowledgement of the delivery with this number.
    Taken(u64),
    Subscribe(Subscriptions),
    Unsubscribe {
        packet_id: u16,
        filters: Vec<Result<Unsubscription, Reason>>,
    },
    /// The client sent DISCONNECT.
    Leave {
        with_will: bool,
        session_expiry: Option<Duration>,
    },
}

impl Machine {
    /// Creates the state for an accepted connection. `received` lists the deliveries that still await PUBCOMP
    /// from an earlier connection.
    pub(crate) fn new(connect: &Connect<'_>, received: &[u64], now: Instant) -> Self {
        let idle_timeout = idle_timeout(connect.keep_alive);
        let half = |number: &u64| (packet_of(*number), Sent { number: *number, state: Expected::Pubcomp });
        Self {
            version: connect.version,
            is_bridge: connect.is_bridge,
            wants_time: connect
                .properties
                .user
                .iter()
                .any(|(name, value)| *name == properties::TIME && value.eq_ignore_ascii_case("true")),
            bytes_max: connect.properties.maximum_packet_size.map_or(usize::MAX, |bytes| bytes as usize),
            payload_bytes_max: PAYLOAD_BYTES_MAX,
            aliases: Aliases::new(connect.properties.topic_alias_maximum),
            sent: received.iter().map(half).collect_tree(),
            idle_timeout: (!idle_timeout.is_zero()).then_some(idle_timeout),
            last_activity: now,
            ends_with_connection: open::session_expiry(connect).is_zero(),
        }
    }

    /// Returns the time at which the Keep Alive expires, if it is enabled.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        Some(self.last_activity + self.idle_timeout?)
    }

    /// Returns how long TCP must tolerate a silent client. A client without a Keep Alive gets the longest one, so
    /// that its connection does not stay open forever if it disappears.
    pub(crate) fn silence_max(&self) -> Duration {
        self.idle_timeout.unwrap_or_else(|| idle_timeout(u16::MAX))
    }

    /// Records client activity for the Keep Alive.
    pub(crate) fn record_activity(&mut self, at: Instant) {
        self.last_activity = self.last_activity.max(at);
    }

    /// Handles a packet. Responses that need neither the session nor the mesh are written to `out`
    /// immediately.
    ///
    /// # Errors
    /// Any error must close the connection.
    pub(crate) fn read(
        &mut self,
        frame: &Frame,
        now: Instant,
        unix: u64,
        out: &mut Outbox,
    ) -> Result<Option<Request>, Fault> {
        self.record_activity(now);
        Ok(Some(match Incoming::read(frame, self.version)? {
            Incoming::Publish(publish) => Request::Publish(Box::new(self.publish(*publish, unix)?)),
            Incoming::Puback(of) => return Ok(self.confirm(of, Expected::Puback)?.map(Request::Taken)),
            Incoming::Pubrec(of) => return self.handle_pubrec(of, out),
            Incoming::Pubrel(of) => Request::Release(of.packet_id),
            Incoming::Pubcomp(of) => return Ok(self.confirm(of, Expected::Pubcomp)?.map(Request::Taken)),
            Incoming::Subscribe(subscribe) => Request::Subscribe(self.subscribe(&subscribe)?),
            Incoming::Unsubscribe(unsubscribe) => {
                let filters = unsubscribe.filters.iter().map(|filter| self.unsubscribe(filter));
                let filters = filters.collect::<Result<_, _>>()?;
                Request::Unsubscribe { packet_id: unsubscribe.packet_id, filters }
            }
            Incoming::Ping => {
                out.pong();
                return Ok(None);
            }
            Incoming::Disconnect(disconnect) => self.leave(disconnect)?,
            Incoming::Connect(_) => return Err(Fault::protocol("second CONNECT on one connection")),
            Incoming::Auth => {
                return Err(Fault::protocol("AUTH without an authentication method in CONNECT"));
            }
        }))
    }

    /// Acknowledges a PUBLISH. Must be called in the order in which the messages arrived.
    pub(crate) fn answer(&self, qos: QoS, packet_id: u16, reason: Reason, out: &mut Outbox) {
        let answer = match qos {
            QoS::AtMostOnce => return,
            QoS::AtLeastOnce => Answer::Puback,
            QoS::ExactlyOnce => Answer::Pubrec,
        };
        out.answer(self.version, answer, packet_id, reason);
    }

    /// Sends PUBREL after the session has recorded a PUBREC.
    pub(crate) fn received(&self, packet_id: u16, out: &mut Outbox) {
        out.answer(self.version, Answer::Pubrel, packet_id, Reason::Success);
    }

    /// Sends PUBCOMP. Unknown identifiers are accepted because they may stem from an earlier connection.
    pub(crate) fn released(&self, packet_id: u16, out: &mut Outbox) {
        out.answer(self.version, Answer::Pubcomp, packet_id, Reason::Success);
    }

    /// Sends SUBACK with the granted QoS or a Reason Code for each filter.
    pub(crate) fn subscribed(&self, packet_id: u16, results: &[Result<QoS, Reason>], out: &mut Outbox) {
        out.subscribed(self.version, packet_id, results);
    }

    /// Sends UNSUBACK.
    pub(crate) fn unsubscribed(&self, packet_id: u16, results: &[Reason], out: &mut Outbox) {
        out.unsubscribed(self.version, packet_id, results);
    }

    /// Sends DISCONNECT with `reason`.
    pub(crate) fn disconnect(&self, reason: Reason, out: &mut Outbox) {
        out.disconnect(self.version, reason);
    }

    /// Resends PUBREL for the deliveries that an earlier connection left incomplete (section 4.4).
    pub(crate) fn resume(&self, out: &mut Outbox) {
        for packet_id in self.sent.keys() {
            self.received(*packet_id, out);
        }
    }

    /// Sends a PUBLISH. Returns `false` if the message has expired or exceeds the client's Maximum Packet
    /// Size.
    pub(crate) fn deliver(&mut self, delivery: &Delivery, unix: u64, out: &mut Outbox) -> bool {
        let message = &delivery.message;
        let expires = properties::expires(&message.payload);
        if expires.is_some_and(|expires| expires < unix) {
            return false;
        }
        let (topic, properties) = properties::head(message, self.version);
        let mut properties = Cow::Borrowed(properties);
        if self.wants_time {
            properties::put_time(properties.to_mut(), &message.payload, message.time);
        }
        let (topic, topic_alias) = self.aliases.shorten(&message.topic, topic);
        let state = match delivery.qos {
            QoS::AtMostOnce => None,
            QoS::AtLeastOnce => Some(Expected::Puback),
            QoS::ExactlyOnce => Some(Expected::Pubrec),
        };
        let written = codec::Message {
            topic,
            properties: &properties,
            payload: &message.payload.bytes,
            qos: delivery.qos,
            retain: delivery.retain,
            dup: delivery.repeated && state.is_some(),
            packet_id: delivery.packet(),
            topic_alias,
            expiry: expires.map(|expires| u32::try_from(expires - unix).unwrap_or(u32::MAX)),
            subscription_ids: &delivery.identifiers,
        };
        if !out.publish(self.version, &written, self.bytes_max) {
            return false;
        }
        if let Some(alias) = topic_alias {
            self.aliases.record_sent(&message.topic, alias);
        }
        if let Some(state) = state {
            self.sent.insert(delivery.packet(), Sent { number: delivery.number, state });
        }
        true
    }

    /// Handles PUBACK or PUBCOMP. Unknown identifiers are ignored because they may stem from an earlier
    /// connection.
    fn confirm(&mut self, of: Acknowledgement, expected: Expected) -> Result<Option<u64>, Fault> {
        match self.sent.get(&of.packet_id) {
            None => Ok(None),
            Some(sent) if sent.state != expected => {
                Err(Fault::protocol("unexpected acknowledgement type for this PUBLISH"))
            }
            Some(_) => Ok(self.sent.remove(&of.packet_id).map(|sent| sent.number)),
        }
    }

    /// Handles PUBREC. An unknown identifier is released because it may stem from an earlier connection, but a
    /// refusal ends the exchange without PUBREL (section 4.3.3).
    fn handle_pubrec(&mut self, of: Acknowledgement, out: &mut Outbox) -> Result<Option<Request>, Fault> {
        let Some(sent) = self.sent.get_mut(&of.packet_id) else {
            if !of.is_refusal {
                self.received(of.packet_id, out);
            }
            return Ok(None);
        };
        let number = sent.number;
        match sent.state {
            Expected::Puback => {
                return Err(Fault::protocol("unexpected acknowledgement type for this PUBLISH"));
            }
            _ if of.is_refusal => {
                self.sent.remove(&of.packet_id);
                return Ok(Some(Request::Taken(number)));
            }
            Expected::Pubrec | Expected::Pubcomp => sent.state = Expected::Pubcomp,
        }
        Ok(Some(Request::Received { packet_id: of.packet_id, number }))
    }

    fn leave(&self, disconnect: Disconnect) -> Result<Request, Fault> {
        let session_expiry = disconnect.session_expiry.map(open::expiry);
        if self.ends_with_connection && session_expiry.is_some_and(|expiry| !expiry.is_zero()) {
            return Err(Fault::protocol(
                "DISCONNECT sets a session expiry interval, but it was 0 in CONNECT",
            ));
        }
        Ok(Request::Leave { with_will: disconnect.with_will, session_expiry })
    }
}

/// Returns one and a half times the Keep Alive (section 3.1.2.10).
fn idle_timeout(keep_alive_secs: u16) -> Duration {
    Duration::from_millis(u64::from(keep_alive_secs) * 1_500)
}

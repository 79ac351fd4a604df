//! One connection of a client that has been let in, without I/O: packets and deliveries come in, [requests](Request) and bytes go out.
//!
//! ```text
//!   client ── frame ──► Machine::read ──► Request ──► the mesh, the session
//!   client ◄── Outbox ◄── Machine::deliver ◄── Delivery
//! ```

mod aliases;
mod open;
mod publish;
mod subscribe;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use aliases::Aliases;
pub(crate) use open::Opening;
pub(crate) use publish::{Destination, Message, Publishing, Refused};
pub(crate) use subscribe::{Subscription, Subscriptions, Unsubscription};

use super::codec::{
    Acknowledgement, Answer, Connect, Disconnect, Fault, Frame, Incoming, Outbox, Reason, Version,
};
use super::{codec, payload};
use crate::session::{Delivery, Quality, packet_of};

/// Most messages above QoS 0 that a client of MQTT 5 may have under way to the gateway. As mosquitto's.
pub(crate) const RECEIVE_MAXIMUM: u16 = 20;

/// Most topics that a client may give a number. As mosquitto's.
pub(crate) const TOPIC_ALIAS_MAXIMUM: u16 = 10;

/// See the module.
#[derive(Debug)]
pub(crate) struct Machine {
    version: Version,
    is_bridge: bool,
    /// Longest packet that the client takes.
    bytes_max: usize,
    aliases: Aliases,
    /// Deliveries that the client has not confirmed, by their packet identifiers.
    sent: BTreeMap<u16, Sent>,
    /// How many messages of QoS 2 the client has under way.
    receiving: u16,
    /// Whether the connection ends if these are more than [`RECEIVE_MAXIMUM`], as MQTT 5 demands. Many clients that go on with a session
    /// send all that has gathered at once, whatever they are told. If they were cut off, they would come back and do the same.
    has_receive_maximum: bool,
    /// One and a half times the keep-alive.
    silence_max: Option<Duration>,
    heard: Instant,
    /// Whether the session ends with the connection: it cannot get an expiry later.
    is_fleeting: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Sent {
    number: u64,
    state: Expected,
}

/// What the client says next of a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Expected {
    Puback,
    Pubrec,
    Pubcomp,
}

/// What a packet asks of the rest of the gateway.
#[derive(Debug)]
pub(crate) enum Request {
    Publish(Box<Publishing>),
    /// The client will not send this message again: PUBREL.
    Release(u16),
    /// The client has received this delivery, and is not done with it: PUBREC.
    Received {
        packet_id: u16,
        number: u64,
    },
    /// The client is done with this delivery.
    Taken(u64),
    Subscribe(Subscriptions),
    Unsubscribe {
        packet_id: u16,
        filters: Vec<Result<Unsubscription, Reason>>,
    },
    /// The client leaves.
    Leave {
        with_will: bool,
        session_expiry: Option<Duration>,
    },
}

impl Machine {
    /// A connection, once the client is let in. `received` are the deliveries that it confirmed by half in an earlier one.
    pub(crate) fn new(connect: &Connect<'_>, received: &[u64], now: Instant) -> Self {
        let silence_max = Duration::from_millis(u64::from(connect.keep_alive) * 1_500);
        let half = |number: &u64| (packet_of(*number), Sent { number: *number, state: Expected::Pubcomp });
        Self {
            version: connect.version,
            is_bridge: connect.is_bridge,
            bytes_max: connect.properties.maximum_packet_size.map_or(usize::MAX, |bytes| bytes as usize),
            aliases: Aliases::new(connect.properties.topic_alias_maximum),
            sent: received.iter().map(half).collect(),
            receiving: 0,
            has_receive_maximum: connect.version == Version::V5 && connect.starts_clean,
            silence_max: (!silence_max.is_zero()).then_some(silence_max),
            heard: now,
            is_fleeting: open::session_expiry(connect).is_zero(),
        }
    }

    /// When the connection ends if the client goes on saying nothing.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        Some(self.heard + self.silence_max?)
    }

    /// Records that the client was there at this time.
    pub(crate) fn hear(&mut self, at: Instant) {
        self.heard = self.heard.max(at);
    }

    /// Takes a packet of the client. What needs nobody else is answered at once.
    ///
    /// # Errors
    /// The connection has to end.
    pub(crate) fn read(
        &mut self,
        frame: &Frame,
        now: Instant,
        unix: u64,
        out: &mut Outbox,
    ) -> Result<Option<Request>, Fault> {
        self.hear(now);
        Ok(Some(match Incoming::read(frame, self.version)? {
            Incoming::Publish(publish) => Request::Publish(Box::new(self.publish(*publish, unix)?)),
            Incoming::Puback(of) => return Ok(self.confirm(of, Expected::Puback)?.map(Request::Taken)),
            Incoming::Pubrec(of) => return self.half_confirm(of, out),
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
            Incoming::Connect(_) => return Err(Fault::protocol("a second CONNECT")),
            Incoming::Auth => return Err(Fault::protocol("AUTH without a method in CONNECT")),
        }))
    }

    /// Answers a message of the client. Answers have to come in the order of the messages.
    pub(crate) fn answer(&mut self, qos: Quality, packet_id: u16, reason: Reason, out: &mut Outbox) {
        let answer = match qos {
            Quality::AtMostOnce => return,
            Quality::AtLeastOnce => Answer::Puback,
            Quality::ExactlyOnce => Answer::Pubrec,
        };
        if qos == Quality::ExactlyOnce && reason.is_error() {
            self.receiving = self.receiving.saturating_sub(1);
        }
        out.answer(self.version, answer, packet_id, reason);
    }

    /// Answers PUBREC, once the session has noted it.
    pub(crate) fn received(&self, packet_id: u16, out: &mut Outbox) {
        out.answer(self.version, Answer::Pubrel, packet_id, Reason::Success);
    }

    /// Answers PUBREL. An unknown number is one of an earlier connection.
    pub(crate) fn released(&mut self, packet_id: u16, out: &mut Outbox) {
        self.receiving = self.receiving.saturating_sub(1);
        out.answer(self.version, Answer::Pubcomp, packet_id, Reason::Success);
    }

    /// Answers SUBSCRIBE: for each filter the granted QoS or the reason why not.
    pub(crate) fn subscribed(&self, packet_id: u16, results: &[Result<Quality, Reason>], out: &mut Outbox) {
        out.subscribed(self.version, packet_id, results);
    }

    /// Answers UNSUBSCRIBE.
    pub(crate) fn unsubscribed(&self, packet_id: u16, results: &[Reason], out: &mut Outbox) {
        out.unsubscribed(self.version, packet_id, results);
    }

    /// Says why the connection ends.
    pub(crate) fn disconnect(&self, reason: Reason, out: &mut Outbox) {
        out.disconnect(self.version, reason);
    }

    /// Asks again for the end of what an earlier connection confirmed by half (section 4.4).
    pub(crate) fn resume(&self, out: &mut Outbox) {
        for packet_id in self.sent.keys() {
            self.received(*packet_id, out);
        }
    }

    /// Sends a message. `false`: the client does not get it, since it is too long or has lost its use.
    pub(crate) fn deliver(&mut self, delivery: &Delivery, unix: u64, out: &mut Outbox) -> bool {
        let message = &delivery.message;
        let expires = payload::expires(&message.payload);
        if expires.is_some_and(|expires| expires < unix) {
            return false;
        }
        let (topic, properties) = payload::head(message, self.version);
        let (topic, topic_alias) = self.aliases.shorten(&message.topic, topic);
        let state = match delivery.quality {
            Quality::AtMostOnce => None,
            Quality::AtLeastOnce => Some(Expected::Puback),
            Quality::ExactlyOnce => Some(Expected::Pubrec),
        };
        let written = codec::Message {
            topic,
            properties,
            payload: &message.payload.bytes,
            qos: delivery.quality,
            retain: delivery.retain,
            is_repeated: delivery.repeated && state.is_some(),
            packet_id: delivery.packet(),
            topic_alias,
            expiry: expires.map(|expires| u32::try_from(expires - unix).unwrap_or(u32::MAX)),
            subscription_ids: &delivery.identifiers,
        };
        if !out.publish(self.version, &written, self.bytes_max) {
            return false;
        }
        if let Some(alias) = topic_alias {
            self.aliases.told(&message.topic, alias);
        }
        if let Some(state) = state {
            self.sent.insert(delivery.packet(), Sent { number: delivery.number, state });
        }
        true
    }

    /// PUBACK or PUBCOMP. An unknown number is one of an earlier connection.
    fn confirm(&mut self, of: Acknowledgement, expected: Expected) -> Result<Option<u64>, Fault> {
        match self.sent.get(&of.packet_id) {
            None => Ok(None),
            Some(sent) if sent.state != expected => Err(Fault::protocol("the wrong answer to a PUBLISH")),
            Some(_) => Ok(self.sent.remove(&of.packet_id).map(|sent| sent.number)),
        }
    }

    /// PUBREC.
    fn half_confirm(&mut self, of: Acknowledgement, out: &mut Outbox) -> Result<Option<Request>, Fault> {
        let Some(sent) = self.sent.get_mut(&of.packet_id) else {
            out.answer(self.version, Answer::Pubrel, of.packet_id, Reason::PacketIdNotFound);
            return Ok(None);
        };
        let number = sent.number;
        match sent.state {
            Expected::Puback => return Err(Fault::protocol("the wrong answer to a PUBLISH")),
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
        if self.is_fleeting && session_expiry.is_some_and(|expiry| !expiry.is_zero()) {
            return Err(Fault::protocol("a session expiry that CONNECT did not have"));
        }
        Ok(Request::Leave { with_will: disconnect.with_will, session_expiry })
    }
}

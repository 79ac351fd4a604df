//! Handling of incoming PUBLISH packets (section 3.3).

use std::fmt::Display;
use std::time::Duration;

use macula::Name;
use macula::pubsub::Payload;
use macula_gateway_core::properties::payload;
use macula_mqtt::QoS;
use macula_mqtt::codec::{Fault, Publish, Reason};
use macula_mqtt::topics::{self, TopicError};

use super::Machine;

/// An incoming PUBLISH and the data needed to acknowledge it.
#[derive(Debug)]
pub(crate) struct Publishing {
    /// The message, or the reason it is rejected. A rejection does not close the connection.
    pub(crate) message: Result<Message, Refused>,
    pub(crate) qos: QoS,
    /// Packet Identifier; 0 at QoS 0.
    pub(crate) packet_id: u16,
    /// The DUP flag.
    pub(crate) dup: bool,
}

impl Publishing {
    /// Returns whether the message clears a retained value at QoS 1 or 2.
    pub(crate) fn is_clearing(&self) -> bool {
        let clears = |message: &Message| {
            matches!(message.to, Destination::Topic(_)) && message.retain && message.payload.bytes.is_empty()
        };
        self.qos != QoS::AtMostOnce && self.message.as_ref().is_ok_and(clears)
    }
}

/// A rejected message's Reason Code and a description for the log.
#[derive(Debug)]
pub(crate) struct Refused {
    pub(crate) reason: Reason,
    pub(crate) why: String,
}

/// A validated message from a client.
#[derive(Debug)]
pub(crate) struct Message {
    pub(crate) to: Destination,
    pub(crate) payload: Payload,
    pub(crate) retain: bool,
    /// The Message Expiry Interval.
    pub(crate) lifetime: Option<Duration>,
}

/// The target of a published message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Destination {
    Topic(Name),
    /// `$call/…`: a call to this procedure.
    Procedure(Name),
    /// `$answer/…`: the reply to the call with this number.
    Caller(u64),
}

impl Machine {
    pub(super) fn publish(&mut self, publish: Publish<'_>, unix: u64) -> Result<Publishing, Fault> {
        let Publish { topic, payload: bytes, is_cut, dup, qos, retain, packet_id, properties } = publish;
        let topic = self.aliases.resolve(topic, properties.topic_alias)?;
        let to = match destination(topic) {
            Ok(_) if is_cut || bytes.len() > self.payload_bytes_max => Err(Reason::QuotaExceeded),
            // Subscribers would close their connections, again and again if the message is retained.
            Ok(_) if !topics::is_portable(topic) => Err(Reason::TopicInvalid),
            Ok(to) => Ok(to),
            Err(TopicError::Malformed(fault)) => return Err(fault),
            Err(TopicError::TooLong) => Err(Reason::TopicInvalid),
            Err(TopicError::Reserved) => Err(Reason::NotAuthorized),
        };
        let refused = |reason, what: &dyn Display| {
            let start: String = topic.chars().take(SHOWN_MAX).collect();
            Refused { reason, why: format!("{what}, topic `{}`", start.escape_debug()) }
        };
        let message = to.map_err(|reason| refused(reason, &format!("{reason:?}"))).and_then(|to| {
            let payload = payload(bytes, &properties, unix);
            let lifetime = properties.message_expiry.map(|seconds| Duration::from_secs(seconds.into()));
            match payload.check() {
                Ok(()) => Ok(Message { to, payload, retain, lifetime }),
                Err(error) => Err(refused(Reason::QuotaExceeded, &error)),
            }
        });
        Ok(Publishing { message, qos, packet_id, dup })
    }
}

/// Maximum number of characters of a topic to log.
const SHOWN_MAX: usize = 80;

/// Prefix of the topics on which bridges publish their connection state.
const BRIDGE_STATE: &str = "$SYS/broker/connection/";

/// Returns whether MQTT clients cannot publish a message to `topic`, because the gateway gives it another meaning.
pub(crate) fn is_reserved(topic: &Name) -> bool {
    let starts_with_dollar = topic.as_str().starts_with("-_24");
    starts_with_dollar && !matches!(destination(&topics::topic(topic.as_str())), Ok(Destination::Topic(_)))
}

pub(super) fn destination(topic: &str) -> Result<Destination, TopicError> {
    let Some(special) = topic.strip_prefix('$') else { return topics::name(topic).map(Destination::Topic) };
    match special.split_once('/') {
        Some(("call", procedure)) => topics::name(procedure).map(Destination::Procedure),
        Some(("answer", number)) => number.parse().map(Destination::Caller).map_err(|_| TopicError::Reserved),
        Some(("SYS", _)) if topic.starts_with(BRIDGE_STATE) && topic.ends_with("/state") => {
            topics::name(topic).map(Destination::Topic)
        }
        Some(("SYS" | "share" | "serve", _)) => Err(TopicError::Reserved),
        _ => topics::name(topic).map(Destination::Topic),
    }
}

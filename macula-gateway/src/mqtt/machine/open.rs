//! Validation of CONNECT packets (section 3.1).

use std::time::Duration;

use bytes::Bytes;
use macula::pubsub::Turn;
use macula_gateway_core::properties::without_expiry;
use macula_gateway_core::publish::{self, Outgoing};
use macula_mqtt::codec::{Connect, Fault, Reason, Version, Will};
use macula_mqtt::topics::{TopicError, is_portable};

use super::publish::{Destination, destination};

/// Maximum number of unacknowledged QoS 1 and 2 deliveries, regardless of the client's Receive Maximum.
const IN_FLIGHT_MAX: u16 = 64;

/// The in-flight limit before MQTT 5, which has no Receive Maximum. Matches mosquitto's default.
const IN_FLIGHT_V3: u16 = 20;

/// The session options of a valid CONNECT.
#[derive(Debug)]
pub(crate) struct ConnectOptions {
    pub(crate) expires_after: Duration,
    pub(crate) in_flight_max: u16,
    pub(crate) will: Option<publish::Will>,
}

impl ConnectOptions {
    /// Validates a CONNECT before authentication.
    ///
    /// # Errors
    /// Returns the reason to send in the CONNACK.
    pub(crate) fn of(connect: &Connect<'_>) -> Result<Self, Fault> {
        let needs_id = match connect.version {
            Version::V31 => true,
            Version::V311 => !connect.starts_clean,
            Version::V5 => false,
        };
        if needs_id && connect.client_id.is_empty() {
            return Err(Fault { reason: Reason::ClientIdInvalid, why: "no client identifier" });
        }
        if connect.properties.authentication_method.is_some() {
            return Err(Fault {
                reason: Reason::BadAuthenticationMethod,
                why: "unknown authentication method",
            });
        }
        let asked = connect.properties.receive_maximum.unwrap_or(u16::MAX);
        let in_flight_max = match connect.version {
            Version::V5 => asked.min(IN_FLIGHT_MAX),
            _ => IN_FLIGHT_V3,
        };
        let will = connect.will.as_ref().map(|will| last_will(will, connect.version)).transpose()?;
        Ok(Self { expires_after: session_expiry(connect), in_flight_max, will: will.flatten() })
    }
}

/// Converts a Will Message, dropping it if its topic is reserved.
///
/// A topic that is too long or has control characters is an error only in MQTT 5. Earlier clients cannot be
/// told the reason and would reconnect forever, so their will is dropped instead.
fn last_will(will: &Will<'_>, version: Version) -> Result<Option<publish::Will>, Fault> {
    let topic = match destination(will.topic) {
        Ok(Destination::Topic(topic)) if is_portable(will.topic) => topic,
        Err(TopicError::Malformed(fault)) => return Err(fault),
        Ok(Destination::Topic(_)) | Err(TopicError::TooLong) if version == Version::V5 => {
            let why = "will topic is too long or has control characters";
            return Err(Fault { reason: Reason::TopicInvalid, why });
        }
        Ok(_) | Err(TopicError::TooLong | TopicError::Reserved) => {
            tracing::warn!(topic = will.topic, "ignoring a will message whose topic is invalid or reserved");
            return Ok(None);
        }
    };
    let message = Outgoing {
        topic,
        payload: without_expiry(Bytes::copy_from_slice(will.payload), &will.properties),
        retain: will.retain,
        lifetime: will.properties.message_expiry.map(|seconds| Duration::from_secs(seconds.into())),
        qos: will.qos,
        session: None,
        turn: Turn::default(),
    };
    let delay = Duration::from_secs(will.properties.will_delay.into());
    Ok(Some(publish::Will { message, delay, is_inherited: false }))
}

/// Returns how long the session outlives its connection.
pub(super) fn session_expiry(connect: &Connect<'_>) -> Duration {
    match connect.version {
        Version::V5 => expiry(connect.properties.session_expiry.unwrap_or(0)),
        _ if connect.starts_clean => Duration::ZERO,
        _ => Duration::MAX,
    }
}

/// Converts a Session Expiry Interval, in which `u32::MAX` means never.
pub(super) fn expiry(seconds: u32) -> Duration {
    if seconds == u32::MAX { Duration::MAX } else { Duration::from_secs(seconds.into()) }
}

//! Connects to the broker, and leaves out the parts of CONNECT that it refuses.

use macula_mqtt::QoS;
use macula_mqtt::codec::Version;
use macula_mqtt::codec::client::ConnectRequest;
use tokio::time::{Instant, timeout};

use super::config::Bridge;
use super::connection::{Connection, Refusal};
use super::features::RETRY_AFTER;
use super::receiver::RECEIVE_MAXIMUM;
use super::state::DOWN;
use crate::dial::DIAL_TIMEOUT;

// The parts that can be left out, as bits. Their combinations are tried in ascending order.
const BRIDGE_PROTOCOL: u8 = 1;
const WILL_QOS: u8 = 2;
const WILL_RETAIN: u8 = 4;
const WILL: u8 = 8;

/// Number of failed attempts of which one tries the combinations again.
const SEARCH_EVERY: u32 = 4;

/// The knowledge of the CONNECT that a broker accepts. It outlives connections.
pub(super) struct Dialler {
    client_id: String,
    /// The parts that the last accepted CONNECT left out, and the time at which that was found necessary.
    accepted: Option<(u8, Instant)>,
    failures: u32,
}

impl Dialler {
    pub(super) const fn new(client_id: String) -> Self {
        Self { client_id, accepted: None, failures: 0 }
    }

    pub(super) async fn open(&mut self, bridge: &Bridge) -> Result<Connection, String> {
        let known = self.accepted.filter(|(_, at)| at.elapsed() < RETRY_AFTER);
        let first = known.map_or(0, |(omitted, _)| omitted);
        let mut refusal = match self.dial(bridge, first).await {
            Ok(connection) => {
                self.accepted = Some(known.unwrap_or((first, Instant::now())));
                self.failures = 0;
                return Ok(connection);
            }
            Err(refusal) => refusal,
        };
        self.failures += 1;
        // A broker that was accepting connections and closes them now is more likely restarting than reconfigured.
        if self.failures % SEARCH_EVERY != if known.is_some() { 0 } else { 1 } {
            return Err(refusal.why);
        }
        let optional = optional_parts(bridge);
        // This tries the full CONNECT twice, since a broker that is restarting also closes the connection.
        for omitted in
            (0..=WILL | BRIDGE_PROTOCOL).filter(|omitted| optional != 0 && omitted & !optional == 0)
        {
            if !refusal.may_be_setting {
                break;
            }
            match self.dial(bridge, omitted).await {
                Ok(connection) => {
                    self.accepted = Some((omitted, Instant::now()));
                    self.failures = 0;
                    return Ok(connection);
                }
                Err(next) => refusal = next,
            }
        }
        Err(refusal.why)
    }

    /// Describes the loss of the will or of its properties.
    pub(super) fn warning(&self) -> Option<&'static str> {
        match self.accepted?.0 & !BRIDGE_PROTOCOL {
            0 => None,
            WILL_QOS => {
                Some("the broker refuses a will with QoS 1, so that of `state_topic_there` has QoS 0")
            }
            WILL => Some("the broker refuses the will, so `state_topic_there` is never set to 0"),
            _ => Some("the broker refuses a retained will, so that of `state_topic_there` is not retained"),
        }
    }

    async fn dial(&self, bridge: &Bridge, omitted: u8) -> Result<Connection, Refusal> {
        let has = |part: u8| optional_parts(bridge) & !omitted & part != 0;
        let request = ConnectRequest {
            version: bridge.version,
            is_bridge: has(BRIDGE_PROTOCOL),
            is_clean: bridge.is_clean,
            keep_alive_secs: u16::try_from(bridge.keep_alive.as_secs()).unwrap_or(u16::MAX),
            receive_maximum: RECEIVE_MAXIMUM,
            client_id: &self.client_id,
            will: bridge.state_topic_there.as_deref().filter(|_| has(WILL)).map(|topic| (topic, DOWN)),
            will_qos: if has(WILL_QOS) { QoS::AtLeastOnce } else { QoS::AtMostOnce },
            is_will_retained: has(WILL_RETAIN),
            user: bridge.user.as_deref(),
            password: bridge.password.as_deref(),
        };
        let dialled = timeout(DIAL_TIMEOUT, Connection::shake_hands(bridge, &request)).await;
        dialled.map_err(|_| Refusal::from(format!("no answer within {DIAL_TIMEOUT:?}")))?
    }
}

fn optional_parts(bridge: &Bridge) -> u8 {
    let part = |is_used: bool, bits: u8| if is_used { bits } else { 0 };
    let has_will = bridge.state_topic_there.is_some();
    part(bridge.version == Version::V311 && bridge.tries_bridge_protocol, BRIDGE_PROTOCOL)
        | part(has_will, WILL | WILL_QOS)
        | part(has_will && bridge.sends_retain_flag, WILL_RETAIN)
}

//! Downloads a broker's retained messages over the connection of a temporary bridge.

use std::collections::BTreeMap;
use std::time::Duration;

use macula::Name;
use macula::pubsub::Payload;
use macula_gateway_core::clock;
use macula_mqtt::QoS;
use macula_mqtt::codec::client::{BridgedFilter, BrokerPacket, ConnectRequest, describe};
use macula_mqtt::codec::{Publish, Reason, Version};
use tokio::time::{interval, timeout};

use super::config::Bridge;
use super::connection::{Connection, violation};
use super::convert;
use super::mapping::{Mapping, Mappings};
use crate::settings::parse_authority;

/// Time allowed for the whole download.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Interval between pings. Mosquitto drops the response while its queue for the client is full.
const PING_INTERVAL: Duration = Duration::from_secs(1);

/// The packet identifier of the subscription to `#`. Unlike the others, it must be granted.
const FIRST_SUBSCRIPTION: u16 = 1;

/// A broker's retained message, in the form that the gateway gives to its clients' messages.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RetainedMessage {
    /// The topic in the mesh.
    pub name: Name,
    /// The content, with the properties and the QoS as headers.
    pub payload: Payload,
    /// The rest of the Message Expiry Interval.
    pub lifetime: Option<Duration>,
}

/// Retained messages by MQTT topic. An error explains why a mesh cannot carry the message.
pub type RetainedMessages = BTreeMap<String, Result<RetainedMessage, &'static str>>;

/// Downloads the retained messages that match `#` or `$SYS/#` from an MQTT 5 broker, without TLS.
///
/// `address` is `HOST[:PORT]`, and `login` is a user name and its password.
///
/// # Errors
/// Describes why the broker could not be reached, refused the client, or did not finish within two minutes.
pub async fn download_retained(
    address: &str,
    login: Option<(&str, &str)>,
) -> Result<RetainedMessages, String> {
    download_retained_with(address, login, &[]).await
}

/// Like [`download_retained`], but also subscribes to `filters`, because `#` omits topics that start with `$`.
///
/// # Errors
/// Also fails if a filter is invalid. A filter that the broker refuses yields no messages.
pub async fn download_retained_with(
    address: &str,
    login: Option<(&str, &str)>,
    filters: &[String],
) -> Result<RetainedMessages, String> {
    let bridge = bridge_to(address, filters)?;
    let request = ConnectRequest {
        version: Version::V5,
        is_bridge: false,
        is_clean: true,
        keep_alive_secs: 60,
        // The broker can then send everything without acknowledgements. Mosquitto would otherwise drop all but
        // `max_queued_messages` of the waiting messages.
        receive_maximum: u16::MAX,
        client_id: "macula-import",
        will: None,
        will_qos: QoS::AtMostOnce,
        is_will_retained: false,
        user: login.map(|(user, _)| user),
        password: login.map(|(_, password)| password),
    };
    let download = async {
        let connection = Connection::shake_hands(&bridge, &request).await.map_err(|refusal| refusal.why)?;
        receive(connection, &bridge.mappings).await
    };
    timeout(TIMEOUT, download).await.map_err(|_| format!("the broker did not finish within {TIMEOUT:?}"))?
}

fn bridge_to(address: &str, filters: &[String]) -> Result<Bridge, String> {
    let (host, port) = parse_authority(address, 1883).ok_or("the address must have the form HOST:PORT")?;
    let filters = ["#", "$SYS/#"].into_iter().chain(filters.iter().map(String::as_str));
    let mappings = filters.map(|filter| Mapping::incoming(filter, QoS::ExactlyOnce));
    let mappings = Mappings(mappings.collect::<Result<_, _>>()?);
    let mut bridge = Bridge::new("download", host, port, mappings);
    bridge.version = Version::V5;
    Ok(bridge)
}

async fn receive(mut connection: Connection, mappings: &Mappings) -> Result<RetainedMessages, String> {
    for (index, (filter, qos)) in mappings.subscriptions().enumerate() {
        let wanted = BridgedFilter { filter, qos };
        connection.out.request_subscription(Version::V5, FIRST_SUBSCRIPTION + index as u16, wanted);
    }
    let mut messages = RetainedMessages::new();
    let mut is_subscribed = false;
    let mut pings = interval(PING_INTERVAL);
    loop {
        while let Some(frame) = connection.frame()? {
            match BrokerPacket::read(&frame, Version::V5).map_err(violation)? {
                BrokerPacket::Suback { packet_id: FIRST_SUBSCRIPTION, code } => {
                    if code >= Reason::Unspecified as u8 {
                        return Err(format!(
                            "the broker refused the subscription to `#`: {}",
                            describe(code)
                        ));
                    }
                    is_subscribed = true;
                }
                // Changes during the download have the RETAIN flag too.
                BrokerPacket::Publish(publish) if publish.retain && publish.payload.is_empty() => {
                    messages.remove(publish.topic);
                }
                BrokerPacket::Publish(publish) if publish.retain => {
                    messages.insert(publish.topic.to_owned(), retained_message(mappings, &publish));
                }
                // The broker has queued all retained messages ahead of this response.
                BrokerPacket::Pong => {
                    connection.out.disconnect(Version::V5, Reason::Success);
                    // The download is complete even if the broker has closed the connection.
                    let _ = connection.turn(false).await;
                    return Ok(messages);
                }
                BrokerPacket::Disconnect { code } => {
                    return Err(format!("the broker disconnected: {}", describe(code)));
                }
                _ => {}
            }
        }
        tokio::select! {
            turned = connection.turn(true) => turned?,
            _ = pings.tick(), if is_subscribed => connection.out.request_pong(),
        }
    }
}

fn retained_message(mappings: &Mappings, publish: &Publish<'_>) -> Result<RetainedMessage, &'static str> {
    let message = convert::incoming(mappings, publish, clock::unix().as_secs())?;
    let mut payload = Payload::new(message.payload).content_type(&message.content_type);
    for header in message.headers {
        payload = payload.header(&header.name, header.value);
    }
    Ok(RetainedMessage {
        name: message.topic.parse().map_err(|_| "the topic is too long")?,
        payload,
        lifetime: publish.properties.message_expiry.map(|secs| Duration::from_secs(secs.into())),
    })
}

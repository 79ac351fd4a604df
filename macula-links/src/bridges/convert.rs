//! Converts between the messages in a bridge's queues and MQTT messages.

use bytes::Bytes;
use macula::pubsub::{MESSAGE_ID, Payload, PublicationTime};
use macula_gateway_core::message::{LINK_HEADER, QOS_HEADER, is_shown};
use macula_gateway_core::properties::{expires, payload, put_properties, put_time};
use macula_mqtt::QoS;
use macula_mqtt::codec::Publish;
use macula_mqtt::topics;

use super::config::Bridge;
use super::mapping::{Mapping, Mappings, mesh_name};
use super::publication::Publication;
use crate::frame::{Header, LinkMessage};

/// Converts a local message, and returns it with its mapping. Returns `None` if no mapping sends its topic.
pub(super) fn outgoing(bridge: &Bridge, message: LinkMessage) -> Option<(Publication, &Mapping)> {
    let mappings = &bridge.mappings;
    let local = topics::topic(&message.topic);
    let (topic, mapping) = mappings.outgoing(&local)?;
    let retain = message.is_retained || message.is_cleared;
    let is_shared_change = retain && mappings.incoming(&topic).is_some_and(|returned| returned == local);
    // The acknowledgement shows how the broker has ordered a shared change among those of its other clients.
    let qos_min = if is_shared_change { QoS::AtLeastOnce } else { QoS::AtMostOnce };
    let metadata = metadata(&message);
    let mut properties = Vec::new();
    put_properties(&mut properties, &metadata);
    if bridge.sends_time {
        put_time(&mut properties, &metadata, PublicationTime::from_wire(message.time));
    }
    let publication = Publication {
        number: message.number,
        local_topic: message.topic.clone(),
        topic,
        properties,
        payload: message.payload.clone(),
        qos: published_qos(&message).min(mapping.qos).max(qos_min),
        retain,
        is_value: message.is_value,
        expires: expires(&metadata),
        shared_change: is_shared_change.then_some(message),
        ..Publication::default()
    };
    Some((publication, mapping))
}

/// Converts a message from the broker, or returns why that is impossible. `now` is Unix time in seconds.
pub(super) fn incoming(
    mappings: &Mappings,
    publish: &Publish<'_>,
    now: u64,
) -> Result<LinkMessage, &'static str> {
    let local = mappings.incoming(publish.topic).ok_or("no topic mapping matches")?;
    let topic = mesh_name(&local)?;
    if publish.is_cut {
        return Err("the message is too large");
    }
    let metadata = payload(Bytes::new(), &publish.properties, now);
    // Drop internal headers, which the broker's clients must not set.
    let shown = metadata.headers.iter().filter(|(name, _)| is_shown(name));
    let mut headers: Vec<Header> = shown.map(|(name, value)| header(name, value.clone())).collect();
    let is_retained = publish.retain && !publish.payload.is_empty();
    if publish.qos == QoS::ExactlyOnce || (publish.qos == QoS::AtLeastOnce && is_retained) {
        headers.push(header(QOS_HEADER, publish.qos.number().to_string()));
    }
    Ok(LinkMessage {
        topic: topic.as_str().to_owned(),
        payload: publish.payload.clone(),
        content_type: metadata.content_type.to_string(),
        headers,
        is_awaited: publish.qos != QoS::AtMostOnce,
        is_retained,
        is_cleared: publish.retain && !is_retained,
        ..LinkMessage::default()
    })
}

/// Prepares a message for the inbox. It gets an id, so that subscribers recognize a retry, and an empty path,
/// which the inbox stamps so that the message is not sent back. `run` distinguishes the ids of each process.
pub(super) fn numbered(mut message: LinkMessage, run: u64, number: u64) -> LinkMessage {
    message.number = number;
    message.headers.retain(|header| header.name != MESSAGE_ID && header.name != LINK_HEADER);
    message.headers.push(header(MESSAGE_ID, format!("{run:x}.{number:x}")));
    message.headers.push(header(LINK_HEADER, Bytes::new()));
    message
}

fn header(name: &str, value: impl Into<Bytes>) -> Header {
    Header { name: name.into(), value: value.into() }
}

fn published_qos(message: &LinkMessage) -> QoS {
    let recorded = message.headers.iter().find(|header| header.name == QOS_HEADER);
    match recorded.map(|header| &header.value[..]) {
        Some(b"2") => QoS::ExactlyOnce,
        Some(b"1") => QoS::AtLeastOnce,
        _ if message.is_awaited || message.is_value => QoS::AtLeastOnce,
        _ => QoS::AtMostOnce,
    }
}

/// Returns the content type and the headers that are not internal.
fn metadata(message: &LinkMessage) -> Payload {
    let shown = message.headers.iter().filter(|header| is_shown(&header.name));
    let metadata = Payload::default().content_type(&message.content_type);
    shown.fold(metadata, |metadata, header| metadata.header(&header.name, header.value.clone()))
}

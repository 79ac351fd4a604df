//! Mapping between MQTT message properties and a payload's content type and headers.
//!
//! User Properties map directly to headers. Every other property has a dedicated header.

use bytes::Bytes;
use macula::pubsub::{Payload, PublicationTime};
use macula_mqtt::codec::{Properties, Version, id, put_field, put_string, put_text};
use macula_mqtt::topics::{self, is_portable};

use crate::message::{EXPIRES, Form, PLUGIN_PATH, Routed};
pub use crate::namespace::RESPONSE_TOPIC;

/// Header for the Correlation Data.
pub const CORRELATION_DATA: &str = "mqtt-correlation-data";
/// Header for the Payload Format Indicator; `1` means UTF-8.
const PAYLOAD_FORMAT: &str = "mqtt-payload-format";

/// The User Property with which a client asks for times of publication, and in which it gets them.
pub const TIME: &str = "macula-time";
const TIME_UNCERTAIN: &str = "macula-time-uncertain";

/// Returns whether a header maps to a dedicated MQTT property.
pub fn is_special(header: &str) -> bool {
    matches!(header, RESPONSE_TOPIC | CORRELATION_DATA | PAYLOAD_FORMAT | EXPIRES)
}

/// Converts an MQTT message to a payload. `now` is Unix time in seconds.
pub fn payload(bytes: Bytes, properties: &Properties<'_>, now: u64) -> Payload {
    let payload = without_expiry(bytes, properties);
    match properties.message_expiry {
        Some(seconds) => payload.header(EXPIRES, (now + u64::from(seconds)).to_string()),
        None => payload,
    }
}

/// Converts an MQTT message to a payload, ignoring its Message Expiry Interval.
pub fn without_expiry(bytes: Bytes, properties: &Properties<'_>) -> Payload {
    let mut payload = Payload::new(bytes);
    if let Some(content_type) = properties.content_type {
        payload = payload.content_type(content_type);
    }
    if let Some(topic) = properties.response_topic {
        payload = payload.header(RESPONSE_TOPIC, topic.to_owned());
    }
    if let Some(data) = properties.correlation_data {
        payload = payload.header(CORRELATION_DATA, data.to_vec());
    }
    if properties.payload_is_text {
        payload = payload.header(PAYLOAD_FORMAT, "1");
    }
    let user = properties.user.iter().filter(|(name, _)| *name != PLUGIN_PATH);
    user.fold(payload, |payload, (name, value)| payload.header(name, (*value).to_owned()))
}

/// Returns a message's expiry as Unix time in seconds.
pub fn expires(payload: &Payload) -> Option<u64> {
    str::from_utf8(payload.headers.get(EXPIRES)?).ok()?.parse().ok()
}

/// Returns the length-prefixed Topic Name and the properties that all clients share. They are encoded once
/// per message.
pub fn head(message: &Routed, version: Version) -> (&[u8], &[u8]) {
    let head = match version {
        Version::V5 => message.encoded(Form::Mqtt5, |message| {
            let mut head = topic(message);
            put_properties(&mut head, &message.payload);
            head.into()
        }),
        _ => message.encoded(Form::Mqtt3, |message| topic(message).into()),
    };
    let topic_end = 2 + usize::from(u16::from_be_bytes([head[0], head[1]]));
    head.split_at(topic_end)
}

fn topic(message: &Routed) -> Vec<u8> {
    let name = message.topic.as_str();
    // Most names have no escapes, and differ from their topics only in the separator.
    if !name.as_bytes().windows(2).any(|pair| pair == b"-_") {
        let mut field = Vec::with_capacity(2 + name.len());
        put_field(&mut field, name.as_bytes());
        field[2..].iter_mut().filter(|byte| **byte == b'.').for_each(|byte| *byte = b'/');
        return field;
    }
    let mut topic = topics::topic(name);
    if !is_portable(&topic) {
        // Only other protocols can publish on such a topic. Leave the offending levels escaped.
        let levels = topic.split('/').zip(name.split('.'));
        let levels: Vec<&str> =
            levels.map(|(level, escaped)| if is_portable(level) { level } else { escaped }).collect();
        topic = levels.join("/");
    }
    let mut field = Vec::with_capacity(2 + topic.len());
    put_field(&mut field, topic.as_bytes());
    field
}

/// Encodes headers as properties, skipping binary ones and [replacing](put_string) control characters in the others.
///
/// Publishers can set arbitrary headers, but a subscriber must disconnect on a duplicate Response Topic or
/// Correlation Data, or an invalid Response Topic (section 3.3.2.3). Only the first header of each name is
/// therefore used, and only if it is valid.
pub fn put_properties(into: &mut Vec<u8>, payload: &Payload) {
    if payload.headers.get(PAYLOAD_FORMAT).is_some() {
        into.extend([id::PAYLOAD_FORMAT, 1]);
    }
    if !payload.content_type.is_empty() && !payload.content_type.contains('\0') {
        put_text(into, id::CONTENT_TYPE, &payload.content_type);
    }
    let answer_to =
        payload.headers.get(RESPONSE_TOPIC).and_then(|topic| text(topic)).filter(|topic| is_portable(topic));
    if let Some(topic) = answer_to.filter(|topic| !topic.is_empty() && !topic.contains(['+', '#'])) {
        put_text(into, id::RESPONSE_TOPIC, topic);
    }
    if let Some(data) = payload.headers.get(CORRELATION_DATA) {
        into.push(id::CORRELATION_DATA);
        put_field(into, data);
    }
    for (name, value) in payload.headers.iter().filter(|(name, _)| !is_special(name) && !name.contains('\0'))
    {
        if let Some(value) = text(value) {
            put_text(into, id::USER, name);
            put_string(into, value);
        }
    }
}

/// Encodes a time of publication as User Properties, unless the message has brought one, as through another mesh's bridge.
pub fn put_time(into: &mut Vec<u8>, payload: &Payload, time: Option<PublicationTime>) {
    let Some(time) = time.filter(|_| payload.headers.get(TIME).is_none()) else { return };
    put_text(into, id::USER, TIME);
    put_string(into, &time.at.0.to_string());
    if time.is_uncertain {
        put_text(into, id::USER, TIME_UNCERTAIN);
        put_string(into, "true");
    }
}

fn text(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes).ok().filter(|text| !text.contains('\0'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn properties(headers: &[(&str, &'static str)]) -> Vec<u8> {
        let payload =
            headers.iter().fold(Payload::default(), |payload, (name, value)| payload.header(name, *value));
        let mut written = Vec::new();
        put_properties(&mut written, &payload);
        written
    }

    #[test]
    fn long_text_is_cut_between_characters() {
        let mut written = Vec::new();
        put_string(&mut written, &"é".repeat(40_000));
        assert_eq!(written, [&[0xFF, 0xFE], "é".repeat(32_767).as_bytes()].concat());
    }

    #[test]
    fn headers_never_produce_invalid_properties() {
        assert_eq!(properties(&[(RESPONSE_TOPIC, "a"), (RESPONSE_TOPIC, "b")]), b"\x08\0\x01a");
        assert_eq!(properties(&[(CORRELATION_DATA, "a"), (CORRELATION_DATA, "b")]), b"\x09\0\x01a");
        for no_topic in ["", "a/+", "#", "a\tb"] {
            assert_eq!(properties(&[(RESPONSE_TOPIC, no_topic)]), b"", "{no_topic}");
        }
    }
}

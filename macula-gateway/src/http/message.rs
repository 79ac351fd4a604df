//! JSON encoding of delivered messages.

use std::borrow::Cow;

use bytes::Bytes;
use macula::pubsub::spelling::{Spelling, readable};
use macula_gateway_core::delivery::Delivery;
use macula_gateway_core::message::{Form, Routed};
use schemars::JsonSchema;
use serde::Serialize;

use super::content::JsonPayload;

/// Returns the JSON fields of the topic and payload, without braces. With the readable topic, they are encoded
/// once per message.
fn fields(message: &Routed, spelling: Spelling) -> Cow<'_, str> {
    let topic = message.topic.as_str();
    if spelling == Spelling::Canonical && readable(topic) != topic {
        return Cow::Owned(encode(message, spelling));
    }
    let shared = message.encoded(Form::Json, |message| Bytes::from(encode(message, Spelling::Readable)));
    Cow::Borrowed(std::str::from_utf8(shared).expect("JSON is valid UTF-8"))
}

fn encode(message: &Routed, spelling: Spelling) -> String {
    let topic = spelling.apply(message.topic.as_str()).into_owned();
    let value = TopicValue { topic, content: JsonPayload::of(&message.payload), unavailable: false };
    let json = serde_json::to_string(&value).expect("all map keys are strings");
    json[1..json.len() - 1].to_owned()
}

/// Encodes a delivery as a WebSocket message.
pub(super) fn on_socket(delivery: &Delivery, spelling: Spelling) -> String {
    let Delivery { number, identifiers, message, .. } = delivery;
    let fields = fields(message, spelling);
    let retained = retained(delivery);
    format!(r#"{{"message":{{"number":{number},"subscriptions":{identifiers:?},{fields}{retained}}}}}"#)
}

/// Encodes a delivery as the data of a server-sent event.
pub(super) fn as_event(delivery: &Delivery, spelling: Spelling) -> String {
    format!("{{{}{}}}", fields(&delivery.message, spelling), retained(delivery))
}

const fn retained(delivery: &Delivery) -> &'static str {
    if delivery.retain { r#","retained":true"# } else { "" }
}

/// The retained value of a topic.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Value")]
pub(super) struct TopicValue {
    pub(super) topic: String,
    #[serde(flatten)]
    pub(super) content: JsonPayload,
    /// Whether `payload` is empty because no reachable node has it. Only set in a list of large values.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) unavailable: bool,
}

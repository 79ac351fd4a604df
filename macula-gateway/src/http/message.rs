//! JSON encoding of delivered messages.

use bytes::Bytes;

use super::content::JsonPayload;
use super::topics::TopicValue;
use crate::router::{Form, Routed};
use crate::session::Delivery;

/// Returns the JSON fields that are the same for all clients, without braces. They are encoded once per
/// message.
fn fields(message: &Routed) -> &str {
    let encode = |message: &Routed| {
        let value =
            TopicValue { topic: message.topic.to_string(), content: JsonPayload::of(&message.payload) };
        let json = serde_json::to_string(&value).expect("all map keys are strings");
        Bytes::from(json[1..json.len() - 1].to_owned())
    };
    std::str::from_utf8(message.encoded(Form::Json, encode)).expect("JSON is valid UTF-8")
}

/// Encodes a delivery as a WebSocket message.
pub(super) fn on_socket(delivery: &Delivery) -> String {
    let Delivery { number, identifiers, message, .. } = delivery;
    let fields = fields(message);
    let retained = retained(delivery);
    format!(r#"{{"message":{{"number":{number},"subscriptions":{identifiers:?},{fields}{retained}}}}}"#)
}

/// Encodes a delivery as the data of a server-sent event.
pub(super) fn as_event(delivery: &Delivery) -> String {
    format!("{{{}{}}}", fields(&delivery.message), retained(delivery))
}

const fn retained(delivery: &Delivery) -> &'static str {
    if delivery.retain { r#","retained":true"# } else { "" }
}

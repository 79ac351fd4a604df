//! What a client sees of a message.

use bytes::Bytes;

use super::content::Shown;
use super::topics::Value;
use crate::router::{Form, Routed};
use crate::session::Delivery;

/// The fields of a message that all of its clients see, as JSON without braces. They are written once.
fn fields(message: &Routed) -> &str {
    let encode = |message: &Routed| {
        let value = Value { topic: message.topic.to_string(), content: Shown::of(&message.payload) };
        let json = serde_json::to_string(&value).expect("our documents have string keys only");
        Bytes::from(json[1..json.len() - 1].to_owned())
    };
    std::str::from_utf8(message.encoded(Form::Json, encode)).expect("it was written as text")
}

/// A delivery on a WebSocket.
pub(super) fn on_socket(delivery: &Delivery) -> String {
    let Delivery { number, identifiers, message, .. } = delivery;
    let fields = fields(message);
    let retained = retained(delivery);
    format!(r#"{{"message":{{"number":{number},"subscriptions":{identifiers:?},{fields}{retained}}}}}"#)
}

/// A delivery as the data of an event.
pub(super) fn as_event(delivery: &Delivery) -> String {
    format!("{{{}{}}}", fields(&delivery.message), retained(delivery))
}

const fn retained(delivery: &Delivery) -> &'static str {
    if delivery.retain { r#","retained":true"# } else { "" }
}

//! Carries the expiry of a message across a link or a bridge, whose ends may have different clocks.

use std::time::Duration;

use macula::pubsub::Headers;
use macula::pubsub::proxy::expiry::{self, EXPIRES, LIFETIME};
use macula::{Message, Node};
use macula_gateway_core::clock;
use macula_gateway_core::message::time_until_expiry;

use crate::frame::LinkMessage;

/// Returns the remaining lifetime of a message that has just been received.
pub(crate) fn of(message: &Message) -> Option<Duration> {
    match message.is_retained {
        true => time_until_expiry(&message.headers),
        false => expiry::read(&message.headers, LIFETIME),
    }
}

/// Updates a message that is about to be sent with its `remaining` lifetime.
pub(crate) fn export(mut message: LinkMessage, remaining: Option<Duration>) -> LinkMessage {
    let Some(remaining) = remaining else { return message };
    for header in &mut message.headers {
        let time = match header.name.as_str() {
            EXPIRES => clock::unix().saturating_add(remaining),
            LIFETIME => remaining,
            _ => continue,
        };
        header.value = time.as_secs().to_string().into();
    }
    message
}

/// Starts the remaining lifetime of a message that has just arrived.
pub(crate) fn import(node: &Node, headers: &mut Headers) {
    // A bridge has converted the broker's interval by this node's clock. An older link states only its own expiry.
    if let Some(remaining) = expiry::read(headers, LIFETIME).or_else(|| time_until_expiry(headers)) {
        expiry::write(headers, EXPIRES, node.operator().proxy().unix_time().saturating_add(remaining));
        expiry::write(headers, LIFETIME, remaining);
    }
}

//! Messages that reach an application from storage instead of from a live subscription.

use std::sync::Arc;

use bytes::Bytes;
use macula_proto::{Name, NodeId, Realm};

use crate::deliver::receipt::{Outcome, Tracker};
use crate::{Envelope, Message, Pattern, Payload, SubscriptionId};

/// The parts of a [`Message`] that another layer has stored, for example for a durable subscription.
#[derive(Clone, Debug)]
pub struct StoredMessage {
    /// The realm in which the message was published.
    pub realm: Realm,
    /// The topic on which the message was published.
    pub topic: Name,
    /// The content and headers.
    pub payload: Payload,
    /// The authenticated publisher.
    pub publisher: NodeId,
    /// Identifies the publisher's process.
    pub epoch: u64,
    /// The value of [`Message::sequence`], starting at 1.
    pub sequence: u64,
    /// The pattern that matched the message.
    pub pattern: Pattern,
    /// Whether the publisher retained the message.
    pub is_last_value: bool,
    /// Whether the publisher asked for an acknowledgement.
    pub is_awaited: bool,
    /// The value of [`Envelope::outbox_position`].
    pub outbox_position: Bytes,
}

impl StoredMessage {
    /// Creates the message, with subscription id 0.
    ///
    /// `on_done` is called when its last clone is dropped or acknowledged. The argument is `false` if the
    /// message was [declined](Message::decline) or dropped during a panic.
    pub fn into_message(self, on_done: impl FnOnce(bool) + Send + 'static) -> Message {
        let Self { realm, topic, payload, publisher, epoch, sequence, pattern, .. } = self;
        let Self { is_last_value, is_awaited, outbox_position, .. } = self;
        let Payload { bytes, content_type, headers } = payload;
        let subscription = SubscriptionId(0);
        let envelope = Envelope {
            realm,
            topic,
            content_type,
            headers,
            publisher,
            epoch,
            subscription,
            pattern,
            outbox_position,
            published_at: None,
            time: None,
        };
        let receipt = Tracker::new(move |outcome| on_done(outcome == Outcome::Taken)).receipt();
        receipt.received();
        Message {
            payload: bytes,
            sequence,
            is_retained: false,
            retained_as: if is_last_value { sequence } else { 0 },
            envelope: Arc::new(envelope),
            is_awaited,
            receipt: Some(receipt),
        }
    }
}

//! Tells a simulation which messages the sessions drop for lack of room. The list of losses has only their number.

use std::sync::OnceLock;

use macula::Node;
use macula::pubsub::Payload;

/// A message for which one copy of a session had no room.
#[non_exhaustive]
pub struct DroppedMessage<'a> {
    pub node: &'a Node,
    pub client: &'a str,
    pub payload: &'a Payload,
    pub is_replica: bool,
}

static OBSERVER: OnceLock<fn(&DroppedMessage<'_>)> = OnceLock::new();

impl DroppedMessage<'_> {
    /// Sets the observer for all gateways, unless the process already has one.
    pub fn observe(observer: fn(&DroppedMessage<'_>)) {
        OBSERVER.get_or_init(|| observer);
    }

    pub(crate) fn report(&self) {
        if let Some(observer) = OBSERVER.get() {
            observer(self);
        }
    }
}

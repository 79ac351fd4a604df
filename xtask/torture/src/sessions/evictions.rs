//! Records the messages that the gateways of this process drop from full sessions.

use macula_gateway::testing::protocol::DroppedMessage;
use parking_lot::Mutex;

use super::history::{Eviction, now};
use super::session::identify;

static EVICTIONS: Mutex<Vec<Eviction>> = Mutex::new(Vec::new());

pub(super) fn start_recording() {
    DroppedMessage::observe(|&DroppedMessage { node, client, payload, is_replica, .. }| {
        let texts = [&*payload.content_type, &*String::from_utf8_lossy(&payload.bytes)];
        let message = texts.into_iter().find_map(identify).expect("all messages are numbered");
        let gateway = node.name().trim_start_matches('g').parse().expect("all gateways are numbered");
        EVICTIONS.lock().push(Eviction {
            at: now(),
            gateway,
            client: client.to_owned(),
            message,
            is_replica,
        });
    });
}

pub(super) fn take() -> Vec<Eviction> {
    std::mem::take(&mut EVICTIONS.lock())
}

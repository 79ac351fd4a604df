//! Recognizes a bridge's own messages when a plain MQTT 3.1.1 broker sends them back.

use std::collections::VecDeque;
use std::time::Duration;

use macula_gateway_core::hash::hash;
use tokio::time::Instant;

/// How long an echo is expected. If it never arrives, an equal message from another client is mistaken for it.
const ECHO_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum number of expected echoes. A forgotten echo is delivered locally, but not forwarded again.
const ECHOES_MAX: usize = 4_096;

/// Hashes of the messages that the broker is going to send back, each with the time it was sent.
#[derive(Default)]
pub(super) struct Echoes(VecDeque<(u64, Instant)>);

impl Echoes {
    /// Records a message that was sent on a topic to which the bridge subscribes.
    pub(super) fn record(&mut self, topic: &str, payload: &[u8], now: Instant) {
        if self.0.len() == ECHOES_MAX {
            self.0.pop_front();
        }
        self.0.push_back((key(topic, payload), now));
    }

    /// Returns whether a message is an expected echo, and stops expecting it.
    pub(super) fn take(&mut self, topic: &str, payload: &[u8], now: Instant) -> bool {
        while self.0.front().is_some_and(|(_, sent)| *sent + ECHO_TIMEOUT < now) {
            self.0.pop_front();
        }
        if self.0.is_empty() {
            return false;
        }
        let key = key(topic, payload);
        let index = self.0.iter().position(|(expected, _)| *expected == key);
        index.and_then(|index| self.0.remove(index)).is_some()
    }
}

fn key(topic: &str, payload: &[u8]) -> u64 {
    hash(&[topic.as_bytes(), &[0], payload])
}

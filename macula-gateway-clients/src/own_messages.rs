//! Recognizes a client's own messages when they come back through the mesh, for subscriptions with `no_local`.

use std::collections::VecDeque;

use bytes::Bytes;
use macula::Name;

/// Maximum number of messages in transit. Beyond it, the oldest one is no longer recognized.
const IN_TRANSIT_MAX: usize = 1_024;

/// The messages of one client that are in transit.
#[derive(Debug, Default)]
pub struct OwnMessages(VecDeque<(Name, Bytes)>);

impl OwnMessages {
    pub const NONE: Self = Self(VecDeque::new());

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn push(&mut self, topic: &Name, payload: &Bytes) {
        if self.0.len() >= IN_TRANSIT_MAX {
            self.0.pop_front();
        }
        self.0.push_back((topic.clone(), payload.clone()));
    }

    /// Removes a message, and returns whether the client has published it. Local publishers and subscribers share the
    /// payload buffer, so its address identifies the message, unless it `may_be_copy` from the outbox.
    pub fn take(&mut self, topic: &Name, payload: &Bytes, may_be_copy: bool) -> bool {
        let at = self.0.iter().position(|(own_topic, own)| {
            (may_be_copy || own.as_ptr() == payload.as_ptr()) && own_topic == topic && own == payload
        });
        at.is_some_and(|at| self.0.remove(at).is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_equal_message_of_another_client_is_not_taken() {
        let topic = "lamp".parse().unwrap();
        let [payload, equal] = [(); 2].map(|()| Bytes::copy_from_slice(b"on"));
        let mut own = OwnMessages::NONE;
        own.push(&topic, &payload);
        own.push(&topic, &payload);
        assert!(!own.take(&topic, &equal, false));
        assert!(!own.take(&"fan".parse().unwrap(), &payload, true));
        assert!(own.take(&topic, &payload, false) && own.take(&topic, &equal, true));
        assert!(own.is_empty());
    }
}

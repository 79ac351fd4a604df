//! Preserves the order of a client's messages on one topic.
//!
//! A retained message is stored before it is sent, so later messages on its topic must wait or they would
//! overtake it. Other messages are sent or queued immediately.

use std::time::Duration;

use macula::Name;
use tokio::time::Instant;

/// Maximum wait. The retained message may already have been sent and only be waiting for a slow subscriber.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// The topic and start time of each retained message in flight.
#[derive(Debug, Default)]
pub(super) struct RetainedOrder(Vec<(Name, Instant)>);

impl RetainedOrder {
    /// Returns the time until which a message on `topic` must wait. It may be in the past.
    pub(super) fn waits_until(&self, topic: &Name) -> Option<Instant> {
        let (_, began) = self.0.iter().rfind(|(retained, _)| retained == topic)?;
        Some(*began + WAIT_MAX)
    }

    /// Records a retained message in flight. The caller must report its completion with
    /// [`published`](Self::published).
    pub(super) fn begin(&mut self, topic: Name, now: Instant) {
        self.0.push((topic, now));
    }

    /// Records that the oldest retained message on `topic` has completed.
    pub(super) fn published(&mut self, topic: &Name) {
        if let Some(at) = self.0.iter().position(|(retained, _)| retained == topic) {
            self.0.remove(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_wait_for_earlier_retained_message() {
        let mut retained_order = RetainedOrder::default();
        let now = Instant::now();
        let a: Name = "a".parse().unwrap();
        let b: Name = "b".parse().unwrap();
        assert_eq!(retained_order.waits_until(&a), None);
        retained_order.begin(a.clone(), now);
        assert_eq!(retained_order.waits_until(&a), Some(now + WAIT_MAX));
        assert_eq!(retained_order.waits_until(&b), None);
        retained_order.begin(a.clone(), now + WAIT_MAX);
        assert_eq!(retained_order.waits_until(&a), Some(now + 2 * WAIT_MAX));
        retained_order.published(&a);
        assert_eq!(
            retained_order.waits_until(&a),
            Some(now + 2 * WAIT_MAX),
            "the second message is still in flight"
        );
        retained_order.published(&a);
        assert_eq!(retained_order.waits_until(&a), None);
    }
}

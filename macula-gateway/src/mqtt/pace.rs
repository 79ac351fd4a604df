//! Keeps a client's messages to one topic in order.
//!
//! A retained message is kept before it leaves. Later ones to its topic would overtake it, so they wait. All others leave at once, or queue
//! within the mesh.

use std::time::{Duration, Instant};

use macula::Name;

/// Longest wait: the message may have left, and wait for somebody who does not take it.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// The topics of retained messages that are under way, and since when.
#[derive(Debug, Default)]
pub(super) struct Pace(Vec<(Name, Instant)>);

impl Pace {
    /// Until when a message to this topic has to wait for one before it. That may be over.
    pub(super) fn waits_until(&self, topic: &Name) -> Option<Instant> {
        let (_, began) = self.0.iter().rfind(|(retained, _)| retained == topic)?;
        Some(*began + WAIT_MAX)
    }

    /// A retained message begins to be kept. [`published`](Self::published) has to tell its end.
    pub(super) fn begin(&mut self, topic: Name, now: Instant) {
        self.0.push((topic, now));
    }

    /// The first retained message of a topic has left.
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
    fn messages_wait_for_the_last_retained_one_before_them() {
        let mut pace = Pace::default();
        let now = Instant::now();
        let a: Name = "a".parse().unwrap();
        let b: Name = "b".parse().unwrap();
        assert_eq!(pace.waits_until(&a), None);
        pace.begin(a.clone(), now);
        assert_eq!(pace.waits_until(&a), Some(now + WAIT_MAX));
        assert_eq!(pace.waits_until(&b), None);
        pace.begin(a.clone(), now + WAIT_MAX);
        assert_eq!(pace.waits_until(&a), Some(now + 2 * WAIT_MAX));
        pace.published(&a);
        assert_eq!(pace.waits_until(&a), Some(now + 2 * WAIT_MAX), "the second one is under way");
        pace.published(&a);
        assert_eq!(pace.waits_until(&a), None);
    }
}

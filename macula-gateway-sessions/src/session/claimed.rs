//! The patterns for which a session has made a [claim](super::claims). A sans-IO state machine.

use macula::Name;
use macula::pubsub::Pattern;

/// Each pattern, with the position of the latest of this node's own messages that has matched it.
#[derive(Default)]
pub(super) struct ClaimedPatterns(Vec<(Pattern, u64)>);

/// Maximum number of patterns. The oldest one makes room.
const PATTERNS_MAX: usize = 1_024;

impl ClaimedPatterns {
    pub(super) const NONE: Self = Self(Vec::new());

    pub(super) fn add(&mut self, pattern: &Pattern) {
        if self.0.iter().all(|(known, _)| known != pattern) {
            self.0.drain(..self.0.len().saturating_sub(PATTERNS_MAX - 1));
            self.0.push((pattern.clone(), 0));
        }
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn matches(&self, topic: &Name) -> bool {
        self.0.iter().any(|(pattern, _)| pattern.matches(topic))
    }

    /// Records one of this node's messages, and returns whether a later one has overtaken it. A message without a `position`
    /// follows all that were stored.
    pub(super) fn record_own(&mut self, topic: &Name, position: Option<u64>) -> bool {
        let position = position.unwrap_or(u64::MAX);
        let mut is_overtaken = false;
        for (_, latest) in self.0.iter_mut().filter(|(pattern, _)| pattern.matches(topic)) {
            is_overtaken |= position < *latest;
            *latest = position.max(*latest);
        }
        is_overtaken
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_overtaken_only_within_a_pattern() {
        let mut claimed = ClaimedPatterns::NONE;
        for pattern in ["meter.*", "valve"] {
            claimed.add(&pattern.parse().unwrap());
        }
        let mut record = |topic: &str, position| claimed.record_own(&topic.parse().unwrap(), position);
        assert!(!record("meter.a", Some(4)));
        assert!(record("meter.b", Some(3)));
        assert!(!record("valve", Some(2)));
        assert!(!record("valve", None));
        assert!(record("valve", Some(9)));
    }
}

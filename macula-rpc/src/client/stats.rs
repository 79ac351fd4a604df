//! Statistics for the providers of one procedure: calls in flight, reported load and recent failures.
//!
//! Time is passed in as a parameter. Entries exist only for providers that are in the directory or have a
//! call in flight.

use std::collections::BTreeMap;
use std::time::Duration;

use macula_proto::{Backoff, NodeId, Timestamp};

/// How long a reported load remains valid.
const LOAD_TTL: Duration = Duration::from_secs(5);

/// Statistics for the providers of one procedure.
#[derive(Debug, Default)]
pub(crate) struct ProviderStats {
    providers: BTreeMap<NodeId, Provider>,
}

#[derive(Debug, Default)]
struct Provider {
    /// Number of this node's unanswered calls to the provider.
    in_flight: u32,
    /// The last reported load and when it was received.
    reported: Option<(u32, Timestamp)>,
    failed: Option<Failed>,
}

/// A recent failure to reach a provider.
#[derive(Debug)]
struct Failed {
    /// Number of consecutive failures.
    count: u32,
    until: Timestamp,
    /// Sequence number of the provider's directory record at the failure. A newer record ends the penalty.
    sequence: u64,
}

/// Backoff for providers that have failed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Penalty {
    /// Duration after the first failure. It doubles with each consecutive failure.
    pub(crate) base: Duration,
    /// Maximum duration.
    pub(crate) max: Duration,
}

impl ProviderStats {
    /// Records that a call was sent to `id`.
    pub(crate) fn sent(&mut self, id: NodeId) {
        self.providers.entry(id).or_default().in_flight += 1;
    }

    /// Records that a call to `id` has ended, with any outcome.
    pub(crate) fn finished(&mut self, id: NodeId) {
        if let Some(provider) = self.providers.get_mut(&id) {
            provider.in_flight = provider.in_flight.saturating_sub(1);
        }
    }

    /// Records a response from `id` with its reported load, and clears its penalty.
    pub(crate) fn answered(&mut self, id: NodeId, load: u32, now: Timestamp) {
        let provider = self.providers.entry(id).or_default();
        provider.reported = Some((load, now));
        provider.failed = None;
    }

    /// Penalises `id` after it was unreachable or lost. `sequence` is the sequence number of its directory
    /// record.
    pub(crate) fn failed(&mut self, id: NodeId, sequence: u64, now: Timestamp, penalty: Penalty) {
        let provider = self.providers.entry(id).or_default();
        let count = provider.failed.as_ref().map_or(0, |failed| failed.count).saturating_add(1);
        let wait = Backoff::new(penalty.base, penalty.max).nth(count - 1);
        provider.failed = Some(Failed { count, until: now + wait, sequence });
    }

    /// Clears the penalty of `id` after it has reconnected.
    pub(crate) fn reconnected(&mut self, id: &NodeId) {
        if let Some(provider) = self.providers.get_mut(id) {
            provider.failed = None;
        }
    }

    /// Returns whether `id` is penalised, given the current sequence number of its directory record.
    pub(crate) fn is_penalised(&self, id: &NodeId, sequence: u64, now: Timestamp) -> bool {
        let failed = self.providers.get(id).and_then(|provider| provider.failed.as_ref());
        failed.is_some_and(|failed| failed.until > now && failed.sequence >= sequence)
    }

    /// Returns the estimated number of calls running at `id`.
    pub(crate) fn load(&self, id: &NodeId, now: Timestamp) -> u32 {
        let Some(provider) = self.providers.get(id) else { return 0 };
        let reported = provider.reported.filter(|(_, at)| now - *at < LOAD_TTL).map_or(0, |(load, _)| load);
        reported.max(provider.in_flight)
    }

    /// Removes providers that have left the directory and have no call in flight.
    pub(crate) fn retain(&mut self, is_known: impl Fn(&NodeId) -> bool) {
        self.providers.retain(|id, provider| provider.in_flight > 0 || is_known(id));
    }

    #[cfg(test)]
    fn len(&self) -> usize {
        self.providers.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: NodeId = NodeId::from_bytes([1; 32]);
    const PENALTY: Penalty = Penalty { base: Duration::from_secs(1), max: Duration::from_secs(5) };

    fn at(millis: u64) -> Timestamp {
        Timestamp::from_start(Duration::from_millis(millis))
    }

    #[test]
    fn a_penalty_doubles_up_to_its_limit_and_lapses() {
        let mut stats = ProviderStats::default();
        for (now, until) in [(0, 1000), (1000, 3000), (3000, 7000), (7000, 12000), (12000, 17000)] {
            stats.failed(ID, 1, at(now), PENALTY);
            assert!(stats.is_penalised(&ID, 1, at(until - 1)), "{now}");
            assert!(!stats.is_penalised(&ID, 1, at(until)), "{now}");
        }
    }

    #[test]
    fn a_newer_record_an_answer_or_a_connection_ends_a_penalty() {
        let mut stats = ProviderStats::default();
        stats.failed(ID, 1, at(0), PENALTY);
        assert!(!stats.is_penalised(&ID, 2, at(1)));
        stats.answered(ID, 0, at(1));
        assert!(!stats.is_penalised(&ID, 1, at(1)));
        stats.failed(ID, 1, at(2), PENALTY);
        stats.reconnected(&ID);
        assert!(!stats.is_penalised(&ID, 1, at(3)));
    }

    #[test]
    fn load_combines_recent_reports_and_calls_in_flight() {
        let mut stats = ProviderStats::default();
        stats.sent(ID);
        assert_eq!(stats.load(&ID, at(0)), 1);
        stats.answered(ID, 7, at(0));
        stats.finished(ID);
        assert_eq!(stats.load(&ID, at(4999)), 7);
        assert_eq!(stats.load(&ID, at(5000)), 0);
    }

    #[test]
    fn unannounced_provider_is_removed_once_idle() {
        let mut stats = ProviderStats::default();
        stats.sent(ID);
        stats.answered(NodeId::from_bytes([2; 32]), 1, at(0));
        stats.retain(|_| false);
        assert_eq!(stats.len(), 1);
        stats.finished(ID);
        stats.retain(|_| false);
        assert_eq!(stats.len(), 0);
    }
}

//! The state of this gateway's replica of another gateway's session. See `replication.rs` for an overview.

mod driver;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use macula_proto::Backoff;
use tokio::time::Instant;

/// How long a replica's oldest message may stay queued before the replica is resynchronized with its owner.
/// The time doubles while that message stays the same.
const STUCK_AFTER: Backoff = Backoff::new(Duration::from_secs(20), Duration::from_secs(160));

/// The state that only a replica has.
#[derive(Debug, Default)]
pub(super) struct Replica {
    /// Delivery numbers that the owner has assigned, by message key.
    pub(super) numbers: BTreeMap<u64, u64>,
    /// The last of those numbers.
    pub(super) last_number: u64,
    /// Numbers of the QoS 2 deliveries that the client has received.
    pub(super) received: BTreeSet<u64>,
    /// Key of the oldest queued message, and the time it became the oldest. The time is cleared once reported.
    oldest: Option<(u64, Option<Instant>)>,
    /// How often that message has been reported.
    stuck_reports: u32,
    /// The id of the comparison with the owner that is in progress.
    pub(super) synchronization: Option<u64>,
    /// Whether the owner has added a subscription since its current round began.
    pub(super) has_new_subscription: bool,
    /// Whether this gateway has owned the session, and no later owner is known to have all of its messages.
    pub(super) is_former_owner: bool,
    /// Whether it has lost the session without handing it over, and has yet to tell the owner.
    pub(super) has_yielded: bool,
    /// Whether the copy is deleted once the owner needs nothing from it.
    pub(super) is_retiring: bool,
    /// When the owner last announced that it is leaving.
    pub(super) departure: Option<Instant>,
}

impl Replica {
    /// Restarts the timer of an oldest message that has already been reported.
    fn watch_oldest(&mut self) {
        if let Some((_, since)) = &mut self.oldest {
            since.get_or_insert_with(Instant::now);
        }
    }

    fn number(&mut self, message: u64, number: u64) {
        // An owner that has lost its latest writes may use a number again.
        if self.numbers.insert(message, number) != Some(number) {
            self.received.remove(&number);
        }
        self.last_number = number;
    }

    fn forget(&mut self, message: u64) {
        if let Some(number) = self.numbers.remove(&message) {
            self.received.remove(&number);
        }
    }

    /// Notes the key of the oldest queued message, and returns whether it is time to report that it has not left.
    ///
    /// The first report is not delayed if the client has completed a later message. The oldest one then probably predates its
    /// subscription, and would arrive out of order if the owner failed.
    fn is_stuck_on(&mut self, oldest: Option<u64>, is_overtaken: bool) -> bool {
        if self.oldest.map(|(known, _)| known) != oldest {
            self.stuck_reports = 0;
            self.oldest = oldest.map(|oldest| (oldest, Some(Instant::now())));
        }
        let Some((_, since)) = &mut self.oldest else { return false };
        let is_urgent = is_overtaken && self.stuck_reports == 0;
        let delay = STUCK_AFTER.nth(self.stuck_reports);
        let is_stuck = since.take_if(|since| is_urgent || since.elapsed() > delay).is_some();
        self.stuck_reports = self.stuck_reports.saturating_add(is_stuck.into());
        is_stuck
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_stuck_message_is_reported_again_only_after_progress_and_twice_the_time() {
        let step = STUCK_AFTER.min + Duration::from_secs(1);
        let mut replica = Replica::default();
        assert!(!replica.is_stuck_on(Some(7), false));
        advance(step).await;
        assert!(replica.is_stuck_on(Some(7), false));
        advance(10 * step).await;
        assert!(!replica.is_stuck_on(Some(7), false));

        replica.watch_oldest();
        advance(step).await;
        assert!(!replica.is_stuck_on(Some(7), false));
        advance(step).await;
        assert!(replica.is_stuck_on(Some(7), false));
    }

    #[tokio::test(start_paused = true)]
    async fn an_overtaken_message_is_reported_at_once_but_not_again() {
        let mut replica = Replica::default();
        assert!(!replica.is_stuck_on(Some(7), false));
        assert!(replica.is_stuck_on(Some(7), true));

        replica.watch_oldest();
        advance(STUCK_AFTER.min).await;
        assert!(!replica.is_stuck_on(Some(7), true));
    }
}

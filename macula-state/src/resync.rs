//! Tells followers that their subscriptions were dropped, until they confirm it.
//!
//! A follower without an open connection does not notice that a replica has failed to reach it. It would have a
//! stale copy until it refreshes its subscriptions, which takes hours on an idle node behind a NAT.

use std::collections::BTreeMap;
use std::time::Duration;

use macula_proto::{NodeId, Timestamp};

use super::follow::REFRESH_INTERVAL_MAX;
use crate::outbox::Durability;
use crate::peer_queues::PeerQueues;

/// Bounds of the delay before a notice is repeated, which equals the time since the first one.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(4);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(16 * 60);

/// Maximum number of followers whose notices are repeated. Further ones are notified once.
const NOTICES_MAX: usize = 10_000;

/// The unconfirmed notice of each follower.
#[derive(Debug, Default)]
pub(super) struct ResyncNotices(BTreeMap<NodeId, Notice>);

#[derive(Debug)]
struct Notice {
    since: Timestamp,
    repeat_at: Timestamp,
    /// The number of the `Save` request that followed the latest attempt.
    save: u64,
}

impl ResyncNotices {
    pub(super) fn on_saved(&mut self, from: &NodeId, number: u64) {
        if self.0.get(from).is_some_and(|notice| notice.save == number) {
            self.0.remove(from);
        }
    }

    /// Stops notifying a node that has shut down, and will therefore subscribe again by itself.
    pub(super) fn cancel(&mut self, node: &NodeId) {
        self.0.remove(node);
    }

    /// Tells a follower to subscribe again. `since` is when its subscriptions were dropped.
    pub(crate) fn request(
        &mut self,
        peers: &mut PeerQueues,
        now: Timestamp,
        follower: NodeId,
        since: Timestamp,
    ) {
        let save = peers.post(follower, |outbox| {
            outbox.miss();
            outbox.want_stored(Durability::Written)
        });
        if self.0.len() < NOTICES_MAX {
            let repeat_at = now + now.since(since).clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
            self.0.insert(follower, Notice { since, repeat_at, save });
        }
    }

    /// Repeats the notices that are due, unless the follower has refreshed its subscriptions by now.
    pub(crate) fn repeat(&mut self, peers: &mut PeerQueues, now: Timestamp) {
        let due: Vec<_> = self.0.extract_if(.., |_, notice| notice.repeat_at <= now).collect();
        for (follower, Notice { since, .. }) in due {
            if now.since(since) < REFRESH_INTERVAL_MAX {
                self.request(peers, now, follower, since);
            }
        }
    }
}

//! Deduplication by message id, regardless of which node published the message.
//!
//! ```text
//!   first copy ──▶ open ── all subscribers finish ──▶ taken or lost
//!                   ▲                                      │
//!   duplicate ──────┴── shares the first copy's outcome ◀──┘
//! ```
//!
//! If no application received the first copy, its id is forgotten so that a retry can be delivered. The same
//! applies if a member of a queue group declined it, since the group still needs the message.

use std::collections::BTreeMap;
use std::iter;
use std::sync::Arc;

use macula_proto::NodeId;
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};

use crate::Group;
use crate::deliver::audience::{Audience, Delivery, Offering};
use crate::deliver::receipt::{Outcome, Receipt, Tracker};
use crate::group::Scope;
use crate::message::Content;

/// Minimum number of recent message ids that a node remembers. It remembers at most twice as many, which
/// takes up to 10 MB.
pub const IDS_REMEMBERED: usize = 100_000;

/// Maximum number of duplicates that can wait for the first copy's outcome. Any further duplicates are
/// reported as lost.
const WAITING_DUPLICATES_MAX: usize = 64;

/// The message ids that this node has seen.
#[derive(Debug, Default)]
pub(crate) struct Deduplicator(Mutex<Ids>);

/// Hash of a message's realm, topic and id, and of the queue group it is addressed to, if any.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct IdKey(u128);

#[derive(Debug, Default)]
struct Ids {
    recent: BTreeMap<IdKey, FirstCopy>,
    /// The previous contents of `recent`, moved here when it filled up.
    older: BTreeMap<IdKey, FirstCopy>,
}

/// Delivery state of the first copy with a given id.
#[derive(Debug)]
enum FirstCopy {
    /// Subscriptions are still processing the first copy.
    Open(Arc<Waiting>),
    Settled {
        is_taken: bool,
    },
}

/// Receipts to complete with the first copy's outcome.
type Waiting = Mutex<Vec<Receipt>>;

impl Deduplicator {
    /// Offers a message to local subscribers, skipping those that already received a message with the same
    /// id.
    pub(crate) fn offer(self: &Arc<Self>, audience: &Audience, offering: Offering<'_>) -> Delivery {
        let Some(id) = offering.content.payload.headers.id() else { return audience.offer(offering) };
        let Offering { content, scope, may_wait, tracker, to_wake } = offering;
        let mut delivery = Delivery::default();
        let groups = audience.groups(&content.payload).into_iter().map(Some);
        for group in iter::once(None).chain(groups).filter(|group| scope.includes(*group)) {
            let receipt = tracker.as_ref().map(Tracker::receipt);
            let Some(first) = self.begin(IdKey::new(content, id, group), receipt, group.is_some()) else {
                delivery.repeated += 1;
                delivery.groups += usize::from(group.is_some());
                continue;
            };
            let scope = &Scope::only(group);
            let tracker = Some(first);
            delivery.extend(audience.offer(Offering { content, scope, may_wait, tracker, to_wake }));
        }
        delivery.conclude(tracker);
        delivery
    }

    /// Starts delivering the message identified by `key`, or returns `None` if it is a duplicate. Either way,
    /// `receipt` is completed with the outcome of the first copy.
    fn begin(self: &Arc<Self>, key: IdKey, receipt: Option<Receipt>, is_for_group: bool) -> Option<Tracker> {
        let mut ids = self.0.lock();
        match ids.get(key) {
            None => {}
            Some(FirstCopy::Open(waiting)) => {
                let mut waiting = waiting.lock();
                if waiting.len() < WAITING_DUPLICATES_MAX {
                    waiting.extend(receipt);
                }
                return None;
            }
            Some(FirstCopy::Settled { is_taken }) => {
                receipt.iter().filter(|_| *is_taken).for_each(Receipt::received);
                return None;
            }
        }
        let is_awaited = receipt.is_some();
        let waiting = Arc::new(Waiting::new(receipt.into_iter().collect()));
        ids.insert(key, FirstCopy::Open(waiting.clone()));
        let dedup = self.clone();
        Some(Tracker::with_callback(is_awaited, move |outcome, is_received| {
            let is_final = is_received && (outcome == Outcome::Taken || !is_for_group);
            dedup.settle(key, &waiting, outcome, is_final);
        }))
    }

    /// Records the outcome once all subscribers have finished with a message. Forgets the id unless `is_final` is set.
    fn settle(&self, key: IdKey, waiting: &Arc<Waiting>, outcome: Outcome, is_final: bool) {
        let mut ids = self.0.lock();
        // The entry may have been evicted and recreated by a later copy.
        let is_this = |given: &FirstCopy| matches!(given, FirstCopy::Open(of) if Arc::ptr_eq(of, waiting));
        if let Some(given) = ids.get(key).filter(|given| is_this(given)) {
            if is_final {
                *given = FirstCopy::Settled { is_taken: outcome == Outcome::Taken };
            } else {
                ids.remove(key);
            }
        }
        drop(ids);
        let waiting = std::mem::take(&mut *waiting.lock());
        if outcome != Outcome::Lagged {
            waiting.iter().for_each(Receipt::received);
        }
    }
}

impl Ids {
    fn get(&mut self, key: IdKey) -> Option<&mut FirstCopy> {
        self.recent.get_mut(&key).or_else(|| self.older.get_mut(&key))
    }

    fn insert(&mut self, key: IdKey, given: FirstCopy) {
        if self.recent.len() >= IDS_REMEMBERED {
            self.older = std::mem::take(&mut self.recent);
        }
        self.recent.insert(key, given);
    }

    fn remove(&mut self, key: IdKey) {
        self.recent.remove(&key);
        self.older.remove(&key);
    }
}

impl IdKey {
    pub(crate) fn new(content: &Content, id: &[u8], group: Option<&Group>) -> Self {
        let group = group.map_or("", Group::as_str);
        let mut hash = Sha256::new();
        for part in
            [content.realm.as_str(), content.topic.as_str(), group].map(str::as_bytes).into_iter().chain([id])
        {
            hash.update((part.len() as u64).to_be_bytes());
            hash.update(part);
        }
        let digest: [u8; 32] = hash.finalize().into();
        Self(first_half(&digest))
    }

    /// Returns the XOR distance to `node`, which orders nodes differently for each id.
    pub(crate) fn distance(self, node: &NodeId) -> u128 {
        self.0 ^ first_half(node.as_bytes())
    }
}

fn first_half(bytes: &[u8; 32]) -> u128 {
    u128::from_be_bytes(std::array::from_fn(|at| bytes[at]))
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    fn key(n: usize) -> IdKey {
        IdKey(n as u128)
    }

    /// Returns a tracker and the channel on which it reports the outcome.
    fn publisher() -> (Tracker, mpsc::Receiver<Outcome>) {
        let (sender, outcomes) = mpsc::sync_channel(1);
        (Tracker::new(move |outcome| sender.send(outcome).unwrap()), outcomes)
    }

    #[test]
    fn duplicate_waits_for_outcome_of_original() {
        let dedup = Arc::new(Deduplicator::default());
        let (first, first_outcome) = publisher();
        let given = dedup.begin(key(1), Some(first.receipt()), false).expect("first copy");
        let copy = given.receipt();
        drop((first, given));
        let (again, duplicate_outcome) = publisher();
        assert!(dedup.begin(key(1), Some(again.receipt()), false).is_none());
        drop(again);
        copy.received();
        assert!(
            first_outcome.try_recv().is_err() && duplicate_outcome.try_recv().is_err(),
            "still being processed"
        );
        drop(copy);
        assert_eq!(
            (first_outcome.try_recv(), duplicate_outcome.try_recv()),
            (Ok(Outcome::Taken), Ok(Outcome::Taken))
        );
        let (late, late_outcome) = publisher();
        assert!(dedup.begin(key(1), Some(late.receipt()), false).is_none());
        drop(late);
        assert_eq!(late_outcome.try_recv(), Ok(Outcome::Taken));
    }

    #[test]
    fn only_unreceived_ids_can_be_retried() {
        let dedup = Arc::new(Deduplicator::default());
        let (first, outcomes) = publisher();
        let given = dedup.begin(key(1), Some(first.receipt()), false).unwrap();
        drop((given.receipt(), given, first));
        assert_eq!(outcomes.try_recv(), Ok(Outcome::Lagged), "it was pushed out of its queue");
        let given = dedup.begin(key(1), None, false).expect("a retry is delivered");
        let copy = given.receipt();
        drop(given);
        copy.received();
        copy.lost();
        drop(copy);
        let (again, outcomes) = publisher();
        assert!(dedup.begin(key(1), Some(again.receipt()), false).is_none(), "the first copy was received");
        drop(again);
        assert_eq!(outcomes.try_recv(), Ok(Outcome::Lagged));
    }

    #[test]
    fn a_message_that_a_group_member_declined_can_be_retried() {
        let dedup = Arc::new(Deduplicator::default());
        let copy = dedup.begin(key(1), None, true).unwrap().receipt();
        copy.received();
        copy.lost();
        drop(copy);
        dedup.begin(key(1), None, true).expect("a retry is delivered").receipt().received();
        assert!(dedup.begin(key(1), None, true).is_none());
    }

    #[test]
    fn remembered_ids_are_bounded() {
        let dedup = Arc::new(Deduplicator::default());
        let give = |n| {
            let given = dedup.begin(key(n), None, false);
            given.as_ref().map(Tracker::receipt).iter().for_each(Receipt::received);
            given.is_some()
        };
        assert!((0..=IDS_REMEMBERED).all(give));
        assert!(!give(0) && !give(1) && !give(IDS_REMEMBERED));
        assert!((0..IDS_REMEMBERED).all(|n| give(IDS_REMEMBERED + 1 + n)));
        assert!(give(0), "the oldest id has been evicted");
        let ids = dedup.0.lock();
        assert!(ids.recent.len() + ids.older.len() <= 2 * IDS_REMEMBERED);
    }
}

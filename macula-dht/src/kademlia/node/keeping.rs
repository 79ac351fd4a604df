//! Keeps copies of records where they belong: gives them to new nodes, and renews lasting ones whose announcer is gone.
//!
//! ```text
//!   a new node, or a holder that restarted ─┐ first what this node announces itself, then what it holds for others
//!   a lasting record that nobody has sent   ├─▶ Handover: batch after batch, each once the one before is answered
//!   again for longer than its announcer does┘
//! ```
//!
//! An announcer sends its records again regularly. For a lasting record whose announcer is gone, the first holder that
//! notices sends the same record in its place. That tells the other holders, so that only one of them does it each
//! time.

use std::collections::VecDeque;
use std::ops::Bound::{self, Excluded, Unbounded};
use std::time::Duration;

use macula_proto::{Contact, Distance, Key, NodeId, Timestamp, UnixMillis, wire};

use super::super::message::{BATCH_RECORDS_MAX, RECORDS_BYTES_MAX, Request, StoreOutcome};
use super::super::record::WITHDRAWN_TTL;
use super::serving::Then;
use super::{Effect, Node, Now, Purpose, Timer};

/// A holder gives a new node a record only if fewer than this many known nodes are closer to the key. The closest nodes
/// know best, and three of them are enough.
const RANK_MAX: usize = 3;

/// Most keys checked for a new node at a time.
const KEYS_AT_A_TIME: usize = 1_024;

/// The pause before the next ones.
const PAUSE: Duration = Duration::from_millis(20);

/// New nodes often arrive together, and once all are known it is clearer which records belong where. So a new node gets
/// its records after this delay, and later if too many others are waiting.
const NEWCOMER_DELAY: Duration = Duration::from_millis(250);

/// Most nodes that are given records at the same time.
const HANDOVERS_MAX: usize = 64;

/// How often a handover is tried again if its node did not answer, and the delay before that.
const RETRIES_MAX: u32 = 3;
const RETRY_AFTER: Duration = Duration::from_secs(3);

/// The records that one node must still get.
#[derive(Debug)]
pub(super) struct Handover {
    to: Contact,
    /// Distinguishes answers to this handover from those to earlier ones.
    number: u64,
    /// Where to continue the search for this node's own records that belong there; `None` if it has ended.
    own: Option<Bound<Key>>,
    /// The keys of the last batch.
    sent: Vec<Key>,
    /// Whether the last batch is not answered yet.
    is_under_way: bool,
    /// Keys whose records it gets; for the first key, only records of announcers after the given one.
    keys: VecDeque<(Key, Option<NodeId>)>,
    /// Where to continue the search for further keys that belong there; `None` if it has ended.
    rest: Option<Bound<Distance>>,
    failures: u32,
}

impl Node {
    /// Schedules that a new node gets the records that belong there: this node's own ones, and those of others for
    /// whose keys this node is among the closest.
    pub(super) fn hand_over_to(&mut self, now: Now, contact: &Contact) {
        if self.own.is_empty() && self.store.is_empty() {
            return;
        }
        if let Some(handover) = self.handover(contact) {
            handover.own = Some(Unbounded);
            handover.rest = Some(Unbounded);
        }
        self.timers.set_by(Timer::HandOver(contact.id), now.at + NEWCOMER_DELAY);
    }

    /// Sends the next batch to a node; or starts with a new node for which there was no room before.
    pub(super) fn hand_over_due(&mut self, now: Now, to: &NodeId, out: &mut Vec<Effect>) {
        if self.handovers.contains_key(to) {
            self.hand_over_next(now, to, out);
        } else {
            self.hand_over_again(now, to);
        }
    }

    fn end_handover(&mut self, to: &NodeId) {
        self.handovers.remove(to);
        self.timers.cancel(Timer::HandOver(*to));
    }

    /// Starts from the beginning for a node that was restarted or had to wait for its turn.
    pub(super) fn hand_over_again(&mut self, now: Now, id: &NodeId) {
        self.handovers.remove(id);
        if let Some(contact) = self.table.get(id).map(|known| known.contact.clone()) {
            self.hand_over_to(now, &contact);
        }
    }

    /// Gives a node the records at one key.
    fn hand_over(&mut self, now: Now, to: &Contact, key: Key, out: &mut Vec<Effect>) {
        let is_new = !self.handovers.contains_key(&to.id);
        if let Some(handover) = self.handover(to) {
            handover.keys.push_back((key, None));
            // A handover that exists already continues by itself.
            if is_new {
                self.hand_over_next(now, &to.id, out);
            }
        }
    }

    /// The handover of a node, created if there is room for one more.
    fn handover(&mut self, to: &Contact) -> Option<&mut Handover> {
        if !self.handovers.contains_key(&to.id) {
            if self.handovers.len() >= HANDOVERS_MAX {
                return None;
            }
            let to = to.clone();
            let number = self.number();
            let (own, sent, is_under_way, keys, rest, failures) = Default::default();
            let handover = Handover { to, number, own, sent, is_under_way, keys, rest, failures };
            self.handovers.insert(handover.to.id, handover);
        }
        self.handovers.get_mut(&to.id)
    }

    /// Handles the answer to the last batch.
    pub(super) fn handed_over(
        &mut self,
        now: Now,
        to: &NodeId,
        number: u64,
        outcomes: Vec<StoreOutcome>,
        out: &mut Vec<Effect>,
    ) {
        let handover = self.handovers.get_mut(to).filter(|handover| handover.number == number);
        let is_current = handover.is_some();
        if let Some(handover) = handover {
            handover.is_under_way = false;
            let by = handover.to.clone();
            let sent = std::mem::take(&mut handover.sent);
            for (key, outcome) in sent.iter().zip(&outcomes) {
                self.own_taken(now, key, &by, outcome.refusal);
            }
        }
        // Newer records of the other node replace those stored here.
        let mut changed = Vec::new();
        for newer in outcomes.into_iter().filter_map(|outcome| outcome.newer) {
            self.store_one(now, newer, &mut changed);
        }
        if !changed.is_empty() {
            self.tell_watchers(now, &changed, Then::Nothing, out);
        }
        if is_current {
            self.hand_over_next(now, to, out);
        }
    }

    /// Schedules another attempt, since the last batch was not answered.
    pub(super) fn handover_failed(&mut self, now: Now, to: &NodeId, number: u64) {
        let Some(handover) = self.handovers.get_mut(to).filter(|handover| handover.number == number) else {
            return;
        };
        handover.failures += 1;
        if handover.failures > RETRIES_MAX {
            self.end_handover(to);
            return;
        }
        handover.is_under_way = false;
        handover.keys.clear();
        (handover.own, handover.rest) = (Some(Unbounded), Some(Unbounded));
        self.timers.set(Timer::HandOver(*to), now.at + RETRY_AFTER);
    }

    /// Sends the next batch, unless the last one is not answered yet.
    pub(super) fn hand_over_next(&mut self, now: Now, to: &NodeId, out: &mut Vec<Effect>) {
        if self.handovers.get(to).is_none_or(|handover| handover.is_under_way) {
            return;
        }
        let mut batch = self.next_own(to);
        if batch.is_empty() {
            self.look_for_more(to);
            batch = self.next_held(to);
        }
        let Some(handover) = self.handovers.get_mut(to) else { return };
        if !batch.is_empty() {
            handover.is_under_way = true;
            let to = handover.to.clone();
            let purpose = Purpose::Handover(handover.number);
            self.send(now, to, Request::Store(batch), purpose, self.config.request_timeout, out);
        } else if handover.rest.is_some() {
            self.timers.set(Timer::HandOver(*to), now.at + PAUSE);
        } else {
            self.end_handover(to);
        }
    }

    /// The next of this node's own records that a new node lacks.
    fn next_own(&mut self, to: &NodeId) -> Vec<wire::Signed> {
        let Some(handover) = self.handovers.get(to) else { return Vec::new() };
        let records = handover.own.map(|from| self.own_for(&handover.to, from)).unwrap_or_default();
        let sent: Vec<Key> = records.iter().map(|record| record.body().key).collect();
        if let Some(handover) = self.handovers.get_mut(to) {
            handover.own = sent.last().copied().map(Excluded);
            handover.sent = sent;
        }
        records.iter().map(|record| record.envelope().clone()).collect()
    }

    /// The next records stored for others, at the keys found.
    fn next_held(&mut self, to: &NodeId) -> Vec<wire::Signed> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        let Some(handover) = self.handovers.get_mut(to) else { return batch };
        'keys: while let Some((key, after)) = handover.keys.front_mut() {
            // The new node does not know which nodes died before it came, and would show their records.
            for record in self.store.shown_at(key) {
                let announcer = record.body().announcer.id;
                let has_it = announcer == *to && !record.body().lasting;
                if has_it || after.is_some_and(|after| announcer <= after) {
                    continue;
                }
                bytes += record.wire_len() + 4;
                if batch.len() >= BATCH_RECORDS_MAX || bytes > RECORDS_BYTES_MAX {
                    break 'keys;
                }
                *after = Some(announcer);
                batch.push(record.envelope().clone());
            }
            handover.keys.pop_front();
        }
        batch
    }

    /// Searches further keys, closest to this node first, once the records of all found ones were sent.
    fn look_for_more(&mut self, to: &NodeId) {
        let Some(handover) = self.handovers.get(to).filter(|handover| handover.keys.is_empty()) else {
            return;
        };
        let Some(rest) = handover.rest else { return };
        let next: Vec<(Distance, Key)> = self.store.keys_from(rest).take(KEYS_AT_A_TIME).collect();
        let rest = next.last().filter(|_| next.len() == KEYS_AT_A_TIME).map(|(last, _)| Excluded(*last));
        let belongs = |(_, key): &(Distance, Key)| self.hands_over(key, &handover.to);
        let keys = next.into_iter().filter(belongs).map(|(_, key)| (key, None)).collect();
        if let Some(handover) = self.handovers.get_mut(to) {
            (handover.keys, handover.rest) = (keys, rest);
        }
    }

    /// Whether the new node is among the k closest to `key`, and this node among the few that give it the records.
    fn hands_over(&self, key: &Key, contact: &Contact) -> bool {
        let newcomer = key.distance(&contact.id.into());
        let own = key.distance(&self.local.id.into());
        // The table does not count the new node if its last request failed.
        let closer = self.table.closer_than(key, &own).saturating_sub(usize::from(newcomer < own));
        self.table.closer_than(key, &newcomer) + usize::from(own < newcomer) < self.config.k
            && closer < RANK_MAX
    }

    /// Schedules the care for a lasting record that was just stored.
    pub(super) fn will_tend(&mut self, now: Now, key: Key) {
        let pause = self.jitter(self.config.republish_interval * 2);
        self.timers.set_by(Timer::Tend(key), now.at + pause);
    }

    /// Sends lasting records to the other holders again if no other node has done so recently.
    pub(super) fn tend(&mut self, now: Now, key: Key, out: &mut Vec<Effect>) {
        // If there is little room, or nobody relies on them, records that their announcer has not renewed for days are dropped.
        self.store.drop_abandoned(&key, now.unix, self.keeps_abandoned);
        let patience = self.config.republish_interval * 5 / 4;
        let since = Timestamp::from_start(now.at.since_start().saturating_sub(patience));
        let Some(is_neglected) = self.store.tend(&key, since, now.at) else { return };
        self.will_tend(now, key);
        if is_neglected {
            for contact in self.table.closest(&key, self.config.k, false) {
                self.hand_over(now, &contact, key, out);
            }
        }
    }

    /// Notes the current time. If this node was suspended for longer than others remember withdrawals, it cannot know
    /// whether the records that it keeps for nodes that are gone are still valid, and drops them.
    pub(super) fn note_time(&mut self, unix: UnixMillis) {
        let slept = Duration::from_millis(unix.0.saturating_sub(self.last_active.0));
        self.last_active = unix;
        if slept >= WITHDRAWN_TTL {
            self.store.drop_kept();
        }
    }
}

//! Hands records over to new nodes, and re-replicates persistent records whose announcer is gone.
//!
//! A handover starts when a node is added, a holder restarts, or a persistent record has not been republished
//! in time. This node's own records are sent first, followed by those held for other nodes, one batch at a
//! time.
//!
//! Announcers republish their records regularly. If the announcer of a persistent record is gone, the first
//! holder to notice republishes the record instead. The other holders then see it as recently republished, so
//! only one holder does this per interval.

use std::collections::VecDeque;
use std::ops::Bound::{self, Excluded, Unbounded};
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Contact, Distance, Key, NodeId, Timestamp, UnixMillis, wire};

use super::super::message::{BATCH_RECORDS_MAX, RECORDS_BYTES_MAX, Request, StoreOutcome};
use super::super::record::{SignedRecord, WITHDRAWN_TTL};
use super::serving::AfterPush;
use super::{Effect, Node, Now, Purpose, Timer};

/// A holder hands over a record only if it knows fewer than this many nodes that are closer to the key. The
/// closest nodes have the best view of the key's neighbourhood, and three senders are enough.
const RANK_MAX: usize = 3;

/// Maximum number of keys scanned per handover step.
const KEYS_AT_A_TIME: usize = 1_024;

/// Delay before the next step of a handover if the previous step found nothing to send.
const PAUSE: Duration = Duration::from_millis(20);

/// Delay before a handover starts. Nodes often join in groups, and waiting gives a better view of which node
/// should hold which records. If too many handovers are running, the handover is delayed again.
const NEWCOMER_DELAY: Duration = Duration::from_millis(250);

/// Maximum number of concurrent handovers.
const HANDOVERS_MAX: usize = 64;

/// Number of retries of a failed handover, and the delay before each.
const RETRIES_MAX: u32 = 3;
const RETRY_AFTER: Duration = Duration::from_secs(3);

/// Progress of transferring records to one node.
#[derive(Debug)]
pub(super) struct Handover {
    to: Contact,
    /// Identifier of this handover, used to ignore responses to earlier handovers to the same node.
    number: u64,
    /// Cursor into this node's own records. `None` once the scan is complete.
    own: Option<Bound<Key>>,
    /// The keys of the last batch.
    sent: Vec<Key>,
    /// Whether the last batch is awaiting its response.
    is_in_flight: bool,
    /// Keys left to send, each with the announcer of the last record already sent under that key.
    keys: VecDeque<(Key, Option<NodeId>)>,
    /// Cursor into the store's keys. `None` once the scan is complete.
    rest: Option<Bound<Distance>>,
    failures: u32,
}

impl Node {
    /// Schedules a handover to a new node. The handover covers this node's own records, and stored records if
    /// this node is among the closest to their key.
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

    /// Schedules a handover of only those of this node's own records that `contact` lacks.
    pub(super) fn hand_over_own(&mut self, now: Now, contact: &Contact) {
        if let Some(handover) = self.handover(contact) {
            handover.own = Some(Unbounded);
        }
        self.timers.set_by(Timer::HandOver(contact.id), now.at + NEWCOMER_DELAY);
    }

    /// Passes the records of legacy members on to the servers. Such a member does not know that this node is a
    /// client, and may have stored them at clients only.
    pub(super) fn forward_legacy(&mut self, now: Now, records: &[Arc<SignedRecord>], out: &mut Vec<Effect>) {
        for body in records.iter().map(|record| record.body()) {
            if self.roles.is_legacy(&body.announcer.id) {
                let servers: Vec<Contact> = self.roles.servers().cloned().collect();
                for server in &servers {
                    self.hand_over(now, server, body.key, out);
                }
            }
        }
    }

    /// Sends the next batch, or retries a handover that was deferred by the concurrency limit.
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

    /// Starts a handover from the beginning, for a node that restarted or whose handover was deferred.
    pub(super) fn hand_over_again(&mut self, now: Now, id: &NodeId) {
        self.handovers.remove(id);
        if let Some(contact) = self.table.get(id).map(|known| known.contact.clone()) {
            self.hand_over_to(now, &contact);
        }
    }

    /// Queues the records under `key` for transfer to a node.
    fn hand_over(&mut self, now: Now, to: &Contact, key: Key, out: &mut Vec<Effect>) {
        let is_new = !self.handovers.contains_key(&to.id);
        if let Some(handover) = self.handover(to) {
            handover.keys.push_back((key, None));
            // An existing handover picks up the key with its next batch.
            if is_new {
                self.hand_over_next(now, &to.id, out);
            }
        }
    }

    /// Returns the handover for a node, creating one unless the concurrency limit has been reached.
    fn handover(&mut self, to: &Contact) -> Option<&mut Handover> {
        if !self.handovers.contains_key(&to.id) {
            if self.handovers.len() >= HANDOVERS_MAX {
                return None;
            }
            let to = to.clone();
            let number = self.number();
            let handover = Handover {
                to,
                number,
                own: None,
                sent: Vec::new(),
                is_in_flight: false,
                keys: VecDeque::new(),
                rest: None,
                failures: 0,
            };
            self.handovers.insert(handover.to.id, handover);
        }
        self.handovers.get_mut(&to.id)
    }

    /// Handles the response to the last batch of a handover.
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
            handover.is_in_flight = false;
            let by = handover.to.clone();
            let sent = std::mem::take(&mut handover.sent);
            for (key, outcome) in sent.iter().zip(&outcomes) {
                self.on_own_record_stored(now, key, &by, outcome.refusal);
            }
        }
        // Store any newer records that the peer returned.
        let mut changed = Vec::new();
        for newer in outcomes.into_iter().filter_map(|outcome| outcome.newer) {
            self.store_one(now, newer, &mut changed);
        }
        if !changed.is_empty() {
            self.notify_watchers(now, &changed, AfterPush::Nothing, out);
        }
        if is_current {
            self.hand_over_next(now, to, out);
        }
    }

    /// Schedules a retry after a batch failed, or gives up after [`RETRIES_MAX`] retries.
    pub(super) fn handover_failed(&mut self, now: Now, to: &NodeId, number: u64) {
        let Some(handover) = self.handovers.get_mut(to).filter(|handover| handover.number == number) else {
            return;
        };
        handover.failures += 1;
        if handover.failures > RETRIES_MAX {
            self.end_handover(to);
            return;
        }
        handover.is_in_flight = false;
        handover.keys.clear();
        handover.own = Some(Unbounded);
        handover.rest = Some(Unbounded);
        self.timers.set(Timer::HandOver(*to), now.at + RETRY_AFTER);
    }

    /// Sends the next batch unless one is in flight.
    pub(super) fn hand_over_next(&mut self, now: Now, to: &NodeId, out: &mut Vec<Effect>) {
        if self.handovers.get(to).is_none_or(|handover| handover.is_in_flight) {
            return;
        }
        let mut batch = self.next_own(to);
        if batch.is_empty() {
            self.look_for_more(to);
            batch = self.next_held(to);
        }
        let Some(handover) = self.handovers.get_mut(to) else { return };
        if !batch.is_empty() {
            handover.is_in_flight = true;
            let to = handover.to.clone();
            let purpose = Purpose::Handover(handover.number);
            self.send(now, to, Request::Store(batch), purpose, self.config.request_timeout, out);
        } else if handover.rest.is_some() {
            self.timers.set(Timer::HandOver(*to), now.at + PAUSE);
        } else {
            self.end_handover(to);
        }
    }

    /// Returns the next batch of this node's own records that the new node lacks.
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

    /// Returns the next batch of records held for other nodes.
    fn next_held(&mut self, to: &NodeId) -> Vec<wire::Signed> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        let Some(handover) = self.handovers.get_mut(to) else { return batch };
        'keys: while let Some((key, after)) = handover.keys.front_mut() {
            // Skip hidden records, because the new node does not know that their announcers died.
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

    /// Refills a handover's queue, if it is empty, with the next stored keys that the new node should hold,
    /// closest first.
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
            handover.keys = keys;
            handover.rest = rest;
        }
    }

    /// Returns whether `contact` is among the k nodes closest to `key` and this node is one of those
    /// responsible for the handover.
    fn hands_over(&self, key: &Key, contact: &Contact) -> bool {
        let newcomer = key.distance(&contact.id.into());
        let own = key.distance(&self.local.id.into());
        // Do not count the new node. The subtraction saturates because `closer_than` already omits the new
        // node if its last request failed.
        let closer = self.table.closer_than(key, &own).saturating_sub(usize::from(newcomer < own));
        self.table.closer_than(key, &newcomer) + usize::from(own < newcomer) < self.config.k
            && closer < RANK_MAX
    }

    /// Schedules the next replication check for the persistent records under `key`.
    pub(super) fn schedule_replication(&mut self, now: Now, key: Key) {
        let pause = self.jitter(self.config.republish_interval * 2);
        self.timers.set_by(Timer::Replicate(key), now.at + pause);
    }

    /// Sends the records under `key` to the other holders if a persistent one has not been republished
    /// recently.
    pub(super) fn replicate(&mut self, now: Now, key: Key, out: &mut Vec<Effect>) {
        // Drop persistent records past their TTL if space is short or retention is disabled.
        self.store.drop_abandoned(&key, now.unix, self.keeps_abandoned);
        let stale_after = self.config.republish_interval * 5 / 4;
        let since = Timestamp::from_start(now.at.since_start().saturating_sub(stale_after));
        let Some(is_neglected) = self.store.replicate(&key, since, now.at) else { return };
        self.schedule_replication(now, key);
        if is_neglected {
            for contact in self.table.closest(&key, self.config.k, false) {
                self.hand_over(now, &contact, key, out);
            }
        }
    }

    /// Records the current time. If this node was suspended for longer than withdrawals are retained, it
    /// drops the persistent records that it holds, because it may have missed their withdrawal.
    pub(super) fn note_time(&mut self, unix: UnixMillis) {
        let slept = Duration::from_millis(unix.0.saturating_sub(self.last_active.0));
        self.last_active = unix;
        if slept >= WITHDRAWN_TTL {
            self.store.drop_persistent();
        }
    }
}

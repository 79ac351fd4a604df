//! Hands records over to new nodes, and re-replicates persistent records whose announcer is gone.
//!
//! A handover starts when a node is added, a holder restarts, or a persistent record has not been republished
//! in time. This node's own records are sent first, followed by those held for other nodes, one batch at a
//! time.
//!
//! Announcers republish their records regularly. If the announcer of a persistent record is gone, the first
//! holder to notice republishes the record instead. The other holders then see it as recently republished, so
//! only one holder does this per interval.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Contact, Distance, Key, NodeId, wire};

use super::super::message::{BATCH_RECORDS_MAX, RECORDS_BYTES_MAX, Request, StoreOutcome};
use super::super::record::SignedRecord;
use super::context::{Context, Purpose, Timer};
use super::holder::LocalRecords;
use super::own_records::OwnRecords;
use super::{Effect, Now};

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

#[derive(Debug, Default)]
pub(super) struct Handovers {
    running: BTreeMap<NodeId, Handover>,
}

/// Progress of transferring records to one node.
#[derive(Debug)]
struct Handover {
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

impl Handovers {
    /// Schedules a handover to a new node. The handover covers this node's own records, and stored records if
    /// this node is among the closest to their key.
    pub(super) fn schedule(
        &mut self,
        cx: &mut Context,
        local: LocalRecords<'_>,
        now: Now,
        contact: &Contact,
    ) {
        if local.own.iter().len() == 0 && local.held.is_empty() {
            return;
        }
        if let Some(handover) = self.get_or_start(cx, contact) {
            handover.own = Some(Unbounded);
            handover.rest = Some(Unbounded);
        }
        cx.timers.set_by(Timer::HandOver(contact.id), now.at + NEWCOMER_DELAY);
    }

    /// Schedules a handover of only those of this node's own records that `contact` lacks.
    pub(super) fn schedule_own(&mut self, cx: &mut Context, now: Now, contact: &Contact) {
        if let Some(handover) = self.get_or_start(cx, contact) {
            handover.own = Some(Unbounded);
        }
        cx.timers.set_by(Timer::HandOver(contact.id), now.at + NEWCOMER_DELAY);
    }

    /// Starts a handover from the beginning, for a node that restarted or whose handover was deferred.
    pub(super) fn restart(&mut self, cx: &mut Context, local: LocalRecords<'_>, now: Now, id: &NodeId) {
        self.running.remove(id);
        if let Some(contact) = cx.table.get(id).map(|known| known.contact.clone()) {
            self.schedule(cx, local, now, &contact);
        }
    }

    /// Queues the records under `key` for transfer to a node.
    pub(super) fn send_key(
        &mut self,
        cx: &mut Context,
        local: LocalRecords<'_>,
        now: Now,
        to: &Contact,
        key: Key,
        out: &mut Vec<Effect>,
    ) {
        let is_new = !self.running.contains_key(&to.id);
        if let Some(handover) = self.get_or_start(cx, to) {
            handover.keys.push_back((key, None));
            // An existing handover picks up the key with its next batch.
            if is_new {
                self.send_next(cx, local, now, &to.id, out);
            }
        }
    }

    /// Passes the records of legacy members on to the servers. Such a member does not know that this node is a
    /// client, and may have stored them at clients only.
    pub(super) fn forward_legacy(
        &mut self,
        cx: &mut Context,
        local: LocalRecords<'_>,
        now: Now,
        records: &[Arc<SignedRecord>],
        out: &mut Vec<Effect>,
    ) {
        for body in records.iter().map(|record| record.body()) {
            if cx.roles.is_legacy(&body.announcer.id) {
                let servers: Vec<Contact> = cx.roles.servers().cloned().collect();
                for server in &servers {
                    self.send_key(cx, local, now, server, body.key, out);
                }
            }
        }
    }

    /// Sends the next batch, or retries a handover that was deferred by the concurrency limit.
    pub(super) fn on_timeout(
        &mut self,
        cx: &mut Context,
        local: LocalRecords<'_>,
        now: Now,
        to: &NodeId,
        out: &mut Vec<Effect>,
    ) {
        if self.running.contains_key(to) {
            self.send_next(cx, local, now, to, out);
        } else {
            self.restart(cx, local, now, to);
        }
    }

    /// Handles the response to a batch, and returns whether its handover is still running.
    pub(super) fn on_batch_stored(
        &mut self,
        cx: &mut Context,
        own: &mut OwnRecords,
        now: Now,
        to: &NodeId,
        number: u64,
        outcomes: &[StoreOutcome],
    ) -> bool {
        let Some(handover) = self.running.get_mut(to).filter(|handover| handover.number == number) else {
            return false;
        };
        handover.is_in_flight = false;
        for (key, outcome) in std::mem::take(&mut handover.sent).iter().zip(outcomes) {
            own.on_handed_over(cx, now, key, &handover.to, outcome.refusal);
        }
        true
    }

    /// Schedules a retry after a batch failed, or gives up after [`RETRIES_MAX`] retries.
    pub(super) fn on_failure(&mut self, cx: &mut Context, now: Now, to: &NodeId, number: u64) {
        let Some(handover) = self.running.get_mut(to).filter(|handover| handover.number == number) else {
            return;
        };
        handover.failures += 1;
        if handover.failures > RETRIES_MAX {
            self.end(cx, to);
            return;
        }
        handover.is_in_flight = false;
        handover.keys.clear();
        handover.own = Some(Unbounded);
        handover.rest = Some(Unbounded);
        cx.timers.set(Timer::HandOver(*to), now.at + RETRY_AFTER);
    }

    /// Sends the next batch unless one is in flight.
    pub(super) fn send_next(
        &mut self,
        cx: &mut Context,
        local: LocalRecords<'_>,
        now: Now,
        to: &NodeId,
        out: &mut Vec<Effect>,
    ) {
        if self.running.get(to).is_none_or(|handover| handover.is_in_flight) {
            return;
        }
        let mut batch = self.next_own(cx, local, to);
        if batch.is_empty() {
            self.look_for_more(cx, local, to);
            batch = self.next_held(local, to);
        }
        let Some(handover) = self.running.get_mut(to) else { return };
        if !batch.is_empty() {
            handover.is_in_flight = true;
            let to = handover.to.clone();
            let purpose = Purpose::Handover(handover.number);
            cx.send(now, to, Request::Store(batch), purpose, cx.config.request_timeout, out);
        } else if handover.rest.is_some() {
            cx.timers.set(Timer::HandOver(*to), now.at + PAUSE);
        } else {
            self.end(cx, to);
        }
    }

    /// Returns the handover for a node, creating one unless the concurrency limit has been reached.
    fn get_or_start(&mut self, cx: &mut Context, to: &Contact) -> Option<&mut Handover> {
        if !self.running.contains_key(&to.id) {
            if self.running.len() >= HANDOVERS_MAX {
                return None;
            }
            let to = to.clone();
            let number = cx.number();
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
            self.running.insert(handover.to.id, handover);
        }
        self.running.get_mut(&to.id)
    }

    fn end(&mut self, cx: &mut Context, to: &NodeId) {
        self.running.remove(to);
        cx.timers.cancel(Timer::HandOver(*to));
    }

    /// Returns the next batch of this node's own records that the new node lacks.
    fn next_own(&mut self, cx: &Context, local: LocalRecords<'_>, to: &NodeId) -> Vec<wire::Signed> {
        let Some(handover) = self.running.get(to) else { return Vec::new() };
        let records =
            handover.own.map(|from| local.own.missing_at(cx, &handover.to, from)).unwrap_or_default();
        let sent: Vec<Key> = records.iter().map(|record| record.body().key).collect();
        if let Some(handover) = self.running.get_mut(to) {
            handover.own = sent.last().copied().map(Excluded);
            handover.sent = sent;
        }
        records.iter().map(|record| record.envelope().clone()).collect()
    }

    /// Returns the next batch of records held for other nodes.
    fn next_held(&mut self, local: LocalRecords<'_>, to: &NodeId) -> Vec<wire::Signed> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        let Some(handover) = self.running.get_mut(to) else { return batch };
        'keys: while let Some((key, after)) = handover.keys.front_mut() {
            // Skip hidden records, because the new node does not know that their announcers died.
            for record in local.held.shown_at(key) {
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
    fn look_for_more(&mut self, cx: &Context, local: LocalRecords<'_>, to: &NodeId) {
        let Some(handover) = self.running.get(to).filter(|handover| handover.keys.is_empty()) else {
            return;
        };
        let Some(rest) = handover.rest else { return };
        let next: Vec<(Distance, Key)> = local.held.keys_from(rest).take(KEYS_AT_A_TIME).collect();
        let rest = next.last().filter(|_| next.len() == KEYS_AT_A_TIME).map(|(last, _)| Excluded(*last));
        let belongs = |(_, key): &(Distance, Key)| hands_over(cx, key, &handover.to);
        let keys = next.into_iter().filter(belongs).map(|(_, key)| (key, None)).collect();
        if let Some(handover) = self.running.get_mut(to) {
            handover.keys = keys;
            handover.rest = rest;
        }
    }

    pub(super) fn remove(&mut self, to: &NodeId) {
        self.running.remove(to);
    }
}

/// Returns whether `contact` is among the k nodes closest to `key` and this node is one of those
/// responsible for the handover.
fn hands_over(cx: &Context, key: &Key, contact: &Contact) -> bool {
    let newcomer = key.distance(&contact.id.into());
    let own = key.distance(&cx.local.id.into());
    // Do not count the new node. The subtraction saturates because `closer_than` already omits the new
    // node if its last request failed.
    let closer = cx.table.closer_than(key, &own).saturating_sub(usize::from(newcomer < own));
    cx.table.closer_than(key, &newcomer) + usize::from(own < newcomer) < cx.config.k && closer < RANK_MAX
}

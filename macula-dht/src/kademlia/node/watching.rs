//! This node's own watches: looked up once, updated by the holders' pushes, and looked up again regularly.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Contact, Distance, Key, NodeId, Timestamp};

use super::super::lookup::{Goal, Outcome};
use super::super::record::SignedRecord;
use super::announcing::{is_wanted, reach};
use super::finding::{LookupPurpose, PATHS_MAX, merge, to_found, unreachable};
use super::serving::may_announce;
use super::{Effect, Node, Now, Timer};
use crate::Found;

/// New nodes often arrive together: the delay before watches are registered at them.
const REWATCH_DELAY: Duration = Duration::from_millis(100);

/// Shortest time between two lookups of a key, however many new nodes arrive.
const REWATCH_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// Most watches looked up again each second. With more watches, each is looked up less often.
const RENEWALS_PER_SECOND: u64 = 100;

/// The pause between two such lookups when many are needed because a node came or went.
const RENEWAL_PACE: Duration = Duration::from_millis(1_000 / RENEWALS_PER_SECOND);

/// The longest factor by which the interval grows. Holders keep a watch for ten minutes, which is ten times the usual
/// interval.
const STRETCH_MAX: u32 = 10;

/// The pause before the first retry of a failed lookup; it doubles with each failure.
const RETRY_INTERVAL_MIN: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct WatchedKey {
    /// The newest record of each announcer, including withdrawals.
    records: BTreeMap<NodeId, Arc<SignedRecord>>,
    /// Announcers of these that are gone, with the sequence number at that time: holders that do not know it yet still
    /// send these records.
    lost: BTreeMap<NodeId, u64>,
    /// Announcers whose records were pushed since the current lookup began: its answers may be older.
    pushed: BTreeSet<NodeId>,
    /// The estimated number of records that the last lookup did not return.
    unseen: usize,
    holders: BTreeMap<NodeId, Contact>,
    /// The distance of the farthest holder from the key; `None` while there are fewer holders than wanted.
    reach: Option<Distance>,
    is_looking: bool,
    /// Whether holders came or went during the current lookup.
    is_due_again: bool,
    /// Whether a node was too slow for the last lookup.
    is_partial: bool,
    is_ready: bool,
    failures: u32,
    /// When the last lookup ended.
    looked_up: Option<Timestamp>,
}

impl Node {
    /// Watches `key`: looks it up and reports changes in [`Effect::Watched`], until [`unwatch`](Self::unwatch). If it
    /// is watched already, reports the last answer again, unless that is from a time when this node knew no others.
    pub fn watch(&mut self, now: Now, key: Key, out: &mut Vec<Effect>) {
        let watched = self.watched.entry(key).or_default();
        if watched.is_ready && watched.looked_up.is_some() {
            self.show(now, &key, out);
        } else {
            self.look_up_watched(now, key, out);
        }
    }

    /// Ends the watch of `key`. The holders learn of it with their next push, or when the watch expires.
    pub fn unwatch(&mut self, key: &Key) {
        self.watched.remove(key);
        self.timers.cancel(Timer::Renew(*key));
    }

    /// The number of watched keys.
    pub fn watch_count(&self) -> usize {
        self.watched.len()
    }

    /// Forgets nodes that are gone and whose records no watch hides any more.
    pub(super) fn tidy_hidden(&mut self) {
        if !self.hidden.is_empty() {
            self.hidden = self.watched.values().flat_map(|watched| watched.lost.keys().copied()).collect();
        }
    }

    /// The factor by which the lookup interval grows because there are many watches. Holders are asked to keep a watch
    /// for as much longer. Changes that holders fail to push are noticed later.
    fn stretch(&self) -> u32 {
        let usual = RENEWALS_PER_SECOND * self.config.cache_ttl.as_secs().max(1);
        u32::try_from(self.watched.len() as u64 / usual).unwrap_or(u32::MAX).clamp(1, STRETCH_MAX)
    }

    pub(super) fn renew(&mut self, now: Now, key: Key, out: &mut Vec<Effect>) {
        if self.is_busy() && self.watched.get(&key).is_some_and(|watched| watched.is_ready) {
            self.backlog.insert(Timer::Renew(key));
            return;
        }
        self.look_up_watched(now, key, out);
    }

    /// Schedules that watches which belong at a new node are registered there.
    pub(super) fn rewatch_at(&mut self, now: Now, contact: &Contact) {
        self.rewatch(now, |key, watched| is_wanted(key, contact, &watched.holders, watched.reach));
    }

    pub(super) fn rewatch_without(&mut self, now: Now, id: &NodeId) {
        self.rewatch(now, |_, watched| {
            let had = watched.holders.remove(id).is_some();
            watched.reach = watched.reach.filter(|_| !had);
            // A lookup that nobody answered may have waited for this node.
            had || watched.failures > 0
        });
    }

    /// Schedules lookups of the watches that this concerns, one after the other.
    fn rewatch(&mut self, now: Now, mut concerns: impl FnMut(&Key, &mut WatchedKey) -> bool) {
        let mut wait = Duration::ZERO;
        for (key, watched) in &mut self.watched {
            if concerns(key, watched) {
                watched.is_due_again = watched.is_looking;
                self.timers.set_by(Timer::Renew(*key), watched.next_lookup(now) + wait);
                wait += RENEWAL_PACE;
            }
        }
    }

    /// Hides the records of a node that is gone, whatever holders send, until it announces them again.
    pub(super) fn hide_watched(&mut self, announcer: &NodeId, now: Now, out: &mut Vec<Effect>) {
        let hidden = &mut self.hidden;
        let changed = change(&mut self.watched, |watched| {
            let Some(record) = watched.records.get(announcer) else { return false };
            watched.lost.insert(*announcer, record.body().sequence);
            hidden.insert(*announcer);
            true
        });
        changed.iter().for_each(|key| self.show(now, key, out));
    }

    /// Hides the records from earlier runs of a node.
    pub(super) fn forget_watched(&mut self, announcer: &NodeId, now: Now, out: &mut Vec<Effect>) {
        let changed = change(&mut self.watched, |watched| {
            let is_past = |record: &Arc<SignedRecord>| self.lives.is_past(record.body());
            watched.records.get(announcer).is_some_and(is_past) && watched.records.remove(announcer).is_some()
        });
        changed.iter().for_each(|key| self.show(now, key, out));
    }

    /// Hides the records of nodes that may not announce them any more.
    pub(super) fn forget_forbidden(&mut self, now: Now, out: &mut Vec<Effect>) {
        let gate = &*self.gate;
        let changed = change(&mut self.watched, |watched| {
            let before = watched.records.len();
            watched.records.retain(|_, record| may_announce(gate, record.body()));
            watched.records.len() < before
        });
        changed.iter().for_each(|key| self.show(now, key, out));
    }

    /// Shows the records of a node that has returned. This is called for every contact that is heard from, and mostly
    /// finds nothing to do.
    pub(super) fn show_watched(&mut self, announcer: &NodeId, now: Now, out: &mut Vec<Effect>) {
        if !self.hidden.remove(announcer) {
            return;
        }
        let changed = change(&mut self.watched, |watched| watched.lost.remove(announcer).is_some());
        changed.iter().for_each(|key| self.show(now, key, out));
    }

    /// Applies a changed record to this node's watch of its key. Users see it when this has returned and the effects
    /// are performed. Returns whether the key is watched.
    pub(super) fn apply_to_watch(
        &mut self,
        now: Now,
        record: &Arc<SignedRecord>,
        out: &mut Vec<Effect>,
    ) -> bool {
        let key = record.body().key;
        let announcer = record.body().announcer.id;
        let records_max = 2 * self.config.quotas.per_key;
        let Some(watched) = self.watched.get_mut(&key) else { return false };
        let held = watched.records.get(&announcer);
        let is_news = held.is_none_or(|held| held.body().sequence < record.body().sequence);
        let has_room = held.is_some() || watched.records.len() < records_max;
        if is_news && has_room {
            watched.records.insert(announcer, record.clone());
            watched.pushed.insert(announcer);
            if watched.is_ready {
                self.show(now, &key, out);
            }
        }
        true
    }

    /// The record that a watch shows, or its withdrawal.
    pub(super) fn record_watched(&self, key: &Key, announcer: &NodeId) -> Option<&Arc<SignedRecord>> {
        self.watched.get(key)?.records.get(announcer)
    }

    pub(super) fn watch_found(&mut self, now: Now, key: Key, outcome: Outcome, out: &mut Vec<Effect>) {
        let wanted = self.config.watch_holders;
        let local = self.local_records(&key);
        let cache_ttl = self.config.cache_ttl;
        // If no holder pushes changes, they must be looked up at the usual interval.
        let stretch = if outcome.watching > 0 { self.stretch() } else { 1 };
        let pause = self.jitter(cache_ttl * stretch);
        let Some(watched) = self.watched.get_mut(&key) else { return };
        watched.is_looking = false;
        watched.looked_up = Some(now.at);
        // A node that was too slow may know more records, so the key is looked up again. If it is too slow again, that
        // is ignored.
        let is_partial = !outcome.silent.is_empty();
        let was_partial = std::mem::replace(&mut watched.is_partial, is_partial);
        let again = std::mem::take(&mut watched.is_due_again) || (is_partial && !was_partial);
        if outcome.answered == 0 {
            watched.failures += 1;
            let retry = RETRY_INTERVAL_MIN * (1 << watched.failures.min(10));
            self.timers.set(Timer::Renew(key), now.at + retry.min(cache_ttl));
            self.show_failure(now, key, &outcome, out);
            return;
        }
        watched.failures = 0;
        watched.is_ready = true;
        watched.unseen = outcome.unseen;
        // Records that the holders did not return are gone, except those pushed during the lookup.
        let pushed = std::mem::take(&mut watched.pushed);
        watched.records.retain(|announcer, _| pushed.contains(announcer));
        merge(&mut watched.records, outcome.records);
        merge(&mut watched.records, local);
        watched.lost.retain(|announcer, _| watched.records.contains_key(announcer));
        watched.holders = outcome.closest.into_iter().map(|contact| (contact.id, contact)).collect();
        watched.reach = reach(&key, &watched.holders, wanted);
        let at = if again { watched.next_lookup(now) } else { now.at + pause };
        self.timers.set(Timer::Renew(key), at);
        self.show(now, &key, out);
    }

    fn look_up_watched(&mut self, now: Now, key: Key, out: &mut Vec<Effect>) {
        let local = self.local_records(&key);
        let is_alone = self.table.is_empty();
        let Some(watched) = self.watched.get_mut(&key) else { return };
        if watched.is_looking {
            return;
        }
        if is_alone {
            // The lookup follows once there is a contact. Until then, this node's own records are all there is.
            merge(&mut watched.records, local);
            watched.is_ready = true;
            self.show(now, &key, out);
            return;
        }
        watched.is_looking = true;
        watched.pushed.clear();
        let hints = watched.holders.values().cloned().collect();
        let goal = Goal {
            records: true,
            watch: Some(self.config.watch_lapse * self.stretch()),
            paths: self.config.paths.clamp(1, PATHS_MAX),
            ..self.goal(now, key, self.config.watch_holders.max(1))
        };
        let background = self.watched.get(&key).is_some_and(|watched| watched.is_ready);
        self.start(now, goal, hints, LookupPurpose::Watch { key, background }, out);
    }

    fn show(&mut self, now: Now, key: &Key, out: &mut Vec<Effect>) {
        if let Some(watched) = self.watched.get(key) {
            let found = watched.found(now);
            out.push(Effect::Watched { key: *key, found: Ok(found) });
        }
    }

    /// Keeps the last answer, without expired records. If there is none, this node's own records are better than
    /// nothing.
    fn show_failure(&mut self, now: Now, key: Key, outcome: &Outcome, out: &mut Vec<Effect>) {
        let local = self.local_records(&key);
        let Some(watched) = self.watched.get_mut(&key) else { return };
        merge(&mut watched.records, local);
        if watched.is_ready || !watched.found(now).records.is_empty() {
            watched.is_ready = true;
            self.show(now, &key, out);
        } else {
            out.push(Effect::Watched { key, found: Err(unreachable(outcome)) });
        }
    }
}

#[cfg(test)]
std::thread_local! {
    /// The number of watches checked because a node came or went.
    pub(in super::super) static LOOKED_THROUGH: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// Calls `change` for watches; returns the keys of those that changed and must be shown again.
fn change(
    watches: &mut BTreeMap<Key, WatchedKey>,
    mut change: impl FnMut(&mut WatchedKey) -> bool,
) -> Vec<Key> {
    #[cfg(test)]
    LOOKED_THROUGH.set(LOOKED_THROUGH.get() + watches.len());
    let changed =
        watches.iter_mut().filter_map(|(key, watched)| (change(watched) && watched.is_ready).then_some(*key));
    changed.collect()
}

impl WatchedKey {
    /// The answer as users see it.
    fn found(&self, now: Now) -> Found {
        let is_there = |record: &&Arc<SignedRecord>| {
            let body = record.body();
            let lost = self.lost.get(&body.announcer.id);
            body.lasting || lost.is_none_or(|sequence| body.sequence > *sequence)
        };
        to_found(self.records.values().filter(is_there), now.unix, self.unseen)
    }

    /// The earliest time for a lookup because nodes came or went.
    fn next_lookup(&self, now: Now) -> Timestamp {
        let soon = now.at + REWATCH_DELAY;
        self.looked_up.map_or(soon, |at| soon.max(at + REWATCH_INTERVAL_MIN))
    }
}

//! This node's watches. Each starts with a lookup, receives pushes from the holders, and is renewed
//! periodically.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Backoff, Contact, Key, NodeId, Timestamp, wire};

use super::super::lookup::{LookupParams, Outcome};
use super::super::record::SignedRecord;
use super::super::watch_holders::WatchHolders;
use super::super::watchers::LAPSE_MAX;
use super::context::{Context, PATHS_MAX, Timer, may_announce};
use super::fallback::{Connections, Fallback};
use super::results::{merge, to_found, unreachable};
use super::{Effect, Now, ReplyTo};
use crate::Found;
use crate::kademlia::message::{BATCH_RECORDS_MAX, Response};
use crate::kademlia::watch_holders::SharedContacts;

/// Interval at which a client renews a watch whose holders all remind it.
const RARE_RENEWAL: Duration = Duration::from_mins(8);

/// Approximate number of rare renewals that are sent together, so that they share packets.
const RENEWAL_BATCH: u64 = 16;

/// Delay before registering watches with a new node, since nodes often join in groups.
const REWATCH_DELAY: Duration = Duration::from_millis(100);

/// Minimum interval between two lookups of a watched key when nodes join or leave.
const REWATCH_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// Target maximum number of watch renewals per second. If there are too many watches for this rate, each is
/// renewed less often.
const RENEWALS_PER_SECOND: u64 = 100;

/// Spacing between renewals when a joining or departing node affects many watches.
const RENEWAL_SPACING: Duration = Duration::from_millis(1_000 / RENEWALS_PER_SECOND);

/// Maximum factor by which the renewal interval is extended. Holders keep a watch for at most ten minutes,
/// which is ten times the default registration time.
const INTERVAL_SCALE_MAX: u32 = 10;

/// Base delay for retrying a failed lookup. It doubles with each failure.
const RETRY_INTERVAL_MIN: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Watches {
    watched: BTreeMap<Key, WatchedKey>,
    contacts: SharedContacts,
    /// Dead or departed nodes whose records are hidden from at least one watch.
    hidden: BTreeSet<NodeId>,
    /// The holders that have sent a [reminder](super::reminding), which shows that they will after a failed push.
    reminding_holders: BTreeSet<NodeId>,
}

#[derive(Debug, Default)]
struct WatchedKey {
    /// The newest record of each announcer, including withdrawals.
    records: BTreeMap<NodeId, Arc<SignedRecord>>,
    /// Dead or departed announcers, each with the sequence number of its record at the time. These records
    /// are hidden, because holders that consider the announcer alive still return them.
    lost: BTreeMap<NodeId, u64>,
    /// Announcers whose records were pushed while the current lookup was running. The lookup's responses may
    /// predate these records.
    pushed: BTreeSet<NodeId>,
    /// The estimated number of records that the last lookup did not return.
    unseen: usize,
    holders: WatchHolders,
    is_looking: bool,
    /// Whether the holders changed during the current lookup.
    is_due_again: bool,
    /// Whether the last lookup gave up waiting for a slow node.
    is_partial: bool,
    is_ready: bool,
    /// Whether the last lookup asked the holders to keep the watch for as long as they can.
    is_registered_long: bool,
    failures: u32,
    /// Number of consecutive lookups that reached neither a complete holder nor all connected peers. `None` until
    /// the first lookup has completed.
    fallback_failures: Option<u32>,
    /// Completion time of the last lookup.
    looked_up: Option<Timestamp>,
}

impl Watches {
    /// Adds a watch. Returns `true`, and reports the last result again, if the key has been looked up already.
    pub(super) fn insert(&mut self, now: Now, key: Key, out: &mut Vec<Effect>) -> bool {
        let watched = self.watched.entry(key).or_default();
        let has_result = watched.is_ready && watched.looked_up.is_some();
        if has_result {
            self.show(now, &key, out);
        }
        has_result
    }

    pub(super) fn remove(&mut self, key: &Key) {
        self.watched.remove(key);
    }

    pub(super) fn len(&self) -> usize {
        self.watched.len()
    }

    pub(super) fn is_ready(&self, key: &Key) -> bool {
        self.watched.get(key).is_some_and(|watched| watched.is_ready)
    }

    pub(super) fn needs_fallback(&self, key: &Key) -> bool {
        self.watched.get(key).is_some_and(|watched| !watched.has_all_peers())
    }

    pub(super) fn renew_all(&mut self, cx: &mut Context, now: Now) {
        self.rewatch(cx, now, |_, _| true);
    }

    /// Schedules a renewal of each watch that should be registered with the new contact.
    pub(super) fn rewatch_at(&mut self, cx: &mut Context, now: Now, contact: &Contact) {
        let wanted = cx.config.watch_holders;
        self.rewatch(cx, now, |key, watched| watched.holders.lack(key, &contact.id, wanted));
    }

    pub(super) fn rewatch_without(&mut self, cx: &mut Context, now: Now, id: &NodeId) {
        self.rewatch(cx, now, |_, watched| {
            let had = watched.holders.remove(id);
            // Also retry failed lookups, which may have failed because they were waiting for the removed
            // node.
            had || watched.failures > 0
        });
    }

    pub(super) fn retry_failed(&mut self, cx: &mut Context, now: Now) {
        self.rewatch(cx, now, |_, watched| watched.failures > 0);
    }

    pub(super) fn on_reminder(&mut self, cx: &mut Context, now: Now, holder: NodeId) {
        if cx.roles.is_member(&holder) {
            self.reminding_holders.insert(holder);
            self.rewatch(cx, now, |_, watched| watched.may_be_held_by(&holder));
        }
    }

    /// Stops relying on a node that has died or restarted.
    pub(super) fn forget_reminders_of(&mut self, id: &NodeId) {
        self.reminding_holders.remove(id);
    }

    /// Hides the records of a dead or departed node from the watches until that node announces them again,
    /// even if holders still return them.
    pub(super) fn hide(&mut self, announcer: &NodeId, now: Now, out: &mut Vec<Effect>) {
        let hidden = &mut self.hidden;
        let changed = change(&mut self.watched, |watched| {
            let Some(record) = watched.records.get(announcer) else { return false };
            watched.lost.insert(*announcer, record.body().sequence);
            hidden.insert(*announcer);
            true
        });
        changed.iter().for_each(|key| self.show(now, key, out));
    }

    /// Shows the hidden records of a node that is alive again. This runs whenever a contact is seen, so it
    /// must be cheap if nothing is hidden.
    pub(super) fn unhide(&mut self, announcer: &NodeId, now: Now, out: &mut Vec<Effect>) {
        if !self.hidden.remove(announcer) {
            return;
        }
        let changed = change(&mut self.watched, |watched| watched.lost.remove(announcer).is_some());
        changed.iter().for_each(|key| self.show(now, key, out));
    }

    /// Removes a node from `hidden` if none of its records is hidden from a watch any more.
    pub(super) fn prune_hidden(&mut self) {
        if !self.hidden.is_empty() {
            self.hidden = self.watched.values().flat_map(|watched| watched.lost.keys().copied()).collect();
        }
    }

    /// Removes the records of a node's earlier instances from the watches.
    pub(super) fn forget_past(&mut self, cx: &Context, announcer: &NodeId, now: Now, out: &mut Vec<Effect>) {
        let changed = change(&mut self.watched, |watched| {
            let is_past = |record: &Arc<SignedRecord>| cx.instances.is_past(record.body());
            watched.records.get(announcer).is_some_and(is_past) && watched.records.remove(announcer).is_some()
        });
        changed.iter().for_each(|key| self.show(now, key, out));
    }

    /// Removes records from the watches if the gate no longer allows them.
    pub(super) fn forget_forbidden(&mut self, cx: &Context, now: Now, out: &mut Vec<Effect>) {
        let gate = &*cx.gate;
        let changed = change(&mut self.watched, |watched| {
            let before = watched.records.len();
            watched.records.retain(|_, record| may_announce(gate, record.body()));
            watched.records.len() < before
        });
        changed.iter().for_each(|key| self.show(now, key, out));
    }

    pub(super) fn on_notify(
        &mut self,
        cx: &Context,
        now: Now,
        envelopes: Vec<wire::Signed>,
        to: ReplyTo,
        out: &mut Vec<Effect>,
    ) {
        cx.metrics.notifies_received.inc();
        let mut unwatched = Vec::new();
        for envelope in envelopes.into_iter().take(BATCH_RECORDS_MAX) {
            let Ok(body) = SignedRecord::peek(&envelope) else {
                cx.metrics.garbage.inc();
                continue;
            };
            if !self.watched.contains_key(&body.key) {
                unwatched.push(body.key);
                continue;
            }
            let held = self.record(&body.key, &body.announcer.id);
            if held.is_some_and(|held| !held.is_replaced_by(&body)) {
                // Skip duplicates from other holders and changes that arrive out of order.
                continue;
            }
            match SignedRecord::open(&*cx.verifier, envelope) {
                Ok(record) if cx.accepts(now, &record) => {
                    self.apply(cx, now, &Arc::new(record), out);
                }
                Ok(_) => {}
                Err(_) => {
                    cx.metrics.garbage.inc();
                }
            }
        }
        out.push(Effect::Reply { to, response: Response::Notified(unwatched) });
    }

    /// Applies a changed record to the local watch of its key, and returns whether such a watch exists. Users
    /// see the change once the effects have been performed.
    pub(super) fn apply(
        &mut self,
        cx: &Context,
        now: Now,
        record: &Arc<SignedRecord>,
        out: &mut Vec<Effect>,
    ) -> bool {
        let key = record.body().key;
        let announcer = record.body().announcer.id;
        let records_max = 2 * cx.config.quotas.per_key;
        let Some(watched) = self.watched.get_mut(&key) else { return false };
        let held = watched.records.get(&announcer);
        let is_newer = held.is_none_or(|held| held.is_replaced_by(record.body()));
        let has_room = held.is_some() || watched.records.len() < records_max;
        if is_newer && has_room {
            watched.records.insert(announcer, record.clone());
            watched.pushed.insert(announcer);
            if watched.is_ready {
                self.show(now, &key, out);
            }
        }
        true
    }

    /// Returns the watched record or withdrawal of `announcer` under `key`.
    pub(super) fn record(&self, key: &Key, announcer: &NodeId) -> Option<&Arc<SignedRecord>> {
        self.watched.get(key)?.records.get(announcer)
    }

    /// Returns the parameters and hints for the lookup of a watched key, unless one is running or this node is alone.
    pub(super) fn begin_lookup(
        &mut self,
        cx: &mut Context,
        connections: &Connections,
        now: Now,
        key: Key,
        local: BTreeMap<NodeId, Arc<SignedRecord>>,
        out: &mut Vec<Effect>,
    ) -> Option<(LookupParams, Vec<Contact>)> {
        let is_new = self.watched.get(&key).is_some_and(|watched| !watched.is_ready);
        let is_alone = cx.table.is_empty() && !(is_new && connections.has_fallback_peers(cx, now));
        let is_only_server = cx.is_only_server();
        let is_client = cx.roles.is_client();
        let watched = self.watched.get_mut(&key)?;
        if watched.is_looking {
            return None;
        }
        if is_alone {
            // Without contacts, serve the local records. The lookup runs once a contact is added.
            merge(&mut watched.records, local);
            if is_only_server {
                // Republished records do not count as changes, so they must be read from the store regularly.
                watched.records.retain(|_, record| !record.is_expired(now.unix));
                watched.pushed.clear();
                cx.timers.set(Timer::Renew(key), now.at + cx.config.cache_ttl);
            }
            watched.is_ready = true;
            self.show(now, &key, out);
            return None;
        }
        watched.is_looking = true;
        watched.is_registered_long = is_client;
        watched.pushed.clear();
        let hints = watched.holders.contacts();
        let params = LookupParams {
            records: true,
            watch: Some(if is_client { LAPSE_MAX } else { cx.config.watch_lapse * self.interval_scale(cx) }),
            paths: cx.config.paths.clamp(1, PATHS_MAX),
            ..cx.params(now, key, cx.config.watch_holders.max(1))
        };
        Some((params, hints))
    }

    pub(super) fn end_lookup(
        &mut self,
        cx: &mut Context,
        now: Now,
        outcome: Outcome,
        fallback: &Fallback,
        local: BTreeMap<NodeId, Arc<SignedRecord>>,
        out: &mut Vec<Effect>,
    ) {
        let key = outcome.trace.key;
        let cache_ttl = cx.config.cache_ttl;
        // If no holder registered the watch, changes will not be pushed, so poll at the base interval.
        let interval_scale = if outcome.watching > 0 { self.interval_scale(cx) } else { 1 };
        let is_registered = outcome.watching >= outcome.closest.len().max(1) && outcome.silent.is_empty();
        let is_long = self.watched.get(&key).is_some_and(|watched| watched.is_registered_long);
        let rare = self
            .rare_renewal(cx, outcome.closest.iter().map(|holder| &holder.id))
            .filter(|_| is_registered && is_long);
        let pause = cx.jitter((cache_ttl * interval_scale).max(rare.unwrap_or_default()));
        let pause = rare.map_or(pause, |interval| align_renewal(now.at, pause, interval, self.len()));
        let Some(watched) = self.watched.get_mut(&key) else { return };
        watched.is_looking = false;
        watched.looked_up = Some(now.at);
        let fallback_failures =
            if fallback.unanswered == 0 { 0 } else { watched.fallback_failures.unwrap_or(0) + 1 };
        watched.fallback_failures = Some(fallback_failures);
        let pause = if fallback_failures == 0 { pause } else { retry_after(fallback_failures, cache_ttl) };
        // A slow node may have had more records, so repeat the lookup once.
        let is_partial = !outcome.silent.is_empty();
        let was_partial = std::mem::replace(&mut watched.is_partial, is_partial);
        let is_due_again = std::mem::take(&mut watched.is_due_again);
        let again = is_due_again || (is_partial && !was_partial);
        if outcome.answered == 0 {
            watched.failures += 1;
            // The records of the connected peers serve until a holder responds. If there was no holder to query,
            // this node is alone or is the only server.
            watched.is_ready |= fallback.answered > 0 || outcome.asked == 0;
            let retry = retry_after(watched.failures, cache_ttl);
            // Don't back off if a holder appeared during the lookup, because it has not been queried yet.
            let at = if is_due_again { watched.next_lookup(now) } else { now.at + retry };
            cx.timers.set(Timer::Renew(key), at);
            merge(&mut watched.records, local);
            self.show_failure(now, key, &outcome, out);
            return;
        }
        watched.failures = 0;
        watched.is_ready = true;
        watched.unseen = outcome.unseen;
        // Drop the records that the holders no longer return, except those pushed during the lookup. In a mesh
        // with private members, the only server may be unreachable or have just restarted, so a regular record
        // stays until it expires or is withdrawn.
        let pushed = std::mem::take(&mut watched.pushed);
        let may_be_incomplete = cx.roles.private_members() > 0
            && outcome.unseen == 0
            && watched.records.len() <= cx.config.quotas.per_key;
        watched.records.retain(|announcer, record| {
            let is_valid = !record.body().lasting && !record.is_expired(now.unix);
            pushed.contains(announcer) || (may_be_incomplete && is_valid)
        });
        // A holder that has missed a restart may still return the record of the earlier instance.
        let mut found = outcome.records;
        found.retain(|announcer, record| {
            let held = watched.records.get(announcer).filter(|_| pushed.contains(announcer));
            held.is_none_or(|held| !held.is_from_other_instance(record.body()))
        });
        merge(&mut watched.records, found);
        merge(&mut watched.records, local);
        watched.lost.retain(|announcer, _| watched.records.contains_key(announcer));
        watched.holders = self.contacts.holders(outcome.closest);
        let at = if again { watched.next_lookup(now) } else { now.at + pause };
        cx.timers.set(Timer::Renew(key), at);
        self.show(now, &key, out);
    }

    /// Schedules staggered renewals of the watches that match `concerns`.
    fn rewatch(
        &mut self,
        cx: &mut Context,
        now: Now,
        mut concerns: impl FnMut(&Key, &mut WatchedKey) -> bool,
    ) {
        let mut wait = Duration::ZERO;
        for (key, watched) in &mut self.watched {
            if concerns(key, watched) {
                watched.is_due_again = watched.is_looking;
                cx.timers.set_by(Timer::Renew(*key), watched.next_lookup(now) + wait);
                wait += RENEWAL_SPACING;
            }
        }
    }

    /// Returns the factor by which the renewal interval and the registration time are extended. The factor
    /// grows with the number of watches. A larger factor delays the detection of changes that holders fail to
    /// push.
    fn interval_scale(&self, cx: &Context) -> u32 {
        let usual = RENEWALS_PER_SECOND * cx.config.cache_ttl.as_secs().max(1);
        u32::try_from(self.watched.len() as u64 / usual).unwrap_or(u32::MAX).clamp(1, INTERVAL_SCALE_MAX)
    }

    /// Returns the interval between renewals of a watch with these holders, if it may exceed the usual one.
    fn rare_renewal<'a>(
        &self,
        cx: &Context,
        mut holders: impl Iterator<Item = &'a NodeId>,
    ) -> Option<Duration> {
        // A republished record is not pushed, so it has to be fetched before its predecessor expires.
        let interval = RARE_RENEWAL.min(cx.config.republish_interval / 2);
        let may_be_rare = cx.roles.is_client() && interval > cx.config.cache_ttl;
        (may_be_rare && holders.all(|id| self.reminding_holders.contains(id))).then_some(interval)
    }

    fn show(&self, now: Now, key: &Key, out: &mut Vec<Effect>) {
        if let Some(watched) = self.watched.get(key) {
            let found = watched.found(now);
            out.push(Effect::Watched { key: *key, found: Ok(found) });
        }
    }

    /// Handles a failed lookup by publishing the previous result or the local records. Reports an error only
    /// if neither is available.
    fn show_failure(&mut self, now: Now, key: Key, outcome: &Outcome, out: &mut Vec<Effect>) {
        let Some(watched) = self.watched.get_mut(&key) else { return };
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
    /// Number of watches scanned in response to membership changes.
    pub(in super::super) static WATCHES_SCANNED: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// Shortens the `pause` before a renewal so that it coincides with others, if each of `watches` has one per `interval`.
fn align_renewal(now: Timestamp, pause: Duration, interval: Duration, watches: usize) -> Duration {
    let spacing_ms = interval.as_millis() as u64 / (watches as u64).max(RENEWAL_BATCH * RENEWAL_BATCH);
    // A power of two keeps the times aligned while the number of watches changes.
    let slot_ms: u64 = 1 << (spacing_ms * RENEWAL_BATCH).max(1).ilog2();
    let due_ms = (now + pause).since(Timestamp::ZERO).as_millis() as u64;
    pause.saturating_sub(Duration::from_millis(due_ms % slot_ms))
}

/// Returns the delay before the next lookup after consecutive `failures`.
fn retry_after(failures: u32, max: Duration) -> Duration {
    Backoff::new(RETRY_INTERVAL_MIN, max).nth(failures.min(10))
}

/// Applies `change` to every watch and returns the keys whose results must be published again.
fn change(
    watches: &mut BTreeMap<Key, WatchedKey>,
    mut change: impl FnMut(&mut WatchedKey) -> bool,
) -> Vec<Key> {
    #[cfg(test)]
    WATCHES_SCANNED.set(WATCHES_SCANNED.get() + watches.len());
    let changed =
        watches.iter_mut().filter_map(|(key, watched)| (change(watched) && watched.is_ready).then_some(*key));
    changed.collect()
}

impl WatchedKey {
    /// Returns whether a lookup has covered all connected peers. They push their later changes, so renewals need
    /// no fallback.
    fn has_all_peers(&self) -> bool {
        self.is_ready && self.fallback_failures == Some(0)
    }

    fn may_be_held_by(&self, id: &NodeId) -> bool {
        self.is_looking || self.holders.contains(id)
    }

    /// Returns the records that are visible to users.
    fn found(&self, now: Now) -> Found {
        let is_there = |record: &&Arc<SignedRecord>| {
            let body = record.body();
            let lost = self.lost.get(&body.announcer.id);
            body.lasting || lost.is_none_or(|sequence| body.sequence > *sequence)
        };
        to_found(self.records.values().filter(is_there), now.unix, self.unseen)
    }

    /// Returns the earliest time at which a node joining or leaving may trigger another lookup.
    fn next_lookup(&self, now: Now) -> Timestamp {
        let soon = now.at + REWATCH_DELAY;
        self.looked_up.map_or(soon, |at| soon.max(at + REWATCH_INTERVAL_MIN))
    }
}

//! Anti-entropy, in which two nodes compare their member lists and exchange the differences. No state is held
//! between the steps, so a broken stream only requires a retry.

use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Contact, NodeId, Timestamp};
use rand::RngExt as _;

use crate::effect::{Effect, Effects};
use crate::machine::Machine;
use crate::message::{BUCKETS, BucketDigest, DigestEntry, UnconfirmedSuspicion, Update};
use crate::roster::{Entry, bucket_of};
use crate::{Incarnation, MemberState, SyncMessage};

/// Maximum number of digest entries per frame, at 41 bytes each.
const ENTRIES_PER_PAGE: usize = 1_000;

/// Maximum size of the updates in one frame.
const PAGE_BYTES: usize = 28 * 1024;

/// Maximum number of requested ids per frame, at 32 bytes each.
const WANTS_PER_PAGE: usize = 512;

/// Pages with up to this many updates are also gossiped. Larger pages come from a join or a healing
/// partition. They would flood the gossip queue, so they spread through further syncs instead.
const GOSSIPED_PER_PAGE_MAX: usize = 32;

/// Sync early when more than half of the gossip queue is in use. Gossip sends about 60 updates per second,
/// each several times, so a sync is faster at that point.
const BACKLOG_SHARE: usize = 2;

/// Sync early when more than a quarter of the members changed since the last sync, as after a partition.
/// Gossip leaves gaps under such churn.
const CHURN_SHARE: usize = 4;

/// Divisor of the configured interval for the first sync after heavy churn.
const CHURN_INTERVAL_DIVISOR: u32 = 4;

/// Largest mesh that uses the configured sync interval without scaling.
const UNSCALED_MEMBERS: usize = 32;

/// The sync interval, which is short after startup or heavy churn and then doubles (as in Trickle, RFC 6206
/// §4.2).
#[derive(Clone, Copy, Debug)]
pub(crate) struct SyncBackoff {
    /// Delay before the next sync.
    pause: Duration,
    /// Version of the member list at the last sync.
    version: u64,
}

impl SyncBackoff {
    pub(crate) const fn new(pause: Duration) -> Self {
        Self { pause, version: 0 }
    }
}

impl Machine {
    /// Returns the opening message of a sync.
    pub fn begin_sync(&self) -> SyncMessage {
        SyncMessage::Buckets(Box::new(*self.roster.buckets()))
    }

    /// Handles a sync message from `from` and appends the responses to `replies`. The caller must send them
    /// in order on the same stream.
    pub fn on_sync(
        &mut self,
        now: Timestamp,
        from: NodeId,
        message: &SyncMessage,
        replies: &mut Vec<SyncMessage>,
        out: &mut Effects,
    ) {
        match message {
            SyncMessage::Buckets(theirs) => {
                self.restore_for_dependant(now, from, theirs, out);
                self.answer_buckets(from, theirs, replies);
            }
            SyncMessage::Digest { buckets, last } => {
                let returning = self.on_return(now, from, buckets);
                let (mut lacking, wants) = self.compare_digest(now, buckets, out);
                lacking.extend(returning);
                exchange(lacking, &wants, *last, replies);
            }
            SyncMessage::Exchange { updates, wants, last } => {
                self.merge(now, from, updates, out);
                let mut updates = Vec::new();
                for entry in wants.iter().filter_map(|id| self.roster.get(id)) {
                    self.updates_about(entry, &mut updates);
                }
                supply(updates, *last, replies);
            }
            SyncMessage::Supply { updates, .. } => self.merge(now, from, updates, out),
        }
    }

    /// Reports the end of a sync requested by [`Effect::Sync`]. `done` is whether it succeeded.
    pub fn on_sync_end(&mut self, id: NodeId, done: bool) {
        self.syncs.remove(&id);
        if done {
            self.metrics.syncs.inc()
        } else {
            self.metrics.syncs_failed.inc()
        };
    }

    /// Requests a sync with `id`, unless the concurrency limit has been reached.
    pub(crate) fn sync_with(&mut self, id: NodeId, out: &mut Effects) {
        if let Some(member) = self.roster.get(&id).and_then(Entry::member) {
            self.sync_at(member.contact, out);
        }
    }

    pub(crate) fn sync_at(&mut self, contact: Arc<Contact>, out: &mut Effects) {
        let may_ask = self.syncs.len() < self.config.syncs_max && !self.expelled.contains(&contact.id);
        if may_ask && self.syncs.insert(contact.id) {
            out.push(Effect::Sync(contact));
        }
    }

    /// Starts the periodic sync with a random neighbour. Intervals start short, because a new member has an
    /// incomplete list and is known to few others. After the first sync, a hub is only asked if its hash differs.
    pub(crate) fn sync_next(&mut self, now: Timestamp, out: &mut Effects) {
        let jitter = self.rng.random_range(0.75..1.25);
        self.timers.sync = now + self.sync_backoff.pause.mul_f64(jitter);
        let is_catching_up = self.sync_backoff.pause < self.config.sync_interval;
        let is_first = self.sync_backoff.pause <= self.config.protocol_period;
        let pause = (self.sync_backoff.pause * 2).min(self.sync_pause_max());
        self.sync_backoff = SyncBackoff { pause, version: self.roster.version() };
        let mut neighbours = self.overlay.neighbours().to_vec();
        neighbours.retain(|id| is_catching_up || !self.tiers.is_hub(id));
        if !neighbours.is_empty() {
            let partner = neighbours[self.rng.random_range(0..neighbours.len())];
            let has_synced = !is_first || self.tiers.synced_with == Some(partner);
            if has_synced && self.tiers.is_hub(&partner) && self.links.contains(&partner) {
                self.request_list_hash(now, partner, out);
            } else {
                self.sync_with(partner, out);
            }
        }
    }

    /// Resets the sync interval to that of a new member.
    pub(crate) fn restart_syncs(&mut self, now: Timestamp) {
        self.sync_backoff = SyncBackoff::new(self.config.protocol_period);
        self.timers.sync = self.timers.sync.min(now + self.config.protocol_period);
    }

    /// Schedules the next sync earlier if gossip is backlogged, such as when thousands of nodes join at once.
    /// Heavy churn also resets the backoff.
    pub(crate) fn expedite_sync(&mut self, now: Timestamp) {
        let interval = self.config.sync_interval;
        if self.gossip_queue.len() > self.config.news_max / BACKLOG_SHARE {
            let soon = interval.mul_f64(self.rng.random_range(0.2..0.5));
            self.timers.sync = self.timers.sync.min(now + soon);
        }
        let changes = self.roster.version() - self.sync_backoff.version;
        let churn_threshold = (self.roster.len() / CHURN_SHARE).max(GOSSIPED_PER_PAGE_MAX);
        if self.sync_backoff.pause >= interval && changes > churn_threshold as u64 {
            self.sync_backoff.pause = interval / CHURN_INTERVAL_DIVISOR;
            let soon = self.sync_backoff.pause.mul_f64(self.rng.random_range(0.75..1.25));
            self.timers.sync = self.timers.sync.min(now + soon);
        }
    }

    /// Tries to reach a random dead member, including forgotten ones. Also retries the seeds if this node is
    /// isolated.
    pub(crate) fn recontact_next(&mut self, now: Timestamp, out: &mut Effects) {
        let jitter = self.rng.random_range(0.75..1.25);
        self.timers.recontact = now + self.config.recontact_interval.mul_f64(jitter);
        if self.roster.present() <= 1 || self.is_tiered() && self.has_no_hub() {
            out.push(Effect::RetrySeeds);
        }
        let candidates = self.tombstones.len() + self.lost_contacts.len();
        if candidates == 0 {
            return;
        }
        let drawn = self.rng.random_range(0..candidates);
        match self.tombstones.get(drawn).copied() {
            Some((_, id)) if self.state_of(&id) == Some(MemberState::Dead) && self.redials(&id) => {
                self.sync_with(id, out);
            }
            Some(_) => {}
            None => {
                let contact = self.lost_contacts[drawn - self.tombstones.len()].1.clone();
                self.sync_at(contact, out);
            }
        }
    }

    /// Returns the configured sync interval, scaled for the size of the mesh.
    fn sync_pause_max(&self) -> Duration {
        let ratio = self.roster.present() as f64 / UNSCALED_MEMBERS as f64;
        let scale = if ratio > 1.0 { ratio.log2().ceil() + 1.0 } else { 1.0 };
        self.config.sync_interval.mul_f64(scale)
    }

    /// Step 2: lists the members in the buckets that differ.
    fn answer_buckets(&self, from: NodeId, theirs: &[u64; BUCKETS], replies: &mut Vec<SyncMessage>) {
        let mine = self.roster.buckets();
        let restored = self.restored_buckets();
        let mut digests: [Option<BucketDigest>; BUCKETS] = std::array::from_fn(|bucket| {
            // The peer is not asked for the members that this node's own next sync restores.
            let complete = restored[bucket] != theirs[bucket] || bucket == usize::from(bucket_of(&from));
            let empty = BucketDigest { index: bucket as u8, complete, entries: Vec::new() };
            (mine[bucket] != theirs[bucket]).then_some(empty)
        });
        for entry in self.roster.iter().filter(|entry| !self.tiers.presumed_dead.contains(&entry.id())) {
            let Some(digest) = &mut digests[usize::from(entry.bucket())] else { continue };
            if digest.entries.len() < ENTRIES_PER_PAGE {
                digest.entries.push(digest_of(entry));
            } else {
                digest.complete = false;
            }
        }
        let mut page: Vec<BucketDigest> = Vec::new();
        let mut entries = 0;
        for digest in digests.into_iter().flatten() {
            if entries + digest.entries.len() > ENTRIES_PER_PAGE && !page.is_empty() {
                replies.push(SyncMessage::Digest { buckets: std::mem::take(&mut page), last: false });
                entries = 0;
            }
            entries += digest.entries.len();
            page.push(digest);
        }
        replies.push(SyncMessage::Digest { buckets: page, last: true });
    }

    /// Handles the digest of a peer that does not list this node after an outage. Returns further updates for the peer.
    ///
    /// Others may consider this node dead, and such a peer would not ask for a refutation, so the node announces itself.
    /// That costs every member a statement. The first node to reach a restarted hub therefore passes on the members that
    /// it has presumed dead, and these find themselves listed.
    fn on_return(&mut self, now: Timestamp, from: NodeId, buckets: &[BucketDigest]) -> Vec<Update> {
        let own_bucket = buckets.iter().find(|bucket| bucket.index == self.own().bucket());
        let is_unlisted =
            own_bucket.is_some_and(|it| it.complete && it.entries.iter().all(|entry| entry.id != self.me));
        if !is_unlisted || self.leaving.is_some() || !std::mem::take(&mut self.tiers.may_be_missed) {
            return Vec::new();
        }
        self.raise_incarnation(now, Incarnation::default());
        // The peer lists the presumed members of the buckets that it omits.
        let differs = |id: &NodeId| buckets.iter().any(|bucket| bucket.index == bucket_of(id));
        let is_empty = self.tiers.presumed_dead.iter().all(differs)
            && buckets.iter().flat_map(|bucket| &bucket.entries).all(|entry| entry.id == from);
        if !is_empty || !self.tiers.last_hubs.contains(&from) {
            return Vec::new();
        }
        let presumed = self.tiers.presumed_dead.iter().filter_map(|id| self.roster.get(id));
        presumed.map(|entry| Update::Statement(entry.statement().clone())).collect()
    }

    /// Step 3: returns the updates that the peer lacks, and the members about which this node lacks updates.
    fn compare_digest(
        &mut self,
        now: Timestamp,
        buckets: &[BucketDigest],
        out: &mut Effects,
    ) -> (Vec<Update>, Vec<NodeId>) {
        let mut complete = [false; BUCKETS];
        for bucket in buckets {
            complete[bucket.index as usize] = bucket.complete;
        }
        let mut known = vec![false; self.roster.len()];
        let mut lacking = Vec::new();
        let mut wants = Vec::new();
        for entry in buckets.iter().flat_map(|bucket| &bucket.entries) {
            let index = self.roster.index(&entry.id);
            // Skip members that are listed twice.
            if index.is_some_and(|index| std::mem::replace(&mut known[index], true)) {
                continue;
            }
            let mine = index.map(|index| self.roster.at(index));
            match self.compare(entry, mine) {
                Difference::None => {}
                Difference::RemoteNewer => wants.push(entry.id),
                Difference::LocalNewer => mine.iter().for_each(|it| self.updates_about(it, &mut lacking)),
                Difference::RemoteSuspects => self.on_unconfirmed_suspicion(now, entry.id, entry.incarnation),
                Difference::RemoteVouches => self.revive(now, entry.id, out),
            }
        }
        wants.sort_unstable();
        wants.dedup();
        for (entry, known) in self.roster.iter().zip(known) {
            if !known && complete[usize::from(entry.bucket())] && entry.state().is_present() {
                self.updates_about(entry, &mut lacking);
            }
        }
        (lacking, wants)
    }

    fn compare(&self, theirs: &DigestEntry, mine: Option<&Entry>) -> Difference {
        let Some(mine) = mine else {
            let useful = theirs.state != MemberState::Dead;
            return if useful { Difference::RemoteNewer } else { Difference::None };
        };
        let left = MemberState::Left;
        let dead = MemberState::Dead;
        match theirs.incarnation.cmp(&mine.incarnation()) {
            std::cmp::Ordering::Greater => Difference::RemoteNewer,
            std::cmp::Ordering::Less => Difference::LocalNewer,
            std::cmp::Ordering::Equal => match (mine.state(), theirs.state) {
                (mine, theirs) if mine == theirs => Difference::None,
                (_, theirs) if theirs == left => Difference::RemoteNewer,
                _ if self.tiers.presumed_dead.contains(&theirs.id) => Difference::RemoteVouches,
                (mine, _) if mine == left || mine == dead => Difference::LocalNewer,
                (_, theirs) if theirs == dead => Difference::RemoteSuspects,
                // Suspicions spread by gossip. If this node is the suspect, it refutes at once.
                (_, MemberState::Suspect) if theirs.id == self.me => Difference::RemoteSuspects,
                _ => Difference::None,
            },
        }
    }

    /// Appends a member's statement, followed by an [`UnconfirmedSuspicion`] if this node considers it dead.
    fn updates_about(&self, entry: &Entry, updates: &mut Vec<Update>) {
        updates.push(Update::Statement(entry.statement().clone()));
        if entry.state() == MemberState::Dead && !self.tiers.presumed_dead.contains(&entry.id()) {
            updates.push(Update::Doubt(UnconfirmedSuspicion {
                id: entry.id(),
                incarnation: entry.incarnation(),
            }));
        }
    }

    /// Applies the updates of one page.
    fn merge(&mut self, now: Timestamp, from: NodeId, updates: &[Update], out: &mut Effects) {
        let spread = updates.len() <= GOSSIPED_PER_PAGE_MAX;
        if !spread {
            self.roster.reserve(updates.len());
        }
        for update in updates {
            match update {
                Update::Statement(statement) => self.on_statement(now, Some(from), statement, spread, out),
                Update::Doubt(doubt) => self.on_unconfirmed_suspicion(now, doubt.id, doubt.incarnation),
                // Accusations are only accepted through gossip.
                Update::Suspect(_) | Update::Dead(_) => {}
            }
        }
    }

    /// Handles a peer's view that a member is dead while this node considers it alive. That view may be stale
    /// after a partition, so it does not start a suspicion. Instead the member is probed, and either refutes
    /// it or fails the probe.
    fn on_unconfirmed_suspicion(&mut self, now: Timestamp, id: NodeId, incarnation: Incarnation) {
        if id == self.me {
            self.refute(now, incarnation);
        } else if self
            .roster
            .get(&id)
            .is_some_and(|entry| entry.state().is_present() && entry.incarnation() <= incarnation)
        {
            self.check(id, Some(incarnation));
        }
    }
}

/// How another node's entry about a member differs from this node's.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Difference {
    None,
    /// The peer has a newer statement.
    RemoteNewer,
    /// This node has a newer statement, or knows that the member died or left.
    LocalNewer,
    /// The peer considers the member dead, but this node considers it alive.
    RemoteSuspects,
    /// The peer considers the member alive, and this node has only presumed it dead.
    RemoteVouches,
}

fn digest_of(entry: &Entry) -> DigestEntry {
    DigestEntry { id: entry.id(), incarnation: entry.incarnation(), state: entry.state() }
}

/// Appends the frames of step 3. If `last` is set, the final frame ends the step.
pub(crate) fn exchange(updates: Vec<Update>, wants: &[NodeId], last: bool, replies: &mut Vec<SyncMessage>) {
    let mut pages = pages(updates).into_iter();
    let mut wants = wants.chunks(WANTS_PER_PAGE);
    // The end of a step needs a frame, even an empty one.
    let frames = pages.len().max(wants.len()).max(usize::from(last));
    for further in (0..frames).rev() {
        let updates = pages.next().unwrap_or_default();
        let wants = wants.next().map(<[_]>::to_vec).unwrap_or_default();
        replies.push(SyncMessage::Exchange { updates, wants, last: last && further == 0 });
    }
}

/// Appends the frames of step 4. If `last` is set, the final frame ends the sync.
fn supply(updates: Vec<Update>, last: bool, replies: &mut Vec<SyncMessage>) {
    let mut pages = pages(updates).into_iter();
    for further in (0..pages.len().max(usize::from(last))).rev() {
        let updates = pages.next().unwrap_or_default();
        replies.push(SyncMessage::Supply { updates, last: last && further == 0 });
    }
}

/// Splits updates into pages that fit into a frame's header.
fn pages(updates: Vec<Update>) -> Vec<Vec<Update>> {
    let mut pages: Vec<Vec<Update>> = Vec::new();
    let mut room = 0;
    for update in updates {
        let len = update.wire_len();
        match pages.last_mut() {
            Some(page) if len <= room => page.push(update),
            _ => {
                room = PAGE_BYTES;
                pages.push(vec![update]);
            }
        }
        room = room.saturating_sub(len);
    }
    pages
}

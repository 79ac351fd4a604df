//! Anti-entropy: two nodes compare their member lists and exchange what differs. The machine keeps nothing between the
//! steps, so that a broken stream only costs another try.

use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Contact, NodeId, Timestamp};
use rand::RngExt as _;

use crate::effect::{Effect, Effects};
use crate::machine::Machine;
use crate::message::{BUCKETS, BucketDigest, DigestEntry, Doubt, Update};
use crate::roster::Entry;
use crate::{Incarnation, MemberState, SyncMessage};

/// Digest entries in one frame: 41 bytes each.
const ENTRIES_A_PAGE: usize = 1_000;

/// Bytes of updates in one frame.
const PAGE_BYTES: usize = 28 * 1024;

/// Ids wanted in one frame: 32 bytes each.
const WANTS_A_PAGE: usize = 512;

/// Up to this many updates in one page are gossiped as well. More means that a new member catches up or a partition
/// heals: those spread by further exchanges, and do not flood the gossip queue.
const NEWS_A_PAGE_MAX: usize = 32;

/// If more than half of the gossip queue is full, gossip takes longer than an exchange of lists: about 60 updates are
/// sent a second, each several times.
const BACKLOG_SHARE: usize = 2;

/// If more than a quarter of the members changed since the last exchange, as when a partition heals, gossip leaves gaps.
const UPHEAVAL_SHARE: usize = 4;

/// The first exchange after such an upheaval comes within the configured interval divided by this.
const UPHEAVAL_PACE: u32 = 4;

/// Up to this many members, the configured interval applies as it is.
const UNSCALED_MEMBERS: usize = 32;

/// The pause between exchanges: short after a start and after an upheaval, then doubled each time (as in Trickle, RFC
/// 6206 §4.2).
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pace {
    /// Before the next exchange.
    pause: Duration,
    /// The version of the member list at the last one.
    version: u64,
}

impl Pace {
    /// The pace after a start, with the first pause.
    pub(crate) const fn new(pause: Duration) -> Self {
        Self { pause, version: 0 }
    }
}

impl Machine {
    /// The first message of an exchange.
    pub fn begin_sync(&self) -> SyncMessage {
        SyncMessage::Buckets(Box::new(*self.roster.buckets()))
    }

    /// Handles a message of an exchange with `from`. Appends the answers to `replies`; the caller sends them in this
    /// order over the same stream.
    pub fn on_sync(
        &mut self,
        now: Timestamp,
        from: NodeId,
        message: &SyncMessage,
        replies: &mut Vec<SyncMessage>,
        out: &mut Effects,
    ) {
        match message {
            SyncMessage::Buckets(theirs) => self.answer_buckets(theirs, replies),
            SyncMessage::Digest { buckets, last } => self.answer_digest(now, buckets, *last, replies),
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

    /// An exchange that [`Effect::Sync`] asked for has ended.
    pub fn on_sync_end(&mut self, id: NodeId, done: bool) {
        self.syncs.remove(&id);
        if done {
            self.metrics.syncs.inc()
        } else {
            self.metrics.syncs_failed.inc()
        };
    }

    /// Asks for an exchange with `id`, unless enough are under way.
    pub(crate) fn sync_with(&mut self, id: NodeId, out: &mut Effects) {
        if let Some(member) = self.roster.get(&id).and_then(Entry::member) {
            self.sync_at(member.contact, out);
        }
    }

    pub(crate) fn sync_at(&mut self, contact: Arc<Contact>, out: &mut Effects) {
        let may_ask = self.syncs.len() < self.config.syncs_max && !self.barred.contains(&contact.id);
        if may_ask && self.syncs.insert(contact.id) {
            out.push(Effect::Sync(contact));
        }
    }

    /// Starts the periodic exchange, with a neighbour. A new member has much to learn and is known to few, so it starts
    /// with short pauses.
    pub(crate) fn sync_next(&mut self, now: Timestamp, out: &mut Effects) {
        let jitter = self.rng.random_range(0.75..1.25);
        self.timers.sync = now + self.pace.pause.mul_f64(jitter);
        let pause = (self.pace.pause * 2).min(self.sync_pause_max());
        self.pace = Pace { pause, version: self.roster.version() };
        let neighbours = self.overlay.neighbours();
        if !neighbours.is_empty() {
            let partner = neighbours[self.rng.random_range(0..neighbours.len())];
            self.sync_with(partner, out);
        }
    }

    /// Brings the next exchange forward if gossip cannot keep up, as when thousands join at once; after an upheaval,
    /// the next several.
    pub(crate) fn hasten_sync(&mut self, now: Timestamp) {
        let interval = self.config.sync_interval;
        if self.gossip_queue.len() > self.config.news_max / BACKLOG_SHARE {
            let soon = interval.mul_f64(self.rng.random_range(0.2..0.5));
            self.timers.sync = self.timers.sync.min(now + soon);
        }
        let changes = self.roster.version() - self.pace.version;
        let upheaval = (self.roster.len() / UPHEAVAL_SHARE).max(NEWS_A_PAGE_MAX);
        if self.pace.pause >= interval && changes > upheaval as u64 {
            self.pace.pause = interval / UPHEAVAL_PACE;
            let soon = self.pace.pause.mul_f64(self.rng.random_range(0.75..1.25));
            self.timers.sync = self.timers.sync.min(now + soon);
        }
    }

    /// Tries to reach a random dead member, forgotten or not; and the seeds, if this node is alone.
    pub(crate) fn recontact_next(&mut self, now: Timestamp, out: &mut Effects) {
        let jitter = self.rng.random_range(0.75..1.25);
        self.timers.recontact = now + self.config.recontact_interval.mul_f64(jitter);
        if self.roster.present() <= 1 {
            out.push(Effect::RetrySeeds);
        }
        let candidates = self.tombstones.len() + self.lost_contacts.len();
        if candidates == 0 {
            return;
        }
        let drawn = self.rng.random_range(0..candidates);
        match self.tombstones.get(drawn).copied() {
            Some((_, id)) if self.state_of(&id) == Some(MemberState::Dead) => self.sync_with(id, out),
            Some(_) => {}
            None => {
                let contact = self.lost_contacts[drawn - self.tombstones.len()].1.clone();
                self.sync_at(contact, out);
            }
        }
    }

    /// The longest pause: the configured interval, extended in a large mesh.
    fn sync_pause_max(&self) -> Duration {
        let ratio = self.roster.present() as f64 / UNSCALED_MEMBERS as f64;
        let scale = if ratio > 1.0 { ratio.log2().ceil() + 1.0 } else { 1.0 };
        self.config.sync_interval.mul_f64(scale)
    }

    /// Step 2: lists the members in the buckets that differ.
    fn answer_buckets(&self, theirs: &[u64; BUCKETS], replies: &mut Vec<SyncMessage>) {
        let mine = self.roster.buckets();
        let mut digests: [Option<BucketDigest>; BUCKETS] = std::array::from_fn(|bucket| {
            let empty = BucketDigest { index: bucket as u8, complete: true, entries: Vec::new() };
            (mine[bucket] != theirs[bucket]).then_some(empty)
        });
        for entry in self.roster.iter() {
            let Some(digest) = &mut digests[usize::from(entry.bucket())] else { continue };
            if digest.entries.len() < ENTRIES_A_PAGE {
                digest.entries.push(digest_of(entry));
            } else {
                digest.complete = false;
            }
        }
        let mut page: Vec<BucketDigest> = Vec::new();
        let mut entries = 0;
        for digest in digests.into_iter().flatten() {
            if entries + digest.entries.len() > ENTRIES_A_PAGE && !page.is_empty() {
                replies.push(SyncMessage::Digest { buckets: std::mem::take(&mut page), last: false });
                entries = 0;
            }
            entries += digest.entries.len();
            page.push(digest);
        }
        replies.push(SyncMessage::Digest { buckets: page, last: true });
    }

    /// Step 3: sends what they lack, and asks for what this node lacks.
    fn answer_digest(
        &mut self,
        now: Timestamp,
        buckets: &[BucketDigest],
        last: bool,
        replies: &mut Vec<SyncMessage>,
    ) {
        let mut complete = [false; BUCKETS];
        for bucket in buckets {
            complete[bucket.index as usize] = bucket.complete;
        }
        let mut known = vec![false; self.roster.len()];
        let mut lacking = Vec::new();
        let mut wants = Vec::new();
        for entry in buckets.iter().flat_map(|bucket| &bucket.entries) {
            let place = self.roster.place(&entry.id);
            // Skips members that are listed twice.
            if place.is_some_and(|place| std::mem::replace(&mut known[place], true)) {
                continue;
            }
            let mine = place.map(|place| self.roster.at(place));
            match self.compare(entry, mine) {
                Difference::None => {}
                Difference::TheyKnowMore => wants.push(entry.id),
                Difference::TheyKnowLess => mine.iter().for_each(|it| self.updates_about(it, &mut lacking)),
                Difference::TheyDoubt => self.on_doubt(now, entry.id, entry.incarnation),
            }
        }
        wants.sort_unstable();
        wants.dedup();
        for (entry, known) in self.roster.iter().zip(known) {
            if !known && complete[usize::from(entry.bucket())] && entry.state().is_present() {
                self.updates_about(entry, &mut lacking);
            }
        }
        exchange(lacking, &wants, last, replies);
    }

    fn compare(&self, theirs: &DigestEntry, mine: Option<&Entry>) -> Difference {
        let Some(mine) = mine else {
            let useful = theirs.state != MemberState::Dead;
            return if useful { Difference::TheyKnowMore } else { Difference::None };
        };
        let left = MemberState::Left;
        let dead = MemberState::Dead;
        match theirs.incarnation.cmp(&mine.incarnation()) {
            std::cmp::Ordering::Greater => Difference::TheyKnowMore,
            std::cmp::Ordering::Less => Difference::TheyKnowLess,
            std::cmp::Ordering::Equal => match (mine.state(), theirs.state) {
                (mine, theirs) if mine == theirs => Difference::None,
                (_, theirs) if theirs == left => Difference::TheyKnowMore,
                (mine, _) if mine == left || mine == dead => Difference::TheyKnowLess,
                (_, theirs) if theirs == dead => Difference::TheyDoubt,
                // Suspicions spread by gossip. If this node is the suspect, it refutes at once.
                (_, MemberState::Suspect) if theirs.id == self.me => Difference::TheyDoubt,
                _ => Difference::None,
            },
        }
    }

    /// Appends what to send about a member: its statement, and that this node believes it dead, if so.
    fn updates_about(&self, entry: &Entry, updates: &mut Vec<Update>) {
        updates.push(Update::Statement(entry.statement().clone()));
        if entry.state() == MemberState::Dead {
            updates.push(Update::Doubt(Doubt { id: entry.id(), incarnation: entry.incarnation() }));
        }
    }

    /// Applies the updates of one page.
    fn merge(&mut self, now: Timestamp, from: NodeId, updates: &[Update], out: &mut Effects) {
        let spread = updates.len() <= NEWS_A_PAGE_MAX;
        if !spread {
            self.roster.reserve(updates.len());
        }
        for update in updates {
            match update {
                Update::Statement(statement) => self.on_statement(now, Some(from), statement, spread, out),
                Update::Doubt(doubt) => self.on_doubt(now, doubt.id, doubt.incarnation),
                // These spread by gossip only.
                Update::Suspect(_) | Update::Dead(_) => {}
            }
        }
    }

    /// Another node believes a member dead that this node believes alive. That may be outdated, after a partition, so
    /// it starts no suspicion. This node probes the member and tells it: either it refutes, or it does not answer and
    /// is suspected for that.
    fn on_doubt(&mut self, now: Timestamp, id: NodeId, incarnation: Incarnation) {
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
    /// They have a newer statement of the member.
    TheyKnowMore,
    /// This node has a newer statement, or knows that the member died or left.
    TheyKnowLess,
    /// They believe the member dead, and this node believes it alive.
    TheyDoubt,
}

fn digest_of(entry: &Entry) -> DigestEntry {
    DigestEntry { id: entry.id(), incarnation: entry.incarnation(), state: entry.state() }
}

/// Appends as many frames of step 3 as are needed; the last of them ends the step if `last`.
pub(crate) fn exchange(updates: Vec<Update>, wants: &[NodeId], last: bool, replies: &mut Vec<SyncMessage>) {
    let mut pages = pages(updates).into_iter();
    let mut wants = wants.chunks(WANTS_A_PAGE);
    // The end of a step needs a frame, even an empty one.
    let frames = pages.len().max(wants.len()).max(usize::from(last));
    for further in (0..frames).rev() {
        let updates = pages.next().unwrap_or_default();
        let wants = wants.next().map(<[_]>::to_vec).unwrap_or_default();
        replies.push(SyncMessage::Exchange { updates, wants, last: last && further == 0 });
    }
}

/// The same for step 4.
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

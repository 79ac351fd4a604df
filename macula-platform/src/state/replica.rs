//! A node's part in the shared state of a realm: a pure machine.
//!
//! ```text
//!   an application here ── edit ─┐               ┌──▶ other keepers of the object
//!                                ├──▶ Holdings ──┤
//!   other nodes ── on_message ───┘               └──▶ nodes that have it open
//! ```
//!
//! What is to be sent waits in an [`Outbox`] for each node, what is to be written in [`Holdings`]. Whoever drives the machine takes
//! it from there. Only news is passed on, so that nothing goes in circles. What gets lost on the way is found by comparing digests:
//! `compare.rs` for keepers, `follow.rs` for those who have an object open, `pull.rs` for large objects.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use macula_proto::{NodeId, Realm, Timestamp, UnixMillis};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::author::Author;
use super::compare::Kept;
use super::copies::{Copies, CopiesId};
use super::edit::{Edit, EditError};
use super::expiries::Expiries;
use super::find::Search;
use super::follow::Following;
use super::handover::Handover;
use super::holdings::{Holding, Holdings, SaveNumber};
use super::keepers::{Keeper, Keepers, Shard};
use super::message::Message;
use super::metrics::Tally;
use super::object::{Change, Content, Kind, Object, ObjectId, Part};
use super::outbox::Outbox;
use super::pull::Pull;
use super::register::KNOWS_ALL;
use super::sealed::Sealed;
use super::stamp::Stamp;
use super::store::Saved;
use super::wall_clock::{WallClock, horizon};

/// What the clocks say when something happens.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Now {
    pub(crate) clock: Timestamp,
    pub(crate) unix: UnixMillis,
}

/// What became of a change that was made here.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Made {
    /// Once this is saved, it is on the disk.
    pub(crate) save: SaveNumber,
    /// Tells how many keepers have it on theirs, if somebody wants to know.
    pub(crate) copies: Option<CopiesId>,
}

/// Most changes from the future that are held back, and most bytes of them.
const HELD_MAX: usize = 1_000;
const HELD_BYTES_MAX: usize = 4 << 20;

/// A change of so few bytes takes hardly any more room than what is there. A count or a sealed value has more to say than others.
const fn small(kind: Kind) -> usize {
    match kind {
        Kind::Sealed | Kind::Counter => 1_024,
        _ => 256,
    }
}

/// Once so much waits for all nodes together, changes are left out, and whoever misses them is told to ask.
const QUEUED_BYTES_MAX: usize = 64 << 20;

/// Most nodes with wrong clocks that the log names.
const AHEAD_MAX: usize = 100;

/// Most answers that wait for the disk.
const SAVES_MAX: usize = 10_000;

#[derive(Debug)]
pub(crate) struct Replica {
    pub(super) me: NodeId,
    pub(super) author: Author,
    pub(super) random: StdRng,
    pub(super) holdings: Holdings,
    pub(super) keepers: Keepers,
    /// By shard.
    pub(super) kept: Vec<Kept>,
    pub(super) peers: BTreeMap<NodeId, Peer>,
    /// Nodes for which something waits, and how many bytes for all of them.
    ready: BTreeSet<NodeId>,
    queued: usize,
    /// Who has an object open by way of this node.
    pub(super) followers: BTreeMap<ObjectId, BTreeSet<NodeId>>,
    /// Objects that others keep, by shard.
    pub(super) following: Vec<BTreeMap<ObjectId, Following>>,
    /// Those about which a keeper was asked that has not answered yet.
    pub(super) unanswered: BTreeSet<ObjectId>,
    pub(super) pulls: BTreeMap<(ObjectId, NodeId), Pull>,
    pub(super) copies: Copies,
    pub(super) sealed: Sealed,
    /// Who is to be told that something is on the disk, once it is.
    saves: Vec<(SaveNumber, NodeId, u64)>,
    saved: SaveNumber,
    /// Registers from the future, by their time, with the peer that sent each.
    pub(super) held: BTreeMap<(UnixMillis, ObjectId), (NodeId, Change)>,
    pub(super) wall_clock: WallClock,
    /// Set while this node is departing.
    pub(super) handover: Option<Handover>,
    /// Shards that a peer offered to this node while it was not one of their keepers.
    pub(super) entrusted: BTreeSet<Shard>,
    expiries: Expiries,
    /// What is different since somebody asked.
    changed: BTreeSet<ObjectId>,
    /// Nodes of which the log has said that their clocks are ahead.
    ahead: BTreeSet<u64>,
    pub(super) tally: Tally,
    /// Room for objects in memory.
    pub(super) bytes_max: usize,
    pub(super) now: Now,
    /// The shard that is looked through next.
    pub(super) sweep: Shard,
}

/// What this node knows of another one that it talks to.
#[derive(Debug)]
pub(crate) struct Peer {
    pub(super) outbox: Outbox,
    /// The last answer that all up to there is on its disk.
    pub(super) saved: u64,
    /// It told something that was not taken in. So this node cannot say that all is on its disk.
    is_refused: bool,
    pub(super) heard: Timestamp,
    /// How many bytes were taken for it last, and may still be under way.
    taken: usize,
    /// What it has open by way of this node, and what this node has open by way of it.
    pub(super) follows: BTreeSet<ObjectId>,
    pub(super) followed: BTreeSet<ObjectId>,
}

impl Replica {
    /// Each start of a node needs a seed of its own.
    pub(crate) fn new(me: NodeId, realm: Realm, bytes_max: usize, seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        Self {
            me,
            author: Author::new(me, random.random()),
            random,
            holdings: Holdings::new(),
            keepers: Keepers::new(me, &realm),
            kept: Shard::all().map(|_| Kept::default()).collect(),
            peers: BTreeMap::new(),
            ready: BTreeSet::new(),
            queued: 0,
            followers: BTreeMap::new(),
            following: Shard::all().map(|_| BTreeMap::new()).collect(),
            unanswered: BTreeSet::new(),
            pulls: BTreeMap::new(),
            copies: Copies::default(),
            sealed: Sealed::default(),
            saves: Vec::new(),
            saved: 0,
            held: BTreeMap::new(),
            wall_clock: WallClock::default(),
            handover: None,
            entrusted: BTreeSet::new(),
            expiries: Expiries::default(),
            changed: BTreeSet::new(),
            ahead: BTreeSet::new(),
            tally: Tally::default(),
            bytes_max,
            now: Now { clock: Timestamp::ZERO, unix: UnixMillis::default() },
            sweep: Shard(0),
        }
    }

    /// Takes in what was on the disk, before anything else happens or as soon as it can be read.
    pub(crate) fn restore(&mut self, id: ObjectId, object: Object) {
        self.wall_clock.has_old_data = true;
        self.wall_clock.note_stamp(object.stamp().unwrap_or(object.life()));
        self.holdings.restore(id.clone(), object);
        if !self.keepers.of(id.shard()).is_empty() {
            self.keepers_lack(&id);
            self.keep_track(self.now, &id);
        }
    }

    pub(crate) fn get(&self, id: &ObjectId) -> Option<&Holding> {
        self.holdings.get(id)
    }

    pub(crate) const fn holdings(&self) -> &Holdings {
        &self.holdings
    }

    /// Changes an object.
    pub(crate) fn edit(
        &mut self,
        now: Now,
        id: &ObjectId,
        edit: Edit,
        wants_copies: bool,
    ) -> Result<Made, EditError> {
        let freed = self.holdings.get(id).map_or(0, |holding| holding.object.value_bytes());
        if edit.adds() && self.holdings.bytes() + edit.bytes() > self.bytes_max + freed {
            return Err(EditError::Full { bytes_max: self.bytes_max });
        }
        let actor = self.author.for_change(id, self.holdings.get(id).map(|holding| &holding.object));
        let actor = if self.is_known(id) { actor.within(KNOWS_ALL) } else { actor };
        if id.kind == Kind::Lww && self.has_disputed_stamp(now, id) {
            // An invalid edit must not delete anything.
            Object::new(id.kind).edit(id.kind, now.unix, actor, edit.clone())?;
            self.discard_disputed_value(now, id, actor);
        }
        let time = if id.kind == Kind::Lww { now.unix } else { self.wall_clock.plausible(now.unix) };
        let change = self.holdings.edit(id, time, actor, edit)?;
        Ok(self.made(now, id, &change, wants_copies))
    }

    /// Deletes an object. It does not come back with what others have changed without knowing of that.
    pub(crate) fn delete(&mut self, now: Now, id: &ObjectId, wants_copies: bool) -> Made {
        let actor = self.author.for_change(id, self.holdings.get(id).map(|holding| &holding.object));
        let change = self.holdings.delete(id, self.wall_clock.plausible(now.unix), actor);
        self.made(now, id, &change, wants_copies)
    }

    /// Joins a change that was made here and has its own stamp, with copies wanted. Nothing happens if what is there is newer.
    pub(crate) fn put(&mut self, now: Now, id: &ObjectId, change: &Change) -> Result<Made, EditError> {
        if !self.has_room(now, id, change) {
            return Err(EditError::Full { bytes_max: self.bytes_max });
        }
        self.holdings.give_way(id, horizon(id.kind, now.unix), change);
        if let Err(cause) = self.holdings.join(id, change) {
            tracing::error!(object = %id, %cause, "a change that was made here cannot be used");
        }
        Ok(self.made(now, id, change, true))
    }

    /// Whether there is room for a change. There always is for one that leaves less, or hardly more than what is there.
    fn has_room(&self, now: Now, id: &ObjectId, change: &Change) -> bool {
        let bytes = change.bytes();
        let small = small(id.kind);
        if self.holdings.bytes() + bytes <= self.bytes_max {
            return true;
        }
        match self.holdings.get(id) {
            Some(holding) => holding.object.growth(change) <= small as i64 || change.removes(now.unix),
            None => bytes <= small && change.removes(now.unix),
        }
    }

    pub(super) fn made(&mut self, now: Now, id: &ObjectId, change: &Change, wants_copies: bool) -> Made {
        self.note(id);
        self.keepers_lack(id);
        let copies = wants_copies.then(|| self.want_copies(now, id, change));
        self.spread(id, change, None, wants_copies);
        self.follow(now, id);
        Made { save: self.holdings.last_save(), copies }
    }

    /// An object is different: whoever watches it is told.
    fn note(&mut self, id: &ObjectId) {
        self.changed.insert(id.clone());
        self.note_expiry(id);
    }

    /// Whoever watches a register is told as well when its value is over.
    pub(super) fn note_expiry(&mut self, id: &ObjectId) {
        let opened = self.holdings.get(id).filter(|holding| holding.opened > 0);
        let expires = opened.and_then(|holding| match holding.object.content() {
            Content::Register(register) => register.expires(),
            Content::Counter(_) | Content::Rows(_) => None,
        });
        self.expiries.set(id, expires);
    }

    /// Passes news on to all who follow the object here and, unless they know, to keepers: a keeper tells all others, and any other node
    /// the one at which it follows the object. `from` is who told it, `None` if it was made here.
    fn spread(&mut self, id: &ObjectId, change: &Change, from: Option<NodeId>, is_passed_on: bool) {
        let shard = id.shard();
        if !is_passed_on && self.keepers.is_mine(shard) {
            for keeper in self.keepers.others(shard).to_vec() {
                if Some(keeper) != from {
                    self.send_change(keeper, id, change, true);
                }
            }
        } else if !is_passed_on && let Some(at) = self.turns_to(id) {
            self.keepers_lack(id);
            self.send_change(at, id, change, false);
        }
        for follower in self.followers.get(id).cloned().unwrap_or_default() {
            if Some(follower) != from {
                self.send_change(follower, id, change, true);
            }
        }
        self.forward_to_successors(id, change, from);
    }

    pub(super) fn send_change(&mut self, to: NodeId, id: &ObjectId, change: &Change, is_passed_on: bool) {
        if self.queued >= QUEUED_BYTES_MAX {
            return self.post(to, Outbox::miss);
        }
        self.post(to, |outbox| _ = outbox.change(id, change, is_passed_on));
    }

    pub(super) fn send(&mut self, to: NodeId, message: Message) {
        self.post(to, |outbox| outbox.push(message));
    }

    /// Puts something into the outbox of a node.
    pub(super) fn post<R>(&mut self, to: NodeId, put: impl FnOnce(&mut Outbox) -> R) -> R {
        let outbox = &mut self.peer(to).outbox;
        let before = outbox.bytes();
        let result = put(outbox);
        let after = outbox.bytes();
        self.queued = self.queued + after - before;
        self.ready.insert(to);
        result
    }

    pub(super) fn peer(&mut self, node: NodeId) -> &mut Peer {
        let random = &mut self.random;
        let heard = self.now.clock;
        self.peers.entry(node).or_insert_with(|| Peer::new(random.random(), heard))
    }

    /// Whether a node has to take what waits for it before it gets answers to costly questions.
    pub(super) fn is_full(&self, node: &NodeId) -> bool {
        self.queued >= QUEUED_BYTES_MAX || self.peers.get(node).is_some_and(|peer| peer.outbox.is_full())
    }

    /// Nodes for which something waits.
    pub(crate) fn waiting(&self) -> impl Iterator<Item = NodeId> {
        self.ready.iter().copied()
    }

    /// What is to be sent to a node, in this order. It counts as waiting until more is taken for the node.
    pub(crate) fn take(&mut self, node: &NodeId) -> Vec<Message> {
        self.ready.remove(node);
        let Some(peer) = self.peers.get_mut(node) else { return Vec::new() };
        self.queued -= std::mem::replace(&mut peer.taken, peer.outbox.bytes());
        peer.outbox.take()
    }

    /// A node cannot be reached, or what was sent to it may be lost.
    pub(crate) fn lost(&mut self, now: Now, node: &NodeId) {
        self.kept.iter_mut().for_each(|kept| kept.lost(now.clock, node));
        if let Some(handover) = &mut self.handover {
            handover.restart(node);
        }
        let Some(peer) = self.peers.remove(node) else { return };
        self.ready.remove(node);
        self.queued -= peer.outbox.bytes() + peer.taken;
        self.pulls.retain(|(_, from), _| from != node);
        self.follow_elsewhere(now, node, &peer.followed);
        self.copy_again(node);
        let follows: Vec<_> = peer.follows.into_iter().collect();
        self.forget_follower(node, &follows);
        if !follows.is_empty() {
            // If it lives, it may not have noticed, and would wait for changes for ever.
            self.post(*node, Outbox::miss);
        }
    }

    /// Takes in what another node says.
    pub(crate) fn on_message(&mut self, now: Now, from: NodeId, message: Message) {
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.heard = now.clock;
        }
        self.observe_in_handover(now, from, &message);
        match message {
            Message::Changed { id, change, is_passed_on } => {
                self.on_changed(now, from, id, &change, is_passed_on);
            }
            Message::Whole { id, change, is_question } => self.on_whole(now, from, &id, &change, is_question),
            Message::Save(number) => self.on_save(from, number),
            Message::Saved(number) => self.on_saved(from, number),
            Message::Follow(objects) => self.on_follow(now, from, objects),
            Message::Unfollow(ids) => self.on_unfollow(from, &ids),
            Message::Followed(objects) => self.on_followed(now, from, objects),
            Message::Missed => self.on_missed(now, from),
            Message::Sums(sums) => self.on_sums(now, from, &sums),
            Message::Leaving => self.on_leaving(now, from),
            Message::Parts { .. } if self.handover.is_some() => {}
            Message::Parts { shard, sums } => self.on_parts(from, shard, &sums),
            Message::List { shard, parts, tags, objects } => {
                self.on_list(from, shard, parts, tags, &objects);
            }
            Message::Want { shard, tags } => self.on_want(from, shard, &tags),
            Message::Told { shards, is_all, is_complete } => {
                self.on_told(now, from, &shards, is_all, is_complete);
            }
            Message::Summary { id, life, context, digests, is_question } => {
                self.on_summary(from, id, life, context, &digests, is_question);
            }
            Message::Pull { id, number, buckets, after } => {
                self.on_pull(now, from, id, number, buckets, after);
            }
            Message::Rows { id, number, change } => self.on_rows(now, from, id, number, &change),
            // Whoever knows what the sender may see answers, and whoever asked takes the answer, before these come here.
            Message::Find { .. } | Message::Found { .. } => {}
        }
    }

    fn on_changed(&mut self, now: Now, from: NodeId, id: ObjectId, change: &Change, is_passed_on: bool) {
        let shard = id.shard();
        let is_wanted = self.keepers.is_mine(shard)
            || self.following[shard.index()].contains_key(&id)
            || self.followers.contains_key(&id);
        if is_wanted {
            self.learn(now, from, &id, change, is_passed_on);
        } else {
            // It has given the object up, or was restarted since it opened it.
            self.refuse(from);
            self.send(from, Message::Unfollow(vec![id]));
        }
    }

    fn on_whole(&mut self, now: Now, from: NodeId, id: &ObjectId, change: &Change, is_question: bool) {
        self.learn(now, from, id, change, self.is_above(&from, id));
        let own = self.holdings.get(id).map(|holding| holding.object.digest());
        if is_question && own != change.to_object(id.kind).ok().map(|object| object.digest()) {
            self.send_object(from, id, false);
        }
    }

    /// Joins what another node has, and passes it on if it is news. Returns whether this node has it now.
    pub(super) fn learn(
        &mut self,
        now: Now,
        from: NodeId,
        id: &ObjectId,
        change: &Change,
        is_passed_on: bool,
    ) -> bool {
        if let Part::Register(register) = &change.part
            && register.stamp().is_ahead(horizon(id.kind, now.unix))
        {
            self.note_ahead(now, from, id, register.stamp());
            self.hold(from, id, change, register.stamp().unix());
            return self.refuse(from);
        }
        if !self.has_room(now, id, change) {
            self.kept[id.shard().index()].has_no_room();
            return self.refuse(from);
        }
        if self.is_forgotten(now, id, change) {
            return true;
        }
        let before = self.author.last_in(self.holdings.get(id).map(|holding| &holding.object));
        self.holdings.give_way(id, horizon(id.kind, now.unix), change);
        match self.holdings.join(id, change) {
            Ok((true, shed)) => {
                self.tally.taken += 1;
                if let Part::Register(register) = &change.part {
                    self.wall_clock.note_stamp(register.stamp());
                }
                self.note(id);
                self.spread(id, change, Some(from), is_passed_on);
                if let Some(shed) = shed {
                    self.spread(id, &shed, None, false);
                }
            }
            Ok((false, _)) => {}
            Err(cause) => {
                tracing::debug!(peer = %from, object = %id, %cause, "skipped a change");
                return self.refuse(from);
            }
        }
        self.author.check(id, before, self.holdings.get(id).map(|holding| &holding.object));
        self.keep_track(now, id);
        true
    }

    /// Something that a node told is not taken in.
    pub(super) fn refuse(&mut self, from: NodeId) -> bool {
        self.peer(from).is_refused = true;
        self.tally.refused += 1;
        false
    }

    /// Either the clock of the author is wrong, or that of this node. The log says so once of each author.
    fn note_ahead(&mut self, now: Now, from: NodeId, id: &ObjectId, stamp: &Stamp) {
        self.tally.held += 1;
        let author = stamp.actor();
        if self.ahead.len() < AHEAD_MAX && self.ahead.insert(author.node) {
            let ahead = Duration::from_millis(stamp.unix().0.saturating_sub(now.unix.0));
            tracing::warn!(
                author = %short(author.node), peer = %from.short(), object = %id, ?ahead,
                "a node's clock is ahead of this one's: what it writes to shared state waits here until its time has come"
            );
        }
    }

    /// Keeps a change until its time has come. If there is no room, it is offered again when replicas are compared.
    fn hold(&mut self, from: NodeId, id: &ObjectId, change: &Change, until: UnixMillis) {
        self.held.insert((until, id.clone()), (from, change.clone()));
        while self.held.len() > HELD_MAX
            || self.held.values().map(|(_, change)| change.bytes()).sum::<usize>() > HELD_BYTES_MAX
        {
            self.held.pop_last();
        }
    }

    /// What has to be written, and the number of the save.
    pub(crate) fn take_unsaved(&mut self) -> Option<(SaveNumber, Vec<Saved>)> {
        self.holdings.take_unsaved()
    }

    /// The same of objects of which there is less than before: a full disk may take these.
    pub(crate) fn take_removals(&mut self) -> Option<(SaveNumber, Vec<Saved>)> {
        self.holdings.take_removals(self.now.unix)
    }

    /// Asks a node which objects there are.
    pub(crate) fn ask(&mut self, node: NodeId, question: u64, search: Search) {
        self.send(node, Message::Find { question, search });
    }

    /// How many shards it keeps, and of how many it has everything.
    pub(crate) fn kept_shards(&self) -> (usize, usize) {
        let is_mine = |shard: &Shard| self.keepers.is_mine(*shard);
        let complete = Shard::all().filter(|shard| self.is_complete(*shard)).count();
        (Shard::all().filter(is_mine).count(), complete)
    }

    /// Returns how many objects in this node's shards have fewer than `wanted` confirmed replicas, and the lowest such count.
    pub(crate) fn under_replicated(&self, wanted: usize) -> (usize, usize) {
        let mut objects = 0;
        let mut fewest = wanted;
        for shard in Shard::all().filter(|shard| self.keepers.is_mine(*shard)) {
            let replicas = 1 + self.kept[shard.index()].confirmed_replicas();
            if replicas < wanted && self.holdings.len_of(shard) > 0 {
                objects += self.holdings.len_of(shard);
                fewest = fewest.min(replicas);
            }
        }
        (objects, fewest)
    }

    /// Something was written to the disk.
    pub(crate) fn saved(&mut self, number: SaveNumber) {
        self.saved = self.saved.max(number);
        self.tell_saved();
    }

    /// Another node wants to know when all that it told is on the disk.
    fn on_save(&mut self, from: NodeId, number: u64) {
        let is_refused = self.peers.get_mut(&from).is_some_and(|peer| std::mem::take(&mut peer.is_refused));
        if !is_refused && self.saves.len() < SAVES_MAX {
            self.saves.push((self.holdings.last_save(), from, number));
            self.tell_saved();
        }
    }

    fn tell_saved(&mut self) {
        let saved = self.saved;
        let told: Vec<_> = self.saves.extract_if(.., |(number, ..)| *number <= saved).collect();
        for (_, node, number) in told {
            self.send(node, Message::Saved(number));
        }
    }

    /// Does what is due. Call it about once a second, with the nodes that keep shared state as membership knows them.
    pub(crate) fn tick(&mut self, now: Now, around: &[Keeper]) {
        self.meet(now, around);
        while let Some(entry) = self.held.first_entry().filter(|entry| entry.key().0 <= now.unix) {
            let ((_, id), (from, change)) = entry.remove_entry();
            if self.keepers.is_there(&from) || self.peers.contains_key(&from) {
                // The sender may have corrected its clock and dropped the value since, so it is asked for what it has now.
                let own = self.holdings.get(&id).map(|holding| holding.object.whole());
                let change = own.unwrap_or_else(|| Object::new(id.kind).whole());
                self.send(from, Message::Whole { id, change, is_question: true });
            } else {
                // Other keepers hold it as well.
                self.learn(now, self.me, &id, &change, true);
            }
        }
        while let Some(id) = self.expiries.next_over(now.unix) {
            self.changed.insert(id);
        }
        self.give_up_pulls(now);
        self.compare(now);
        self.ask_again(now);
        self.look_through(now);
        self.plan_handover(now);
        self.copies.forget_old(now.clock);
    }

    /// Whether it knows of no other keeper.
    pub(crate) fn is_alone(&self) -> bool {
        self.keepers.is_alone()
    }

    /// Takes note of who keeps shared state: cheap if that is as it was.
    pub(crate) fn meet(&mut self, now: Now, around: &[Keeper]) {
        self.now = now;
        let changed = self.keepers.update(around);
        for shard in &changed {
            self.kept[shard.index()].keepers_changed(self.keepers.others(*shard));
            self.follow_anew(now, *shard);
            self.copy_to_new(*shard);
        }
        self.watch_clock(now);
        if !changed.is_empty() {
            self.plan_handover(now);
            self.compare(now);
        }
    }

    /// What it did since this was asked last.
    pub(crate) fn take_tally(&mut self) -> Tally {
        std::mem::take(&mut self.tally)
    }

    /// The objects that are different since this was asked last.
    pub(crate) fn take_changed(&mut self) -> BTreeSet<ObjectId> {
        std::mem::take(&mut self.changed)
    }
}

/// How logs show a node of which only the first bytes of its id are known.
fn short(node: u64) -> String {
    let mut id = [0; 32];
    id[..8].copy_from_slice(&node.to_be_bytes());
    NodeId::from_bytes(id).short()
}

impl Peer {
    fn new(run: u32, heard: Timestamp) -> Self {
        let follows = BTreeSet::new();
        let followed = BTreeSet::new();
        Self { outbox: Outbox::new(run), saved: 0, is_refused: false, heard, taken: 0, follows, followed }
    }

    /// Whether nothing would be lost with what is known of it.
    pub(super) fn is_idle(&self) -> bool {
        self.outbox.bytes() + self.taken == 0 && self.follows.is_empty() && self.followed.is_empty()
    }
}

#[cfg(test)]
#[path = "replica_test.rs"]
mod tests;

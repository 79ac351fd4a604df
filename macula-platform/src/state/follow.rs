//! Objects that other nodes keep: whoever has one open here follows it at one of its keepers.
//!
//! ```text
//!   asked ──▶ answered ──(a minute or more)──▶ asked, at the next keeper
//!     └────── no answer in 3 s, or the keeper is gone ─────┘
//! ```
//!
//! The answer brings whatever the keeper has more, and takes along what this node changed while it was alone. Asking another keeper each
//! time also finds one that has lost something, or lies. What nobody uses here any more is given up once two keepers have the same on
//! their disks.

use std::collections::BTreeSet;
use std::time::Duration;

use macula_proto::{NodeId, Timestamp};

use super::compare::Kept;
use super::holdings::Holding;
use super::keepers::{SHARDS, Shard};
use super::message::{Message, Standing};
use super::object::{Change, Kind, Object, ObjectId};
use super::outbox::Outbox;
use super::replica::{Now, Replica};

/// A keeper that has not answered for so long is given up for another one, sooner if it has said nothing at all: it may just have died. After
/// all were asked, both take twice as long, up to 32 times.
const ANSWER_MAX: Duration = Duration::from_secs(3);
const SILENT_MAX: Duration = Duration::from_millis(500);
const ROUNDS_MAX: u32 = 5;

/// How long an answer is good for at first. Each further one is good for twice as long, up to 16 minutes.
const GOOD_FOR: Duration = Duration::from_secs(60);
const DOUBLINGS_MAX: u32 = 4;

/// What nobody uses stays for so long.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// So many keepers have to have an object on their disks before this node gives it up: one alone may lie, or die.
pub(super) const COPIES_MIN: usize = 2;

/// Most objects that another node may follow here. It gets no answers about further ones.
const FOLLOWS_MAX: usize = 100_000;

/// A node of which nothing was heard for so long is forgotten, if it follows nothing.
const PEER_IDLE_MAX: Duration = Duration::from_secs(3_600);

/// How long deleted objects and registers without a value, sealed ones included, are remembered. A node that was away for longer
/// brings the old content back.
pub(crate) const REMEMBERED: Duration = Duration::from_secs(30 * 86_400);

/// So long after its time, a value is over by all clocks that are about right. Then the bytes of long ones are dropped, unless they are sealed.
const OVER_EVERYWHERE: Duration = Duration::from_secs(300);

#[derive(Debug)]
pub(crate) struct Following {
    at: Option<NodeId>,
    asked: Timestamp,
    /// What this node had when it asked.
    digest: u64,
    is_answered: bool,
    /// Part of the answer was left out here.
    is_cut: bool,
    /// A keeper that had all there is has answered, or all were asked.
    is_known: bool,
    /// How many keepers were asked, and how many answers came in a row.
    tried: usize,
    answers: u32,
    used: Timestamp,
    /// Keepers that have on their disks what this node had when it asked.
    saved_at: BTreeSet<NodeId>,
    /// Once this answer comes from the keeper, it is one of them.
    save: Option<u64>,
    /// This node may have something that no keeper has.
    has_own_changes: bool,
}

impl Following {
    const fn new(now: Timestamp, has_own_changes: bool) -> Self {
        Self {
            at: None,
            asked: now,
            digest: 0,
            is_answered: false,
            is_cut: false,
            is_known: false,
            tried: 0,
            answers: 0,
            used: now,
            saved_at: BTreeSet::new(),
            save: None,
            has_own_changes,
        }
    }

    pub(super) fn leave_out(&mut self, from: &NodeId) {
        self.is_cut |= self.at == Some(*from);
    }

    fn is_answer_old(&self, now: Timestamp) -> bool {
        now.since(self.asked) >= GOOD_FOR * 2_u32.pow(self.answers.min(DOUBLINGS_MAX))
    }
}

impl Replica {
    /// The keeper that this node turns to for a shard which it does not keep. Others turn to other ones.
    pub(super) fn home(&self, shard: Shard, tried: usize) -> Option<NodeId> {
        let others = self.keepers.others(shard);
        let own = usize::from(self.me.as_bytes()[31]);
        (!others.is_empty()).then(|| others[(own + tried) % others.len()])
    }

    fn following(&self, id: &ObjectId) -> Option<&Following> {
        self.following[id.shard().index()].get(id)
    }

    /// Whom this node tells of changes to an object that others keep.
    pub(super) fn turns_to(&self, id: &ObjectId) -> Option<NodeId> {
        self.following(id).and_then(|following| following.at).or_else(|| self.home(id.shard(), 0))
    }

    /// Whether a node tells this one what the keepers have, who need not be told of it.
    pub(super) fn is_above(&self, node: &NodeId, id: &ObjectId) -> bool {
        self.keepers.of(id.shard()).contains(node)
            || self.following(id).is_some_and(|following| following.at == Some(*node))
    }

    /// An object is used here: if others keep it, this node follows it.
    pub(super) fn follow(&mut self, now: Now, id: &ObjectId) {
        self.keep_track(now, id);
        if let Some(following) = self.following[id.shard().index()].get_mut(id) {
            following.used = now.clock;
        }
    }

    /// This node has something of an object: if others keep it, it follows it until it can be given up.
    pub(super) fn keep_track(&mut self, now: Now, id: &ObjectId) {
        if !self.keepers.is_mine(id.shard()) && self.following(id).is_none() {
            self.ask_keeper(now, id, 0);
        }
    }

    /// An object has changed here, and no keeper has that yet.
    pub(super) fn keepers_lack(&mut self, id: &ObjectId) {
        if let Some(following) = self.following[id.shard().index()].get_mut(id) {
            following.saved_at.clear();
            (following.save, following.answers) = (None, 0);
            following.has_own_changes = true;
        }
    }

    /// Returns whether this node may have a change that the keepers of the object lack.
    pub(super) fn has_own_changes(&self, id: &ObjectId) -> bool {
        self.following(id).is_none_or(|following| following.has_own_changes)
    }

    fn ask_keeper(&mut self, now: Now, id: &ObjectId, tried: usize) {
        let shard = id.shard();
        let at = self.home(shard, tried);
        let others = self.keepers.others(shard).len();
        let digest = self.digest_of(id);
        let following = self.following[shard.index()]
            .entry(id.clone())
            .or_insert_with(|| Following::new(now.clock, digest != 0));
        let left = following.at.filter(|old| Some(*old) != at);
        (following.at, following.asked, following.tried) = (at, now.clock, tried);
        (following.is_answered, following.is_cut, following.save) = (false, false, None);
        if std::mem::replace(&mut following.digest, digest) != digest {
            following.saved_at.clear();
        }
        following.is_known |= others > 0 && tried >= others;
        if let Some(left) = left {
            self.leave(left, id);
        }
        let Some(at) = at else {
            // It is asked once there is one.
            self.unanswered.remove(id);
            return;
        };
        self.unanswered.insert(id.clone());
        self.send(at, Message::Follow(vec![(id.clone(), digest)]));
        self.peer(at).followed.insert(id.clone());
    }

    fn digest_of(&self, id: &ObjectId) -> u64 {
        self.holdings.get(id).map_or(0, Holding::digest)
    }

    /// Does not follow an object at a node any more.
    fn leave(&mut self, node: NodeId, id: &ObjectId) {
        self.peer(node).followed.remove(id);
        self.send(node, Message::Unfollow(vec![id.clone()]));
    }

    /// Opens an object: from here on its changes come here, until it is closed.
    pub(crate) fn open(&mut self, now: Now, id: &ObjectId) {
        self.holdings.open(id);
        self.note_expiry(id);
        self.follow(now, id);
    }

    pub(crate) fn close(&mut self, id: &ObjectId) {
        self.holdings.close(id);
        self.note_expiry(id);
        if let Some(following) = self.following[id.shard().index()].get_mut(id) {
            following.used = self.now.clock;
        }
    }

    /// Whether this node has what the mesh knew of an object when it was opened, as far as keepers can be reached.
    pub(crate) fn is_known(&self, id: &ObjectId) -> bool {
        let shard = id.shard();
        if self.keepers.is_mine(shard) {
            return self.is_complete(shard);
        }
        let has_come = |at| !self.pulls.contains_key(&(id.clone(), at));
        let is_known = |following: &Following| following.is_known && following.at.is_none_or(has_come);
        self.keepers.others(shard).is_empty() || self.following(id).is_some_and(is_known)
    }

    /// Whether this node, as a keeper, has all there is in a shard.
    pub(super) fn is_complete(&self, shard: Shard) -> bool {
        let is_alone = || self.keepers.others(shard).is_empty();
        self.keepers.is_mine(shard) && (self.kept[shard.index()].is_complete() || is_alone())
    }

    pub(super) fn on_follow(&mut self, now: Now, from: NodeId, objects: Vec<(ObjectId, u64)>) {
        for (id, digest) in objects {
            let follows = &mut self.peer(from).follows;
            if !follows.contains(&id) && follows.len() >= FOLLOWS_MAX || self.is_full(&from) {
                // It asks another one.
                return;
            }
            self.peer(from).follows.insert(id.clone());
            self.followers.entry(id.clone()).or_default().insert(from);
            let own = self.digest_of(&id);
            if own == 0 && digest != 0 {
                let change = Object::new(id.kind).whole();
                self.send(from, Message::Whole { id: id.clone(), change, is_question: true });
            } else if own != digest {
                self.send_object(from, &id, digest != 0);
            }
            // Whoever is no keeper, and is taken for one, passes on what the keepers tell.
            self.keep_track(now, &id);
            let standing = Standing { is_complete: self.is_complete(id.shard()), is_same: own == digest };
            self.send(from, Message::Followed(vec![(id, standing)]));
        }
    }

    pub(super) fn on_unfollow(&mut self, from: NodeId, ids: &[ObjectId]) {
        if let Some(peer) = self.peers.get_mut(&from) {
            ids.iter().for_each(|id| _ = peer.follows.remove(id));
        }
        self.forget_follower(&from, ids);
    }

    pub(super) fn forget_follower(&mut self, node: &NodeId, ids: &[ObjectId]) {
        for id in ids {
            let Some(followers) = self.followers.get_mut(id) else { continue };
            followers.remove(node);
            if followers.is_empty() {
                self.followers.remove(id);
            }
        }
    }

    pub(super) fn on_followed(&mut self, now: Now, from: NodeId, objects: Vec<(ObjectId, Standing)>) {
        for (id, Standing { is_complete, is_same }) in objects {
            let is_used = self.is_used(&id);
            let digest = self.digest_of(&id);
            let following = self.following[id.shard().index()].get_mut(&id);
            let Some(following) =
                following.filter(|following| following.at == Some(from) && !following.is_cut)
            else {
                continue;
            };
            following.is_answered = true;
            following.is_known |= is_complete;
            following.answers = following.answers.saturating_add(1);
            let tried = following.tried + 1;
            if !following.is_known {
                self.ask_keeper(now, &id, tried);
                continue;
            }
            // What has changed here since may have found no room on its way to the keeper.
            let is_same = is_same && following.digest == digest;
            following.has_own_changes &= !is_same;
            self.unanswered.remove(&id);
            if is_same && !is_used {
                let save = self.post(from, Outbox::want_saved);
                self.following[id.shard().index()]
                    .entry(id)
                    .and_modify(|following| following.save = Some(save));
            }
        }
    }

    /// Whether somebody has an object open, here or by way of this node.
    fn is_used(&self, id: &ObjectId) -> bool {
        self.holdings.get(id).is_some_and(|holding| holding.opened > 0) || self.followers.contains_key(id)
    }

    /// Another node could not tell this one everything: it is asked for all that it should have told.
    pub(super) fn on_missed(&mut self, now: Now, from: NodeId) {
        self.kept.iter_mut().for_each(|kept| kept.lost(now.clock, &from));
        for id in self.peer(from).followed.clone() {
            let tried = self.following(&id).map_or(0, |following| following.tried);
            self.ask_keeper(now, &id, tried);
        }
    }

    /// Turns to another keeper where one does not answer.
    pub(super) fn ask_again(&mut self, now: Now) {
        let late = |id: &ObjectId| {
            let following = self.following(id)?;
            let rounds = following.tried / self.keepers.others(id.shard()).len().max(1);
            let peer = following.at.and_then(|at| self.peers.get(&at));
            let is_there = peer.is_some_and(|peer| peer.heard > following.asked);
            let patience = if is_there { ANSWER_MAX } else { SILENT_MAX };
            let patience = patience * 2_u32.pow(ROUNDS_MAX.min(rounds as u32));
            (now.clock.since(following.asked) >= patience).then(|| (id.clone(), following.tried + 1))
        };
        for (id, tried) in self.unanswered.iter().filter_map(late).collect::<Vec<_>>() {
            self.ask_keeper(now, &id, tried);
        }
    }

    /// A node is gone, and perhaps what it was told: others are asked.
    pub(super) fn follow_elsewhere(&mut self, now: Now, node: &NodeId, followed: &BTreeSet<ObjectId>) {
        for id in followed {
            let Some(following) = self.following[id.shard().index()].get_mut(id) else { continue };
            if following.at == Some(*node) {
                following.at = None;
                let tried = following.tried + 1;
                self.ask_keeper(now, id, tried);
            }
        }
    }

    /// Other nodes than before keep a shard.
    pub(super) fn follow_anew(&mut self, now: Now, shard: Shard) {
        if self.keepers.is_mine(shard) {
            for (id, following) in std::mem::take(&mut self.following[shard.index()]) {
                self.unanswered.remove(&id);
                following.at.into_iter().for_each(|at| self.leave(at, &id));
            }
            return;
        }
        self.kept[shard.index()] = Kept::default();
        let held = self.holdings.in_shard(shard).map(|(id, _)| id);
        let mut ids: BTreeSet<ObjectId> = held.chain(self.following[shard.index()].keys()).cloned().collect();
        let keepers = self.keepers.others(shard);
        ids.retain(|id| {
            let at = self.following(id).and_then(|following| following.at);
            !at.is_some_and(|at| keepers.contains(&at))
        });
        for id in ids {
            self.ask_keeper(now, &id, 0);
        }
    }

    /// Whether an object has been over for so long that it is forgotten.
    fn is_over(&self, now: Now, id: &ObjectId, object: &Object) -> bool {
        let Some(over) = object.over_for(now.unix).filter(|_| self.may_collect(now)) else { return false };
        let gone = if id.kind == Kind::Sealed { self.sealed.gone_by(object) } else { object.gone_by() };
        if let Some(gone) = gone {
            let since = Duration::from_millis(now.unix.0.saturating_sub(gone.0));
            return since >= OVER_EVERYWHERE || over >= REMEMBERED;
        }
        over >= REMEMBERED
    }

    /// Looks through one shard each time it is called, for what is to be asked for again, or can be given up.
    pub(super) fn look_through(&mut self, now: Now) {
        let shard = self.sweep;
        self.sweep = Shard((shard.0 + 1) % SHARDS as u8);
        if shard.0 == 0 {
            let is_heard = |peer: &super::replica::Peer| now.clock.since(peer.heard) < PEER_IDLE_MAX;
            self.peers.retain(|_, peer| !peer.is_idle() || is_heard(peer));
        }
        self.correct_stamps(now, shard);
        let mut forgotten = Vec::new();
        let mut trimmed = Vec::new();
        for (id, Holding { object, .. }) in self.holdings.in_shard(shard) {
            if self.is_over(now, id, object) && !self.is_used(id) {
                forgotten.push(id.clone());
            } else if id.kind == Kind::Lww
                && self.may_collect(now)
                && object.over_for(now.unix) >= Some(OVER_EVERYWHERE)
            {
                trimmed.push(id.clone());
            }
        }
        forgotten.iter().for_each(|id| self.give_up(id));
        trimmed.iter().for_each(|id| self.holdings.trim(id, now.unix));
        if !self.keepers.is_mine(shard) {
            self.look_through_followed(now, shard);
        }
    }

    fn look_through_followed(&mut self, now: Now, shard: Shard) {
        let mut keepers = self.keepers.others(shard).to_vec();
        // What keepers without a disk have may be the last copy, and go with them.
        if keepers.iter().any(|node| self.keepers.is_durable(node)) {
            keepers.retain(|node| self.keepers.is_durable(node));
        }
        let ids: Vec<_> = self.following[shard.index()].keys().cloned().collect();
        for id in ids {
            let is_used = self.is_used(&id);
            let digest = self.digest_of(&id);
            let Some(following) = self.following[shard.index()].get_mut(&id) else { continue };
            let (Some(at), true) = (following.at, following.is_answered) else { continue };
            if is_used || now.clock.since(following.used) < IDLE_MAX {
                if following.is_answer_old(now.clock) {
                    let tried = following.tried + 1;
                    self.ask_keeper(now, &id, tried);
                }
                continue;
            }
            let saved = self.peers.get(&at).map_or(0, |peer| peer.saved);
            if following.save.is_some_and(|save| save <= saved) {
                following.saved_at.insert(at);
            }
            let copies = following.saved_at.iter().filter(|node| keepers.contains(node)).count();
            let tried = following.tried + 1;
            let is_as_asked = following.digest == digest;
            if is_as_asked && copies >= COPIES_MIN.min(keepers.len()) {
                self.give_up(&id);
            } else {
                self.ask_keeper(now, &id, tried);
            }
        }
    }

    /// Forgets an object that nobody uses here.
    fn give_up(&mut self, id: &ObjectId) {
        let following = self.following[id.shard().index()].remove(id);
        self.unanswered.remove(id);
        if let Some(at) = following.and_then(|following| following.at) {
            self.leave(at, id);
        }
        self.stop_pulls(id);
        if let Some(holding) = self.holdings.get(id) {
            self.author.leave(id, &holding.object);
            self.holdings.forget(id);
        }
    }

    /// Whether a change is about something that was over so long ago that it is forgotten.
    pub(super) fn is_forgotten(&self, now: Now, id: &ObjectId, change: &Change) -> bool {
        self.holdings.get(id).is_none()
            && change.to_object(id.kind).is_ok_and(|object| self.is_over(now, id, &object))
    }
}

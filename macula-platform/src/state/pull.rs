//! How large sets and maps get from one node to another: in pieces, and only the buckets that differ.
//!
//! ```text
//!   Summary ──▶ Pull ──▶ Rows … ──▶ Pull ──▶ Rows ──▶ a Summary back, if this node has more
//! ```
//!
//! Whoever pulls takes over what the other one had seen when it made its summary, and only after the last piece: until then, it would take
//! rows for removed that it has not got yet. For the same reason it begins anew if a piece cannot be used, or the object is given up here.

use std::time::Duration;

use macula_proto::{NodeId, Timestamp};
use rand::RngExt as _;

use super::buckets::{BUCKETS, Buckets};
use super::compare::SILENT_MAX;
use super::context::Context;
use super::keepers::Shard;
use super::message::{CHANGE_BYTES_MAX, Message};
use super::object::{Change, Content, ObjectId, Part};
use super::part::{Range, RowsPart};
use super::replica::{Now, Replica};
use super::rows::Key;
use super::stamp::Stamp;

/// Rows of one piece, in memory.
const PIECE_BYTES_MAX: usize = CHANGE_BYTES_MAX / 2;

/// So many objects are pulled from one node at the same time.
const PULLS_MAX: usize = 16;

/// A piece that does not come for so long never will.
const PIECE_MAX: Duration = SILENT_MAX.saturating_mul(4);

/// A large object that is being taken over.
#[derive(Debug)]
pub(crate) struct Pull {
    /// Tells its pieces from those of an earlier one.
    number: u64,
    /// When something came last.
    heard: Timestamp,
    life: Stamp,
    /// What the other node had seen when this began.
    context: Context,
    /// Tells all that it had, if it wants to know what this node has more.
    asks_beyond: Option<u64>,
}

/// Equal for replicas of a life that have the same.
fn digest(context: &Context, buckets: &[u64; BUCKETS]) -> u64 {
    buckets.iter().fold(context.digest(), |sum, digest| sum.wrapping_add(*digest))
}

impl Replica {
    /// Another node has this of a large object: what differs is pulled.
    pub(super) fn on_summary(
        &mut self,
        from: NodeId,
        id: ObjectId,
        life: Stamp,
        context: Context,
        digests: &[u64; BUCKETS],
        is_question: bool,
    ) {
        let own = self.holdings.get(&id).map(|holding| (*holding.object.life(), holding.object.content()));
        let buckets = match own {
            Some((own, _)) if own > life => {
                self.send_object(from, &id, false);
                return;
            }
            Some((own, Content::Rows(rows))) if own == life => Buckets::that_differ(rows.digests(), digests),
            _ => Buckets::ALL,
        };
        let of_node = self.pulls.keys().filter(|(_, node)| *node == from).count();
        let key = (id.clone(), from);
        if self.pulls.contains_key(&key) || of_node >= PULLS_MAX {
            return self.leave_out(&from, &id);
        }
        let number = self.random.random::<u32>().into();
        let heard = self.now.clock;
        let asks_beyond = is_question.then(|| digest(&context, digests));
        self.pulls.insert(key, Pull { number, heard, life, context, asks_beyond });
        // If all buckets are the same, the answer to this ends the pull.
        self.send(from, Message::Pull { id, number, buckets, after: None });
    }

    pub(super) fn on_pull(
        &mut self,
        now: Now,
        from: NodeId,
        id: ObjectId,
        number: u64,
        buckets: Buckets,
        after: Option<Key>,
    ) {
        let Some(holding) = self.holdings.get(&id) else { return };
        let Content::Rows(rows) = holding.object.content() else { return };
        let piece = rows.part(buckets, after, PIECE_BYTES_MAX);
        if let (Some(handover), RowsPart::Range { range, .. }) = (&mut self.handover, &piece) {
            handover.piece_served(now.clock, &from, &id, range.until.is_none());
        }
        let part = Part::Rows(piece);
        let change = Change { life: *holding.object.life(), part };
        self.send(from, Message::Rows { id, number, change });
        self.begin_round(now, from);
    }

    /// A piece has come: the next one is pulled, or the whole is there.
    pub(super) fn on_rows(&mut self, now: Now, from: NodeId, id: ObjectId, number: u64, change: &Change) {
        let key = (id, from);
        let Some(pull) = self.pulls.get_mut(&key).filter(|pull| pull.number == number) else { return };
        pull.heard = now.clock;
        let is_same_life = pull.life == change.life;
        let is_above = self.is_above(&from, &key.0);
        let is_learned = self.learn(now, from, &key.0, change, is_above);
        if let Part::Rows(RowsPart::Range { range, .. }) = &change.part
            && is_learned
            && is_same_life
        {
            self.go_on(now, &key, number, range, is_above);
        } else {
            self.pulls.remove(&key);
            self.leave_out(&from, &key.0);
        }
        self.end_comparison(now, &from, key.0.shard());
        self.compare(now);
    }

    fn go_on(&mut self, now: Now, key: &(ObjectId, NodeId), number: u64, range: &Range, is_above: bool) {
        let (id, from) = key;
        if let Some(after) = &range.until {
            let id = id.clone();
            let buckets = range.buckets.clone();
            let after = Some(after.clone());
            return self.send(*from, Message::Pull { id, number, buckets, after });
        }
        let Some(Pull { life, context, asks_beyond, .. }) = self.pulls.remove(key) else { return };
        self.learn(now, *from, id, &Change { life, part: Part::Rows(RowsPart::Seen(context)) }, is_above);
        let Some(Content::Rows(rows)) = self.holdings.get(id).map(|holding| holding.object.content()) else {
            return;
        };
        if asks_beyond.is_some_and(|theirs| theirs != rows.digest()) {
            self.send_object(*from, id, false);
        }
    }

    /// Something that a node told of is not taken over now: it is asked again.
    fn leave_out(&mut self, from: &NodeId, id: &ObjectId) {
        let shard = id.shard();
        self.kept[shard.index()].leave_out(from);
        if let Some(following) = self.following[shard.index()].get_mut(id) {
            following.leave_out(from);
        }
    }

    /// Whether something of a shard is still being pulled from a node.
    pub(super) fn is_pulling(&self, from: &NodeId, shard: Shard) -> bool {
        self.pulls.keys().any(|(id, node)| node == from && id.shard() == shard)
    }

    /// Gives up what does not come any more.
    pub(super) fn give_up_pulls(&mut self, now: Now) {
        let is_over = |_: &(ObjectId, NodeId), pull: &mut Pull| now.clock.since(pull.heard) >= PIECE_MAX;
        let over: Vec<_> = self.pulls.extract_if(.., is_over).map(|(key, _)| key).collect();
        for (id, from) in over {
            self.leave_out(&from, &id);
            self.end_comparison(now, &from, id.shard());
        }
    }

    /// An object is given up: what comes of it now would be only a part.
    pub(super) fn stop_pulls(&mut self, id: &ObjectId) {
        self.pulls.retain(|(pulled, _), _| pulled != id);
    }
}

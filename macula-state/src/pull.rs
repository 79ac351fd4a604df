//! Chunked transfer of large sets and maps, limited to the buckets that differ.
//!
//! ```text
//!   Summary ──▶ Pull ──▶ Rows … ──▶ Pull ──▶ Rows ──▶ a Summary back, if this node has more
//! ```
//!
//! The receiver joins the causal context from the summary only after the last chunk. Joining it earlier would
//! make rows that have not arrived yet look removed. For the same reason, the pull is abandoned if a chunk is
//! rejected or the object is evicted.

use std::time::Duration;

use macula_proto::{NodeId, Timestamp};
use rand::RngExt as _;

use super::anti_entropy::IDLE_TIMEOUT;
use super::buckets::{BUCKETS, Buckets};
use super::context::CausalContext;
use super::message::{CHANGE_BYTES_MAX, Message};
use super::object::{Delta, ObjectId};
use super::replica::Replica;
use super::rows_delta::{Range, RowsDelta};
use super::stamp::Stamp;
use crate::content::{Content, DeltaPayload};
use crate::now::Now;
use crate::row::Key;
use crate::shard::{SHARDS, Shard};

/// Maximum memory size of the rows in one chunk.
const CHUNK_BYTES_MAX: usize = CHANGE_BYTES_MAX / 2;

/// Maximum number of concurrent pulls from one peer.
const PULLS_MAX: usize = 16;

/// Timeout for the next chunk.
const CHUNK_TIMEOUT: Duration = IDLE_TIMEOUT.saturating_mul(4);

/// A pull in progress.
#[derive(Debug)]
pub(crate) struct Pull {
    /// Distinguishes this pull's chunks from those of an earlier one.
    number: u64,
    /// When the last chunk arrived.
    last_heard: Timestamp,
    epoch: Stamp,
    /// The peer's causal context at the start of the pull.
    context: CausalContext,
    /// The peer's digest of the object. Only set if the peer asked for any updates that it lacks.
    peer_digest: Option<u64>,
}

/// Returns the digest of a set or map from its summary. It is only comparable within one epoch.
fn digest(context: &CausalContext, buckets: &[u64; BUCKETS]) -> u64 {
    buckets.iter().fold(context.digest(), |sum, digest| sum.wrapping_add(*digest))
}

impl Replica {
    /// Starts pulling the buckets that differ from a peer's summary.
    pub(super) fn on_summary(
        &mut self,
        from: NodeId,
        id: ObjectId,
        epoch: Stamp,
        context: CausalContext,
        digests: &[u64; BUCKETS],
        wants_reply: bool,
    ) {
        let own = self.table.get(&id).map(|entry| (*entry.object.epoch(), entry.object.content()));
        let buckets = match own {
            Some((own, _)) if own > epoch => {
                self.peers.send_object(&self.table, from, &id, false);
                return;
            }
            Some((own, Content::Rows(rows))) if own == epoch => Buckets::that_differ(rows.digests(), digests),
            _ => Buckets::ALL,
        };
        let of_node = self.pulls.keys().filter(|(_, node)| *node == from).count();
        let key = (id.clone(), from);
        if self.pulls.contains_key(&key) || of_node >= PULLS_MAX {
            return self.mark_skipped(&from, &id);
        }
        let number = self.peers.random().random::<u32>().into();
        let last_heard = self.now.clock;
        let peer_digest = wants_reply.then(|| digest(&context, digests));
        self.pulls.insert(key, Pull { number, last_heard, epoch, context, peer_digest });
        // If no bucket differs, the empty reply completes the pull.
        self.peers.send(from, Message::Pull { id, number, buckets, after: None });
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
        let Some(entry) = self.table.get(&id) else { return };
        let Content::Rows(rows) = entry.object.content() else { return };
        let chunk = rows.part(buckets, after, CHUNK_BYTES_MAX);
        if let (Some(handover), RowsDelta::Range { range, .. }) = (&mut self.handover, &chunk) {
            handover.chunk_served(now.clock, &from, &id, range.until.is_none());
        }
        let part = DeltaPayload::Rows(chunk);
        let change = Delta { epoch: *entry.object.epoch(), part };
        self.peers.send(from, Message::Rows { id, number, change });
        if let Some(handover) = &mut self.handover {
            handover.begin_round(&mut self.peers, &self.table, now, from);
        }
    }

    /// Joins a chunk, then requests the next one or completes the pull.
    pub(super) fn on_rows(&mut self, now: Now, from: NodeId, id: ObjectId, number: u64, change: &Delta) {
        let key = (id, from);
        let Some(pull) = self.pulls.get_mut(&key).filter(|pull| pull.number == number) else { return };
        pull.last_heard = now.clock;
        let is_same_epoch = pull.epoch == change.epoch;
        let is_upstream = self.follows.is_upstream(&self.placement, &from, &key.0);
        let is_applied = self.apply_remote(now, from, &key.0, change, is_upstream);
        if let DeltaPayload::Rows(RowsDelta::Range { range, .. }) = &change.part
            && is_applied
            && is_same_epoch
        {
            self.continue_pull(now, &key, number, range, is_upstream);
        } else {
            self.pulls.remove(&key);
            self.mark_skipped(&from, &key.0);
        }
        self.end_comparison(now, &from, key.0.shard());
        self.compare(now);
    }

    fn continue_pull(
        &mut self,
        now: Now,
        key: &(ObjectId, NodeId),
        number: u64,
        range: &Range,
        is_upstream: bool,
    ) {
        let (id, from) = key;
        if let Some(after) = &range.until {
            let id = id.clone();
            let buckets = range.buckets.clone();
            let after = Some(after.clone());
            return self.peers.send(*from, Message::Pull { id, number, buckets, after });
        }
        let Some(Pull { epoch, context, peer_digest, .. }) = self.pulls.remove(key) else { return };
        self.apply_remote(
            now,
            *from,
            id,
            &Delta { epoch, part: DeltaPayload::Rows(RowsDelta::Seen(context)) },
            is_upstream,
        );
        let Some(Content::Rows(rows)) = self.table.get(id).map(|entry| entry.object.content()) else {
            return;
        };
        if peer_digest.is_some_and(|theirs| theirs != rows.digest()) {
            self.peers.send_object(&self.table, *from, id, false);
        }
    }

    /// Records that a peer's object was skipped, so that the comparison or follow request is repeated.
    fn mark_skipped(&mut self, from: &NodeId, id: &ObjectId) {
        self.anti_entropy.shard(id.shard()).mark_skipped(from);
        self.follows.mark_skipped(from, id);
    }

    /// Abandons the pulls that have timed out.
    pub(super) fn expire_pulls(&mut self, now: Now) {
        let is_over =
            |_: &(ObjectId, NodeId), pull: &mut Pull| now.clock.since(pull.last_heard) >= CHUNK_TIMEOUT;
        let over: Vec<_> = self.pulls.extract_if(.., is_over).map(|(key, _)| key).collect();
        for (id, from) in over {
            self.mark_skipped(&from, &id);
            self.end_comparison(now, &from, id.shard());
        }
    }

    /// Cancels the pulls of an evicted object, since the remaining chunks would be incomplete.
    pub(super) fn stop_pulls(&mut self, id: &ObjectId) {
        self.pulls.retain(|(pulled, _), _| pulled != id);
    }

    pub(super) fn on_compare_done(
        &mut self,
        now: Now,
        from: NodeId,
        shards: &[Shard],
        is_all: bool,
        is_complete: bool,
    ) {
        for shard in shards.iter().take(SHARDS) {
            if self.anti_entropy.on_done(&from, *shard, is_all, is_complete) {
                self.end_comparison(now, &from, *shard);
            }
        }
        self.compare(now);
    }

    /// Finishes a comparison whose final message has arrived, unless objects are still being pulled.
    fn end_comparison(&mut self, now: Now, with: &NodeId, shard: Shard) {
        if !self.pulls.keys().any(|(id, node)| node == with && id.shard() == shard) {
            self.anti_entropy.finish(&self.placement, &self.table, now, with, shard);
        }
    }
}

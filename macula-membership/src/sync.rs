//! Anti-entropy, in which two nodes compare their member lists and exchange the differences. No state is held
//! between the steps, so a broken stream only requires a retry.

use std::sync::Arc;

use macula_proto::{Contact, NodeId, Timestamp};
use rand::RngExt as _;

use crate::digest::{Difference, answer_buckets, compare, exchange, supply, updates_about};
use crate::dormant::AssumedMembers;
use crate::effect::{Effect, Effects};
use crate::machine::Machine;
use crate::message::{BUCKETS, BucketDigest, Update};
use crate::roster::bucket_of;
use crate::sync_schedule::GOSSIPED_PER_PAGE_MAX;
use crate::{Incarnation, SyncMessage};

impl Machine {
    /// Returns the opening message of a sync.
    pub fn begin_sync(&self) -> SyncMessage {
        SyncMessage::Buckets(Box::new(*self.topology.roster().buckets()))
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
                for statement in self.dormant.restore_for_dependant(&self.topology, from, theirs) {
                    self.on_statement(now, None, &statement, false, out);
                }
                let restored = self.dormant.restored_buckets(&self.topology);
                answer_buckets(&self.topology, from, theirs, &restored, replies);
            }
            SyncMessage::Digest { buckets, last } => {
                let returning = self.on_return(now, from, buckets);
                let (mut lacking, wants) = self.compare_digest(now, from, buckets, out);
                lacking.extend(returning);
                exchange(lacking, &wants, *last, replies);
            }
            SyncMessage::Exchange { updates, wants, last } => {
                self.merge(now, from, updates, out);
                // The peer has missed the statements with which these members left its view.
                let view = self.topology.view_of(&from);
                let hidden =
                    updates.iter().map(Update::subject).filter(|id| !self.topology.is_in_view(view, id));
                let mut answers = Vec::new();
                for entry in
                    hidden.chain(wants.iter().copied()).filter_map(|id| self.topology.roster().get(&id))
                {
                    updates_about(&self.topology, entry, &mut answers);
                }
                supply(answers, *last, replies);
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
        if let Some(contact) = self.topology.roster().contact_of(&id) {
            self.sync_at(contact, out);
        }
    }

    pub(crate) fn sync_at(&mut self, contact: Arc<Contact>, out: &mut Effects) {
        let may_ask = self.syncs.len() < self.config.syncs_max && !self.expelled.contains(&contact.id);
        if may_ask && self.syncs.insert(contact.id) {
            out.push(Effect::Sync(contact));
        }
    }

    /// Handles the digest of a peer that does not list this node after an outage. Returns further updates for the peer.
    ///
    /// Others may consider this node dead, and such a peer would not ask for a refutation, so the node announces itself.
    /// That costs every member a statement. The first node to reach a restarted hub therefore passes on the members that
    /// it has presumed dead, and these find themselves listed.
    fn on_return(&mut self, now: Timestamp, from: NodeId, buckets: &[BucketDigest]) -> Vec<Update> {
        let own_bucket = buckets.iter().find(|bucket| bucket.index == self.topology.own().bucket());
        let is_unlisted =
            own_bucket.is_some_and(|it| it.complete && it.entries.iter().all(|entry| entry.id != self.me));
        if !is_unlisted || self.leaving.is_some() || !self.topology.set_may_be_missed(false) {
            return Vec::new();
        }
        self.raise_incarnation(now, Incarnation::default());
        // The peer lists the presumed members of the buckets that it omits.
        let differs = |id: &NodeId| buckets.iter().any(|bucket| bucket.index == bucket_of(id));
        let is_empty = self.topology.presumed_dead().iter().all(differs)
            && buckets.iter().flat_map(|bucket| &bucket.entries).all(|entry| entry.id == from);
        if !is_empty || !self.topology.was_hub(&from) {
            return Vec::new();
        }
        let presumed = self.topology.presumed_dead().iter().filter_map(|id| self.topology.roster().get(id));
        presumed.map(|entry| Update::Statement(entry.statement().clone())).collect()
    }

    /// Step 3: returns the updates that the peer lacks, and the members about which this node lacks updates.
    fn compare_digest(
        &mut self,
        now: Timestamp,
        from: NodeId,
        buckets: &[BucketDigest],
        out: &mut Effects,
    ) -> (Vec<Update>, Vec<NodeId>) {
        let mut complete = [false; BUCKETS];
        for bucket in buckets {
            complete[bucket.index as usize] = bucket.complete;
        }
        let mut known = vec![false; self.topology.roster().len()];
        let mut lacking = Vec::new();
        let mut wants = Vec::new();
        for entry in buckets.iter().flat_map(|bucket| &bucket.entries) {
            let index = self.topology.roster().index(&entry.id);
            // Skip members that are listed twice.
            if index.is_some_and(|index| std::mem::replace(&mut known[index], true)) {
                continue;
            }
            let mine = index.map(|index| self.topology.roster().at(index));
            match compare(&self.topology, entry, mine) {
                Difference::None => {}
                Difference::RemoteNewer => wants.push(entry.id),
                Difference::LocalNewer => {
                    mine.iter().for_each(|it| updates_about(&self.topology, it, &mut lacking));
                }
                Difference::RemoteSuspects => self.on_unconfirmed_suspicion(now, entry.id, entry.incarnation),
                Difference::RemoteVouches => self.revive(now, entry.id, out),
            }
        }
        wants.sort_unstable();
        wants.dedup();
        let view = self.topology.view_of(&from);
        for (entry, known) in self.topology.roster().iter().zip(known) {
            let is_lacking = !known && complete[usize::from(entry.bucket())] && entry.state().is_present();
            if is_lacking && view.includes(entry.statement().segment()) {
                updates_about(&self.topology, entry, &mut lacking);
            }
        }
        (lacking, wants)
    }

    /// Applies the updates of one page.
    fn merge(&mut self, now: Timestamp, from: NodeId, updates: &[Update], out: &mut Effects) {
        let spread = updates.len() <= GOSSIPED_PER_PAGE_MAX;
        if !spread {
            self.topology.roster_mut().reserve(updates.len());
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
            .topology
            .roster()
            .get(&id)
            .is_some_and(|entry| entry.state().is_present() && entry.incarnation() <= incarnation)
        {
            self.prober.check(id, Some(incarnation));
        }
    }

    /// Tries to reach the dead members whose turn it is. Also retries the seeds if this node is isolated.
    pub(crate) fn redial(&mut self, now: Timestamp, out: &mut Effects) {
        let mut contacts = Vec::new();
        if now >= self.recontact_at {
            self.recontact_at =
                now + self.config.recontact_interval.mul_f64(self.rng.random_range(0.75..1.25));
            if self.topology.roster().present() <= 1
                || self.topology.is_tiered() && self.topology.has_no_hub()
            {
                out.push(Effect::RetrySeeds);
            }
            contacts.extend(self.lost.draw(&self.topology, &mut self.rng));
        }
        contacts.extend(self.lost.poll_redial_public(now, &self.topology, &mut self.rng));
        contacts.extend(self.lost.poll_redial(now, &self.topology, &self.expelled, &mut self.rng));
        contacts.into_iter().for_each(|contact| self.sync_at(contact, out));
    }
    /// Like [`begin_sync`](Self::begin_sync), but cheaper after an outage. The caller must pass each reply to
    /// [`AssumedMembers::on_reply`], and call [`close_sync`](Self::close_sync) after the last one.
    pub fn open_sync(&self) -> (SyncMessage, AssumedMembers) {
        let hashes = self.dormant.restored_buckets(&self.topology);
        (SyncMessage::Buckets(Box::new(hashes)), self.dormant.assumed(&self.topology))
    }

    /// Restores the members that `peer` has not contradicted in a complete sync.
    pub fn close_sync(&mut self, now: Timestamp, peer: NodeId, assumed: AssumedMembers, out: &mut Effects) {
        self.sync_schedule.on_synced(peer);
        for statement in assumed.into_statements() {
            self.on_statement(now, None, &statement, false, out);
            self.revive(now, statement.id(), out);
        }
        // A private peer may have lost its uplink as well.
        if !self.topology.is_private(&peer) {
            self.dormant.clear();
        }
    }
}

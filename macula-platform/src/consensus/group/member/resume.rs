//! A node that starts with a replica on its disk, which may be an old copy: a backup, a golden image, a directory that was copied back, a
//! machine's snapshot.
//!
//! ```text
//!   doubted ── a majority goes on without it ──────────────────────────────▶ forgets what it has, joins as a new voter
//!     │  ▲
//!     │  └── some voters do not say what they have: asks again
//!     ├── all voters say what they have, and nothing that was committed is missing ──▶ goes on, with larger tokens
//!     └── the group was recovered without it ──▶ waits for an operator, as any other member of before
//! ```
//!
//! Until then no engine runs on the replica: an old copy that voted, or acknowledged entries, would help a majority to forget what it once
//! acknowledged. Where none of this comes true, operators decide (`recover.rs`).
//!
//! The store doubts itself if its file is a copy ([`LogStore::doubt`]). Copies that keep the file, as those of a machine's whole disk do,
//! are noticed by the other voters (`copies.rs`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use macula_proto::NodeId;
use macula_transport::Transport;

use crate::consensus::group::error::{CoordinationError, Result};
use crate::consensus::group::member::agent::Agent;
use crate::consensus::group::member::compare::{Gap, find_gap, lacks_acknowledged};
use crate::consensus::group::member::copies::KNOWN_MAX;
use crate::consensus::group::member::recover::ELECTIONS;
use crate::consensus::group::member::replica::Replica;
use crate::consensus::group::member::run::{ASKED_AT_ONCE, Running, WHERE_MAX};
use crate::consensus::group::wire::message::GroupInfo;
use crate::consensus::raft::{GroupStatus, Position, recovery};
use crate::consensus::store::write_durably;
use crate::consensus::{LogStore, StoreError, VoterId};

/// The only voter of a group looks for others for so long: they may have been let in after the copy was made.
const ALONE_AFTER: Duration = Duration::from_secs(3);

/// What all voters together have.
struct Agreed {
    /// The last term in which any of them voted.
    term: u64,
    /// The starts of this one that they know of.
    starts: Vec<u64>,
    /// The end of the longest log.
    newest: Option<Position>,
}

impl<T: Transport, S: LogStore> Agent<T, S> {
    /// Goes on with the replica that is on the disk, if there is one. `None`: there is none, or no more, or it waits for an operator.
    pub(crate) async fn resume(self: &Arc<Self>) -> Result<Option<Running<S>>> {
        let Some(replica) = self.replica() else { return Ok(None) };
        let store = &self.env.store;
        let key = replica.key;
        if let Some(before) = self.member() {
            if before.group.is_contradicted() {
                store.begin(key)?;
                self.change_replica(|replica| replica.starts.is_outdated = true).await?;
            }
            // Seldom needed, and large.
            if let Some(damage) = store.damage(key)
                && Box::pin(self.makes_room(damage)).await
            {
                return Ok(None);
            }
            self.state.lock().faults.note(&before.group);
        }
        store.begin(key)?;
        if Box::pin(self.gave_way_to_others()).await? {
            return Ok(None);
        }
        if replica.owner.is_none_or(|owner| owner == self.me()) {
            self.note_start().await?;
        }
        let sets = recovery::voters(&**store, key)?;
        let voters: BTreeSet<VoterId> = sets.iter().flatten().copied().collect();
        // Others are told of the group, so that nobody founds another one, and this node asks its voters.
        if self.known().is_none() && !voters.is_empty() {
            self.learn(self.me(), &replica.info(voters.iter().copied().collect()));
        }
        if let Some(doubt) = self.doubt(&voters).await?
            && !Box::pin(self.is_resolved(doubt, &sets, voters)).await?
        {
            return Ok(None);
        }
        // On a store that takes nothing, an engine would end at once.
        write_durably(&**store, key, Vec::new()).await?;
        let trusted = self.state.lock().place.trust();
        match trusted {
            Some(replica) => self.open(replica).await,
            None => Ok(None),
        }
    }

    /// Why there may be something newer of this member than what is on its disk.
    async fn doubt(&self, voters: &BTreeSet<VoterId>) -> Result<Option<Arc<str>>> {
        let (Some(replica), me) = (self.replica(), self.me()) else { return Ok(None) };
        if let Some(owner) = replica.owner.filter(|owner| *owner != me) {
            let text = format!(
                "this is node {me}, and its copy of the group was written by node {owner}: it may be a copy of that node's data"
            );
            return Ok(Some(text.into()));
        }
        if let Some(doubt) = self.env.store.doubt(replica.key) {
            return Ok(Some(doubt));
        }
        let mut is_old = replica.starts.is_outdated;
        if !is_old && self.env.store.is_questioned() {
            let states = self.ask_states(&replica, voters, KNOWN_MAX).await?;
            is_old = !self.heed(states.values()).await?;
        }
        let text = "this node's copy of the group is outdated: other voters have newer entries";
        Ok(is_old.then(|| text.into()))
    }

    /// Whether this node may go on with a replica that is doubted. Else it was given up, or waits for an operator.
    ///
    /// # Errors
    /// [`StoreError::Doubted`]: nobody can tell yet.
    async fn is_resolved(
        &self,
        doubt: Arc<str>,
        sets: &[BTreeSet<VoterId>],
        voters: BTreeSet<VoterId>,
    ) -> Result<bool> {
        let Some(replica) = self.replica() else { return Ok(false) };
        self.step_aside();
        let leads = self.led_without().await;
        if self.superseded().is_some() {
            return Ok(false);
        }
        if let Some(info) = leads.filter(|info| info.group == replica.group) {
            let realm = &self.realm;
            let group = replica.group;
            tracing::warn!(%realm, %group, %doubt, "the group continued without this node, which rejoins as a new voter");
            self.give_up(&replica, Some(info)).await?;
            return Ok(false);
        }
        let gap = match self.compare(&replica, sets, &voters).await {
            Ok(agreed) => self.rely_on(agreed, &voters).await?,
            Err(gap) => Some(gap),
        };
        let Some(gap) = gap else {
            tracing::info!(realm = %self.realm, %doubt, "no voter has newer entries: this node continues with what it has");
            return Ok(true);
        };
        let text = format!(
            "{doubt}. This node votes again once the other voters have a leader, or once all acknowledged entries are there: {gap}. \
             If neither can happen, `macula_ctl raft recover` continues with what one voter has: choose the one that has applied \
             most, as `macula_ctl raft status` shows at each"
        );
        Err(StoreError::Doubted(text.into()).into())
    }

    /// What a leader says that a majority follows, while this node is none of them.
    pub(crate) async fn led_without(&self) -> Option<GroupInfo> {
        // Others may know of voters, or of a recovery, that this node does not know.
        self.look_around(self.some_others(ASKED_AT_ONCE)).await;
        if self.known()?.voters.iter().all(|voter| voter.node == self.me()) {
            return None;
        }
        // This node may have led until now.
        self.ask_leader_where(WHERE_MAX.max(self.config.timing.election_timeout * ELECTIONS)).await
    }

    /// Compares what all voters have.
    async fn compare(
        &self,
        replica: &Replica,
        sets: &[BTreeSet<VoterId>],
        voters: &BTreeSet<VoterId>,
    ) -> Result<Agreed, Gap> {
        let mut states = self.ask_states(replica, voters, WHERE_MAX).await.unwrap_or_default();
        let starts = states.values().map(|state| state.of_asker.start).filter(|start| *start > 0).collect();
        if let Ok(mine) = self.state_on_disk(replica) {
            // A leader that is there all the same counts on what was acknowledged to it.
            if states.values().any(|state| lacks_acknowledged(&mine.kept, state)) {
                return Err(Gap::Committed);
            }
            states.insert(mine.voter, mine);
        }
        let newest = states.values().map(|state| state.kept.last).max().flatten();
        let term = find_gap(sets, &states.into_iter().map(|(voter, state)| (voter, state.kept)).collect())?;
        let since = self.state.lock().aside_since.unwrap_or_default();
        let is_alone = voters.iter().all(|voter| voter.node == self.me());
        if is_alone && self.env.clock.now().since(since) < ALONE_AFTER {
            return Err(Gap::Others);
        }
        Ok(Agreed { term, starts, newest })
    }

    /// Relies on what is on the disk, once all voters know what this one is not to lead without: else some of them are silent. It votes in a later
    /// term than any in which a voter voted.
    async fn rely_on(&self, agreed: Agreed, voters: &BTreeSet<VoterId>) -> Result<Option<Gap>> {
        let me = self.my_voter();
        let store = &self.env.store;
        let replica = self.change_replica(|replica| {
            replica.starts.adopt(agreed.starts);
            replica.starts.floor = replica.starts.floor.max(agreed.newest);
            replica.starts.had_copies = true;
        });
        let replica = replica.await?;
        recovery::give_vote_up(store, replica.key, me, agreed.term).await?;
        let told = self.ask_states(&replica, voters, WHERE_MAX).await?;
        let silent = voters.iter().filter(|voter| **voter != me && !told.contains_key(voter));
        let silent: Vec<NodeId> = silent.map(|voter| voter.node).collect();
        if !silent.is_empty() {
            return Ok(Some(Gap::Silent(silent)));
        }
        self.change_replica(|replica| replica.starts.is_outdated = false).await?;
        store.trust(replica.key)?;
        Ok(None)
    }

    /// The replica that is on the disk while no engine runs on it, and what it says of the group.
    pub(crate) fn replica_at_rest(&self) -> Result<(Replica, GroupStatus)> {
        let replica =
            self.stored_replica()?.ok_or_else(|| CoordinationError::NoMember(self.realm.clone()))?;
        let me = VoterId { node: self.me(), storage: replica.storage };
        let status = recovery::status(&self.env.store, replica.key, replica.group, me)?;
        Ok((replica, status))
    }
}

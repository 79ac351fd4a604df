//! Resumes from a stored replica that may be an old copy, such as a backup, a golden image, a copied
//! directory or a machine snapshot.
//!
//! ```text
//! unconfirmed replica
//!   ├── a quorum continues without it ─────────────────▶ delete it, rejoin as a new voter
//!   ├── some voters do not report their state ─────────▶ retry
//!   ├── all report, and no committed entry is missing ─▶ resume, with a higher epoch
//!   └── the group was recovered without it ────────────▶ wait for an operator
//! ```
//!
//! No engine runs on an unconfirmed replica, because an old copy that votes or acknowledges entries could
//! make a quorum forget committed ones. If the situation does not resolve, an operator decides
//! (`recover.rs`).
//!
//! The store detects when its file has been copied ([`LogStore::doubt`]). Whole-disk copies preserve the
//! file's identity and are detected by the other voters instead (`rollback.rs`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use macula_proto::NodeId;
use macula_proto::sort::CollectTree as _;
use macula_transport::Transport;

use super::run::Participant;
use crate::group::error::Result;
use crate::group::member::compare::{Gap, find_gap, lacks_acknowledged};
use crate::group::member::recover::ELECTIONS;
use crate::group::member::replica::Replica;
use crate::group::member::rollback::COMPARE_TIMEOUT;
use crate::group::member::run::Running;
use crate::group::wire::message::GroupInfo;
use crate::group::wire::messenger::{DISCOVERY_FANOUT, DISCOVERY_TIMEOUT};
use crate::raft::{Position, recovery};
use crate::{LogStore, StoreError, VoterId};
use macula_consensus_store::write_durably;

/// Time that a sole voter spends searching for other voters, which may have joined after its data was copied.
const SOLE_VOTER_SEARCH: Duration = Duration::from_secs(3);

/// The combined state of all voters.
struct Agreed {
    /// Highest term in which any voter has voted.
    term: u64,
    /// This node's start markers as remembered by the others.
    starts: Vec<u64>,
    /// Last position of the most up-to-date log among the voters.
    newest: Option<Position>,
}

impl<T: Transport, S: LogStore> Participant<T, S> {
    /// Starts the engine on the stored replica. Returns `None` if there is no replica, or if it was abandoned
    /// or superseded.
    pub(crate) async fn resume(self: &Arc<Self>) -> Result<Option<Running<S>>> {
        let Some(replica) = self.agent.replica() else { return Ok(None) };
        let store = &self.agent.env.store;
        let key = replica.key;
        if let Some(before) = self.agent.member() {
            if before.group.is_contradicted() {
                store.begin(key)?;
                self.agent.change_replica(|replica| replica.starts.is_outdated = true).await?;
            }
            // Boxed because the future is large and rarely needed.
            if let Some(damage) = store.damage(key)
                && Box::pin(self.try_replace_replica(damage)).await
            {
                return Ok(None);
            }
            self.agent.state.lock().faults.note(&before.group);
        }
        store.begin(key)?;
        if Box::pin(self.abandon_after_panics()).await? {
            return Ok(None);
        }
        if replica.owner.is_none_or(|owner| owner == self.agent.me()) {
            self.audit.note_start().await?;
        }
        let sets = recovery::voters(&**store, key)?;
        let voters: BTreeSet<VoterId> = sets.iter().flatten().copied().collect_tree();
        // Publish the stored group, so that peers do not found another and this node can query its voters.
        if self.agent.known().is_none() && !voters.is_empty() {
            self.agent.learn(self.agent.me(), &replica.info(voters.iter().copied().collect()));
        }
        if let Some(doubt) = self.doubt(&voters).await?
            && !Box::pin(self.is_resolved(doubt, &sets, voters)).await?
        {
            return Ok(None);
        }
        // Check that the store is writable, or the engine would stop immediately.
        write_durably(&**store, key, Vec::new()).await?;
        let trusted = self.agent.state.lock().participation.trust();
        match trusted {
            Some(replica) => self.open(replica).await,
            None => Ok(None),
        }
    }

    /// Returns the reason to suspect that the replica is an old copy, if any.
    async fn doubt(&self, voters: &BTreeSet<VoterId>) -> Result<Option<Arc<str>>> {
        let (Some(replica), me) = (self.agent.replica(), self.agent.me()) else { return Ok(None) };
        if let Some(owner) = replica.owner.filter(|owner| *owner != me) {
            let text = format!(
                "the local replica was written by node {owner}, but this is node {me}: it may be a copy of \
                 that node's data"
            );
            return Ok(Some(text.into()));
        }
        if let Some(doubt) = self.agent.env.store.doubt(replica.key) {
            return Ok(Some(doubt));
        }
        let mut is_old = replica.starts.is_outdated;
        if !is_old && self.agent.env.store.is_questioned() {
            let states = self.audit.fetch_states(&replica, voters, COMPARE_TIMEOUT).await?;
            is_old = !self.audit.check_own_state(states.values()).await?;
        }
        let text = "the local replica is outdated: other voters have newer entries";
        Ok(is_old.then(|| text.into()))
    }

    /// Tries to confirm a suspect replica. Returns `false` if it was abandoned or superseded.
    ///
    /// # Errors
    /// [`StoreError::Doubted`] if there is not enough information yet.
    async fn is_resolved(
        &self,
        doubt: Arc<str>,
        sets: &[BTreeSet<VoterId>],
        voters: BTreeSet<VoterId>,
    ) -> Result<bool> {
        let Some(replica) = self.agent.replica() else { return Ok(false) };
        self.agent.stop_membership();
        let leads = self.leader_without_self().await;
        if self.agent.superseded().is_some() {
            return Ok(false);
        }
        if let Some(info) = leads.filter(|info| info.group == replica.group) {
            let realm = &self.agent.realm;
            let group = replica.group;
            tracing::warn!(
                %realm, %group, %doubt,
                "the group continued without this node; rejoining as a new voter"
            );
            self.agent.give_up(&replica, Some(info)).await?;
            return Ok(false);
        }
        if voters.iter().all(|voter| voter.node == self.agent.me()) && !self.may_start_alone().await? {
            let text = "this node was restored as the only voter, but the group has gained others since. If they will not \
                        return, run `macula_ctl raft recover`";
            return Err(StoreError::Doubted(text.into()).into());
        }
        let gap = match self.compare(&replica, sets, &voters).await {
            Ok(agreed) => self.rely_on(agreed, &voters).await?,
            Err(gap) => Some(gap),
        };
        let Some(gap) = gap else {
            tracing::info!(
                realm = %self.agent.realm, %doubt,
                "no voter has newer entries: resuming from the local replica"
            );
            return Ok(true);
        };
        let text = format!(
            "{doubt}. This node resumes voting once the other voters have a leader or all acknowledged \
             entries are accounted for: {gap}. If neither is possible, run `macula_ctl raft recover` to \
             rebuild the group from one voter's data: choose the voter that has applied the most entries \
             (see `macula_ctl raft status` on each)"
        );
        Err(StoreError::Doubted(text.into()).into())
    }

    /// Returns `false` if this node was restored, and a peer knows of other voters.
    ///
    /// # Errors
    /// [`StoreError::Doubted`] while such a peer may be absent.
    pub(crate) async fn may_start_alone(&self) -> Result<bool> {
        if !self.agent.env.peers.is_restored() {
            return Ok(true);
        }
        if let Some(wait) = self.agent.env.peers.restore_wait() {
            return Err(StoreError::Doubted(wait.into()).into());
        }
        let has_others =
            || self.agent.known().is_some_and(|info| info.voters.iter().any(|it| it.node != self.agent.me()));
        if !has_others() {
            self.messenger
                .discover(self.agent.env.peers.others(&self.agent.realm).into_iter().collect())
                .await;
        }
        Ok(!has_others())
    }

    /// Returns the group information of a leader that has a quorum without this node.
    pub(crate) async fn leader_without_self(&self) -> Option<GroupInfo> {
        // Peers may know of new voters or of a recovery.
        self.messenger.discover(self.messenger.discovery_targets(DISCOVERY_FANOUT)).await;
        if self.agent.known()?.voters.iter().all(|voter| voter.node == self.agent.me()) {
            return None;
        }
        // Allow time for an election, since this node may have been the leader.
        self.requester
            .fetch_info_from_leader(
                DISCOVERY_TIMEOUT.max(self.agent.config.timing.election_timeout * ELECTIONS),
            )
            .await
    }

    /// Collects and compares the durable state of all voters.
    async fn compare(
        &self,
        replica: &Replica,
        sets: &[BTreeSet<VoterId>],
        voters: &BTreeSet<VoterId>,
    ) -> Result<Agreed, Gap> {
        let mut states =
            self.audit.fetch_states(replica, voters, DISCOVERY_TIMEOUT).await.unwrap_or_default();
        let starts =
            states.values().map(|state| state.of_requester.start).filter(|start| *start > 0).collect();
        if let Ok(mine) = self.audit.state_on_disk(replica) {
            // A live leader still relies on the entries that were acknowledged to it.
            if states.values().any(|state| lacks_acknowledged(&mine.durable, state)) {
                return Err(Gap::Committed);
            }
            states.insert(mine.voter, mine);
        }
        let newest = states.values().map(|state| state.durable.last).max().flatten();
        let term =
            find_gap(sets, &states.into_iter().map(|(voter, state)| (voter, state.durable)).collect())?;
        let since = self.agent.state.lock().aside_since.unwrap_or_default();
        let is_alone = voters.iter().all(|voter| voter.node == self.agent.me());
        if is_alone && self.agent.env.clock.now().since(since) < SOLE_VOTER_SEARCH {
            return Err(Gap::Others);
        }
        Ok(Agreed { term, starts, newest })
    }

    /// Announces the log position that this member must reach before it may lead, and trusts the replica once
    /// all other voters have confirmed it. Otherwise returns the voters that did not answer.
    ///
    /// The member also abstains in every term up to the highest term in which any voter has voted.
    async fn rely_on(&self, agreed: Agreed, voters: &BTreeSet<VoterId>) -> Result<Option<Gap>> {
        let me = self.agent.my_voter();
        let store = &self.agent.env.store;
        let replica = self.agent.change_replica(|replica| {
            replica.starts.adopt(agreed.starts);
            replica.starts.floor = replica.starts.floor.max(agreed.newest);
            replica.starts.had_copies = true;
        });
        let replica = replica.await?;
        recovery::block_votes_through(store, replica.key, me, agreed.term).await?;
        let reported = self.audit.fetch_states(&replica, voters, DISCOVERY_TIMEOUT).await?;
        let silent = voters.iter().filter(|voter| **voter != me && !reported.contains_key(voter));
        let silent: Vec<NodeId> = silent.map(|voter| voter.node).collect();
        if !silent.is_empty() {
            return Ok(Some(Gap::Silent(silent)));
        }
        self.agent.change_replica(|replica| replica.starts.is_outdated = false).await?;
        store.trust(replica.key)?;
        self.audit.note_resumed();
        Ok(None)
    }
}

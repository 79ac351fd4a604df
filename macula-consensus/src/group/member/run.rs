//! The membership loop: resumes a stored replica, founds a group or joins the existing one.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use macula_proto::erase::boxed;
use macula_proto::{NodeId, Timestamp, report};
use macula_transport::Transport;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::group::config::Founding;
use crate::group::error::{CoordinationError, Result};
use crate::group::leader::task::LeaderTask;
use crate::group::member::agent::{Agent, Member};
use crate::group::member::recover::GroupLineage;
use crate::group::member::refresh::Refresh;
use crate::group::member::replica::Replica;
use crate::group::member::rival_groups::{RIVAL_SCAN_INTERVAL, RivalScan};
use crate::group::session::query::Query;
use crate::group::wire::message::{GroupInfo, Manage, Reply, RequestBody, RequestEnvelope};
use crate::raft::{Group, GroupStatus};
use crate::{GroupId, LogStore, VoterId};

/// Number of nodes queried per discovery round.
pub(crate) const DISCOVERY_FANOUT: usize = 4;

/// Timeout for one discovery query.
pub(crate) const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(1);

/// Initial delay between discovery rounds.
const SEARCH_PAUSE: Duration = Duration::from_millis(100);

/// Maximum delay between discovery rounds.
const SEARCH_PAUSE_MAX: Duration = Duration::from_secs(2);

/// Interval between a node's offers to become a voter.
const OFFER_PAUSE: Duration = Duration::from_secs(2);

/// Time without contact after which a voter checks whether it has been removed.
const REMOVAL_CHECK_AFTER: Duration = Duration::from_secs(2);

/// Time after startup during which a member checks its membership more often, in case the group was recovered
/// without it.
const STARTUP_PERIOD: Duration = Duration::from_secs(5);

/// Interval between membership checks during [`STARTUP_PERIOD`].
const STARTUP_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Capacity of the leader task's request queue.
const LEADER_REQUESTS_MAX: usize = 1_024;

/// A running member. Dropping it stops the engine and its task.
pub(crate) struct Running<S: LogStore> {
    pub(crate) group: Group<S>,
    since: Timestamp,
    duties: JoinHandle<()>,
    _stop: DropGuard,
}

impl<S: LogStore> Running<S> {
    /// Returns whether this member hears from its leader or, as leader, from a quorum. A leader whose
    /// followers were all replaced is never told to step down.
    pub(crate) fn has_contact(&self, status: &GroupStatus) -> bool {
        match status.is_leader() {
            true => self.group.time_since_contact() < REMOVAL_CHECK_AFTER,
            false => self.group.leader_heard().is_some_and(|age| age < REMOVAL_CHECK_AFTER),
        }
    }
}

impl<S: LogStore> Drop for Running<S> {
    /// Stops the engine, which could otherwise keep leading without a task to serve sessions.
    fn drop(&mut self) {
        if let Ok(runtime) = Handle::try_current() {
            let group = self.group.clone();
            runtime.spawn(boxed(async move { group.stop().await }));
        }
    }
}

impl<T: Transport, S: LogStore> Agent<T, S> {
    /// Maintains this node's membership until `stop` is cancelled.
    ///
    /// A node without a replica stays idle until the group is needed. On shutdown, a leader transfers
    /// leadership so that the group does not have to wait for an election timeout.
    pub(crate) async fn run(self: Arc<Self>, stop: CancellationToken) {
        let mut running: Option<Running<S>> = None;
        let mut pause = SEARCH_PAUSE;
        let mut rival_groups = RivalScan::at(self.env.clock.now());
        let mut refresh = Refresh::default();
        let mut warned = None;
        let mut was_called = false;
        if matches!(self.stored_replica(), Ok(None)) {
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                () = self.until_needed() => {}
            }
        }
        while !stop.is_cancelled() {
            running.take_if(|running| self.has_ended(running));
            let worked = match &running {
                Some(running) => {
                    self.maintain_membership(running, std::mem::take(&mut was_called), &mut rival_groups)
                        .await
                }
                None => self.start_participating().await.map(|started| running = started),
            };
            running.take_if(|running| self.has_ended(running));
            self.note(worked.err(), running.is_some(), &mut warned);
            pause = match &running {
                Some(running) if self.is_new(running) => STARTUP_CHECK_INTERVAL,
                Some(_) => OFFER_PAUSE,
                None if self.is_served() => RIVAL_SCAN_INTERVAL,
                None => (pause * 2).min(SEARCH_PAUSE_MAX),
            };
            let is_spare =
                running.is_none() && self.is_served() && self.replica().is_none() && self.saves_traffic();
            let mut changed = self.changes();
            changed.mark_unchanged();
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                _ = changed.changed(), if running.is_none() => {}
                () = self.called.notified() => was_called = running.is_some(),
                () = tokio::time::sleep(pause), if !is_spare => {}
                () = refresh.until_due(&self), if is_spare => {}
            }
        }
        if let Some(running) = running {
            self.hand_over(&running).await;
        }
    }

    /// Records the latest failure for callers, and logs it only when it changes or clears.
    fn note(&self, store_error: Option<CoordinationError>, is_member: bool, warned: &mut Option<String>) {
        let text = store_error.as_ref().map(ToString::to_string);
        if text.is_some() && text != *warned {
            report!(
                self.events,
                Warn,
                "group_unavailable",
                "cannot participate in the realm's group yet; retrying",
                realm = self.realm,
                cause = text.as_deref().unwrap_or_default()
            );
            *warned = text;
        } else if text.is_none() && is_member && warned.take().is_some() {
            let events = &self.events;
            report!(
                events,
                Info,
                "group_available",
                "now participating in the realm's group",
                realm = self.realm
            );
        }
        self.state.lock().store_error = match store_error {
            Some(CoordinationError::Store(cause)) => Some(cause),
            _ => None,
        };
    }

    /// Returns whether the group is known and does not need this node as a member.
    fn is_served(&self) -> bool {
        let state = self.state.lock();
        let is_wanted = state.participation.info().map(|info| info.is_wanted && self.config.eligible);
        is_wanted == Some(false) && state.store_error.is_none()
    }

    /// Returns whether the engine has stopped, must stop because of a store failure, or has lost its replica.
    fn has_ended(&self, running: &Running<S>) -> bool {
        if self.env.store.failure().is_some() || self.should_give_up_replica() {
            return true;
        }
        let gone = self.member().is_none_or(|member| member.group.id() != running.group.id());
        gone || running.duties.is_finished()
    }

    pub(crate) fn is_new(&self, running: &Running<S>) -> bool {
        self.env.clock.now().since(running.since) < STARTUP_PERIOD
    }

    async fn hand_over(&self, running: &Running<S>) {
        let status = running.group.status();
        if status.is_leader() && status.voters.len() > 1 {
            let forwarded =
                self.answer(self.me(), self.envelope(RequestBody::Manage(Manage::Transfer(None))));
            let _ = tokio::time::timeout(DISCOVERY_TIMEOUT, forwarded).await;
        }
        if self.presence.is_leaving() {
            self.withdraw().await;
        }
        running.group.stop().await;
    }
}

/// Behavior as a member.
impl<T: Transport, S: LogStore> Agent<T, S> {
    /// Runs one maintenance pass: leaves the group if this node was removed, repeats the offer to become a
    /// voter if it is not one yet, and scans for rival groups.
    async fn maintain_membership(
        &self,
        running: &Running<S>,
        was_called: bool,
        rival_groups: &mut RivalScan,
    ) -> Result<()> {
        let status = running.group.status();
        let has_vote = status.voters.contains(&status.me);
        if has_vote {
            self.state.lock().invited_by = None;
        }
        // The leader has confirmed this member's place, and the disks do not change until the group wakes.
        if running.group.is_quiet() {
            self.scan_while_quiet(&status, rival_groups).await;
            return Ok(());
        }
        if let Some(info) = self.removed(running, was_called, &status).await {
            report!(
                self.events,
                Info,
                "group_left",
                "this node was removed from the group",
                realm = self.realm,
                group = status.group
            );
            return self.abandon(Some(info)).await.map(drop);
        }
        if !has_vote && self.config.eligible {
            let offered = self.offer().await.ok();
            // If the group was recovered or reached its target voter count before admitting this node,
            // discard the replica, which is still empty.
            let is_over = self.rival().is_some_and(|rival| rival.kinship == GroupLineage::Newer);
            let is_late = offered.as_ref().is_some_and(|info| !info.is_wanted);
            if status.voters.is_empty() && (is_over || is_late) {
                return self.abandon(offered.filter(|_| !is_over)).await.map(drop);
            }
        }
        self.scan_for_rivals(running, &status, rival_groups).await;
        self.compare_with_voters(&status).await
    }

    /// Returns the leader's group information if this member has been removed. Checks only after a prompt
    /// from the leader or a loss of contact.
    async fn removed(
        &self,
        running: &Running<S>,
        was_called: bool,
        status: &GroupStatus,
    ) -> Option<GroupInfo> {
        let lead = running.group.lead();
        let votes = lead.voters.contains(&status.me);
        // Only a voter acts on a prompt. A non-voter may have seen only configurations from before it was
        // added.
        let is_called = was_called && votes;
        let is_heard = (!is_called || status.is_leader()) && running.has_contact(status);
        let comes_in = status.voters.is_empty() || status.learners.contains(&status.me);
        if comes_in || is_heard {
            return None;
        }
        let info = self.fetch_info_from_leader(DISCOVERY_TIMEOUT).await?;
        // If this member is still a voter locally, the leader's configuration must be strictly newer.
        let is_newer = info.voters_since >= lead.since + u64::from(votes);
        if info.group != status.group || !is_newer || info.voters.contains(&status.me) {
            return None;
        }
        // The leader may still want this replica as a learner.
        let is_wanted = self.config.eligible && self.offer().await.is_ok_and(|info| info.is_wanted);
        (!is_wanted).then_some(info)
    }

    /// Deletes the local replica, after which this node can only join an existing group. `info` describes
    /// that group, if known. Other members are unaffected.
    pub(crate) async fn abandon(&self, info: Option<GroupInfo>) -> Result<GroupId> {
        let _moving = self.moving.lock().await;
        let member = self.member();
        let is_superseded = self.superseded().is_some();
        let replica = self.replica().filter(|_| member.is_some() || is_superseded);
        let replica = replica.ok_or_else(|| CoordinationError::NoMember(self.realm.clone()))?;
        if let Some(member) = member {
            member.group.stop().await;
        }
        self.give_up(&replica, info).await?;
        Ok(replica.group)
    }
}

/// Behavior as a non-member.
impl<T: Transport, S: LogStore> Agent<T, S> {
    async fn start_participating(self: &Arc<Self>) -> Result<Option<Running<S>>> {
        let _moving = self.moving.lock().await;
        if self.superseded().is_some() {
            return Ok(None);
        }
        // An engine may be left over from a restart of this task. Two engines on one store could lose
        // acknowledged writes.
        if let Some(before) = self.member() {
            before.group.stop().await;
        }
        let found = self.resume_or_join().await;
        let Some(cause) = found.as_ref().err().and_then(|error| self.store_cause(error)) else {
            return found;
        };
        // Boxed because the future is large and rarely needed.
        Box::pin(self.fall_back_to_client(cause)).await?;
        self.resume_or_join().await
    }

    async fn resume_or_join(self: &Arc<Self>) -> Result<Option<Running<S>>> {
        {
            // Hold the lock so that a concurrent metadata update is not overwritten.
            let _writing = self.writing.lock().await;
            let stored = self.stored_replica()?;
            self.state.lock().participation.on_stored(stored);
        }
        if let Some(running) = self.resume().await? {
            return Ok(Some(running));
        }
        if self.superseded().is_some() {
            return Ok(None);
        }
        let may_found = !self.had_replica()?;
        let targets = match self.refresh_targets() {
            Some(targets) => targets,
            None if may_found => self.founder_candidates(),
            None => self.discovery_targets(DISCOVERY_FANOUT),
        };
        let replies = self.discover(targets).await;
        let Some(known) = self.known() else {
            return match may_found.then(|| self.founders(&replies)).flatten() {
                Some(Ok(voters)) => self.found(voters).await,
                // Founders that start together wait briefly, so warn only after a while.
                Some(Err(waiting)) if self.misses_group() => {
                    Err(CoordinationError::Unwilling(waiting.to_string()))
                }
                Some(Err(_)) | None => Ok(None),
            };
        };
        // A listed co-founder detects the new group when it appears in the voter set.
        if known.voters.contains(&self.my_voter()) {
            return self.join(known).await;
        }
        if !self.config.eligible {
            return Ok(None);
        }
        match self.offer().await {
            Ok(info) if info.is_wanted => self.join(info).await,
            // Report the failure only if the group appears to need voters.
            Err(cause) if known.is_wanted => Err(cause),
            Ok(_) | Err(_) => Ok(None),
        }
    }

    async fn found(self: &Arc<Self>, voters: BTreeSet<VoterId>) -> Result<Option<Running<S>>> {
        if !Box::pin(self.may_start_alone()).await? || self.env.peers.is_restored() && self.known().is_some()
        {
            return Ok(None);
        }
        let mut replica = Replica::new(self.random_group_id(), self.my_voter().storage, Vec::new());
        // The node may have granted tokens in a group that it founded after the backup.
        replica.starts.had_copies = self.env.peers.is_restored();
        // Write the metadata and the first log entry atomically. A replica without voters would wait forever
        // to be admitted.
        let running = self.open(self.create(replica, Some(Replica::founded_by(&voters))).await?).await?;
        if let Some(running) = &running {
            let events = &self.events;
            let group = running.group.id();
            report!(
                events,
                Info,
                "group_founded",
                "founded the realm's group",
                realm = self.realm,
                group = group
            );
        }
        Ok(running)
    }

    async fn join(self: &Arc<Self>, info: GroupInfo) -> Result<Option<Running<S>>> {
        let replica = Replica::new(info.group, self.my_voter().storage, info.replaces);
        self.open(self.create(replica, None).await?).await
    }

    /// Starts an engine on a stored replica. Returns `None` if the replica may not be used after all.
    pub(crate) async fn open(self: &Arc<Self>, replica: Arc<Replica>) -> Result<Option<Running<S>>> {
        let key = replica.key;
        let me = VoterId { node: self.me(), storage: replica.storage };
        let transport = self.env.transport.clone();
        let store = self.env.store.clone();
        let group = Group::open_under(key, replica.group, me, transport, store, self.config.timing).await?;
        let (duties, inbox) = mpsc::channel(LEADER_REQUESTS_MAX);
        let may_run = {
            let mut state = self.state.lock();
            let may_run = state.participation.run(replica);
            state.member = may_run.then(|| Member { group: group.clone(), duties });
            state.aside_since = None;
            may_run
        };
        self.notify_changed();
        if !may_run {
            group.stop().await;
            return Ok(None);
        }
        self.apply_commit_claims(&group);
        let stop = CancellationToken::new();
        let duties = LeaderTask::new(self.clone(), group.clone()).run(inbox, stop.clone());
        let since = self.env.clock.now();
        Ok(Some(Running { group, since, duties: tokio::spawn(boxed(duties)), _stop: stop.drop_guard() }))
    }
}

/// Group discovery.
impl<T: Transport, S: LogStore> Agent<T, S> {
    /// Returns the listed co-founders while there is no group, and otherwise a random sample of peers.
    pub(crate) fn discovery_targets(&self, count: usize) -> BTreeSet<NodeId> {
        let me = self.me();
        match &self.config.founding {
            Founding::With(nodes) if self.group_id().is_none() => {
                nodes.iter().filter(|node| **node != me).copied().collect()
            }
            _ => {
                let others = self.env.peers.others(&self.realm);
                // All expected founders must reply before the group can be founded.
                let expected = if self.group_id().is_none() { self.config.founders_expected } else { 0 };
                self.sample(&others, count.max(expected)).into_iter().collect()
            }
        }
    }

    /// Asks the given nodes which group they know.
    pub(crate) async fn discover(&self, targets: BTreeSet<NodeId>) -> Vec<(NodeId, Reply)> {
        // Include this node's group id, so that a peer in a different group queries this node in return.
        let envelope = RequestEnvelope { group: self.group_id(), ..self.envelope(RequestBody::Discover) };
        let asking = targets.into_iter().map(|node| {
            let envelope = &envelope;
            async move {
                let reply = tokio::time::timeout(DISCOVERY_TIMEOUT, self.call_node(node, envelope)).await;
                Some((node, reply.ok()?.ok()?))
            }
        });
        join_all(asking).await.into_iter().flatten().collect()
    }

    /// Fetches the group information from a leader that has a quorum.
    pub(crate) async fn fetch_info_from_leader(&self, timeout: Duration) -> Option<GroupInfo> {
        // A query needs a quorum round, which proves leadership.
        self.call(RequestBody::Query(Query::Logs(None)), timeout).await.ok()?.info
    }

    /// Offers this node as a voter. The reply indicates whether the leader accepts the offer.
    async fn offer(&self) -> Result<GroupInfo> {
        self.may_offer()?;
        self.renew_invitation().await;
        let offer = RequestBody::Offer(self.my_voter(), self.newest_version());
        let info = self.call(offer, DISCOVERY_TIMEOUT).await?.info;
        let info =
            info.ok_or_else(|| CoordinationError::Protocol("join offer reply names no group".into()))?;
        if !info.is_wanted {
            // If the leader that invited this node declines the offer, an operator has removed the node in
            // the meantime.
            let leader = info.leader.map(|leader| leader.node);
            self.state.lock().invited_by.take_if(|inviter| Some(*inviter) == leader);
        }
        Ok(info)
    }

    /// Repeats an operator's invitation to a new leader, which may not know about it.
    async fn renew_invitation(&self) {
        let leader = self.info().and_then(|info| info.leader).map(|leader| leader.node);
        let inviter = self.state.lock().invited_by;
        let (Some(leader), Some(inviter)) = (leader, inviter) else { return };
        if leader == inviter {
            return;
        }
        let renewed = self.call(RequestBody::Manage(Manage::Add(self.me())), DISCOVERY_TIMEOUT).await;
        self.state.lock().invited_by = match renewed {
            Ok(_) => Some(leader),
            Err(CoordinationError::Unavailable { .. } | CoordinationError::NoGroup { .. }) => return,
            Err(_) => None,
        };
    }
}

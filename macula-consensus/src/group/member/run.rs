//! The membership loop: resumes a stored replica, founds a group or joins the existing one.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use macula_proto::erase::boxed;
use macula_proto::sort::CollectTree as _;
use macula_proto::{Backoff, NodeId, Timestamp, report};
use macula_transport::Transport;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::lineage::GroupLineage;
use super::refresh::{RIVAL_SCAN_INTERVAL, RivalScan};
use super::rollback::DiskAudit;
use crate::group::error::{CoordinationError, Result};
use crate::group::leader::task::LeaderTask;
use crate::group::member::agent::{Agent, Member};
use crate::group::member::refresh::Refresh;
use crate::group::member::replica::Replica;
use crate::group::session::query::Query;
use crate::group::wire::client::Requester;
use crate::group::wire::message::{GroupInfo, Manage, RequestBody};
use crate::group::wire::messenger::{DISCOVERY_FANOUT, DISCOVERY_TIMEOUT, Messenger};
use crate::group::wire::server::Responder;
use crate::raft::{Group, GroupStatus, Lead, RecipientFilter};
use crate::{GroupId, LogStore, VoterId};

/// Delay between discovery rounds.
const SEARCH_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));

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

/// Decides whether this node is a member, and starts and stops its replica.
pub(crate) struct Participant<T: Transport, S: LogStore> {
    pub(crate) agent: Arc<Agent<T, S>>,
    pub(super) messenger: Arc<Messenger<T, S>>,
    pub(super) audit: Arc<DiskAudit<T, S>>,
    responder: Arc<Responder<T, S>>,
    pub(crate) requester: Arc<Requester<T, S>>,
    /// Held while opening, stopping or replacing the local replica.
    pub(super) moving: tokio::sync::Mutex<()>,
    /// Nodes that identified themselves as potential founders in the last discovery round.
    pub(super) founders: Mutex<Vec<NodeId>>,
}

impl<T: Transport, S: LogStore> Participant<T, S> {
    pub(crate) fn new(
        agent: Arc<Agent<T, S>>,
        messenger: Arc<Messenger<T, S>>,
        audit: Arc<DiskAudit<T, S>>,
        responder: Arc<Responder<T, S>>,
        requester: Arc<Requester<T, S>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            agent,
            messenger,
            audit,
            responder,
            requester,
            moving: tokio::sync::Mutex::default(),
            founders: Mutex::default(),
        })
    }

    /// Maintains this node's membership until `stop` is cancelled.
    ///
    /// A node without a replica stays idle until the group is needed. On shutdown, a leader transfers
    /// leadership so that the group does not have to wait for an election timeout.
    pub(crate) async fn run(self: Arc<Self>, stop: CancellationToken) {
        let mut running: Option<Running<S>> = None;
        let mut pause = SEARCH_BACKOFF.min;
        let mut rival_groups = RivalScan::at(self.agent.env.clock.now());
        let mut refresh = Refresh::default();
        let mut warned = None;
        let mut was_called = false;
        if matches!(self.agent.stored_replica(), Ok(None)) {
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                () = self.agent.until_needed() => {}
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
                // The first peer may bring the group that this node has forgotten.
                Some(running) if self.is_alone_in_mesh(running) => STARTUP_CHECK_INTERVAL,
                Some(_) => OFFER_PAUSE,
                None if self.is_served() => RIVAL_SCAN_INTERVAL,
                None if self.is_too_early() => STARTUP_CHECK_INTERVAL,
                None => SEARCH_BACKOFF.after(pause),
            };
            let is_spare = running.is_none()
                && self.is_served()
                && self.agent.replica().is_none()
                && self.agent.saves_traffic();
            let mut changed = self.agent.changes();
            changed.mark_unchanged();
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                _ = changed.changed(), if running.is_none() => {}
                () = self.agent.called.notified() => was_called = running.is_some(),
                () = tokio::time::sleep(pause), if !is_spare => {}
                () = refresh.until_due(&self.agent), if is_spare => {}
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
                self.agent.events,
                Warn,
                "group_unavailable",
                "cannot participate in the realm's group yet; retrying",
                realm = self.agent.realm,
                cause = text.as_deref().unwrap_or_default()
            );
            *warned = text;
        } else if text.is_none() && is_member && warned.take().is_some() {
            let events = &self.agent.events;
            report!(
                events,
                Info,
                "group_available",
                "now participating in the realm's group",
                realm = self.agent.realm
            );
        }
        self.agent.state.lock().store_error = match store_error {
            Some(CoordinationError::Store(cause)) => Some(cause),
            _ => None,
        };
    }

    /// Returns whether the group is known and does not need this node as a member.
    fn is_served(&self) -> bool {
        // A rebuilt node may have yet to learn which server it replaces.
        if self.agent.replaceable_group().is_some() && self.agent.env.peers.is_rebuilt() {
            return false;
        }
        let state = self.agent.state.lock();
        let is_wanted = state.participation.info().map(|info| info.is_wanted && self.agent.config.eligible);
        is_wanted == Some(false) && state.store_error.is_none()
    }

    /// Returns whether the engine has stopped, must stop because of a store failure, or has lost its replica.
    fn has_ended(&self, running: &Running<S>) -> bool {
        if self.agent.env.store.failure().is_some() || self.agent.should_give_up_replica() {
            return true;
        }
        let gone = self.agent.member().is_none_or(|member| member.group.id() != running.group.id());
        gone || running.duties.is_finished()
    }

    pub(crate) fn is_new(&self, running: &Running<S>) -> bool {
        self.agent.env.clock.now().since(running.since) < STARTUP_PERIOD
    }

    fn is_alone_in_mesh(&self, running: &Running<S>) -> bool {
        running.group.lead().voters.len() == 1 && self.agent.env.peers.others(&self.agent.realm).is_empty()
    }

    async fn hand_over(&self, running: &Running<S>) {
        let status = running.group.status();
        if status.is_leader() && status.voters.len() > 1 {
            let forwarded = self
                .responder
                .answer(self.agent.me(), self.agent.envelope(RequestBody::Manage(Manage::Transfer(None))));
            let _ = tokio::time::timeout(DISCOVERY_TIMEOUT, forwarded).await;
        }
        if self.agent.presence.is_leaving() {
            self.withdraw().await;
        }
        running.group.stop().await;
    }

    /// Returns the nodes to query instead of a random sample: those that asked for attention, and the leader or
    /// else the live voters. Returns `None` if the random sample is affordable or necessary.
    fn refresh_targets(&self) -> Option<BTreeSet<NodeId>> {
        let known = self.agent.known().filter(|_| self.agent.saves_traffic())?;
        let peers = &self.agent.env.peers;
        let is_live =
            |node: &NodeId| *node != self.agent.me() && peers.is_present(node) && !peers.is_gone(node);
        let mut targets: BTreeSet<_> =
            known.leader.map(|leader| leader.node).into_iter().filter(is_live).collect_tree();
        if targets.is_empty() {
            targets.extend(known.voters.iter().map(|voter| voter.node).filter(is_live));
        }
        if self.awaits_servers(&known) {
            let mut servers = peers.others(&self.agent.realm);
            servers.retain(|node| !peers.is_site(node));
            targets.extend(self.agent.sample(&servers, DISCOVERY_FANOUT));
        } else if targets.is_empty() {
            return None;
        }
        let mut state = self.agent.state.lock();
        targets.extend(state.prompted_by.take());
        targets.extend(state.rival_hint.take());
        Some(targets)
    }

    /// Returns whether this node is a site, and all voters are absent servers. It then leaves the other sites alone: without a
    /// relay, each dial would end in a suspicion that the whole fleet hears of. A recovered group's leader prompts it.
    fn awaits_servers(&self, known: &GroupInfo) -> bool {
        let peers = &self.agent.env.peers;
        let is_absent_server =
            |node| !peers.is_site(node) && (peers.is_gone(node) || !peers.is_present(node));
        peers.is_site(&self.agent.me())
            && !known.voters.is_empty()
            && known.voters.iter().all(|voter| is_absent_server(&voter.node))
    }
}

/// Behavior as a member.
impl<T: Transport, S: LogStore> Participant<T, S> {
    /// Runs one maintenance pass: leaves the group if this node was removed, repeats the offer to become a
    /// voter if it is not one yet, and scans for rival groups, to which it may yield.
    async fn maintain_membership(
        &self,
        running: &Running<S>,
        was_called: bool,
        rival_groups: &mut RivalScan,
    ) -> Result<()> {
        let status = running.group.status();
        let has_vote = status.voters.contains(&status.me);
        if has_vote {
            self.agent.state.lock().invited_by = None;
        }
        self.follow_policy(&running.group);
        // The leader has confirmed this member's place, and the disks do not change until the group wakes.
        if running.group.is_quiet() {
            self.scan_while_quiet(&status, rival_groups).await;
            return Box::pin(self.yield_to_rival(running, &status)).await.map(drop);
        }
        if let Some(info) = self.removed(running, was_called, &status).await {
            report!(
                self.agent.events,
                Info,
                "group_left",
                "this node was removed from the group",
                realm = self.agent.realm,
                group = status.group
            );
            return self.abandon(Some(info)).await.map(drop);
        }
        if !has_vote && self.agent.config.eligible {
            let offered = self.offer().await.ok();
            // If the group was recovered or reached its target voter count before admitting this node,
            // discard the replica, which is still empty.
            let is_over = self.agent.rival().is_some_and(|rival| rival.kinship == GroupLineage::Newer);
            let is_late = offered.as_ref().is_some_and(|info| !info.is_wanted);
            if status.voters.is_empty() && (is_over || is_late) {
                return self.abandon(offered.filter(|_| !is_over)).await.map(drop);
            }
        }
        self.scan_for_rivals(running, &status, rival_groups).await;
        if Box::pin(self.yield_to_rival(running, &status)).await? {
            return Ok(());
        }
        self.audit.compare_with_voters(&status).await
    }

    /// Acts as a follower if this node or its leader has lost the right to be a member.
    fn follow_policy(&self, group: &Group<S>) {
        let Lead { leader, voters, .. } = group.lead();
        let me = group.me();
        let Some(leader) = leader.filter(|leader| *leader != me) else { return };
        if !self.agent.guard.may_be_member(me.node) {
            // No further heartbeat will end the quiet state.
            group.wake();
        } else if voters.contains(&me) && self.agent.guard.is_outgoing(leader.node, &voters) {
            // A leader of an older release, or one that lacks the policy, does not step down by itself.
            self.messenger.prompt(leader.node, RequestBody::Manage(Manage::Transfer(Some(me.node))));
        }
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
        if status.voters.is_empty() || is_heard {
            return None;
        }
        let is_barred = !self.agent.guard.may_be_member(status.me.node);
        let info = match is_barred {
            true => self.newest_configuration(status).await?,
            false => self.requester.fetch_info_from_leader(DISCOVERY_TIMEOUT).await?,
        };
        // If this node is still a member locally, the leader's configuration must be strictly newer.
        let is_learner = status.learners.contains(&status.me);
        let is_newer = info.voters_since >= lead.since + u64::from(votes || is_learner);
        if info.group != status.group || !is_newer || info.voters.contains(&status.me) {
            return None;
        }
        // The leader may still want this replica as a learner.
        let offered = if self.agent.config.eligible { self.offer().await.ok() } else { None };
        let is_wanted = offered.map_or(is_learner && !is_barred, |info| info.is_wanted);
        (!is_wanted).then_some(info)
    }

    /// Fetches the newest committed configuration from the voters. Unlike a query, this needs no right to the group.
    async fn newest_configuration(&self, status: &GroupStatus) -> Option<GroupInfo> {
        let reported = self.agent.known().map(|known| known.voters).unwrap_or_default();
        let voters = status.voters.iter().chain(&reported).map(|voter| voter.node);
        let targets = voters.filter(|node| self.agent.guard.may_be_member(*node)).collect();
        let replies = self.messenger.discover(targets).await;
        replies.into_iter().filter_map(|(_, reply)| reply.info).max_by_key(|info| info.voters_since)
    }

    /// Deletes the local replica, after which this node can only join an existing group. `info` describes
    /// that group, if known. Other members are unaffected.
    pub(crate) async fn abandon(&self, info: Option<GroupInfo>) -> Result<GroupId> {
        let _moving = self.moving.lock().await;
        let member = self.agent.member();
        let is_superseded = self.agent.superseded().is_some();
        let replica = self.agent.replica().filter(|_| member.is_some() || is_superseded);
        let replica = replica.ok_or_else(|| CoordinationError::NoMember(self.agent.realm.clone()))?;
        if let Some(member) = member {
            member.group.stop().await;
        }
        self.agent.give_up(&replica, info).await?;
        Ok(replica.group)
    }
}

/// Behavior as a non-member.
impl<T: Transport, S: LogStore> Participant<T, S> {
    async fn start_participating(self: &Arc<Self>) -> Result<Option<Running<S>>> {
        let _moving = self.moving.lock().await;
        if self.agent.superseded().is_some() {
            return Ok(None);
        }
        // An engine may be left over from a restart of this task. Two engines on one store could lose
        // acknowledged writes.
        if let Some(before) = self.agent.member() {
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
            let _writing = self.agent.writing.lock().await;
            let stored = self.agent.stored_replica()?;
            self.agent.state.lock().participation.on_stored(stored);
        }
        if let Some(running) = self.resume().await? {
            return Ok(Some(running));
        }
        if self.agent.superseded().is_some() {
            return Ok(None);
        }
        let may_found = self.agent.may_found()?;
        let mut targets = match self.refresh_targets() {
            Some(targets) => targets,
            None if may_found => self.founder_candidates(),
            None => self.messenger.discovery_targets(DISCOVERY_FANOUT),
        };
        if self.agent.rival().is_some() {
            // The voters may have left for that group.
            let voters = self.agent.voters().into_iter().map(|voter| voter.node);
            targets.extend(
                voters.filter(|node| *node != self.agent.me() && !self.agent.env.peers.is_gone(node)),
            );
        }
        let begun = Instant::now();
        let was_too_early = self.is_too_early();
        let replies = self.messenger.discover(targets.clone()).await;
        let is_inconclusive = was_too_early
            || self.awaits_replies(&targets, &replies, begun.elapsed())
            || self.agent.awaits_returned_voter(&replies);
        if self.messenger.verify_loss().await {
            return self.found([self.agent.my_voter()].into()).await;
        }
        let Some(known) = self.agent.known() else {
            let may_found = may_found && !is_inconclusive && self.agent.absent_group().is_none();
            return match may_found.then(|| self.founders(&replies)).flatten() {
                Some(Ok(voters)) => self.found(voters).await,
                // Founders that start together wait briefly, so warn only after a while.
                Some(Err(waiting)) if self.agent.misses_group() => {
                    Err(CoordinationError::Unwilling(waiting.to_string()))
                }
                Some(Err(_)) | None => Ok(None),
            };
        };
        // A listed co-founder detects the new group when it appears in the voter set.
        if known.voters.contains(&self.agent.my_voter()) {
            return self.join(known).await;
        }
        if !self.agent.config.eligible || self.awaits_servers(&known) {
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
        if !Box::pin(self.may_start_alone()).await?
            || self.agent.env.peers.is_restored() && self.agent.known().is_some()
        {
            return Ok(None);
        }
        let mut replica =
            Replica::new(self.agent.random_group_id(), self.agent.my_voter().storage, Vec::new());
        // The node may have granted tokens in a group that it founded after the backup, and so may a lost server.
        let peers = &self.agent.env.peers;
        let follows_group = peers.is_restored() || self.agent.absent_group().is_some();
        // This node or the others may have tokens of a group that ended with its founder's last run.
        let has_used_group = self.agent.state.lock().previous.is_some();
        let may_follow_own =
            peers.may_have_forgotten() && (has_used_group || !peers.others(&self.agent.realm).is_empty());
        replica.starts.had_copies = follows_group || peers.is_rebuilt() || may_follow_own;
        if !follows_group && peers.is_rebuilt() {
            self.audit.note_rebuilt();
        } else if !follows_group && may_follow_own {
            self.audit.note_leases_expired();
        }
        // Write the metadata and the first log entry atomically. A replica without voters would wait forever
        // to be admitted.
        self.agent.state.lock().is_founding = true;
        let created =
            async { self.open(self.agent.create(replica, Some(Replica::founded_by(&voters))).await?).await };
        let running = created.await;
        self.agent.state.lock().is_founding = false;
        let running = running?;
        if let Some(running) = &running {
            // Any earlier report is about the group that this one replaces.
            self.agent.state.lock().participation.forget_info();
            let events = &self.agent.events;
            let group = running.group.id();
            report!(
                events,
                Info,
                "group_founded",
                "founded the realm's group",
                realm = self.agent.realm,
                group = group
            );
        }
        Ok(running)
    }

    async fn join(self: &Arc<Self>, info: GroupInfo) -> Result<Option<Running<S>>> {
        let replica = Replica::new(info.group, self.agent.my_voter().storage, info.replaces);
        self.open(self.agent.create(replica, None).await?).await
    }

    /// Starts an engine on a stored replica. Returns `None` if the replica may not be used after all.
    pub(crate) async fn open(self: &Arc<Self>, replica: Arc<Replica>) -> Result<Option<Running<S>>> {
        let key = replica.key;
        let me = VoterId { node: self.agent.me(), storage: replica.storage };
        let transport = self.agent.env.transport.clone();
        let store = self.agent.env.store.clone();
        let guard = self.agent.guard.clone();
        let recipients: RecipientFilter =
            Box::new(move |node, voters| guard.may_be_member(node) || guard.is_outgoing(node, voters));
        let timing = self.agent.config.timing;
        let group = Group::open_under(key, replica.group, me, transport, store, timing, recipients).await?;
        let (duties, inbox) = mpsc::channel(LEADER_REQUESTS_MAX);
        let may_run = {
            let mut state = self.agent.state.lock();
            let may_run = state.participation.run(replica);
            state.member = may_run.then(|| Member { group: group.clone(), duties });
            state.aside_since = None;
            may_run
        };
        self.agent.notify_changed();
        if !may_run {
            group.stop().await;
            return Ok(None);
        }
        self.audit.apply_commit_claims(&group);
        let stop = CancellationToken::new();
        let duties =
            LeaderTask::new(self.agent.clone(), self.messenger.clone(), self.audit.clone(), group.clone())
                .run(inbox, stop.clone());
        let since = self.agent.env.clock.now();
        Ok(Some(Running { group, since, duties: tokio::spawn(boxed(duties)), _stop: stop.drop_guard() }))
    }
}

/// Group discovery.
impl<T: Transport, S: LogStore> Requester<T, S> {
    /// Fetches the group information from a leader that has a quorum.
    pub(crate) async fn fetch_info_from_leader(&self, timeout: Duration) -> Option<GroupInfo> {
        // A query needs a quorum round, which proves leadership.
        self.call(RequestBody::Query(Query::Logs(None)), timeout).await.ok()?.info
    }
}

impl<T: Transport, S: LogStore> Participant<T, S> {
    /// Offers this node as a voter. The reply indicates whether the leader accepts the offer.
    async fn offer(&self) -> Result<GroupInfo> {
        self.agent.guard.may_offer()?;
        self.renew_invitation().await;
        let offer = RequestBody::Offer(self.agent.my_voter(), self.agent.newest_version());
        let info = self.requester.call(offer, DISCOVERY_TIMEOUT).await?.info;
        let info =
            info.ok_or_else(|| CoordinationError::Protocol("join offer reply names no group".into()))?;
        if !info.is_wanted {
            // If the leader that invited this node declines the offer, an operator has removed the node in
            // the meantime.
            let leader = info.leader.map(|leader| leader.node);
            self.agent.state.lock().invited_by.take_if(|inviter| Some(*inviter) == leader);
        }
        Ok(info)
    }

    /// Repeats an operator's invitation to a new leader, which may not know about it.
    async fn renew_invitation(&self) {
        let leader = self.agent.info().and_then(|info| info.leader).map(|leader| leader.node);
        let inviter = self.agent.state.lock().invited_by;
        let (Some(leader), Some(inviter)) = (leader, inviter) else { return };
        if leader == inviter {
            return;
        }
        let renewed =
            self.requester.call(RequestBody::Manage(Manage::Add(self.agent.me())), DISCOVERY_TIMEOUT).await;
        self.agent.state.lock().invited_by = match renewed {
            Ok(_) => Some(leader),
            Err(CoordinationError::Unavailable { .. } | CoordinationError::NoGroup { .. }) => return,
            Err(_) => None,
        };
    }
}

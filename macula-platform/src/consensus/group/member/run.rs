//! How a node gets its place in a group, and keeps it: it goes on where it stopped, founds a group, or joins the one that there is.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use macula_proto::{NodeId, Timestamp, report};
use macula_transport::Transport;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::consensus::group::config::Founding;
use crate::consensus::group::error::{CoordinationError, Result};
use crate::consensus::group::leader::duty::Duties;
use crate::consensus::group::member::agent::{Agent, Member};
use crate::consensus::group::member::lookout::{FOREIGN_PAUSE, Lookout};
use crate::consensus::group::member::recover::Kinship;
use crate::consensus::group::member::replica::Replica;
use crate::consensus::group::session::seen::Look;
use crate::consensus::group::wire::message::{Ask, GroupInfo, Manage, Question, Reply};
use crate::consensus::raft::{Group, GroupStatus};
use crate::consensus::{GroupId, LogStore, VoterId};

/// Nodes that are asked at once for the group.
pub(crate) const ASKED_AT_ONCE: usize = 4;

/// How long one of them may take.
pub(crate) const WHERE_MAX: Duration = Duration::from_secs(1);

/// Between two looks for the group, while there is none.
const SEARCH_PAUSE: Duration = Duration::from_millis(100);

/// The same after a while in vain.
const SEARCH_PAUSE_MAX: Duration = Duration::from_secs(2);

/// Between two offers of a node that would be a voter.
const OFFER_PAUSE: Duration = Duration::from_secs(2);

/// A voter that hears its leader for so long no more asks the others whether it still is one.
const UNHEARD: Duration = Duration::from_secs(2);

/// A member that has just started asks more often: the group may have been recovered without it.
const NEW: Duration = Duration::from_secs(5);

/// So often it does.
const NEW_PAUSE: Duration = Duration::from_millis(250);

/// Duties that wait for the member's task, at most.
const DUTIES_MAX: usize = 1_024;

/// A member at work, until it is dropped.
pub(crate) struct Running<S: LogStore> {
    pub(crate) group: Group<S>,
    since: Timestamp,
    duties: JoinHandle<()>,
    _stop: DropGuard,
}

impl<S: LogStore> Running<S> {
    /// Whether this member hears its leader, or as the leader a majority. Nobody deposes a leader whose followers were all replaced.
    pub(crate) fn is_in_touch(&self, status: &GroupStatus) -> bool {
        match status.is_leader() {
            true => self.group.out_of_touch() < UNHEARD,
            false => self.group.leader_heard().is_some_and(|age| age < UNHEARD),
        }
    }
}

impl<S: LogStore> Drop for Running<S> {
    /// Nobody is left who does a member's duties: an engine that went on could lead the group all the same.
    fn drop(&mut self) {
        if let Ok(runtime) = Handle::try_current() {
            let group = self.group.clone();
            runtime.spawn(async move { group.stop().await });
        }
    }
}

impl<T: Transport, S: LogStore> Agent<T, S> {
    /// Keeps the place until told to stop. A node that is no member yet does nothing before the group is needed. In the end a leader
    /// hands over, so that nobody has to notice that it is gone.
    pub(crate) async fn run(self: Arc<Self>, stop: CancellationToken) {
        let mut running: Option<Running<S>> = None;
        let mut pause = SEARCH_PAUSE;
        let mut lookout = Lookout::at(self.env.clock.now());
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
                    self.keep_place(running, std::mem::take(&mut was_called), &mut lookout).await
                }
                None => self.take_place().await.map(|started| running = started),
            };
            running.take_if(|running| self.has_ended(running));
            self.note(worked.err(), running.is_some(), &mut warned);
            pause = match &running {
                Some(running) if self.is_new(running) => NEW_PAUSE,
                Some(_) => OFFER_PAUSE,
                None if self.is_served() => FOREIGN_PAUSE,
                None => (pause * 2).min(SEARCH_PAUSE_MAX),
            };
            let mut changed = self.changes();
            changed.mark_unchanged();
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                _ = changed.changed(), if running.is_none() => {}
                () = self.called.notified() => was_called = running.is_some(),
                () = tokio::time::sleep(pause) => {}
            }
        }
        if let Some(running) = running {
            self.hand_over(&running).await;
        }
    }

    /// What was in the way this time: who asks is told, and the log says it once, until it is something else or over.
    fn note(&self, trouble: Option<CoordinationError>, has_place: bool, warned: &mut Option<String>) {
        let text = trouble.as_ref().map(ToString::to_string);
        if text.is_some() && text != *warned {
            report!(
                self.events,
                Warn,
                "group_unavailable",
                "cannot take part in the realm's group yet; retrying",
                realm = self.realm,
                cause = text.as_deref().unwrap_or_default()
            );
            *warned = text;
        } else if text.is_none() && has_place && warned.take().is_some() {
            let events = &self.events;
            report!(
                events,
                Info,
                "group_available",
                "this node takes part in the realm's group",
                realm = self.realm
            );
        }
        self.state.lock().trouble = match trouble {
            Some(CoordinationError::Store(cause)) => Some(cause),
            _ => None,
        };
    }

    /// Whether others keep the group, and this node is not to be one of them.
    fn is_served(&self) -> bool {
        let state = self.state.lock();
        let is_wanted = state.place.info().map(|info| info.is_wanted && self.config.eligible);
        is_wanted == Some(false) && state.trouble.is_none()
    }

    /// The group's engine stopped, or has to as its store failed or is damaged; or this node's replica was given up.
    fn has_ended(&self, running: &Running<S>) -> bool {
        if self.env.store.failure().is_some() || self.gives_way() {
            return true;
        }
        let gone = self.member().is_none_or(|member| member.group.id() != running.group.id());
        gone || running.duties.is_finished()
    }

    pub(crate) fn is_new(&self, running: &Running<S>) -> bool {
        self.env.clock.now().since(running.since) < NEW
    }

    async fn hand_over(&self, running: &Running<S>) {
        let status = running.group.status();
        if status.is_leader() && status.voters.len() > 1 {
            let handed = self.answer(self.me(), self.question(Question::Manage(Manage::Transfer(None))));
            let _ = tokio::time::timeout(WHERE_MAX, handed).await;
        }
        if self.attendance.is_leaving() {
            self.withdraw().await;
        }
        running.group.stop().await;
    }
}

/// A node that is a member.
impl<T: Transport, S: LogStore> Agent<T, S> {
    /// A member goes on offering itself until it has a vote, leaves when it was removed, and looks for other groups now and then.
    async fn keep_place(&self, running: &Running<S>, was_called: bool, lookout: &mut Lookout) -> Result<()> {
        let status = running.group.status();
        let has_vote = status.voters.contains(&status.me);
        if has_vote {
            self.state.lock().invited_by = None;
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
            // The group was recovered before it let this node in, or others were faster: there is nothing to lose here.
            let is_over = self.foreign().is_some_and(|foreign| foreign.kinship == Kinship::Newer);
            let is_late = offered.as_ref().is_some_and(|info| !info.is_wanted);
            if status.voters.is_empty() && (is_over || is_late) {
                return self.abandon(offered.filter(|_| !is_over)).await.map(drop);
            }
        }
        self.look_out(running, &status, lookout).await;
        self.compare_notes(&status).await
    }

    /// What the leader says of the group, if this member is none any more: the leader calls it then, or is heard no more.
    async fn removed(
        &self,
        running: &Running<S>,
        was_called: bool,
        status: &GroupStatus,
    ) -> Option<GroupInfo> {
        let lead = running.group.lead();
        let votes = lead.voters.contains(&status.me);
        // Who has no vote yet may have heard only of the time before it was let in.
        let is_called = was_called && votes;
        let is_heard = (!is_called || status.is_leader()) && running.is_in_touch(status);
        let comes_in = status.voters.is_empty() || status.learners.contains(&status.me);
        if comes_in || is_heard {
            return None;
        }
        let info = self.ask_leader_where(WHERE_MAX).await?;
        // If this member still has its vote, it may know of a later change, which let it in.
        let is_newer = info.voters_since >= lead.since + u64::from(votes);
        if info.group != status.group || !is_newer || info.voters.contains(&status.me) {
            return None;
        }
        // The leader may want it to go on with what it has.
        let is_wanted = self.config.eligible && self.offer().await.is_ok_and(|info| info.is_wanted);
        (!is_wanted).then_some(info)
    }

    /// Gives up this node's replica of the group, with all that is in it, and founds no other one: it joins the one that there is, of which
    /// `info` is known. What the other members have stays.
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

/// A node that is none.
impl<T: Transport, S: LogStore> Agent<T, S> {
    async fn take_place(self: &Arc<Self>) -> Result<Option<Running<S>>> {
        let _moving = self.moving.lock().await;
        if self.superseded().is_some() {
            return Ok(None);
        }
        // After a restart of this task one may run. Two engines on one store would acknowledge what neither keeps.
        if let Some(before) = self.member() {
            before.group.stop().await;
        }
        let found = self.resume_or_join().await;
        let Some(cause) = found.as_ref().err().and_then(|error| self.blame(error)) else { return found };
        // Seldom needed, and large.
        Box::pin(self.do_without_store(cause)).await?;
        self.resume_or_join().await
    }

    async fn resume_or_join(self: &Arc<Self>) -> Result<Option<Running<S>>> {
        {
            // What another voter has this node note meanwhile must not be taken back.
            let _writing = self.writing.lock().await;
            let stored = self.stored_replica()?;
            self.state.lock().place.on_stored(stored);
        }
        if let Some(running) = self.resume().await? {
            return Ok(Some(running));
        }
        if self.superseded().is_some() {
            return Ok(None);
        }
        let may_found = !self.had_replica()?;
        let asked = if may_found { self.fellow_founders() } else { self.some_others(ASKED_AT_ONCE) };
        let replies = self.look_around(asked).await;
        let Some(known) = self.known() else {
            return match may_found.then(|| self.founders(&replies)).flatten() {
                Some(Ok(voters)) => self.found(voters).await,
                // Nodes that start together wait for each other for a moment.
                Some(Err(waiting)) if self.misses_group() => {
                    Err(CoordinationError::Unwilling(waiting.to_string()))
                }
                Some(Err(_)) | None => Ok(None),
            };
        };
        // One of those with whom a group is founded hears so that it is.
        if known.voters.contains(&self.my_voter()) {
            return self.join(known).await;
        }
        if !self.config.eligible {
            return Ok(None);
        }
        match self.offer().await {
            Ok(info) if info.is_wanted => self.join(info).await,
            // Whoever knows no better is asked again.
            Err(cause) if known.is_wanted => Err(cause),
            Ok(_) | Err(_) => Ok(None),
        }
    }

    async fn found(self: &Arc<Self>, voters: BTreeSet<VoterId>) -> Result<Option<Running<S>>> {
        let replica = Replica::new(self.draw_group(), self.my_voter().storage, Vec::new());
        // In one write: a replica without voters would wait for ever for a leader that lets it in.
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

    /// Has an engine run on a replica that is on the disk: from then on this node answers for the group. `None` if it turns out that it may not.
    pub(crate) async fn open(self: &Arc<Self>, replica: Arc<Replica>) -> Result<Option<Running<S>>> {
        let key = replica.key;
        let me = VoterId { node: self.me(), storage: replica.storage };
        let transport = self.env.transport.clone();
        let store = self.env.store.clone();
        let group = Group::open_under(key, replica.group, me, transport, store, self.config.timing).await?;
        let (duties, inbox) = mpsc::channel(DUTIES_MAX);
        let may_run = {
            let mut state = self.state.lock();
            let may_run = state.place.run(replica);
            state.member = may_run.then(|| Member { group: group.clone(), duties });
            state.aside_since = None;
            may_run
        };
        self.tell();
        if !may_run {
            group.stop().await;
            return Ok(None);
        }
        self.tell_committed(&group);
        let stop = CancellationToken::new();
        let duties = Duties::new(self.clone(), group.clone()).run(inbox, stop.clone());
        let since = self.env.clock.now();
        Ok(Some(Running { group, since, duties: tokio::spawn(duties), _stop: stop.drop_guard() }))
    }
}

/// Asking for the group.
impl<T: Transport, S: LogStore> Agent<T, S> {
    /// Those with whom a group is to be founded, or a few of all.
    pub(crate) fn some_others(&self, count: usize) -> BTreeSet<NodeId> {
        let me = self.me();
        match &self.config.founding {
            Founding::With(nodes) if self.group_id().is_none() => {
                nodes.iter().filter(|node| **node != me).copied().collect()
            }
            _ => {
                let others = self.env.peers.others(&self.realm);
                // Whoever expects some has to hear all of them before it may found a group.
                let expected = if self.group_id().is_none() { self.config.founders_expected } else { 0 };
                self.sample(&others, count.max(expected)).into_iter().collect()
            }
        }
    }

    /// Asks nodes which group they know.
    pub(crate) async fn look_around(&self, asked: BTreeSet<NodeId>) -> Vec<(NodeId, Reply)> {
        // Who knows another one asks back.
        let ask = Ask { group: self.group_id(), ..self.question(Question::Where) };
        let asking = asked.into_iter().map(|node| {
            let ask = &ask;
            async move {
                let reply = tokio::time::timeout(WHERE_MAX, self.ask_node(node, ask)).await;
                Some((node, reply.ok()?.ok()?))
            }
        });
        join_all(asking).await.into_iter().flatten().collect()
    }

    /// What a leader says of the group that a majority follows.
    pub(crate) async fn ask_leader_where(&self, patience: Duration) -> Option<GroupInfo> {
        // To answer this, it has to hear from a majority.
        self.ask(Question::Look(Look::Logs(None)), patience).await.ok()?.info
    }

    /// Offers this node as a voter. Returns what the leader says, which may not want it.
    async fn offer(&self) -> Result<GroupInfo> {
        self.may_offer()?;
        self.renew_invitation().await;
        let offer = Question::Offer(self.my_voter(), self.newest_version());
        let info = self.ask(offer, WHERE_MAX).await?.info;
        let info =
            info.ok_or_else(|| CoordinationError::Protocol("an offer to no group was taken".into()))?;
        if !info.is_wanted {
            // An operator has removed this node since, if the leader is the one that knew.
            let leader = info.leader.map(|leader| leader.node);
            self.state.lock().invited_by.take_if(|inviter| Some(*inviter) == leader);
        }
        Ok(info)
    }

    /// An operator wants this node to have a vote, and who leads now may not know.
    async fn renew_invitation(&self) {
        let leader = self.info().and_then(|info| info.leader).map(|leader| leader.node);
        let inviter = self.state.lock().invited_by;
        let (Some(leader), Some(inviter)) = (leader, inviter) else { return };
        if leader == inviter {
            return;
        }
        let renewed = self.ask(Question::Manage(Manage::Add(self.me())), WHERE_MAX).await;
        self.state.lock().invited_by = match renewed {
            Ok(_) => Some(leader),
            Err(CoordinationError::Unavailable { .. } | CoordinationError::NoGroup { .. }) => return,
            Err(_) => None,
        };
    }
}

//! The task that runs beside the Raft engine on every member.
//!
//! On the leader, it renews and expires sessions, manages the membership, trims old log entries, and resumes
//! granting locks and elections after a recovery.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use macula_proto::erase::boxed;
use macula_proto::{NetworkInfo, NodeId, Timestamp, report};
use macula_transport::Transport;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::placement::Step;
use super::planner::admission::{self, NodeKind, RealmNodes};
use super::request::{LeaderRequest, ManageError, ReplySender};
use crate::group::config::Founding;
use crate::group::injected_bug::CoordinationBug;
use crate::group::leader::idle::Idleness;
use crate::group::leader::planner::{Planner, Presence};
use crate::group::leader::silence::{ANSWER_AGE_MAX, ReachabilityChange, Silence};
use crate::group::member::agent::Agent;
use crate::group::member::rollback::DiskAudit;
use crate::group::wire::message::RequestBody;
use crate::group::wire::messenger::Messenger;
use crate::lease::{KeptAlive, LeaseTable, LeaseTableEffect, RoundId, SteadyClock, Ticket};
use crate::objects::{Change, Command, GroupVersion, Objects, Request, SessionChange, SessionId};
use crate::raft::{Group, GroupError, GroupStatus};
use crate::{LogStore, VoterId};

/// Timeout for a leadership transfer.
pub(super) const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// Interval between membership planning passes.
const PLAN_PERIOD: Duration = Duration::from_millis(250);

const MEASUREMENT_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Delay between a new leader's attempts to confirm its leadership with a quorum.
const BARRIER_PAUSE: Duration = Duration::from_millis(10);

/// Delay after a failed membership change, which usually means that there is no quorum.
const STEP_RETRY_DELAY: Duration = Duration::from_secs(2);

/// Delay before retrying an upgrade that a member did not support.
const UPGRADE_RETRY_DELAY: Duration = Duration::from_secs(2);

/// Interval between attempts to reach silent members.
const SILENT_PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// If the shortest session TTL is less than this many heartbeat intervals, keep-alives trigger an immediate
/// quorum round instead of waiting for the next heartbeat.
const SHORT_TTL_HEARTBEATS: u32 = 4;

/// For this many heartbeats after a failover, keep-alives trigger an immediate quorum round, since leases are
/// close to expiry.
const FAILOVER_HEARTBEATS: u32 = 2;

/// Minimum round-trip time assumed for links to a private site, since queueing on home and mobile uplinks
/// causes latency spikes.
const UPLINK_ROUND_TRIP_MIN: Duration = Duration::from_millis(80);

/// The result of a background job.
pub(super) enum Done {
    /// A quorum round finished, confirming leadership or not.
    Round(RoundId, bool),
    /// The read barrier of the given term finished. If it succeeded, all earlier commits have been applied.
    Ready(u64, bool),
    /// A membership change finished.
    Step(Option<ReplySender>, Result<(), GroupError>),
    /// A departing voter was not removed, because the quorum still needs it.
    Missed(NodeId, ReplySender),
    /// A proposal finished.
    Proposed(Result<(), GroupError>),
    /// An upgrade attempt finished, successfully or not.
    Upgraded { before: GroupVersion, wanted: GroupVersion },
}

/// State of a member's background task.
pub(crate) struct LeaderTask<T: Transport, S: LogStore> {
    pub(super) agent: Arc<Agent<T, S>>,
    pub(super) messenger: Arc<Messenger<T, S>>,
    audit: Arc<DiskAudit<T, S>>,
    pub(super) group: Group<S>,
    lease_table: LeaseTable,
    /// Time source of the lease table.
    steady: SteadyClock,
    begun: Instant,
    pub(super) planner: Planner,
    silence: Silence,
    idleness: Idleness,
    /// Reply channels of pending keep-alives.
    waiting: BTreeMap<Ticket, oneshot::Sender<KeptAlive>>,
    tickets: u64,
    pub(super) work: JoinSet<Done>,
    /// The term in which this member is the leader, if any. It is set when the read barrier for the term
    /// starts.
    leading: Option<u64>,
    /// Time of the last attempt to reach silent members.
    reached_out: Instant,
    /// Whether a membership change is in progress.
    pub(super) stepping: bool,
    /// Time of the last failed membership change.
    failed_at: Option<Instant>,
    /// Whether a time-driven command (trim, eviction or resume) is being proposed.
    deciding: bool,
    /// Callers waiting for a version upgrade.
    upgrading: Vec<(GroupVersion, oneshot::Sender<bool>)>,
    /// Time of the last failed upgrade attempt, usually due to a member that does not support the newest
    /// version.
    outdated_at: Option<Instant>,
    /// Time at which a shared log last could not be measured.
    unmeasurable_at: Option<Instant>,
}

impl<T: Transport, S: LogStore> LeaderTask<T, S> {
    pub(crate) fn new(
        agent: Arc<Agent<T, S>>,
        messenger: Arc<Messenger<T, S>>,
        audit: Arc<DiskAudit<T, S>>,
        group: Group<S>,
    ) -> Self {
        let config = &agent.config;
        let mut planner = Planner::new(config.voters, config.replace_after);
        if let Founding::With(founders) = &config.founding {
            planner.pin_founders(founders.clone());
        }
        Self {
            agent,
            messenger,
            audit,
            group,
            lease_table: LeaseTable::default(),
            steady: SteadyClock::default(),
            begun: Instant::now(),
            planner,
            silence: Silence::default(),
            idleness: Idleness::default(),
            waiting: Default::default(),
            tickets: 0,
            work: JoinSet::new(),
            leading: None,
            reached_out: Instant::now(),
            stepping: false,
            failed_at: None,
            deciding: false,
            upgrading: Vec::new(),
            outdated_at: None,
            unmeasurable_at: None,
        }
    }

    /// Runs until `stop` is cancelled or the Raft engine stops.
    pub(crate) async fn run(mut self, mut inbox: mpsc::Receiver<LeaderRequest>, stop: CancellationToken) {
        let mut changes = self.group.watch_sessions();
        let mut roles = self.group.roles();
        let mut period = tokio::time::interval(PLAN_PERIOD);
        period.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        self.check_role();
        loop {
            // Check first, since a steady stream of events would starve the timer branch.
            if self.is_due() {
                self.on_timeout();
            }
            let timer = self.until_deadline();
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                change = changes.recv() => match change {
                    Ok(change) => self.on_change(&change),
                    Err(RecvError::Lagged(_)) => self.rebuild_lease_table(),
                    Err(RecvError::Closed) => return,
                },
                changed = roles.changed() => match changed {
                    true => self.check_role(),
                    false => return,
                },
                Some(done) = self.work.join_next() => match done {
                    Ok(done) => self.on_done(done),
                    Err(cause) => tracing::error!(%cause, "group leader task failed"),
                },
                request = inbox.recv() => match request {
                    Some(request) => self.on_request(request),
                    None => return,
                },
                () = timer => self.on_timeout(),
                _ = period.tick() => self.manage_members(),
            }
        }
    }

    /// Returns the current time for the lease table. It combines the lease clock, which advances during
    /// suspend and might jump, with Tokio's clock, which does neither.
    fn now(&mut self) -> Timestamp {
        self.steady.advance([self.agent.env.clock.now(), Timestamp::from_start(self.begun.elapsed())])
    }

    /// Returns whether the lease table's deadline has passed.
    fn is_due(&mut self) -> bool {
        let now = self.now();
        self.lease_table.deadline().is_some_and(|deadline| deadline <= now)
    }

    /// Sleeps until the lease table's deadline.
    fn until_deadline(&mut self) -> impl Future<Output = ()> + use<T, S> {
        let now = self.now();
        let left = self.lease_table.deadline().map(|deadline| deadline.since(now));
        async move {
            match left {
                // Oversleep slightly to avoid a second wake-up.
                Some(left) => tokio::time::sleep(left + Duration::from_millis(1)).await,
                None => std::future::pending().await,
            }
        }
    }

    /// Reacts to gaining or losing leadership.
    fn check_role(&mut self) {
        let status = self.group.status();
        let leads = status.is_leader().then_some(status.term);
        if leads == self.leading {
            return;
        }
        self.leading = leads;
        self.group.wake();
        self.silence = Silence::default();
        self.stop_lease_table();
        if let Some(term) = leads {
            let events = &self.agent.events;
            report!(
                events,
                Info,
                "group_led",
                "this node leads the group",
                group = status.group,
                term = term
            );
            self.barrier(term, Duration::ZERO);
        }
    }

    fn stop_lease_table(&mut self) {
        {
            let mut state = self.agent.state.lock();
            state.serving_since = None;
            state.silent.clear();
        }
        let mut out = Vec::new();
        self.lease_table.stop(&mut out);
        self.apply_effects(out);
    }

    /// Rebuilds the lease table after missed session changes. Every session gets a full TTL.
    fn rebuild_lease_table(&mut self) {
        if let Some(term) = self.leading {
            self.stop_lease_table();
            self.barrier(term, Duration::ZERO);
        }
    }

    fn barrier(&mut self, term: u64, pause: Duration) {
        let group = self.group.clone();
        let audit = self.audit.clone();
        self.work.spawn(boxed(async move {
            tokio::time::sleep(pause).await;
            let is_ready =
                audit.raise_epoch_after_copies(&group).await.is_ok() && group.read_barrier().await.is_ok();
            Done::Ready(term, is_ready)
        }));
    }

    fn on_change(&mut self, change: &Change) {
        let Change::Session { session, change, .. } = change else { return };
        match change {
            SessionChange::Opened { ttl } => {
                let now = self.now();
                self.lease_table.on_opened(now, *session, *ttl);
            }
            SessionChange::Closed | SessionChange::Expired | SessionChange::Lost => {
                self.lease_table.on_ended(*session);
            }
        }
    }

    fn on_done(&mut self, done: Done) {
        match done {
            Done::Round(round, confirmed) => {
                let mut out = Vec::new();
                self.lease_table.on_round(round, confirmed, &mut out);
                self.apply_effects(out);
            }
            Done::Ready(term, true) if self.leading == Some(term) => {
                let sessions: Vec<_> = self.group.with_objects(|objects| objects.times_to_live().collect());
                self.agent.state.lock().serving_since = Some(Instant::now());
                let now = self.now();
                self.lease_table.serve(now, sessions);
            }
            // This member is still the leader but has no quorum. Retry until it gets one or steps down.
            Done::Ready(term, false) if self.leading == Some(term) => self.barrier(term, BARRIER_PAUSE),
            Done::Ready(..) => {}
            Done::Step(requester, result) => {
                self.stepping = false;
                self.failed_at = result.is_err().then(Instant::now);
                if let Err(cause) = &result {
                    tracing::debug!(%cause, "failed to change the group membership");
                }
                if let Some(requester) = requester {
                    let _ = requester.send(result.map_err(ManageError::from));
                }
            }
            Done::Missed(node, answer) => self.replace(node, answer),
            Done::Upgraded { before, wanted } => {
                let version = self.group.with_objects(Objects::version);
                self.stepping = false;
                self.outdated_at = (version < wanted).then(Instant::now);
                if version > before {
                    // Pending offers may come from nodes that do not support the new version. Nodes that do
                    // support it will offer again.
                    self.planner.forget_offers();
                }
                self.notify_upgraded(wanted);
            }
            Done::Proposed(result) => {
                self.deciding = false;
                if let Err(cause) = result {
                    tracing::debug!(%cause, "a command proposed by the leader was not committed");
                }
            }
        }
    }

    fn on_timeout(&mut self) {
        let now = self.now();
        let mut out = Vec::new();
        self.lease_table.on_timeout(now, &mut out);
        self.apply_effects(out);
    }

    fn apply_effects(&mut self, effects: Vec<LeaseTableEffect>) {
        for effect in effects {
            match effect {
                LeaseTableEffect::Round(round) => {
                    let group = self.group.clone();
                    let config = &self.agent.config;
                    let skips = config.has(CoordinationBug::KeepWithoutRound);
                    let beat = config.timing.heartbeat;
                    let since = self.agent.state.lock().serving_since;
                    let is_urgent = self.lease_table.shortest() < beat * SHORT_TTL_HEARTBEATS
                        || since.is_some_and(|since| since.elapsed() < beat * FAILOVER_HEARTBEATS);
                    self.work.spawn(boxed(async move {
                        Done::Round(round, skips || group.next_round(is_urgent).await.is_ok())
                    }));
                }
                LeaseTableEffect::Answer { ticket, answer } => {
                    if let Some(waiting) = self.waiting.remove(&ticket) {
                        let _ = waiting.send(answer);
                    }
                }
                LeaseTableEffect::Expire(sessions) => self.expire(sessions),
            }
        }
    }

    fn expire(&mut self, sessions: Vec<SessionId>) {
        report!(
            self.agent.events,
            Debug,
            "sessions_expired",
            "sessions expired without a keep-alive",
            realm = self.agent.realm,
            count = sessions.len()
        );
        self.propose(Command::Expire { sessions });
    }

    pub(super) fn propose(&mut self, command: Command) {
        self.group.wake();
        let group = self.group.clone();
        self.work.spawn(boxed(async move {
            // A leader that has just woken refuses writes until a quorum has answered.
            if group.with_quiet(|quiet| quiet.assumes_contact(ANSWER_AGE_MAX)) {
                let _ = group.next_round(true).await;
            }
            Done::Proposed(group.propose(&command).await.map(drop))
        }));
    }

    fn on_request(&mut self, request: LeaderRequest) {
        match request {
            LeaderRequest::KeepAlive(keep_alive, answer) => {
                self.tickets += 1;
                let ticket = Ticket(self.tickets);
                self.waiting.insert(ticket, answer);
                let now = self.now();
                let mut out = Vec::new();
                self.lease_table.on_keep_alive(now, ticket, keep_alive, &mut out);
                self.apply_effects(out);
            }
            LeaderRequest::Offer(voter, answer) => {
                let status = self.group.status();
                let now = self.agent.env.clock.now();
                self.update_dismissed();
                let is_wanted =
                    status.is_leader().then(|| self.planner.admit(now, voter, &status, &*self.agent));
                let _ = answer.send(is_wanted);
            }
            LeaderRequest::Manage(manage, answer) => self.manage(manage, answer),
            LeaderRequest::LetGo(node, answer) => self.remove_departing(node, answer),
            LeaderRequest::Upgrade(version, answer) => {
                self.upgrading.push((version, answer));
                self.upgrade();
            }
        }
    }

    /// Probes members that do not respond to this node although the membership layer considers them alive.
    fn probe_silent_members(&mut self) {
        if self.reached_out.elapsed() < SILENT_PROBE_INTERVAL {
            return;
        }
        self.reached_out = Instant::now();
        let peers = &self.agent.env.peers;
        let is_lost = |age: Option<Duration>| age.is_none_or(|age| age >= SILENT_PROBE_INTERVAL * 2);
        for (member, _) in self.group.heard().into_iter().filter(|(_, age)| is_lost(*age)) {
            if !peers.is_gone(&member.node) {
                peers.insist(&member.node);
                let messenger = self.messenger.clone();
                tokio::spawn(boxed(async move { messenger.probe(member.node).await }));
            }
        }
    }

    /// Adapts the timeouts to the most distant member that this one exchanges heartbeats or votes with.
    fn adapt_timing(&self, networks: &BTreeMap<NodeId, NetworkInfo>) {
        let site = |node: &NodeId| networks.get(node).and_then(|info| info.site);
        let own_site = site(&self.agent.me());
        let round_trip = |member: VoterId| {
            let measured = self.agent.env.peers.round_trip(&member.node)?;
            let crosses_uplink = site(&member.node) != own_site;
            Some(if crosses_uplink { measured.max(UPLINK_ROUND_TRIP_MIN) } else { measured })
        };
        let longest = self.group.heard().into_keys().filter_map(round_trip).max();
        self.group.set_timing(self.agent.config.timing.stretched(longest.unwrap_or_default()));
    }

    /// Sends a discovery request to nodes that would be better voters, prompting them to apply for membership.
    /// Nodes that do not use the group would otherwise never apply.
    fn prompt_candidates(&mut self, status: &GroupStatus) {
        let candidates = || admission::candidates(status, &*self.agent);
        for node in self.planner.nodes_to_prompt(self.agent.env.clock.now(), candidates) {
            self.messenger.prompt(node, RequestBody::Discover);
        }
    }

    /// Plans the next membership change and proposes time-driven commands.
    pub(super) fn manage_members(&mut self) {
        self.probe_silent_members();
        let networks = self.agent.env.peers.networks();
        self.adapt_timing(&networks);
        let status = self.group.status();
        self.idleness.review(&self.agent, &self.group, &status, &networks);
        self.planner.note_members(&status, &*self.agent);
        if self.leading.is_none() {
            return;
        }
        self.report_reachability();
        self.update_dismissed();
        self.planner.update_networks(networks);
        if !self.stepping && self.failed_at.is_none_or(|failed| failed.elapsed() >= STEP_RETRY_DELAY) {
            if let Some(step) = self.next_step(&status) {
                self.group.wake();
                // A change that relies on a member which died while the group was quiet could stall it.
                if self.group.with_quiet(|quiet| quiet.assumes_contact(ANSWER_AGE_MAX + PLAN_PERIOD)) {
                    self.planner.postpone(&step);
                } else {
                    self.step(step);
                }
            }
            self.prompt_candidates(&status);
        }
        self.upgrade();
        if !self.deciding
            && let Some(command) = self.due().or_else(|| self.eviction())
        {
            self.deciding = true;
            self.propose(command);
        }
    }

    fn next_step(&mut self, status: &GroupStatus) -> Option<Step> {
        let env = &self.agent.env;
        let heard = self.group.heard();
        let presence =
            |member: &VoterId| Presence::of(member, heard.get(member).copied().flatten(), &*env.peers);
        self.planner.next_step(env.clock.now(), status, &*self.agent, &presence)
    }

    /// Upgrades the group if a feature needs a newer version. Membership changes are blocked during the
    /// upgrade, because a new member might not support that version.
    fn upgrade(&mut self) {
        let is_outdated = self.outdated_at.is_some_and(|at| at.elapsed() < UPGRADE_RETRY_DELAY);
        if self.leading.is_none() || is_outdated {
            return self.notify_upgraded(GroupVersion::NEWEST);
        }
        let for_logs = self.group.with_objects(Objects::wants_version).then_some(GroupVersion::SECOND);
        let wanted = self.upgrading.iter().map(|(version, _)| *version).chain(for_logs).max();
        if let Some(wanted) = wanted
            && !self.stepping
        {
            self.stepping = true;
            let group = self.group.clone();
            let messenger = self.messenger.clone();
            let before = group.with_objects(Objects::version);
            self.work.spawn(boxed(async move {
                messenger.upgrade(&group, wanted).await;
                Done::Upgraded { before, wanted }
            }));
        }
    }

    /// Answers the callers that wait for a version up to `attempted`. The others wait for the next attempt.
    fn notify_upgraded(&mut self, attempted: GroupVersion) {
        let version = self.group.with_objects(Objects::version);
        for (needed, waiting) in self.upgrading.extract_if(.., |(needed, _)| *needed <= attempted) {
            let _ = waiting.send(version >= needed);
        }
    }

    /// Reports members that have become unreachable or reachable again.
    fn report_reachability(&mut self) {
        let group = self.group.id();
        let now = self.agent.env.clock.now();
        let changes = self.silence.note(now, &self.group.heard());
        self.agent.state.lock().silent = self.silence.members(now);
        for change in changes {
            match change {
                ReachabilityChange::Silent(member) => {
                    report!(
                        self.agent.events,
                        Warn,
                        "group_member_silent",
                        "group member is unreachable",
                        group = group,
                        node = member.node
                    );
                }
                ReachabilityChange::Back(member) => {
                    report!(
                        self.agent.events,
                        Info,
                        "group_member_heard",
                        "group member is reachable again",
                        group = group,
                        node = member.node
                    );
                }
            }
        }
    }

    /// Returns the time-driven command that is due: resuming grants after a recovery, or trimming logs.
    fn due(&self) -> Option<Command> {
        let stamp = self.agent.env.clock.unix();
        let (is_trim_due, recovering) = self.group.with_objects(|objects| {
            (objects.is_trim_due(stamp), objects.is_recovering().then(|| objects.epoch()))
        });
        if let Some(epoch) = recovering {
            // The old group has been down since the recovery, so all of its leases have expired once the
            // maximum TTL has passed. A new leader restarts the wait.
            let is_over = self.agent.grants_in() == Some(Duration::ZERO);
            return is_over.then_some(Command::Resume { epoch });
        }
        is_trim_due.then_some(Command::Trim { stamp })
    }

    /// Measures the shared logs that have changed, and returns the first result.
    fn eviction(&mut self) -> Option<Command> {
        if self.unmeasurable_at.is_some_and(|at| at.elapsed() < MEASUREMENT_RETRY_DELAY) {
            return None;
        }
        for log in self.group.with_objects(Objects::unmeasured_logs) {
            if let Ok(Some(operation)) = self.group.plan_eviction(&log) {
                let request = Request::Queue { log, operation };
                return Some(Command::Asked {
                    by: self.agent.me(),
                    stamp: self.agent.env.clock.unix(),
                    request,
                });
            }
            self.unmeasurable_at = Some(Instant::now());
        }
        None
    }

    pub(super) fn update_dismissed(&mut self) {
        self.planner
            .update_dismissed(self.group.with_objects(|objects| objects.dismissed().copied().collect()));
    }

    fn step(&mut self, step: Step) {
        self.stepping = true;
        if let Step::AddLearner(learner) = &step {
            // Wake the node, which otherwise checks its membership only occasionally.
            self.messenger.prompt(learner.node, RequestBody::Discover);
        }
        let group = self.group.clone();
        self.work.spawn(boxed(async move { Done::Step(None, apply_step(&group, step).await) }));
    }
}

impl<T: Transport, S: LogStore> RealmNodes for Agent<T, S> {
    fn kind(&self, node: NodeId) -> NodeKind {
        if !self.guard.may_be_member(node) {
            NodeKind::Barred
        } else if self.env.peers.is_site(&node) {
            NodeKind::Site
        } else if self.env.peers.is_eligible(&node) {
            NodeKind::Server
        } else {
            NodeKind::Ineligible
        }
    }

    fn others(&self) -> Vec<NodeId> {
        self.env.peers.others(&self.realm)
    }
}

pub(super) async fn apply_step<S: LogStore>(group: &Group<S>, step: Step) -> Result<(), GroupError> {
    tracing::info!(group = %group.id(), ?step, "changing the group membership");
    match step {
        Step::AddLearner(learner) => group.add_learner(learner).await,
        Step::SetVoters(voters) => group.set_voters(voters).await,
        Step::ReplaceVoters(voters) => group.replace_voters(voters).await,
        Step::RemoveLearners(learners) => group.remove_learners(learners).await,
        Step::Transfer(to) => group.transfer(to, TRANSFER_TIMEOUT).await,
    }
}

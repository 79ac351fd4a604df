//! What a member has to do beside replicating: the leader keeps sessions alive or ends them, looks after the members, has
//! entries of logs removed that got too old, and ends the pause after a recovery.

use std::sync::Arc;
use std::time::Duration;

use macula_proto::{NodeId, Timestamp, report};
use macula_transport::Transport;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::consensus::group::leader::manage::{Answered, ManageError};
use crate::consensus::group::leader::planner::{Planner, Presence, Step};
use crate::consensus::group::leader::silence::{News, Silence};
use crate::consensus::group::member::agent::{Agent, Member};
use crate::consensus::group::plant::Plant;
use crate::consensus::group::wire::message::{Manage, Question};
use crate::consensus::lease::{KeepAlive, Keeper, KeeperEffect, KeptAlive, RoundId, SteadyClock, Ticket};
use crate::consensus::objects::{Change, Command, Objects, SessionChange, SessionId};
use crate::consensus::raft::{Group, GroupError};
use crate::consensus::{LogStore, VoterId};

/// How often the leader looks after the members.
const PLAN_PERIOD: Duration = Duration::from_millis(250);

/// Between two tries of a new leader to hear from a majority.
const BARRIER_PAUSE: Duration = Duration::from_millis(10);

/// After a change of the members that failed, most likely for want of a majority, the next one waits for so long.
const STEP_AGAIN: Duration = Duration::from_secs(2);

/// After a member that knows no newer version was found, they are asked again no sooner than this.
const UPGRADE_AGAIN: Duration = Duration::from_secs(2);

/// So often a member looks for a way to others that it does not hear.
const REACH_OUT_EACH: Duration = Duration::from_secs(1);

/// Sessions with a time to live of fewer heartbeats cannot wait for the next one until their keep-alives are answered.
const BEATS_OF_TTL: u32 = 4;

/// For so many heartbeats after a leader died nobody waits for the next one: leases that are about to end have waited for long.
const BEATS_OF_CHANGE: u32 = 2;

/// What a member's task is asked to do.
pub(crate) enum Duty {
    KeepAlive(KeepAlive, oneshot::Sender<KeptAlive>),
    /// A node would be a member. Answered with whether it is wanted; `None` if this member does not lead.
    Offer(VoterId, oneshot::Sender<Option<bool>>),
    Manage(Manage, Answered),
    /// A node leaves the mesh.
    LetGo(NodeId, Answered),
    /// Something needs the newest version of the group. Answered with whether it is there.
    Upgrade(oneshot::Sender<bool>),
}

/// What was done on the side.
pub(super) enum Done {
    /// A round with a quorum, and whether it was one.
    Round(RoundId, bool),
    /// This member leads in that term, and has applied all that was committed before.
    Ready(u64, bool),
    /// A change of members is over.
    Step(Option<Answered>, Result<(), GroupError>),
    /// A node that leaves cannot be spared yet.
    Missed(NodeId, Answered),
    /// The objects were told something.
    Proposed(Result<(), GroupError>),
    /// Whether the group is at the newest version.
    Upgraded(bool),
}

/// A member's task.
pub(crate) struct Duties<T: Transport, S: LogStore> {
    pub(super) agent: Arc<Agent<T, S>>,
    pub(super) group: Group<S>,
    keeper: Keeper,
    /// What the keeper counts silence by.
    steady: SteadyClock,
    begun: Instant,
    pub(super) planner: Planner,
    silence: Silence,
    /// Who waits for the answer to a keep-alive, by ticket.
    waiting: std::collections::BTreeMap<Ticket, oneshot::Sender<KeptAlive>>,
    tickets: u64,
    pub(super) work: JoinSet<Done>,
    /// The term in which this member leads, once it asked for a barrier in it.
    leading: Option<u64>,
    /// When this member last looked for a way to those that it does not hear.
    reached_out: Instant,
    /// A change of members is under way.
    pub(super) stepping: bool,
    /// When one failed.
    failed_at: Option<Instant>,
    /// What is due by the clock is being proposed.
    deciding: bool,
    /// Who waits for the newest version.
    upgrading: Vec<oneshot::Sender<bool>>,
    /// When some member did not know it.
    outdated_at: Option<Instant>,
}

impl<T: Transport, S: LogStore> Duties<T, S> {
    pub(crate) fn new(agent: Arc<Agent<T, S>>, group: Group<S>) -> Self {
        let config = &agent.config;
        let planner = Planner::new(config.voters, config.replace_after);
        Self {
            agent,
            group,
            keeper: Keeper::default(),
            steady: SteadyClock::default(),
            begun: Instant::now(),
            planner,
            silence: Silence::default(),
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
        }
    }

    /// Runs until told to stop, or until this member's part in the group ends.
    pub(crate) async fn run(mut self, mut inbox: mpsc::Receiver<Duty>, stop: CancellationToken) {
        let mut changes = self.group.watch_sessions();
        let mut roles = self.group.roles();
        let mut period = tokio::time::interval(PLAN_PERIOD);
        period.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        self.look_at_role();
        loop {
            // What comes one after the other would put the timer off again and again.
            if self.is_due() {
                self.on_timeout();
            }
            let timer = self.until_deadline();
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                change = changes.recv() => match change {
                    Ok(change) => self.on_change(&change),
                    Err(RecvError::Lagged(_)) => self.begin_to_lead_again(),
                    Err(RecvError::Closed) => return,
                },
                changed = roles.changed() => match changed {
                    true => self.look_at_role(),
                    false => return,
                },
                Some(done) = self.work.join_next() => match done {
                    Ok(done) => self.on_done(done),
                    Err(cause) => tracing::error!(%cause, "a task of the group's leader failed"),
                },
                duty = inbox.recv() => match duty {
                    Some(duty) => self.on_duty(duty),
                    None => return,
                },
                () = timer => self.on_timeout(),
                _ = period.tick() => self.look_after_members(),
            }
        }
    }

    /// For the keeper. The clock of leases goes on while the machine sleeps, and might jump; the one of timers does neither.
    fn now(&mut self) -> Timestamp {
        self.steady.look([self.agent.env.clock.now(), Timestamp::from_start(self.begun.elapsed())])
    }

    /// Whether a session may be over.
    fn is_due(&mut self) -> bool {
        let now = self.now();
        self.keeper.deadline().is_some_and(|deadline| deadline <= now)
    }

    /// Sleeps until that is so.
    fn until_deadline(&mut self) -> impl Future<Output = ()> + use<T, S> {
        let now = self.now();
        let left = self.keeper.deadline().map(|deadline| deadline.since(now));
        async move {
            match left {
                // A little late, rather than twice.
                Some(left) => tokio::time::sleep(left + Duration::from_millis(1)).await,
                None => std::future::pending().await,
            }
        }
    }

    /// Leads now, or no longer.
    fn look_at_role(&mut self) {
        let status = self.group.status();
        let leads = status.is_leader().then_some(status.term);
        if leads == self.leading {
            return;
        }
        self.leading = leads;
        self.silence = Silence::default();
        self.stop_keeping();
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

    fn stop_keeping(&mut self) {
        {
            let mut state = self.agent.state.lock();
            state.serving_since = None;
            state.silent.clear();
        }
        let mut out = Vec::new();
        self.keeper.stop(&mut out);
        self.carry_out(out);
    }

    /// So much changed that it is not known what: every session gets its full time.
    fn begin_to_lead_again(&mut self) {
        if let Some(term) = self.leading {
            self.stop_keeping();
            self.barrier(term, Duration::ZERO);
        }
    }

    fn barrier(&mut self, term: u64, pause: Duration) {
        let group = self.group.clone();
        let agent = self.agent.clone();
        self.work.spawn(async move {
            tokio::time::sleep(pause).await;
            let is_ready =
                agent.raise_epoch_after_copies(&group).await.is_ok() && group.read_barrier().await.is_ok();
            Done::Ready(term, is_ready)
        });
    }

    fn on_change(&mut self, change: &Change) {
        let Change::Session { session, change, .. } = change else { return };
        match change {
            SessionChange::Opened { ttl } => {
                let now = self.now();
                self.keeper.on_opened(now, *session, *ttl);
            }
            SessionChange::Closed | SessionChange::Expired | SessionChange::Lost => {
                self.keeper.on_ended(*session);
            }
        }
    }

    fn on_done(&mut self, done: Done) {
        match done {
            Done::Round(round, confirmed) => {
                let mut out = Vec::new();
                self.keeper.on_round(round, confirmed, &mut out);
                self.carry_out(out);
            }
            Done::Ready(term, true) if self.leading == Some(term) => {
                let sessions: Vec<_> = self.group.look(|objects| objects.times_to_live().collect());
                self.agent.state.lock().serving_since = Some(Instant::now());
                let now = self.now();
                self.keeper.serve(now, sessions);
            }
            // Still the leader, as far as it knows, and without a majority: tried again until one of both is over.
            Done::Ready(term, false) if self.leading == Some(term) => self.barrier(term, BARRIER_PAUSE),
            Done::Ready(..) => {}
            Done::Step(asked, result) => {
                self.stepping = false;
                self.failed_at = result.is_err().then(Instant::now);
                if let Err(cause) = &result {
                    tracing::debug!(%cause, "the members could not be changed");
                }
                if let Some(asked) = asked {
                    let _ = asked.send(result.map_err(ManageError::from));
                }
            }
            Done::Missed(node, answer) => self.replace(node, answer),
            Done::Upgraded(is_newest) => {
                self.stepping = false;
                self.outdated_at = (!is_newest).then(Instant::now);
                if is_newest {
                    // Some may be of nodes that do not know the version. Who does offers itself again.
                    self.planner.forget_offers();
                }
                self.tell_upgraded(is_newest);
            }
            Done::Proposed(result) => {
                self.deciding = false;
                if let Err(cause) = result {
                    tracing::debug!(%cause, "what the leader decided was not committed");
                }
            }
        }
    }

    fn on_timeout(&mut self) {
        let now = self.now();
        let mut out = Vec::new();
        self.keeper.on_timeout(now, &mut out);
        self.carry_out(out);
    }

    fn carry_out(&mut self, effects: Vec<KeeperEffect>) {
        for effect in effects {
            match effect {
                KeeperEffect::Round(round) => {
                    let group = self.group.clone();
                    let config = &self.agent.config;
                    let skips = config.has(Plant::KeepWithoutRound);
                    let beat = config.timing.heartbeat;
                    let since = self.agent.state.lock().serving_since;
                    let hurry = self.keeper.shortest() < beat * BEATS_OF_TTL
                        || since.is_some_and(|since| since.elapsed() < beat * BEATS_OF_CHANGE);
                    self.work.spawn(async move {
                        Done::Round(round, skips || group.next_round(hurry).await.is_ok())
                    });
                }
                KeeperEffect::Answer { ticket, answer } => {
                    if let Some(waiting) = self.waiting.remove(&ticket) {
                        let _ = waiting.send(answer);
                    }
                }
                KeeperEffect::Expire(sessions) => self.expire(sessions),
            }
        }
    }

    fn expire(&mut self, sessions: Vec<SessionId>) {
        report!(
            self.agent.events,
            Debug,
            "sessions_expired",
            "sessions were silent for too long",
            realm = self.agent.realm,
            count = sessions.len()
        );
        self.propose(Command::Expire { sessions });
    }

    pub(super) fn propose(&mut self, command: Command) {
        let group = self.group.clone();
        self.work.spawn(async move { Done::Proposed(group.propose(&command).await.map(drop)) });
    }

    fn on_duty(&mut self, duty: Duty) {
        match duty {
            Duty::KeepAlive(keep_alive, answer) => {
                self.tickets += 1;
                let ticket = Ticket(self.tickets);
                self.waiting.insert(ticket, answer);
                let now = self.now();
                let mut out = Vec::new();
                self.keeper.on_keep_alive(now, ticket, keep_alive, &mut out);
                self.carry_out(out);
            }
            Duty::Offer(voter, answer) => {
                let status = self.group.status();
                let now = self.agent.env.clock.now();
                self.see_dismissed();
                let is_wanted = status.is_leader().then(|| self.planner.on_offer(now, voter, &status));
                let _ = answer.send(is_wanted);
            }
            Duty::Manage(manage, answer) => self.manage(manage, answer),
            Duty::LetGo(node, answer) => self.let_go(node, answer),
            Duty::Upgrade(answer) => {
                self.upgrading.push(answer);
                self.upgrade();
            }
        }
    }

    /// Looks for a way to members that live, as others say, and are not heard here.
    fn reach_out(&mut self) {
        if self.reached_out.elapsed() < REACH_OUT_EACH {
            return;
        }
        self.reached_out = Instant::now();
        let peers = &self.agent.env.peers;
        let is_lost = |age: Option<Duration>| age.is_none_or(|age| age >= REACH_OUT_EACH * 2);
        for (member, _) in self.group.heard().into_iter().filter(|(_, age)| is_lost(*age)) {
            if !peers.is_gone(&member.node) {
                peers.insist(&member.node);
                let agent = self.agent.clone();
                tokio::spawn(async move { agent.look_whether_reached(member.node).await });
            }
        }
    }

    /// Plans the next change of members, and proposes what is due by the clock.
    pub(super) fn look_after_members(&mut self) {
        self.reach_out();
        if self.leading.is_none() {
            return;
        }
        self.listen();
        self.see_dismissed();
        let env = &self.agent.env;
        let status = self.group.status();
        if !self.stepping && self.failed_at.is_none_or(|failed| failed.elapsed() >= STEP_AGAIN) {
            let peers = env.peers.clone();
            let heard = self.group.heard();
            let answered = |member: &VoterId| heard.get(member).copied().flatten();
            let presence = |member: &VoterId| match self.agent.may_be_member(member.node) {
                true => Presence::of(member, answered(member), &*peers),
                // Others do not listen to it either.
                false => Presence::Dead,
            };
            if let Some(step) = self.planner.plan(env.clock.now(), &status, presence) {
                self.step(step);
            }
        }
        self.upgrade();
        if let Some(command) = self.due().filter(|_| !self.deciding) {
            self.deciding = true;
            self.propose(command);
        }
    }

    /// Has the group go on to the newest version where something needs that. The members do not change meanwhile: one that comes
    /// might not know it.
    fn upgrade(&mut self) {
        let is_outdated = self.outdated_at.is_some_and(|at| at.elapsed() < UPGRADE_AGAIN);
        if self.leading.is_none() || is_outdated {
            return self.tell_upgraded(false);
        }
        let is_wanted = !self.upgrading.is_empty() || self.group.look(Objects::wants_version);
        if is_wanted && !self.stepping {
            self.stepping = true;
            let group = self.group.clone();
            let agent = self.agent.clone();
            self.work.spawn(async move { Done::Upgraded(agent.upgrade(&group).await) });
        }
    }

    fn tell_upgraded(&mut self, is_newest: bool) {
        for waiting in self.upgrading.drain(..) {
            let _ = waiting.send(is_newest);
        }
    }

    /// Says which members answer no more, and which do again.
    fn listen(&mut self) {
        let group = self.group.id();
        let now = self.agent.env.clock.now();
        let news = self.silence.note(now, &self.group.heard());
        self.agent.state.lock().silent = self.silence.members(now);
        for news in news {
            match news {
                News::Silent(member) => {
                    report!(
                        self.agent.events,
                        Warn,
                        "group_member_silent",
                        "a member of the group cannot be reached",
                        group = group,
                        node = member.node
                    );
                }
                News::Back(member) => {
                    report!(
                        self.agent.events,
                        Info,
                        "group_member_heard",
                        "a member of the group can be reached again",
                        group = group,
                        node = member.node
                    );
                }
            }
        }
    }

    /// What it is time for: old entries of logs go, and a group that was recovered grants again.
    fn due(&self) -> Option<Command> {
        let stamp = self.agent.env.clock.unix();
        let (is_trim_due, recovering) = self
            .group
            .look(|objects| (objects.is_trim_due(stamp), objects.is_recovering().then(|| objects.epoch())));
        if let Some(epoch) = recovering {
            // Nobody of the old group was heard since, or it would not have been recovered; so all leases are over when the
            // longest is. Who begins to lead meanwhile begins to wait.
            let is_over = self.agent.grants_in() == Some(Duration::ZERO);
            return is_over.then_some(Command::Resume { epoch });
        }
        is_trim_due.then_some(Command::Trim { stamp })
    }

    pub(super) fn see_dismissed(&mut self) {
        self.planner.see_dismissed(self.group.look(|objects| objects.dismissed().copied().collect()));
    }

    fn step(&mut self, step: Step) {
        self.stepping = true;
        if let Step::AddLearner(learner) = &step {
            // By itself it looks for a place only now and then.
            call(self.agent.clone(), learner.node, Question::Where);
        }
        let group = self.group.clone();
        self.work.spawn(async move { Done::Step(None, make(&group, step).await) });
    }
}

pub(super) async fn make<S: LogStore>(group: &Group<S>, step: Step) -> Result<(), GroupError> {
    tracing::info!(group = %group.id(), ?step, "changing the members of the group");
    match step {
        Step::AddLearner(learner) => group.add_learner(learner).await,
        Step::SetVoters(voters) => group.set_voters(voters).await,
        Step::ReplaceVoters(voters) => group.replace_voters(voters).await,
        Step::RemoveLearners(learners) => group.remove_learners(learners).await,
    }
}

/// Tells a node something whose answer does not matter. By any question it sees what it is in the group: one that was never asked for
/// anything offers itself, one that was removed leaves.
pub(super) fn call<T: Transport, S: LogStore>(agent: Arc<Agent<T, S>>, node: NodeId, question: Question) {
    tokio::spawn(async move { agent.ask_node(node, &agent.question(question)).await });
}

/// Hands a duty to the member's task; `None` if it does not run.
pub(crate) async fn ask_duty<S: LogStore, A>(
    member: &Member<S>,
    duty: impl FnOnce(oneshot::Sender<A>) -> Duty,
) -> Option<A> {
    let (answer, answered) = oneshot::channel();
    member.duties.send(duty(answer)).await.ok()?;
    answered.await.ok()
}

//! One group, as one of its members sees it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use macula_transport::Transport;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::Fatal;
use openraft::raft::linearizable_read::LinearizerOption;
use openraft::{ChangeMembers, EmptyNode, Instant as _, RaftMetrics, SnapshotPolicy};
use tokio::sync::broadcast;
use tokio_util::sync::CancellationToken;

use super::candidacy::{Claim, Heard};
use super::error::GroupError;
use super::log::RaftLog;
use super::network::{APPENDED_MAX, Asker, Links, VOTED_MAX};
use super::panicked::{PanicCell, Panicked};
use super::pulse::Pulse;
use super::state::{LogEntries, LogEntry, State, View};
use super::types::{Lead, Position, Types, VoterId};
use crate::consensus::objects::codec::millis;
use crate::consensus::objects::{Change, LogId, LogOffset, Objects};
use crate::consensus::{GroupId, LogStore};

/// How fast a group is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// The leader says so often that it is there.
    pub heartbeat: Duration,
    /// A follower that hears nothing for three to four times as long stands for election: twice as long the leader may count on it,
    /// and who waits longest after that is drawn by lot.
    pub election_timeout: Duration,
}

impl Timing {
    /// For nodes in one place: a leader that dies is replaced in about a third of a second.
    pub const LAN: Self =
        Self { heartbeat: Duration::from_millis(120), election_timeout: Duration::from_millis(85) };

    /// For nodes far apart: in about two seconds.
    pub const WAN: Self =
        Self { heartbeat: Duration::from_millis(200), election_timeout: Duration::from_millis(700) };

    /// How long a leader may count on it that nobody stands for election who has heard it.
    pub(crate) fn lease(self) -> Duration {
        self.election_timeout * 2
    }
}

impl Default for Timing {
    fn default() -> Self {
        Self::LAN
    }
}

/// Entries of the log between one image of the objects and the next.
const ENTRIES_AN_IMAGE: u64 = 10_000;

/// Entries that stay in the log behind an image, for followers that are a little behind.
const ENTRIES_KEPT: u64 = 2_000;

/// Entries in one message, at most.
const ENTRIES_A_MESSAGE: u64 = 1_024;

/// Between two tries to reach a follower that cannot be reached: from when it is back, that much passes until it gets what it missed. Until
/// then the group stands still if another one dies.
const TRY_AGAIN: &str = "25ms 50ms ...200ms";

/// Requests between the callers and the group; who brings more waits.
const REQUESTS_MAX: u64 = 4_096;

/// What a member knows of its group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupStatus {
    /// Which group.
    pub group: GroupId,
    /// This member.
    pub me: VoterId,
    /// Who leads, as far as this member knows.
    pub leader: Option<VoterId>,
    /// The term: how many times somebody stood for election, about.
    pub term: u64,
    /// Who votes.
    pub voters: BTreeSet<VoterId>,
    /// Who only follows.
    pub learners: BTreeSet<VoterId>,
    /// Two sets of voters are in charge, as the voters are being changed.
    pub is_changing: bool,
    /// Who votes once that is complete; the same as `voters` if nothing is changing.
    pub next_voters: BTreeSet<VoterId>,
    /// The index of the last entry in this member's Raft log.
    pub last: Option<u64>,
    /// The index of the last entry that this member applied.
    pub applied: Option<u64>,
    /// The index of the last entry in the image (the Raft snapshot) on this member's disk.
    pub image: Option<u64>,
    /// At the leader: up to which entry each of the others has the log.
    pub matched: BTreeMap<VoterId, Option<u64>>,
    /// Why this node takes no part any more.
    pub stopped: Option<String>,
}

impl GroupStatus {
    /// Whether this member leads, as far as it knows. A leader that is cut off learns late that it is none any more.
    pub fn is_leader(&self) -> bool {
        self.leader == Some(self.me)
    }
}

/// Changes of roles, see [`Group::roles`].
pub struct Roles(
    openraft::type_config::alias::WatchReceiverOf<Types, openraft::metrics::RaftServerMetrics<Types>>,
);

impl Roles {
    /// Waits for the next change; `false` when the member has stopped.
    pub async fn changed(&mut self) -> bool {
        self.0.changed().await.is_ok()
    }
}

/// A member of a group. Clones are the same member.
///
/// # Guarantees
/// What [`propose`](Self::propose) has answered is on the disks of a majority and is never lost; it was applied once, at one
/// place in an order that is the same for all members.
pub struct Group<S: LogStore> {
    id: GroupId,
    me: VoterId,
    pub(super) raft: openraft::Raft<Types, State<S>>,
    pub(super) view: Arc<View>,
    pub(super) log: RaftLog<S>,
    pub(super) log_entries: LogEntries<S>,
    pub(super) heard: Heard,
    panicked: PanicCell,
    /// Once it takes no part any more, others' streams are not handed on to the engine, which would call that an error.
    pub(super) ending: CancellationToken,
}

impl<S: LogStore> Clone for Group<S> {
    fn clone(&self) -> Self {
        let Self { id, me, raft, view, log, log_entries, heard, panicked, ending } = self;
        let raft = raft.clone();
        let view = view.clone();
        let log = log.clone();
        let log_entries = log_entries.clone();
        let heard = heard.clone();
        let panicked = panicked.clone();
        let ending = ending.clone();
        Self { id: *id, me: *me, raft, view, log, log_entries, heard, panicked, ending }
    }
}

/// Who leads, as far as a member knows. openraft goes by the last ballot alone, which still names the member itself after its engine has
/// failed, and after it has removed itself from the group: it hears of no later ballot then, and keeps this one over restarts.
fn leader(metrics: &RaftMetrics<Types>) -> Option<VoterId> {
    let leads = metrics.running_state.is_ok() && metrics.state.is_leader();
    metrics.current_leader.filter(|leader| leads || *leader != metrics.id)
}

/// Why an engine ended: where that was the store, in its words, without the types that openraft names before them.
fn why_stopped(cause: &Fatal<Types>) -> String {
    let text = cause.to_string();
    text.rsplit_once("io::error::Error: ").map(|(_, store)| store.to_owned()).unwrap_or(text)
}

fn config(id: GroupId, timing: Timing) -> Result<openraft::Config, GroupError> {
    let config = openraft::Config {
        cluster_name: id.to_string(),
        // How long a heartbeat may take to be answered. None is due by it, see `pulse`.
        heartbeat_interval: millis(timing.election_timeout) - 1,
        // How long a vote may take. Who stands when is decided by `candidacy`.
        election_timeout_min: millis(VOTED_MAX),
        election_timeout_max: millis(VOTED_MAX) + 1,
        enable_tick: false,
        max_payload_entries: ENTRIES_A_MESSAGE,
        // Who lags behind further than the log reaches back gets an image.
        replication_lag_threshold: ENTRIES_AN_IMAGE + ENTRIES_KEPT,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(ENTRIES_AN_IMAGE),
        // A follower whose disk was put back ends no leader. Its own node finds out that it has to join as a new voter.
        allow_log_reversion: Some(true),
        max_in_snapshot_log_to_keep: ENTRIES_KEPT,
        purge_batch_size: 256,
        api_channel_size: Some(REQUESTS_MAX),
        backoff: TRY_AGAIN.into(),
        // What was committed last is written without waiting for the disk, so a restarted leader asks the others first.
        enable_leader_restore: Some(false),
        ..openraft::Config::default()
    };
    config.validate().map_err(|cause| GroupError::Stopped(cause.to_string()))
}

impl<S: LogStore> Group<S> {
    /// Takes part again, or for the first time: reads what is on the disk, and waits for the others or for
    /// [`found`](Self::found).
    ///
    /// # Errors
    /// [`GroupError::Store`], [`GroupError::Stopped`].
    pub async fn open<T: Transport>(
        id: GroupId,
        me: VoterId,
        transport: T,
        store: Arc<S>,
        timing: Timing,
    ) -> Result<Self, GroupError> {
        Self::open_under(id, id, me, transport, store, timing).await
    }

    /// The same, of a group that is kept under another's number: the one that it was before a recovery.
    pub(crate) async fn open_under<T: Transport>(
        key: GroupId,
        id: GroupId,
        me: VoterId,
        transport: T,
        store: Arc<S>,
        timing: Timing,
    ) -> Result<Self, GroupError> {
        let heard = Heard::new(timing.lease());
        let log = RaftLog::open(key, store.clone())?.noting(heard.clone());
        let state = State::restore(key, store, &log).await?;
        let view = state.view.clone();
        let log_entries = state.log_entries.clone();
        let image_due = state.image_due.clone();
        let asker = Arc::new(Asker {
            group: id,
            me,
            transport,
            log_entries: log_entries.clone(),
            log_end: log.end(),
            metrics: OnceLock::new(),
            heard: heard.clone(),
        });
        let config = Arc::new(config(id, timing)?);
        let raft = openraft::Raft::new(me, config, Links(asker.clone()), log.clone(), state).await?;
        // Set once: the engine was made just now.
        let _ = asker.metrics.set(raft.metrics());
        let hearing = heard.clone();
        let entries = log_entries.clone();
        let pulse = Pulse { raft: raft.clone(), heard: hearing, log_entries: entries, timing };
        let panicked = PanicCell::default();
        let ended = panicked.clone();
        let running = raft.clone();
        tokio::spawn(async move {
            pulse.keep().await;
            ended.look(id, &running).await;
        });
        // Until its first report it would look as if it had not been let into the group yet. One that has failed says so by itself.
        let _ = raft.with_raft_state(|_| ()).await;
        let ending = CancellationToken::new();
        let entries = log_entries.clone();
        let until = ending.clone();
        tokio::spawn(super::restore::write_images(raft.clone(), entries, image_due, until));
        Ok(Self { id, me, raft, view, log, log_entries, heard, panicked, ending })
    }

    /// Which group.
    pub const fn id(&self) -> GroupId {
        self.id
    }

    /// This member.
    pub const fn me(&self) -> VoterId {
        self.me
    }

    /// Makes these members the first voters. Only on members that never heard of each other in this group, and only with the
    /// same voters everywhere; on one of them is enough.
    ///
    /// # Errors
    /// [`GroupError::Founded`], [`GroupError::Members`] without this member among them.
    pub async fn found(&self, voters: BTreeSet<VoterId>) -> Result<(), GroupError> {
        Ok(self
            .raft
            .initialize(voters.into_iter().map(|voter| (voter, EmptyNode {})).collect::<BTreeMap<_, _>>())
            .await?)
    }

    /// Waits until this member, the leader, has applied all that was committed when it was asked, having made sure that
    /// it leads. What is read then is as if read from a single copy.
    ///
    /// # Errors
    /// [`GroupError::NotLeader`], [`GroupError::NoQuorum`].
    pub async fn read_barrier(&self) -> Result<(), GroupError> {
        self.log_entries.store.readable().await;
        self.next_round(true).await
    }

    /// Waits until a majority has answered something that this member, the leader, sent after it was asked. Sends nothing for that, unless
    /// there is hurry: a heartbeat is due soon.
    pub(crate) async fn next_round(&self, hurry: bool) -> Result<(), GroupError> {
        let newer = LinearizerOption::new(Some(Duration::ZERO), hurry);
        self.raft.ensure_linearizable(newer.with_wait_timeout(APPENDED_MAX)).await?;
        Ok(())
    }

    /// Looks at the objects as this member knows them now: perhaps not the newest, unless after
    /// [`read_barrier`](Self::read_barrier).
    pub fn look<R>(&self, at: impl FnOnce(&Objects) -> R) -> R {
        at(&self.view.objects.read())
    }

    /// All changes from now on, as this member learns of them. Who lags behind too far is told so, and should
    /// [`look`](Self::look) again.
    pub fn watch(&self) -> broadcast::Receiver<Change> {
        self.view.watch()
    }

    /// The same, of sessions alone: who needs no others is not woken for them.
    pub(crate) fn watch_sessions(&self) -> broadcast::Receiver<Change> {
        self.view.watch_sessions()
    }

    /// Entries of an application's log from `from` to below `end`: as many as fit `bytes_max`, but one at least.
    ///
    /// # Errors
    /// [`GroupError::Store`].
    pub fn log_entries(
        &self,
        log: LogId,
        from: LogOffset,
        end: LogOffset,
        bytes_max: usize,
    ) -> Result<Vec<LogEntry>, GroupError> {
        let kept = self.log_entries.read(log, from.0, end.0, bytes_max)?;
        kept.into_iter().map(|(offset, kept)| Ok(LogEntry::open(offset, kept)?)).collect()
    }

    /// Lets a node follow the group, without a vote.
    ///
    /// # Errors
    /// [`GroupError::NotLeader`], [`GroupError::Members`] while another change is under way.
    pub async fn add_learner(&self, learner: VoterId) -> Result<(), GroupError> {
        self.raft.add_learner(learner, EmptyNode {}, false).await?;
        Ok(())
    }

    /// Makes these the voters, all of them being voters or learners now. Who loses its vote is a member no more.
    ///
    /// # Errors
    /// [`GroupError::NotLeader`], [`GroupError::Members`], [`GroupError::Unknown`].
    pub async fn set_voters(&self, voters: BTreeSet<VoterId>) -> Result<(), GroupError> {
        self.change_voters(voters, false).await
    }

    /// The same, but who loses its vote goes on as a learner.
    ///
    /// # Errors
    /// The same.
    pub async fn replace_voters(&self, voters: BTreeSet<VoterId>) -> Result<(), GroupError> {
        self.change_voters(voters, true).await
    }

    async fn change_voters(&self, voters: BTreeSet<VoterId>, keeps_others: bool) -> Result<(), GroupError> {
        self.raft.change_membership(ChangeMembers::ReplaceAllVoters(voters), keeps_others).await?;
        // If the leader changes half-way, the two sets of voters stay until somebody makes the second step.
        if self.status().is_changing {
            return Err(GroupError::Members(
                "the change is not complete: both the old and the new voters decide".into(),
            ));
        }
        Ok(())
    }

    /// Removes members that have no vote.
    ///
    /// # Errors
    /// [`GroupError::NotLeader`], [`GroupError::Members`].
    pub async fn remove_learners(&self, learners: BTreeSet<VoterId>) -> Result<(), GroupError> {
        self.raft.change_membership(ChangeMembers::RemoveNodes(learners), false).await?;
        Ok(())
    }

    /// Asks another voter to take over, and returns once somebody else leads.
    ///
    /// # Errors
    /// [`GroupError::NotLeader`] if this member does not lead, [`GroupError::NoQuorum`] if nobody took over within `patience`.
    pub async fn transfer(&self, to: VoterId, patience: Duration) -> Result<(), GroupError> {
        let status = self.status();
        if !status.is_leader() {
            return Err(GroupError::NotLeader { leader: status.leader });
        }
        self.raft.trigger().transfer_leader(to).await?;
        let me = self.me;
        let led_by_another = self
            .raft
            .wait(Some(patience))
            .metrics(|metrics| metrics.current_leader.is_some_and(|leader| leader != me), "another leader")
            .await;
        led_by_another.map(drop).map_err(|_| GroupError::NoQuorum)
    }

    /// Writes an image of the objects now, so that the log can be shortened.
    ///
    /// # Errors
    /// [`GroupError::Stopped`].
    pub async fn write_image(&self) -> Result<(), GroupError> {
        Ok(self.raft.trigger().snapshot().await?)
    }

    /// Removes the entries of this member's log up to `through` that are part of its image: else a part of them stays for a
    /// while, for followers that are a little behind.
    ///
    /// # Errors
    /// [`GroupError::Stopped`].
    pub async fn shorten_log(&self, through: u64) -> Result<(), GroupError> {
        Ok(self.raft.trigger().purge_log(through).await?)
    }

    /// What this member knows of the group now.
    pub fn status(&self) -> GroupStatus {
        // Cloned at once: whoever holds the borrow holds up the engine.
        let metrics = self.raft.metrics().borrow_watched().clone();
        let leader = leader(&metrics);
        let membership = metrics.membership_config.membership();
        let index = |position: Option<Position>| position.map(|position| position.index);
        let matched = metrics.replication.unwrap_or_default();
        GroupStatus {
            group: self.id,
            me: self.me,
            leader,
            term: metrics.current_term,
            voters: membership.voter_ids().collect(),
            learners: membership.learner_ids().collect(),
            is_changing: membership.get_joint_config().len() > 1,
            next_voters: membership.get_joint_config().last().cloned().unwrap_or_default(),
            last: metrics.last_log_index,
            applied: index(metrics.last_applied),
            image: index(metrics.snapshot),
            matched: matched.into_iter().map(|(voter, position)| (voter, index(position))).collect(),
            stopped: match self.panicked() {
                Some(panicked) => Some(panicked.to_string()),
                None => metrics.running_state.err().map(|cause| why_stopped(&cause)),
            },
        }
    }

    /// Who leads, as far as this member knows: [`status`](Self::status) has it, too, and costs more.
    pub(crate) fn leader(&self) -> Option<VoterId> {
        leader(&self.raft.metrics().borrow_watched())
    }

    /// The same with its term, and who votes at that instant.
    pub(crate) fn lead(&self) -> Lead {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let since = metrics.membership_config.log_id().map_or(0, |at| at.index);
        Lead {
            leader: leader(&metrics),
            term: metrics.current_term,
            voters: metrics.membership_config.membership().voter_ids().collect(),
            since,
            is_settled: metrics.last_applied.is_some_and(|applied| applied.index >= since),
        }
    }

    /// How long ago the other members were heard, at the leader `None` for one that has not answered since this one leads.
    pub(crate) fn heard(&self) -> BTreeMap<VoterId, Option<Duration>> {
        let answered = self.raft.metrics().borrow_watched().heartbeat.clone();
        let ages: BTreeMap<_, _> = match answered {
            Some(answered) => {
                answered.into_iter().map(|(member, at)| (member, at.map(|at| at.elapsed()))).collect()
            }
            None => {
                let voters = self.lead().voters;
                voters.into_iter().map(|voter| (voter, Some(self.heard.silence(&voter)))).collect()
            }
        };
        ages.into_iter().filter(|(member, _)| *member != self.me).collect()
    }

    /// How long ago this member heard its leader.
    pub(crate) fn leader_heard(&self) -> Option<Duration> {
        self.heard.age()
    }

    /// What other voters call committed: this member neither leads without it nor votes for anybody who does.
    pub(crate) fn note_claims(&self, claims: Vec<Claim>) {
        self.heard.note_claims(claims);
    }

    /// Whether this member has stopped because a leader lacks entries that it knows to be committed: the group went on without them.
    pub(crate) fn is_contradicted(&self) -> bool {
        self.heard.is_contradicted()
    }

    /// Whether this member's engine runs. One that failed, for want of room on the disk say, knows no more than it did then.
    pub(crate) fn runs(&self) -> bool {
        self.panicked().is_none() && self.raft.metrics().borrow_watched().running_state.is_ok()
    }

    /// For how long others may have known more than this member: since it heard its leader, or as the leader a majority.
    pub(crate) fn out_of_touch(&self) -> Duration {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let is_alone = || metrics.membership_config.membership().voter_ids().nth(1).is_none();
        match leader(&metrics) {
            _ if metrics.running_state.is_err() => Duration::MAX,
            leader if leader != Some(self.me) => self.heard.leader_silence(),
            _ if is_alone() => Duration::ZERO,
            _ => metrics.last_quorum_acked.map_or(Duration::ZERO, |acked| acked.elapsed()),
        }
    }

    /// Tells when this member's role changes, or who leads, or who the members are.
    pub fn roles(&self) -> Roles {
        Roles(self.raft.server_metrics())
    }

    /// Waits until `is_so` of the group's status, as this member sees it. `None` if it is not within `patience`, or this
    /// member stops.
    pub async fn wait_until(
        &self,
        patience: Duration,
        is_so: impl Fn(&GroupStatus) -> bool,
    ) -> Option<GroupStatus> {
        let mut metrics = self.raft.metrics();
        let waiting = async {
            loop {
                let status = self.status();
                if is_so(&status) {
                    return Some(status);
                }
                metrics.changed().await.ok()?;
            }
        };
        tokio::time::timeout(patience, waiting).await.ok().flatten()
    }

    /// Returns when this member is told to [`stop`](Self::stop).
    pub(crate) async fn ended(&self) {
        self.ending.cancelled().await;
    }

    /// Takes no part any more. What was acknowledged stays on the disk.
    pub async fn stop(&self) {
        self.ending.cancel();
        let _ = self.raft.shutdown().await;
        self.panicked.look(self.id, &self.raft).await;
    }

    /// Whether the engine has ended in a panic.
    pub(crate) fn panicked(&self) -> Option<Panicked> {
        self.panicked.get()
    }

    #[cfg(test)]
    pub(crate) async fn panic(&self) {
        let _ = self.raft.external_request(|_| panic!("as was asked for")).await;
    }
}

//! A handle to the local member of a Raft group.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use macula_proto::erase::boxed;
use macula_proto::sort::CollectTree as _;
use macula_transport::Transport;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::Fatal;
use openraft::raft::linearizable_read::LinearizerOption;
use openraft::{ChangeMembers, EmptyNode, Instant as _, RaftMetrics, SnapshotPolicy};
use tokio::sync::{broadcast, watch};
use tokio_util::sync::CancellationToken;

use super::candidacy::{Claim, ElectionState};
use super::error::GroupError;
use super::link::{LocalMember, RecipientFilter};
use super::log::RaftLog;
use super::network::{APPEND_TIMEOUT, Links, VOTE_TIMEOUT};
use super::panicked::{PanicCell, Panicked};
use super::quiet::Quiet;
use super::roles::Roles;
use super::state::{LogEntries, State, View};
use super::ticker::{Ticker, delays_of};
use super::timing::Timing;
use super::types::{Lead, Position, Types, VoterId};
use crate::objects::limits::millis;
use crate::objects::{Change, Objects};
use crate::{GroupId, LogStore};

/// Number of Raft log entries between snapshots.
const ENTRIES_PER_SNAPSHOT: u64 = 10_000;

/// Number of entries retained behind a snapshot, for slightly lagging followers.
const ENTRIES_RETAINED: u64 = 2_000;

/// Maximum number of entries in one append.
const ENTRIES_PER_MESSAGE: u64 = 1_024;

/// Backoff for an unreachable follower. It is short because it delays the catch-up of a returning follower,
/// and until then one more failure stalls the group.
const RETRY_BACKOFF: &str = "25ms 50ms ...200ms";

/// Capacity of the engine's request queue. Further callers wait.
const REQUESTS_MAX: u64 = 4_096;

/// A member's view of its group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupStatus {
    /// The group's id.
    pub group: GroupId,
    /// This member's id.
    pub me: VoterId,
    /// The last known leader.
    pub leader: Option<VoterId>,
    /// The current Raft term.
    pub term: u64,
    /// The voting members.
    pub voters: BTreeSet<VoterId>,
    /// The non-voting members.
    pub learners: BTreeSet<VoterId>,
    /// Whether a joint configuration is in effect.
    pub is_changing: bool,
    /// The voters after the current change. Equals `voters` if there is none.
    pub next_voters: BTreeSet<VoterId>,
    /// The index of the last entry in this member's Raft log.
    pub last: Option<u64>,
    /// The index of the last entry that this member applied.
    pub applied: Option<u64>,
    /// The index of the last entry in the image (the Raft snapshot) on this member's disk.
    pub image: Option<u64>,
    /// On the leader, the last index replicated to each member.
    pub matched: BTreeMap<VoterId, Option<u64>>,
    /// The reason why this member has stopped, if it has.
    pub stopped: Option<String>,
}

impl GroupStatus {
    /// Returns whether this member believes that it is the leader. A partitioned leader may already have been
    /// replaced.
    pub fn is_leader(&self) -> bool {
        self.leader == Some(self.me)
    }
}

/// The local member of a Raft group. Clones refer to the same member.
///
/// # Guarantees
/// A command that [`propose`](Self::propose) has acknowledged is durable on a majority of the voters. It is
/// applied exactly once, in the same order on all members.
pub struct Group<S: LogStore> {
    id: GroupId,
    me: VoterId,
    pub(super) raft: openraft::Raft<Types, State<S>>,
    pub(super) view: Arc<View>,
    pub(super) log: RaftLog<S>,
    pub(super) log_entries: LogEntries<S>,
    pub(super) election_state: ElectionState,
    panicked: PanicCell,
    /// Cancelled on stop. Keeps inbound streams away from the stopped engine, which would log errors.
    pub(super) ending: CancellationToken,
}

macula_proto::opaque_debug!(Group<S: LogStore>);

impl<S: LogStore> Clone for Group<S> {
    fn clone(&self) -> Self {
        let Self { id, me, raft, view, log, log_entries, election_state, panicked, ending } = self;
        let raft = raft.clone();
        let view = view.clone();
        let log = log.clone();
        let log_entries = log_entries.clone();
        let election_state = election_state.clone();
        let panicked = panicked.clone();
        let ending = ending.clone();
        Self { id: *id, me: *me, raft, view, log, log_entries, election_state, panicked, ending }
    }
}

/// Returns the known leader.
///
/// openraft derives the leader from the last vote, which still names this member after its engine has failed
/// or it has removed itself. Such a member never sees a later vote, even after a restart.
fn leader(metrics: &RaftMetrics<Types>) -> Option<VoterId> {
    let leads = metrics.running_state.is_ok() && metrics.state.is_leader();
    metrics.current_leader.filter(|leader| leads || *leader != metrics.id)
}

/// Describes why the engine stopped. Strips openraft's type prefixes from store errors.
fn stop_reason(cause: &Fatal<Types>) -> String {
    let text = cause.to_string();
    text.rsplit_once("io::error::Error: ").map(|(_, store)| store.to_owned()).unwrap_or(text)
}

fn config(id: GroupId, timing: Timing) -> Result<openraft::Config, GroupError> {
    let config = openraft::Config {
        cluster_name: id.to_string(),
        // Used only as an upper bound on the timeout for heartbeat responses, which `appends` applies.
        // Heartbeats are sent by `ticker`.
        heartbeat_interval: millis(timing.stretched(Duration::MAX).election_timeout),
        // Used only as the timeout for votes. Elections are started by `candidacy`.
        election_timeout_min: millis(VOTE_TIMEOUT),
        election_timeout_max: millis(VOTE_TIMEOUT) + 1,
        enable_tick: false,
        enable_elect: false,
        max_payload_entries: ENTRIES_PER_MESSAGE,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(ENTRIES_PER_SNAPSHOT),
        // A follower whose disk was rolled back must not crash the leader. The follower detects the rollback
        // itself and rejoins as a new voter.
        allow_log_reversion: Some(true),
        max_in_snapshot_log_to_keep: ENTRIES_RETAINED,
        purge_batch_size: 256,
        api_channel_size: Some(REQUESTS_MAX),
        backoff: Some(RETRY_BACKOFF.into()),
        // The commit index is not synced, so a restarted leader must be elected again.
        enable_leader_restore: Some(false),
        ..openraft::Config::default()
    };
    Ok(config.validate()?)
}

impl<S: LogStore> Group<S> {
    /// Starts a member from its stored state. A new member waits for a leader or for [`found`](Self::found).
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
        Self::open_under(id, id, me, transport, store, timing, Box::new(|_, _| true)).await
    }

    /// Like [`open`](Self::open), for a recovered group that is still stored under its old id `key`.
    pub(crate) async fn open_under<T: Transport>(
        key: GroupId,
        id: GroupId,
        me: VoterId,
        transport: T,
        store: Arc<S>,
        timing: Timing,
        recipients: RecipientFilter,
    ) -> Result<Self, GroupError> {
        let election_state = ElectionState::new(timing);
        let log = RaftLog::open(key, store.clone())?.noting(election_state.clone());
        let state = State::restore(key, store, &log).await?;
        let view = state.view.clone();
        let log_entries = state.log_entries.clone();
        let image_due = state.image_due.clone();
        let turnover = state.turnover.clone();
        let local = Arc::new(LocalMember {
            group: id,
            me,
            transport,
            log_entries: log_entries.clone(),
            log_end: log.end(),
            metrics: OnceLock::new(),
            election_state: election_state.clone(),
            recipients,
        });
        let config = Arc::new(config(id, timing)?);
        let raft = openraft::Raft::new(me, config, Links(local.clone()), log.clone(), state).await?;
        // Cannot fail, since the engine was just created.
        let _ = local.metrics.set(raft.metrics());
        let hearing = election_state.clone();
        let entries = log_entries.clone();
        let ticker = Ticker {
            raft: raft.clone(),
            election_state: hearing,
            log_entries: entries,
            delays: delays_of(me),
        };
        let panicked = PanicCell::default();
        let ended = panicked.clone();
        let running = raft.clone();
        tokio::spawn(boxed(async move {
            ticker.run().await;
            ended.record(id, &running).await;
        }));
        // Wait for the first metrics, or the member would look as if it had not been admitted. A failure
        // shows up in the metrics.
        let _ = raft.with_raft_state(|_| ()).await;
        let ending = CancellationToken::new();
        let entries = log_entries.clone();
        let until = ending.clone();
        tokio::spawn(boxed(super::restore::write_images(
            raft.clone(),
            entries,
            view.clone(),
            image_due,
            turnover,
            until,
        )));
        Ok(Self { id, me, raft, view, log, log_entries, election_state, panicked, ending })
    }

    /// Returns the group's id.
    pub const fn id(&self) -> GroupId {
        self.id
    }

    /// Returns this member's id.
    pub const fn me(&self) -> VoterId {
        self.me
    }

    /// Returns the timing in effect.
    pub(crate) fn timing(&self) -> Timing {
        self.election_state.timing()
    }

    /// Replaces the timing with a [stretched](Timing::stretched) form of the initial one.
    pub(crate) fn set_timing(&self, timing: Timing) {
        self.election_state.set_timing(timing);
    }

    /// Initializes the group with `voters`.
    ///
    /// None of the voters may have been in this group before. Calling this on one member is enough, and all
    /// callers must pass the same voters.
    ///
    /// # Errors
    /// [`GroupError::Founded`] if the group exists, or [`GroupError::Members`] if `voters` does not include
    /// this member.
    pub async fn found(&self, voters: BTreeSet<VoterId>) -> Result<(), GroupError> {
        Ok(self
            .raft
            .initialize(
                voters.into_iter().map(|voter| (voter, EmptyNode {})).collect_tree::<BTreeMap<_, _>>(),
            )
            .await?)
    }

    /// Confirms leadership and waits until everything committed before the call is applied. Reads that follow
    /// are linearizable.
    ///
    /// # Errors
    /// [`GroupError::NotLeader`], [`GroupError::NoQuorum`].
    pub async fn read_barrier(&self) -> Result<(), GroupError> {
        self.log_entries.store.readable().await;
        self.next_round(true).await
    }

    /// Waits until a quorum has acknowledged a message sent after this call. Relies on the next regular
    /// heartbeat unless `is_urgent` is set.
    pub(crate) async fn next_round(&self, is_urgent: bool) -> Result<(), GroupError> {
        let newer = LinearizerOption::new(Some(Duration::ZERO), is_urgent);
        self.raft.ensure_linearizable(newer.with_wait_timeout(APPEND_TIMEOUT)).await?;
        Ok(())
    }

    /// Reads the local objects, which may be stale unless [`read_barrier`](Self::read_barrier) was called
    /// first.
    pub fn with_objects<R>(&self, read: impl FnOnce(&Objects) -> R) -> R {
        read(&self.view.objects.read())
    }

    #[deprecated(since = "0.2.0", note = "renamed to `with_objects`")]
    #[doc(hidden)]
    pub fn look<R>(&self, read: impl FnOnce(&Objects) -> R) -> R {
        self.with_objects(read)
    }

    /// Subscribes to all changes applied from now on. A receiver that lags gets an error and should re-read
    /// the state with [`with_objects`](Self::with_objects).
    pub fn watch(&self) -> broadcast::Receiver<Change> {
        self.view.watch()
    }

    /// Subscribes to session changes only.
    pub(crate) fn watch_sessions(&self) -> broadcast::Receiver<Change> {
        self.view.watch_sessions()
    }

    /// Subscribes to the installation of snapshots, whose changes [`watch`](Self::watch) does not report.
    pub(crate) fn watch_snapshots(&self) -> watch::Receiver<()> {
        self.view.snapshots.subscribe()
    }

    /// Adds a non-voting member.
    ///
    /// # Errors
    /// [`GroupError::NotLeader`], or [`GroupError::Members`] while another change is in progress.
    pub async fn add_learner(&self, learner: VoterId) -> Result<(), GroupError> {
        self.raft.add_learner(learner, EmptyNode {}, false).await?;
        Ok(())
    }

    /// Sets the voters, which must already be members. Former voters are removed from the group.
    ///
    /// # Errors
    /// [`GroupError::NotLeader`], [`GroupError::Members`], [`GroupError::Unknown`].
    pub async fn set_voters(&self, voters: BTreeSet<VoterId>) -> Result<(), GroupError> {
        self.change_voters(voters, false).await
    }

    /// Sets the voters and demotes former voters to learners.
    ///
    /// # Errors
    /// See [`set_voters`](Self::set_voters).
    pub async fn replace_voters(&self, voters: BTreeSet<VoterId>) -> Result<(), GroupError> {
        self.change_voters(voters, true).await
    }

    async fn change_voters(&self, voters: BTreeSet<VoterId>, keeps_others: bool) -> Result<(), GroupError> {
        self.raft.change_membership(ChangeMembers::ReplaceAllVoters(voters), keeps_others).await?;
        // After a leader change midway, the joint configuration stays until a leader completes it.
        if self.status().is_changing {
            return Err(GroupError::Members(
                "the change is incomplete: the group is still in a joint configuration".into(),
            ));
        }
        Ok(())
    }

    /// Removes non-voting members.
    ///
    /// # Errors
    /// [`GroupError::NotLeader`], [`GroupError::Members`].
    pub async fn remove_learners(&self, learners: BTreeSet<VoterId>) -> Result<(), GroupError> {
        self.raft.change_membership(ChangeMembers::RemoveNodes(learners), false).await?;
        Ok(())
    }

    /// Transfers leadership to `to`, and waits until any other member leads.
    ///
    /// # Errors
    /// [`GroupError::NotLeader`] if this member is not the leader, or [`GroupError::NoQuorum`] if no member
    /// takes over within `timeout`.
    pub async fn transfer(&self, to: VoterId, timeout: Duration) -> Result<(), GroupError> {
        let status = self.status();
        if !status.is_leader() {
            return Err(GroupError::NotLeader { leader: status.leader });
        }
        self.raft.trigger().transfer_leader(to).await?;
        let me = self.me;
        let led_by_another = self
            .raft
            .wait(Some(timeout))
            .metrics(|metrics| metrics.current_leader.is_some_and(|leader| leader != me), "another leader")
            .await;
        led_by_another.map(drop).map_err(|_| GroupError::NoQuorum)
    }

    /// Triggers a snapshot, which allows the Raft log to be purged.
    ///
    /// # Errors
    /// [`GroupError::Stopped`].
    pub async fn write_image(&self) -> Result<(), GroupError> {
        Ok(self.raft.trigger().snapshot().await?)
    }

    /// Purges Raft log entries up to `through`, as far as the snapshot covers them. Without this call, some
    /// entries are retained for lagging followers.
    ///
    /// # Errors
    /// [`GroupError::Stopped`].
    pub async fn shorten_log(&self, through: u64) -> Result<(), GroupError> {
        Ok(self.raft.trigger().purge_log(through).await?)
    }

    /// Returns this member's current view of the group.
    pub fn status(&self) -> GroupStatus {
        // Clone immediately, because holding the borrow blocks the engine.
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
            learners: membership.non_write_voter_ids().collect(),
            is_changing: membership.get_joint_config().len() > 1,
            next_voters: membership.get_joint_config().last().cloned().unwrap_or_default(),
            last: metrics.last_log_index,
            applied: index(metrics.last_applied),
            image: index(metrics.snapshot),
            matched: matched.into_iter().map(|(voter, position)| (voter, index(position))).collect(),
            stopped: match self.panicked() {
                Some(panicked) => Some(panicked.to_string()),
                None => metrics.running_state.err().map(|cause| stop_reason(&cause)),
            },
        }
    }

    /// Returns the known leader. Cheaper than [`status`](Self::status).
    pub(crate) fn leader(&self) -> Option<VoterId> {
        leader(&self.raft.metrics().borrow_watched())
    }

    /// Returns a consistent view of the leader, term and voters.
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

    /// Returns the time since the last contact with each other member. On the leader, `None` means no
    /// response in this term. Time during which the group was quiet counts as contact.
    pub(crate) fn heard(&self) -> BTreeMap<VoterId, Option<Duration>> {
        let mut ages = self.answered();
        self.with_quiet(|quiet| {
            for (member, age) in &mut ages {
                *age = age.map(|age| quiet.member_age(member, age));
            }
        });
        ages
    }

    /// Like [`heard`](Self::heard), but a leader counts only real responses.
    pub(crate) fn answered(&self) -> BTreeMap<VoterId, Option<Duration>> {
        let answered = self.raft.metrics().borrow_watched().heartbeat.clone();
        let ages: BTreeMap<_, _> = match answered {
            Some(answered) => {
                answered.into_iter().map(|(member, at)| (member, at.map(|at| at.elapsed()))).collect()
            }
            None => {
                let voters = self.lead().voters;
                voters.into_iter().map(|voter| (voter, Some(self.election_state.silence(&voter)))).collect()
            }
        };
        ages.into_iter().filter(|(member, _)| *member != self.me).collect_tree()
    }

    /// Returns the time since the last contact with the leader.
    pub(crate) fn leader_heard(&self) -> Option<Duration> {
        self.election_state.age()
    }

    /// Sets the commit positions reported by other voters. This member neither leads nor votes for a
    /// candidate whose log does not reach these positions.
    pub(crate) fn note_claims(&self, claims: Vec<Claim>) {
        self.election_state.note_claims(claims);
    }

    /// Returns whether this member stopped because the leader lacks locally committed entries.
    pub(crate) fn is_contradicted(&self) -> bool {
        self.election_state.is_contradicted()
    }

    /// Returns whether the engine is running. A failed engine's view of the group is frozen.
    pub(crate) fn runs(&self) -> bool {
        self.panicked().is_none() && self.raft.metrics().borrow_watched().running_state.is_ok()
    }

    /// Returns the time since the last contact with the leader or, on the leader, with a quorum.
    pub(crate) fn time_since_contact(&self) -> Duration {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let is_alone = || metrics.membership_config.membership().voter_ids().nth(1).is_none();
        match leader(&metrics) {
            _ if metrics.running_state.is_err() => Duration::MAX,
            leader if leader != Some(self.me) => self.election_state.leader_silence(),
            _ if is_alone() => Duration::ZERO,
            _ => {
                let age = metrics.last_quorum_acked.map_or(Duration::ZERO, |acked| acked.elapsed());
                self.with_quiet(|quiet| quiet.quorum_age(age))
            }
        }
    }

    /// Returns whether this member's heartbeats or election timer are suspended.
    pub(crate) fn is_quiet(&self) -> bool {
        self.with_quiet(|quiet| quiet.is_quiet())
    }

    /// Records activity, and resumes this member's heartbeats or election timer.
    pub(crate) fn wake(&self) {
        self.election_state.wake();
    }

    /// Returns the time of the last call to [`wake`](Self::wake).
    pub(crate) fn last_activity(&self) -> tokio::time::Instant {
        self.election_state.woken()
    }

    pub(crate) fn with_quiet<R>(&self, access: impl FnOnce(&mut Quiet) -> R) -> R {
        self.election_state.with_quiet(access)
    }

    /// Subscribes to changes of this member's role, the leader and the membership.
    pub fn roles(&self) -> Roles {
        Roles::new(self.raft.server_metrics())
    }

    /// Waits until the status satisfies `condition`. Returns `None` on timeout or if the member stops.
    pub async fn wait_until(
        &self,
        timeout: Duration,
        condition: impl Fn(&GroupStatus) -> bool,
    ) -> Option<GroupStatus> {
        let mut metrics = self.raft.metrics();
        let waiting = async {
            loop {
                let status = self.status();
                if condition(&status) {
                    return Some(status);
                }
                metrics.changed().await.ok()?;
            }
        };
        tokio::time::timeout(timeout, waiting).await.ok().flatten()
    }

    /// Completes when [`stop`](Self::stop) is called.
    pub(crate) async fn ended(&self) {
        self.ending.cancelled().await;
    }

    /// Stops the member. Acknowledged entries remain on disk.
    pub async fn stop(&self) {
        self.ending.cancel();
        let _ = self.raft.shutdown().await;
        self.panicked.record(self.id, &self.raft).await;
    }

    /// Returns the engine's panic, if it ended in one.
    pub(crate) fn panicked(&self) -> Option<Panicked> {
        self.panicked.get()
    }

    #[cfg(test)]
    pub(crate) async fn panic(&self) {
        let _ = self.raft.external_request(|_| panic!("injected panic")).await;
    }
}

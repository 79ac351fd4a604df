//! The state that this node keeps for one realm's group, as a member or as a client.

use std::sync::Arc;

use bytes::Bytes;
use macula_proto::erase::boxed;
use macula_proto::{Events, NodeId, Realm, Timestamp, report};
use macula_transport::Transport;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::Instant;

use super::faults::Faults;
use super::lineage::RivalGroup;
use super::presence::MeshPresence;
use crate::group::access::Guard;
use crate::group::config::{CoordinationConfig, Founding};
use crate::group::environment::CoordinationEnvironment;
use crate::group::error::{CoordinationError, Result};
use crate::group::injected_bug::CoordinationBug;
use crate::group::leader::request::LeaderRequest;
use crate::group::member::participation::{Effect, Participation, Role};
use crate::group::member::replica::Replica;
use crate::group::member::reports::GroupReport;
use crate::group::metrics::GroupMetrics;
use crate::group::shares::SiteShares;
use crate::group::wire::fields::NO_STORAGE;
use crate::group::wire::message::{GroupInfo, Outcome, Reply, RequestBody, RequestEnvelope};
use crate::group::wire::reach::Reach;
use crate::objects::{FencingToken, GroupVersion};
use crate::raft::{Group, GroupStatus, Lead, recovery};
use crate::{GroupId, LogStore, Slot, StoreError, VoterId, Write};
use macula_consensus_store::write_durably;

/// This node's state for one realm's group.
pub(crate) struct Agent<T: Transport, S: LogStore> {
    pub(crate) realm: Realm,
    pub(crate) env: CoordinationEnvironment<T, S>,
    pub(crate) config: CoordinationConfig,
    /// Whether this is the node's only realm, in which case the store holds no other groups.
    pub(crate) is_only_realm: bool,
    rng: Mutex<StdRng>,
    pub(crate) state: Mutex<State<S>>,
    /// Incremented whenever this node's knowledge of the group changes.
    changed: watch::Sender<u64>,
    /// Time at which the group was first needed.
    pub(crate) needed: watch::Sender<Option<Instant>>,
    /// Wakes the task that maintains this node's membership.
    pub(crate) called: Notify,
    /// Held while writing the replica's metadata.
    pub(crate) writing: tokio::sync::Mutex<()>,
    pub(crate) guard: Arc<Guard>,
    pub(crate) reach: Reach,
    pub(crate) shares: SiteShares,
    /// See [`Coordination::before_log_queries`](crate::Coordination::before_log_queries).
    pub(crate) before_log_queries: std::sync::OnceLock<LogQueryHook>,
    pub(crate) presence: MeshPresence,
    pub(crate) metrics: GroupMetrics,
    pub(crate) events: Events,
}

/// A function whose result is awaited before a realm's logs are queried.
pub(crate) type LogQueryHook =
    Arc<dyn Fn(Realm) -> macula_proto::erase::BoxFuture<'static, ()> + Send + Sync>;

impl<T: Transport, S: LogStore> Agent<T, S> {
    pub(crate) async fn prepare_log_query(&self) {
        if let Some(hook) = self.before_log_queries.get() {
            hook(self.realm.clone()).await;
        }
    }
}

/// The mutable part of an [`Agent`].
pub(crate) struct State<S: LogStore> {
    pub(crate) participation: Participation,
    /// The Raft engine of the local replica. Remains set after the engine stops.
    pub(crate) member: Option<Member<S>>,
    /// Storage id for this node's next replica.
    storage: u64,
    /// A peer to query because it reported a different group.
    pub(crate) rival_hint: Option<NodeId>,
    /// A peer to query because it may be a new leader that wants this node to join.
    pub(crate) prompted_by: Option<NodeId>,
    /// The store error that currently prevents this node from being a member.
    pub(crate) store_error: Option<StoreError>,
    /// The leader that received an operator's request to add this node. Cleared once this node is a voter.
    pub(crate) invited_by: Option<NodeId>,
    /// Members that do not respond. Only set on the leader.
    pub(crate) silent: Vec<VoterId>,
    /// Monotonic time at which this node, as leader, finished applying all earlier commits.
    pub(crate) serving_since: Option<Instant>,
    pub(crate) faults: Faults,
    /// Time at which this node stopped trusting its replica.
    pub(crate) aside_since: Option<Timestamp>,
    /// The group information that this node last discarded.
    pub(super) previous: Option<GroupInfo>,
    /// The time at which that information was discarded.
    pub(super) forgotten_at: Option<Instant>,
    /// Whether the replica of a new group is being written and opened.
    pub(super) is_founding: bool,
    /// The group that an operator has declared lost.
    pub(super) given_up: Option<GroupId>,
    /// A node that was found to have a copy of a group without live voters.
    pub(super) survivor: Option<NodeId>,
    /// The last group of which a live voter was seen to have a disk.
    pub(super) durable_group: Option<GroupId>,
    /// Voters that have reported another group, each with the group that it has left.
    departed: Vec<(GroupId, NodeId)>,
}

/// A running member: the Raft engine and the channel to its task.
pub(crate) struct Member<S: LogStore> {
    pub(crate) group: Group<S>,
    pub(crate) duties: mpsc::Sender<LeaderRequest>,
}

impl<S: LogStore> Clone for Member<S> {
    fn clone(&self) -> Self {
        Self { group: self.group.clone(), duties: self.duties.clone() }
    }
}

/// Accessors.
impl<T: Transport, S: LogStore> Agent<T, S> {
    pub(crate) fn new(
        realm: Realm,
        env: CoordinationEnvironment<T, S>,
        config: CoordinationConfig,
        is_only_realm: bool,
        metrics: GroupMetrics,
        events: Events,
    ) -> Arc<Self> {
        let mut rng = StdRng::seed_from_u64(env.seed);
        let state = State {
            participation: Participation::default(),
            member: None,
            storage: new_storage(&mut rng),
            rival_hint: None,
            prompted_by: None,
            store_error: None,
            invited_by: None,
            silent: Vec::new(),
            serving_since: None,
            faults: Faults::default(),
            aside_since: None,
            previous: None,
            forgotten_at: None,
            is_founding: false,
            given_up: None,
            survivor: None,
            durable_group: None,
            departed: Vec::new(),
        };
        Arc::new(Self {
            guard: Arc::new(Guard::new(env.transport.local().id, realm.clone(), env.gate.clone())),
            realm,
            env,
            config,
            is_only_realm,
            rng: Mutex::new(rng),
            state: Mutex::new(state),
            changed: watch::Sender::new(0),
            needed: watch::Sender::new(None),
            called: Notify::new(),
            writing: Default::default(),
            reach: Reach::default(),
            shares: SiteShares::default(),
            before_log_queries: std::sync::OnceLock::new(),
            presence: MeshPresence::default(),
            metrics,
            events,
        })
    }

    pub(crate) fn me(&self) -> NodeId {
        self.env.transport.local().id
    }

    /// Returns the voter id that this node has, or would have if it joined.
    pub(crate) fn my_voter(&self) -> VoterId {
        let state = self.state.lock();
        let storage = state.participation.replica().map_or(state.storage, |replica| replica.storage);
        VoterId { node: self.me(), storage }
    }

    pub(crate) fn member(&self) -> Option<Member<S>> {
        self.state.lock().member.clone()
    }

    /// Returns the metadata of the local replica.
    pub(crate) fn replica(&self) -> Option<Arc<Replica>> {
        self.state.lock().participation.replica().cloned()
    }

    /// Returns the successor group if this node's group was recovered without it.
    pub(crate) fn superseded(&self) -> Option<GroupId> {
        let state = self.state.lock();
        let is_superseded = state.participation.role() == Role::Superseded;
        state.participation.rival().filter(|_| is_superseded).map(|rival| rival.group)
    }

    /// Returns a rival group of the realm, as long as the node that reported it is present.
    pub(crate) fn rival(&self) -> Option<RivalGroup> {
        let rival = self.state.lock().participation.rival()?;
        let is_there = || self.env.peers.others(&self.realm).contains(&rival.node);
        (self.superseded().is_some() || is_there()).then_some(rival)
    }

    /// Returns the group followed by the groups it was recovered from.
    pub(crate) fn lineage(&self) -> Vec<GroupId> {
        let state = self.state.lock();
        state
            .participation
            .lineage()
            .map(|(group, replaces)| [&[group], replaces].concat())
            .unwrap_or_default()
    }

    pub(crate) fn group_id(&self) -> Option<GroupId> {
        self.state.lock().participation.group()
    }

    /// Returns the group information reported by peers.
    pub(crate) fn known(&self) -> Option<GroupInfo> {
        self.state.lock().participation.info().cloned()
    }

    /// Returns the group information from the local engine, or else from peers.
    pub(crate) fn info(&self) -> Option<GroupInfo> {
        let state = self.state.lock();
        let lead =
            state.member.as_ref().map(|member| (member.group.id(), member.group.me(), member.group.lead()));
        // A member that has not been admitted yet has an empty configuration.
        let Some((group, me, lead)) = lead.filter(|(.., lead)| !lead.voters.is_empty()) else {
            return state.participation.info().map(|info| GroupInfo { silent: Vec::new(), ..info.clone() });
        };
        let Lead { leader, term, voters, since, is_settled } = lead;
        Some(GroupInfo {
            group,
            leader,
            term,
            is_wanted: voters.len() < self.config.voters,
            voters,
            voters_since: if is_settled { since } else { 0 },
            replaces: state
                .participation
                .lineage()
                .map(|(_, replaces)| replaces.to_vec())
                .unwrap_or_default(),
            silent: if leader == Some(me) { state.silent.clone() } else { Vec::new() },
        })
    }

    pub(crate) fn voters(&self) -> Vec<VoterId> {
        self.info().map(|info| info.voters).unwrap_or_default()
    }

    pub(crate) fn envelope(&self, body: RequestBody) -> RequestEnvelope {
        // A former voter may run another group by now, which must not carry out the request.
        let group = if body == RequestBody::Discover { None } else { self.group_id() };
        RequestEnvelope { realm: self.realm.clone(), group, body }
    }

    /// Builds a reply without a payload.
    pub(crate) fn reply(&self, outcome: Outcome) -> Reply {
        let at = |member: &Member<S>| {
            member.group.with_objects(|objects| FencingToken::new(objects.epoch(), objects.last_index()))
        };
        let applied = self.state.lock().member.as_ref().map(at).unwrap_or_default();
        let info = self.info();
        let version = self.newest_version();
        Reply {
            outcome,
            text: String::new(),
            info,
            storage: NO_STORAGE,
            applied,
            version,
            answer: Bytes::new(),
        }
    }

    pub(crate) fn reply_with(&self, answer: Vec<u8>) -> Reply {
        Reply { answer: answer.into(), ..self.reply(Outcome::Done) }
    }

    pub(crate) fn refuse(&self, outcome: Outcome, why: impl ToString) -> Reply {
        Reply { text: why.to_string(), ..self.reply(outcome) }
    }

    /// Returns whether the mesh has private or metered nodes, so that periodic traffic must be avoided.
    pub(crate) fn saves_traffic(&self) -> bool {
        self.env.peers.networks().values().any(crate::group::peers::is_costly)
    }

    /// Returns whether this node is a site and `other` is not, unless the configuration determines the founders. A site
    /// that expects to be the only founder gives way to an eligible node.
    pub(crate) fn leaves_founding_to(&self, other: &NodeId) -> bool {
        let are_configured = match self.config.founders_expected {
            _ if matches!(self.config.founding, Founding::With(_)) => true,
            0 => false,
            1 => !self.env.peers.is_eligible(other),
            _ => true,
        };
        !are_configured && self.env.peers.is_site(&self.me()) && !self.env.peers.is_site(other)
    }

    /// Returns the newest version that this node supports.
    pub(crate) fn newest_version(&self) -> GroupVersion {
        match self.config.has(CoordinationBug::FirstVersion) {
            true => GroupVersion::FIRST,
            false => GroupVersion::NEWEST,
        }
    }

    /// Returns whether `node` is this member's leader and its heartbeats have stopped.
    pub(crate) fn has_lost_leader(&self, node: &NodeId) -> bool {
        self.member().is_some_and(|member| {
            member.group.leader().is_some_and(|leader| leader.node == *node)
                && member.group.time_since_contact() >= member.group.timing().silence_max()
        })
    }

    /// Returns whether `node` is known to be unreachable from here.
    pub(crate) fn is_unreachable(&self, node: &NodeId) -> bool {
        self.reach.has_failed(node) || self.has_lost_leader(node)
    }

    /// Returns the engine's leader, or the one reported by peers if the engine has lost contact.
    pub(crate) fn best_known_leader(&self, member: &Member<S>) -> Option<VoterId> {
        let leader = member.group.leader();
        if leader.is_some_and(|leader| !self.has_lost_leader(&leader.node)) {
            return leader;
        }
        let term = member.group.lead().term;
        let reported = self.known().filter(|known| known.term >= term).and_then(|known| known.leader);
        reported
            .filter(|reported| reported.node != self.me() && !self.env.peers.is_gone(&reported.node))
            .or(leader)
    }

    /// Reads the stored replica and its status while no engine is running.
    pub(crate) fn stored_replica_status(&self) -> Result<(Replica, GroupStatus)> {
        let replica =
            self.stored_replica()?.ok_or_else(|| CoordinationError::NoMember(self.realm.clone()))?;
        let me = VoterId { node: self.me(), storage: replica.storage };
        let status = recovery::status(&self.env.store, replica.key, replica.group, me)?;
        Ok((replica, status))
    }

    /// Fails if this node has left the mesh or its group was superseded.
    pub(crate) fn check_can_call(&self) -> Result<()> {
        if self.presence.is_out() {
            return Err(CoordinationError::Left(self.realm.clone()));
        }
        match self.superseded() {
            Some(group) => Err(CoordinationError::Unwilling(format!(
                "the group was recovered from a lost quorum without this node, as {group}: run `macula_ctl \
                 raft abandon` to join the recovered group"
            ))),
            None => Ok(()),
        }
    }
}

/// Updates from peers.
impl<T: Transport, S: LogStore> Agent<T, S> {
    /// Marks the group as needed, which starts discovery and, if permitted, founding.
    pub(crate) fn need(&self) {
        self.needed.send_if_modified(|since| since.is_none() && since.replace(Instant::now()).is_none());
    }

    /// Waits for the first call to [`need`](Self::need).
    pub(crate) async fn until_needed(&self) {
        let mut needed = self.needed.subscribe();
        while needed.borrow_and_update().is_none() && needed.changed().await.is_ok() {}
    }

    /// Handles a discovery request from `from`. A request from the leader may mean that this node's
    /// membership has changed. A request from a node in a different group makes this node query that node in
    /// return.
    pub(crate) fn on_discovery_request(&self, from: NodeId, theirs: Option<GroupId>) {
        // An idle client may be the node that has to found the next group.
        if theirs.is_none() && self.env.peers.may_have_forgotten() && self.is_client_of_lost_group() {
            self.forget_info();
        }
        let leads = self.info().is_some_and(|info| {
            // A client may not know the latest leader. Ordinary discovery requests name the sender's group,
            // so a request without a group may be a prompt from the leader.
            let may_lead = theirs.is_none() && self.member().is_none();
            info.leader.is_some_and(|leader| leader.node == from)
                || may_lead && info.voters.iter().any(|voter| voter.node == from)
        });
        // A client that rarely refreshes its information may not even know the leader as a voter.
        let may_lead =
            theirs.is_none() && self.replica().is_none() && self.known().is_some() && self.saves_traffic();
        let rival = self.rival().map(|rival| rival.group);
        let mut state = self.state.lock();
        if may_lead {
            state.prompted_by = Some(from);
        }
        let is_unknown_group = theirs
            .is_some_and(|theirs| Some(theirs) != rival && state.participation.is_unknown_group(theirs));
        if is_unknown_group {
            state.rival_hint = Some(from);
        }
        if leads || may_lead || is_unknown_group {
            self.called.notify_one();
        }
    }

    /// Returns whether this node, which knows no group, starts to use the reported one.
    fn adopts(&self, report: &GroupReport<'_>) -> bool {
        let previous = self.state.lock().previous.as_ref().map(|info| info.group);
        !report.is_diversion(previous, !self.misses_group()) && !self.has_ended_with_last_run(report.info)
    }

    /// Returns whether this node has no replica, and all voters of its group are gone or in another group.
    fn is_client_of_lost_group(&self) -> bool {
        let Some(GroupInfo { group, voters, .. }) = self.known().filter(|_| self.replica().is_none()) else {
            return false;
        };
        let departed = self.state.lock().departed.clone();
        let is_lost = |node: NodeId| self.env.peers.is_gone(&node) || departed.contains(&(group, node));
        !voters.is_empty() && voters.iter().all(|voter| is_lost(voter.node))
    }

    /// Returns whether a voter of this node's group has reported another one.
    pub(super) fn has_departed_voter(&self) -> bool {
        let ours = self.group_id();
        self.state.lock().departed.iter().any(|(group, _)| Some(*group) == ours)
    }

    /// Records whether `from` is a voter of this node's group that now belongs to an unrelated one.
    fn note_departure(&self, from: NodeId, reported: &GroupInfo) {
        let Some(ours) = self.group_id() else { return };
        let has_departed = ours != reported.group
            && !reported.replaces.contains(&ours)
            && self.voters().iter().any(|voter| voter.node == from);
        let departed = &mut self.state.lock().departed;
        departed.retain(|(group, node)| *group == ours && *node != from);
        departed.extend(has_departed.then_some((ours, from)));
    }

    pub(super) fn report<'a>(&'a self, from: NodeId, info: &'a GroupInfo) -> GroupReport<'a> {
        GroupReport {
            from,
            info,
            me: self.me(),
            realm: &self.realm,
            peers: &*self.env.peers,
            guard: &self.guard,
        }
    }

    /// Merges the group information reported by `from`.
    pub(crate) fn learn(&self, from: NodeId, reported: &GroupInfo) {
        let report = self.report(from, reported);
        self.note_departure(from, reported);
        self.note_disks(reported);
        // The membership does not list as gone a voter that has left before this node joined.
        let has_no_voters =
            || self.replica().is_none() && self.known().is_some_and(|ours| self.has_ended(&ours));
        let is_lost = || self.is_client_of_lost_group() || reported.leader.is_some() && has_no_voters();
        if self.group_id() != Some(reported.group) && is_lost() && self.adopts(&report) {
            // Its next request would do the same. Until then, it would report a conflict that nobody can resolve.
            self.forget_info();
        }
        if self.group_id().is_none() && !self.adopts(&report) {
            return;
        }
        let is_successor = self.group_id().is_some_and(|ours| reported.replaces.contains(&ours));
        let is_authorized = is_successor && report.is_authoritative();
        // A recovery without the right to it creates an unrelated group, which no node follows.
        let is_unrelated = is_successor && !report.is_endorsed();
        let unrelated = is_unrelated.then(|| GroupInfo { replaces: Vec::new(), ..reported.clone() });
        let reported = unrelated.as_ref().unwrap_or(reported);
        let mut effects = Vec::new();
        let (before, now) = {
            let State { participation, member, .. } = &mut *self.state.lock();
            let before = participation.group();
            let key = participation.replica().map(|replica| replica.key);
            let is_co_member = |node: &NodeId| match (member.as_ref(), key) {
                (Some(member), _) => {
                    let status = member.group.status();
                    status.voters.iter().chain(&status.learners).any(|member| member.node == *node)
                }
                (None, Some(key)) => {
                    let sets = recovery::voters(&*self.env.store, key).unwrap_or_default();
                    sets.iter().flatten().any(|voter| voter.node == *node)
                }
                (None, None) => false,
            };
            participation.on_info(from, reported, |node| is_authorized && is_co_member(node), &mut effects);
            (before, participation.group())
        };
        if let (Some(ours), Some(theirs)) = (before, now)
            && ours != theirs
        {
            report!(
                self.events,
                Info,
                "group_recovered",
                "the group was recovered from a lost quorum",
                realm = self.realm,
                ours = ours,
                theirs = theirs
            );
        }
        for effect in effects {
            match effect {
                Effect::Changed => self.notify_changed(),
                Effect::Warn(RivalGroup { group: theirs, node, kinship }) => {
                    let ours = now.map(tracing::field::display);
                    tracing::warn!(realm = %self.realm, ours, %theirs, %node, "{kinship}");
                }
                Effect::Stop => {
                    if let Some(member) = self.member() {
                        tokio::spawn(boxed(async move { member.group.stop().await }));
                    }
                }
            }
        }
    }

    /// Stops acting as a member: drops the handle to the Raft engine, but remembers the other members.
    pub(crate) fn stop_membership(&self) {
        let info = self.info();
        let now = self.env.clock.now();
        {
            let mut state = self.state.lock();
            state.member = None;
            state.aside_since.get_or_insert(now);
            state.participation.rest();
        }
        if let Some(info) = info {
            self.learn(self.me(), &GroupInfo { leader: None, ..info });
        }
        self.notify_changed();
    }

    /// Discards stale group information and triggers discovery.
    pub(crate) fn forget_info(&self) {
        let mut state = self.state.lock();
        let info = state.participation.info().cloned();
        if state.participation.forget_info() {
            state.previous = info;
            state.forgotten_at = Some(Instant::now());
            self.called.notify_one();
        }
    }

    /// Subscribes to changes in what is known about the group.
    pub(crate) fn changes(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    pub(crate) fn notify_changed(&self) {
        self.changed.send_modify(|count| *count += 1);
    }

    /// Completes when this node switches to a different group. If no group is known yet, finding the first
    /// one does not count as a switch.
    pub(crate) async fn wait_for_group_change(&self) {
        let mut changed = self.changes();
        let mut first = self.group_id();
        loop {
            if changed.changed().await.is_err() {
                return std::future::pending().await;
            }
            let now = self.group_id();
            first = first.or(now);
            if now.is_some() && now != first {
                return;
            }
        }
    }
}

/// Randomness.
impl<T: Transport, S: LogStore> Agent<T, S> {
    /// Returns a random nonce.
    pub(crate) fn draw(&self) -> u64 {
        self.rng.lock().random()
    }

    /// Returns a random, non-zero group id.
    pub(crate) fn random_group_id(&self) -> GroupId {
        GroupId(self.rng.lock().random::<u128>().max(1))
    }

    /// Returns up to `count` random elements.
    pub(crate) fn sample<E: Copy>(&self, of: &[E], count: usize) -> Vec<E> {
        of.sample(&mut *self.rng.lock(), count).copied().collect()
    }
}

/// Replica storage.
impl<T: Transport, S: LogStore> Agent<T, S> {
    fn replicas(&self) -> Result<Vec<Replica>> {
        let mut replicas = Vec::new();
        for (key, bytes) in self.env.store.groups()? {
            let replica = Replica::read(key, bytes, &self.realm);
            replicas.extend(replica.map_err(|cause| CoordinationError::Protocol(cause.to_string()))?);
        }
        Ok(replicas)
    }

    /// Reads this realm's replica from the store.
    pub(crate) fn stored_replica(&self) -> Result<Option<Replica>> {
        Ok(self.replicas()?.into_iter().find(|replica| replica.storage != NO_STORAGE))
    }

    /// Returns whether the store allows this node to found a group. It must have no replica, and a disk must never have had one.
    pub(crate) fn may_found(&self) -> Result<bool> {
        if self.env.peers.may_have_forgotten() {
            return Ok(self.stored_replica()?.is_none());
        }
        Ok(self.replicas()?.is_empty())
    }

    /// Returns whether this node tells others that it may found a group, so that those with higher ids wait.
    pub(crate) fn is_candidate(&self) -> bool {
        // The group that a client knows may have just ended with its founder.
        let peers = &self.env.peers;
        let may_replace = peers.may_have_forgotten() && peers.are_all_founders();
        // In this order, a founder is a candidate until it has a group to report.
        let is_free = (self.group_id().is_none() || may_replace) && self.may_found().unwrap_or(false);
        is_free || self.state.lock().is_founding
    }

    /// Persists a new replica. A founder passes the first log entry as `first`.
    pub(crate) async fn create(&self, mut replica: Replica, first: Option<Write>) -> Result<Arc<Replica>> {
        let store = &self.env.store;
        let key = replica.key;
        store.begin(key)?;
        replica.owner = Some(self.me());
        replica.starts.begin(self.env.clock.unix());
        // Any suspect data under this key belongs to a replica that was already abandoned.
        if store.doubt(key).is_some() {
            store.trust(key)?;
        }
        let writes = [replica.write(&self.realm)].into_iter().chain(first).collect();
        write_durably(&**store, key, writes).await?;
        Ok(Arc::new(replica))
    }

    /// Updates and persists the replica's metadata.
    pub(crate) async fn change_replica(&self, change: impl FnOnce(&mut Replica)) -> Result<Arc<Replica>> {
        let _writing = self.writing.lock().await;
        let before = self.replica().ok_or_else(|| CoordinationError::NoMember(self.realm.clone()))?;
        let mut replica = Replica::clone(&before);
        change(&mut replica);
        if replica == *before {
            return Ok(before);
        }
        write_durably(&*self.env.store, replica.key, vec![replica.write(&self.realm)]).await?;
        let replica = Arc::new(replica);
        self.state.lock().participation.on_written(replica.clone());
        Ok(replica)
    }

    /// Deletes the local replica and leaves a tombstone, so that this node never founds a second group. Keeps
    /// `info` as the last known group information.
    pub(crate) async fn give_up(&self, replica: &Replica, info: Option<GroupInfo>) -> Result<()> {
        let _writing = self.writing.lock().await;
        let nothing = vec![Write::Forget, Write::Set(Slot::Part, Replica::tombstone(&self.realm))];
        write_durably(&*self.env.store, replica.key, nothing).await?;
        self.forget(info);
        Ok(())
    }

    /// Resets the in-memory state except for `info`, so that the store is read again. Draws a new storage id,
    /// so that a new replica never acts as the previous voter.
    pub(crate) fn forget(&self, info: Option<GroupInfo>) {
        let storage = new_storage(&mut self.rng.lock());
        {
            let mut state = self.state.lock();
            (state.member, state.storage) = (None, storage);
            (state.faults, state.aside_since) = (Faults::default(), None);
            state.participation.give_up(info);
        }
        self.notify_changed();
    }
}

/// Returns a random storage id. See [`VoterId`].
fn new_storage(rng: &mut StdRng) -> u64 {
    rng.random::<u64>().max(NO_STORAGE + 1)
}

/// Sends a request to the member's task. Returns `None` if the task is not running.
pub(crate) async fn send_to_leader_task<S: LogStore, A>(
    member: &Member<S>,
    request: impl FnOnce(oneshot::Sender<A>) -> LeaderRequest,
) -> Option<A> {
    let (answer, answered) = oneshot::channel();
    member.duties.send(request(answer)).await.ok()?;
    answered.await.ok()
}

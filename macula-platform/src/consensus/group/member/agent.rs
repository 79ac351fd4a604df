//! This node at the group of one realm: a member, which keeps it, or a client of those that do.

use std::sync::Arc;

use bytes::Bytes;
use macula_proto::{Events, NodeId, Realm, Timestamp, report};
use macula_transport::Transport;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::Instant;

use crate::consensus::group::access::Heeded;
use crate::consensus::group::config::CoordinationConfig;
use crate::consensus::group::error::{CoordinationError, Result};
use crate::consensus::group::leader::duty::Duty;
use crate::consensus::group::leader::version::KnownVersions;
use crate::consensus::group::member::compare::Disks;
use crate::consensus::group::member::damage::Faults;
use crate::consensus::group::member::place::{Effect, Place, Role};
use crate::consensus::group::member::recover::Foreign;
use crate::consensus::group::member::replica::{NO_STORAGE, Replica};
use crate::consensus::group::metrics::GroupMetrics;
use crate::consensus::group::service::CoordinationEnvironment;
use crate::consensus::group::session::leave::Attendance;
use crate::consensus::group::session::watching::Watchers;
use crate::consensus::group::wire::line::Line;
use crate::consensus::group::wire::message::{Ask, GroupInfo, Outcome, Question, Reply};
use crate::consensus::objects::FencingToken;
use crate::consensus::raft::{Group, Lead, recovery};
use crate::consensus::store::write_durably;
use crate::consensus::{GroupId, LogStore, Slot, StoreError, VoterId, Write};

/// This node at the group of one realm.
pub(crate) struct Agent<T: Transport, S: LogStore> {
    pub(crate) realm: Realm,
    pub(crate) env: CoordinationEnvironment<T, S>,
    pub(crate) config: CoordinationConfig,
    /// This node coordinates in no other realm: nothing else is in its store.
    pub(crate) is_only_realm: bool,
    rng: Mutex<StdRng>,
    pub(crate) state: Mutex<State<S>>,
    /// Counts what may interest those who wait for a group.
    changed: watch::Sender<u64>,
    /// Since when anybody needs the group.
    pub(crate) needed: watch::Sender<Option<Instant>>,
    /// The task that keeps this node's place is to look again.
    pub(crate) called: Notify,
    /// Held by whoever opens, ends or replaces this node's replica.
    pub(crate) moving: tokio::sync::Mutex<()>,
    /// Held by whoever changes what is on the disk of it.
    pub(crate) writing: tokio::sync::Mutex<()>,
    /// Who watches here.
    pub(crate) watchers: Watchers,
    pub(crate) versions: KnownVersions,
    pub(crate) line: Line,
    pub(crate) attendance: Attendance,
    pub(crate) heeded: Heeded,
    pub(crate) metrics: GroupMetrics,
    pub(crate) events: Events,
}

/// What changes of it.
pub(crate) struct State<S: LogStore> {
    pub(crate) place: Place,
    /// The engine of this node's replica, also once it has stopped.
    pub(crate) member: Option<Member<S>>,
    /// The number of this node's next replica.
    storage: u64,
    /// A node that knows another group, and is to be asked for it.
    pub(crate) stranger: Option<NodeId>,
    /// While no group is known: the nodes that said at the last look that they may found one.
    pub(crate) founders: Vec<NodeId>,
    /// Why this node can be no member at the moment, if its own store is to blame.
    pub(crate) trouble: Option<StoreError>,
    /// The leader that knows that an operator wants this node to have a vote, until it has one.
    pub(crate) invited_by: Option<NodeId>,
    /// While this node leads: the members that do not answer it.
    pub(crate) silent: Vec<VoterId>,
    /// Since when this node leads with all that was committed before, on a clock that does not jump.
    pub(crate) serving_since: Option<Instant>,
    pub(crate) disks: Disks,
    pub(crate) faults: Faults,
    /// Since when this node does not rely on what is on its disk.
    pub(crate) aside_since: Option<Timestamp>,
}

/// A member at work.
pub(crate) struct Member<S: LogStore> {
    pub(crate) group: Group<S>,
    pub(crate) duties: mpsc::Sender<Duty>,
}

impl<S: LogStore> Clone for Member<S> {
    fn clone(&self) -> Self {
        Self { group: self.group.clone(), duties: self.duties.clone() }
    }
}

/// What this node knows.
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
            place: Place::default(),
            member: None,
            storage: new_storage(&mut rng),
            stranger: None,
            founders: Vec::new(),
            trouble: None,
            invited_by: None,
            silent: Vec::new(),
            serving_since: None,
            disks: Disks::default(),
            faults: Faults::default(),
            aside_since: None,
        };
        Arc::new(Self {
            realm,
            env,
            config,
            is_only_realm,
            rng: Mutex::new(rng),
            state: Mutex::new(state),
            changed: watch::Sender::new(0),
            needed: watch::Sender::new(None),
            called: Notify::new(),
            moving: Default::default(),
            writing: Default::default(),
            watchers: Watchers::default(),
            versions: KnownVersions::default(),
            line: Line::default(),
            attendance: Attendance::default(),
            heeded: Heeded::default(),
            metrics,
            events,
        })
    }

    pub(crate) fn me(&self) -> NodeId {
        self.env.transport.local().id
    }

    /// The voter that this node is, or would be.
    pub(crate) fn my_voter(&self) -> VoterId {
        let state = self.state.lock();
        let storage = state.place.replica().map_or(state.storage, |replica| replica.storage);
        VoterId { node: self.me(), storage }
    }

    pub(crate) fn member(&self) -> Option<Member<S>> {
        self.state.lock().member.clone()
    }

    /// What this node has of the group on its disk.
    pub(crate) fn replica(&self) -> Option<Arc<Replica>> {
        self.state.lock().place.replica().cloned()
    }

    /// Whether this node's group was recovered without it, and as which.
    pub(crate) fn superseded(&self) -> Option<GroupId> {
        let state = self.state.lock();
        let is_superseded = state.place.role() == Role::Superseded;
        state.place.foreign().filter(|_| is_superseded).map(|foreign| foreign.group)
    }

    /// Another group of the realm, as long as the node that told of it is there.
    pub(crate) fn foreign(&self) -> Option<Foreign> {
        let foreign = self.state.lock().place.foreign()?;
        let is_there = || self.env.peers.others(&self.realm).contains(&foreign.node);
        (self.superseded().is_some() || is_there()).then_some(foreign)
    }

    /// The group, and those that it came from by recoveries.
    pub(crate) fn lineage(&self) -> Vec<GroupId> {
        let state = self.state.lock();
        state.place.lineage().map(|(group, replaces)| [&[group], replaces].concat()).unwrap_or_default()
    }

    pub(crate) fn group_id(&self) -> Option<GroupId> {
        self.state.lock().place.group()
    }

    /// What others say of the group.
    pub(crate) fn known(&self) -> Option<GroupInfo> {
        self.state.lock().place.info().cloned()
    }

    /// What this node knows of the group: as a member, or as others say.
    pub(crate) fn info(&self) -> Option<GroupInfo> {
        let state = self.state.lock();
        let lead =
            state.member.as_ref().map(|member| (member.group.id(), member.group.me(), member.group.lead()));
        // Who has not been let in yet knows nobody.
        let Some((group, me, lead)) = lead.filter(|(.., lead)| !lead.voters.is_empty()) else {
            return state.place.info().map(|info| GroupInfo { silent: Vec::new(), ..info.clone() });
        };
        let Lead { leader, term, voters, since, is_settled } = lead;
        Some(GroupInfo {
            group,
            leader,
            term,
            is_wanted: voters.len() < self.config.voters,
            voters,
            voters_since: if is_settled { since } else { 0 },
            replaces: state.place.lineage().map(|(_, replaces)| replaces.to_vec()).unwrap_or_default(),
            silent: if leader == Some(me) { state.silent.clone() } else { Vec::new() },
        })
    }

    pub(crate) fn voters(&self) -> Vec<VoterId> {
        self.info().map(|info| info.voters).unwrap_or_default()
    }

    pub(crate) fn question(&self, question: Question) -> Ask {
        Ask { realm: self.realm.clone(), group: None, question }
    }

    /// A reply without an answer.
    pub(crate) fn reply(&self, outcome: Outcome) -> Reply {
        let at = |member: &Member<S>| {
            member.group.look(|objects| FencingToken::new(objects.epoch(), objects.last_index()))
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
}

/// What it hears.
impl<T: Transport, S: LogStore> Agent<T, S> {
    /// The group is needed, here or elsewhere: who does not know it looks for it, and founds it if it may.
    pub(crate) fn need(&self) {
        self.needed.send_if_modified(|since| since.is_none() && since.replace(Instant::now()).is_none());
    }

    /// Waits until the group is needed.
    pub(crate) async fn until_needed(&self) {
        let mut needed = self.needed.subscribe();
        while needed.borrow_and_update().is_none() && needed.changed().await.is_ok() {}
    }

    /// Somebody asks where the group is. Who leads it perhaps wants this node to have a vote, or no more; and who knows another one
    /// is to be asked for it.
    pub(crate) fn note_asked_by(&self, from: NodeId, theirs: Option<GroupId>) {
        let leads = self.info().is_some_and(|info| {
            // A client has not heard of the latest leader, perhaps. Who only looks for the group names the one that it knows.
            let may_lead = theirs.is_none() && self.member().is_none();
            info.leader.is_some_and(|leader| leader.node == from)
                || may_lead && info.voters.iter().any(|voter| voter.node == from)
        });
        let foreign = self.foreign().map(|foreign| foreign.group);
        let mut state = self.state.lock();
        let is_stranger =
            theirs.is_some_and(|theirs| Some(theirs) != foreign && state.place.is_stranger(theirs));
        if is_stranger {
            state.stranger = Some(from);
        }
        if leads || is_stranger {
            self.called.notify_one();
        }
    }

    /// Takes in what a node says of the group.
    pub(crate) fn learn(&self, from: NodeId, told: &GroupInfo) {
        let mut effects = Vec::new();
        let (before, now) = {
            let State { place, member, .. } = &mut *self.state.lock();
            let before = place.group();
            let key = place.replica().map(|replica| replica.key);
            let is_fellow = |node: &NodeId| match (member.as_ref(), key) {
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
            place.on_info(from, told, is_fellow, &mut effects);
            (before, place.group())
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
                Effect::Changed => self.tell(),
                Effect::Warn(Foreign { group: theirs, node, kinship }) => {
                    let ours = now.map(tracing::field::display);
                    tracing::warn!(realm = %self.realm, ours, %theirs, %node, "{kinship}");
                }
                Effect::Stop => {
                    if let Some(member) = self.member() {
                        tokio::spawn(async move { member.group.stop().await });
                    }
                }
            }
        }
    }

    /// Runs no engine from now on, and remembers who the other members are.
    pub(crate) fn step_aside(&self) {
        let info = self.info();
        let now = self.env.clock.now();
        {
            let mut state = self.state.lock();
            state.member = None;
            state.aside_since.get_or_insert(now);
            state.place.rest();
        }
        if let Some(info) = info {
            self.learn(self.me(), &GroupInfo { leader: None, ..info });
        }
        self.tell();
    }

    /// What others told is of no use, as the members do not answer: whoever is around is asked at once.
    pub(crate) fn forget_known(&self) {
        if self.state.lock().place.forget_info() {
            self.called.notify_one();
        }
    }

    /// Told when something is known that was not known before.
    pub(crate) fn changes(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    pub(crate) fn tell(&self) {
        self.changed.send_modify(|count| *count += 1);
    }

    /// Returns when the group is another one than at the call, or than the first one that is known after it.
    pub(crate) async fn until_elsewhere(&self) {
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

/// What it draws.
impl<T: Transport, S: LogStore> Agent<T, S> {
    /// A number that nobody drew before.
    pub(crate) fn draw(&self) -> u64 {
        self.rng.lock().random()
    }

    /// The number of a group that nobody founded before.
    pub(crate) fn draw_group(&self) -> GroupId {
        GroupId(self.rng.lock().random::<u128>().max(1))
    }

    /// Some of several, in no order.
    pub(crate) fn sample<E: Copy>(&self, of: &[E], count: usize) -> Vec<E> {
        of.sample(&mut *self.rng.lock(), count).copied().collect()
    }
}

/// What it has on its disk.
impl<T: Transport, S: LogStore> Agent<T, S> {
    fn replicas(&self) -> Result<Vec<Replica>> {
        let mut replicas = Vec::new();
        for (key, bytes) in self.env.store.groups()? {
            let replica = Replica::read(key, bytes, &self.realm);
            replicas.extend(replica.map_err(|cause| CoordinationError::Protocol(cause.to_string()))?);
        }
        Ok(replicas)
    }

    /// The replica of this realm's group that is on the disk.
    pub(crate) fn stored_replica(&self) -> Result<Option<Replica>> {
        Ok(self.replicas()?.into_iter().find(|replica| replica.storage != NO_STORAGE))
    }

    /// Whether the disk has a replica of a group of this realm, or says that one was given up: then this node founds none.
    pub(crate) fn had_replica(&self) -> Result<bool> {
        Ok(!self.replicas()?.is_empty())
    }

    /// Puts a new replica on the disk, with the first entry of its log if this node founds the group.
    pub(crate) async fn create(&self, mut replica: Replica, first: Option<Write>) -> Result<Arc<Replica>> {
        let store = &self.env.store;
        let key = replica.key;
        store.begin(key)?;
        replica.owner = Some(self.me());
        replica.starts.begin(self.env.clock.unix());
        // What was copied is one that was given up before.
        if store.doubt(key).is_some() {
            store.trust(key)?;
        }
        let writes = [replica.write(&self.realm)].into_iter().chain(first).collect();
        write_durably(&**store, key, writes).await?;
        Ok(Arc::new(replica))
    }

    /// Changes what is on the disk of this node's replica, but for logs and objects.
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
        self.state.lock().place.on_written(replica.clone());
        Ok(replica)
    }

    /// Removes this node's replica from the disk. It founds no group any more: there is one, and `info` is what is known of it.
    pub(crate) async fn give_up(&self, replica: &Replica, info: Option<GroupInfo>) -> Result<()> {
        let _writing = self.writing.lock().await;
        let nothing = vec![Write::Forget, Write::Set(Slot::Part, Replica::given_up(&self.realm))];
        write_durably(&*self.env.store, replica.key, nothing).await?;
        self.forget(info);
        Ok(())
    }

    /// Forgets all but this. What is on the disk is read anew; and should there be nothing, nobody ever answers as the voter of before again.
    pub(crate) fn forget(&self, info: Option<GroupInfo>) {
        let storage = new_storage(&mut self.rng.lock());
        {
            let mut state = self.state.lock();
            (state.member, state.storage) = (None, storage);
            (state.faults, state.aside_since) = (Faults::default(), None);
            state.place.give_up(info);
        }
        self.tell();
    }
}

/// The number of a store; see [`VoterId`].
fn new_storage(rng: &mut StdRng) -> u64 {
    rng.random::<u64>().max(NO_STORAGE + 1)
}

//! Coordination on one node: an agent for the group of each of its realms, and what the node wants there.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::join_all;
use macula_proto::{Clock, Events, Frame, FrameKind, Gate, NodeId, Realm};
use macula_transport::{ResetCode, StreamRx, StreamTx, Transport, Turns};
use tokio_util::sync::CancellationToken;

use super::config::CoordinationConfig;
use super::error::{CoordinationError, Result};
use super::peers::Peers;
use super::status::RealmStatus;
use crate::consensus::group::api::election::{Election, PATIENCE};
use crate::consensus::group::api::lock::Lock;
use crate::consensus::group::api::log::Log;
use crate::consensus::group::member::agent::Agent;
use crate::consensus::group::member::recover::Recovered;
use crate::consensus::group::metrics::GroupMetrics;
use crate::consensus::group::session::client::Client;
use crate::consensus::group::session::feed::Interest;
use crate::consensus::group::session::seen::Look;
use crate::consensus::group::wire::message::{Ask, Manage, MessageError, Question};
use crate::consensus::objects::{
    ElectionInfo, ElectionName, LockInfo, LockName, LogInfo, LogName, SessionId, SessionInfo,
};
use crate::consensus::raft::{Group, GroupStatus};
use crate::consensus::{GroupId, LogStore, StoreError};

/// Coordination on one node. Clones are the same.
pub struct Coordination<T: Transport, S: LogStore> {
    inner: Arc<Inner<T, S>>,
}

struct Inner<T: Transport, S: LogStore> {
    me: NodeId,
    /// Streams that are served, and those among them that bring an image of a group, each of which may take 256 MiB of memory.
    streams: Turns,
    images: Turns,
    realms: BTreeMap<Realm, Arc<Client<T, S>>>,
    metrics: GroupMetrics,
    events: Events,
}

/// A group of which this node is a member, and its client.
type MemberOf<'a, T, S> = (&'a Arc<Client<T, S>>, Group<S>);

impl<T: Transport, S: LogStore> Clone for Coordination<T, S> {
    fn clone(&self) -> Self {
        Self { inner: self.inner.clone() }
    }
}

/// What coordination is injected with.
pub struct CoordinationEnvironment<T, S> {
    /// The way to other nodes.
    pub transport: T,
    /// Where groups are kept.
    pub store: Arc<S>,
    /// Who is around.
    pub peers: Arc<dyn Peers>,
    /// Time. It must go on while the machine is suspended, or a lease could seem to be valid after that.
    pub clock: Arc<dyn Clock>,
    /// Who may do what.
    pub gate: Arc<dyn Gate>,
    /// Where all chance comes from: another one at each start of a node.
    pub seed: u64,
}

impl<T: Transport, S: LogStore> Coordination<T, S> {
    /// For these realms. Nothing happens before [`run`](Self::run), and then only where this node is a member already:
    /// a group is looked for, or founded, when somebody needs it.
    pub fn new(
        environment: CoordinationEnvironment<T, S>,
        realms: impl IntoIterator<Item = Realm>,
        config: &CoordinationConfig,
    ) -> Self {
        let CoordinationEnvironment { transport, store, peers, clock, gate, seed } = environment;
        let me = transport.local().id;
        let realms: Vec<Realm> = realms.into_iter().collect();
        let is_only_realm = realms.len() == 1;
        let metrics = GroupMetrics::default();
        let events = Events::default();
        let client = |(number, realm): (usize, Realm)| {
            let env = CoordinationEnvironment {
                transport: transport.clone(),
                store: store.clone(),
                peers: peers.clone(),
                clock: clock.clone(),
                gate: gate.clone(),
                seed: seed.wrapping_add(number as u64),
            };
            let metrics = metrics.clone();
            let events = events.clone();
            let agent = Agent::new(realm.clone(), env, config.clone(), is_only_realm, metrics, events);
            (realm, Client::new(agent))
        };
        let realms = realms.into_iter().enumerate().map(client).collect();
        let streams = Turns::new(4_096, 256);
        let images = Turns::new(2, 1);
        Self { inner: Arc::new(Inner { me, streams, images, realms, metrics, events }) }
    }

    /// What this node asks of groups, in numbers.
    pub fn metrics(&self) -> &GroupMetrics {
        &self.inner.metrics
    }

    /// What happens in the groups, as this node sees it.
    pub fn events(&self) -> &Events {
        &self.inner.events
    }

    /// Takes part until told to stop: then sessions are closed, and leaders hand over.
    pub async fn run(&self, stop: CancellationToken) {
        join_all(self.inner.realms.values().map(|client| client.clone().take_part(stop.clone()))).await;
        // The store of one realm is that of all.
        if let Some(client) = self.inner.realms.values().next() {
            client.agent.env.store.end().await;
        }
    }

    /// Gives up what this node holds in the groups of its realms, and its votes there, as it leaves the mesh. Until it
    /// [returns](Self::return_to_mesh), whoever asks it for anything gets [`CoordinationError::Left`]. What it has of the groups stays in its store,
    /// and a group of which it is the only voter goes on here.
    pub async fn leave_mesh(&self) {
        join_all(self.inner.realms.values().map(|client| client.agent.leave_mesh())).await;
    }

    /// Whether that is so in a realm.
    pub fn has_left(&self, realm: &Realm) -> bool {
        self.client(realm).is_ok_and(|client| client.agent.attendance.is_out())
    }

    /// Takes part again, with what is in the store: the node has joined a mesh.
    pub fn return_to_mesh(&self) {
        self.inner.realms.values().for_each(|client| client.agent.return_to_mesh());
    }

    /// Has the groups of this node's realms looked for, and founded where this node may, without waiting for their first use.
    pub fn need(&self) {
        for client in self.inner.realms.values() {
            client.agent.need();
        }
    }

    fn client(&self, realm: &Realm) -> Result<&Arc<Client<T, S>>> {
        self.inner.realms.get(realm).ok_or_else(|| CoordinationError::NotInRealm(realm.clone()))
    }

    /// An election of a realm.
    ///
    /// # Errors
    /// [`CoordinationError::NotInRealm`].
    pub fn election(&self, realm: &Realm, name: ElectionName) -> Result<Election<T, S>> {
        Ok(Election::new(self.client(realm)?.clone(), name))
    }

    /// A lock of a realm.
    ///
    /// # Errors
    /// [`CoordinationError::NotInRealm`].
    pub fn lock(&self, realm: &Realm, name: LockName) -> Result<Lock<T, S>> {
        Ok(Lock::new(self.client(realm)?.clone(), name))
    }

    /// A log of a realm.
    ///
    /// # Errors
    /// [`CoordinationError::NotInRealm`].
    pub fn log(&self, realm: &Realm, name: LogName) -> Result<Log<T, S>> {
        Ok(Log::new(self.client(realm)?.clone(), name))
    }

    /// Elections that somebody leads, after `after`, by name: one page.
    ///
    /// # Errors
    /// [`CoordinationError`] if the group does not answer.
    pub async fn elections(&self, realm: &Realm, after: Option<ElectionName>) -> Result<Vec<ElectionInfo>> {
        Ok(self.client(realm)?.agent.look(Look::Elections(after), PATIENCE).await?.elections)
    }

    /// Locks that somebody holds, after `after`, by name: one page.
    ///
    /// # Errors
    /// [`CoordinationError`] if the group does not answer.
    pub async fn locks(&self, realm: &Realm, after: Option<LockName>) -> Result<Vec<LockInfo>> {
        Ok(self.client(realm)?.agent.look(Look::Locks(after), PATIENCE).await?.locks)
    }

    /// Logs, after `after`, by name: one page.
    ///
    /// # Errors
    /// [`CoordinationError`] if the group does not answer.
    pub async fn logs(&self, realm: &Realm, after: Option<LogName>) -> Result<Vec<LogInfo>> {
        Ok(self.client(realm)?.agent.look(Look::Logs(after), PATIENCE).await?.logs)
    }

    /// Sessions, after `after`, by age: one page.
    ///
    /// # Errors
    /// [`CoordinationError`] if the group does not answer.
    pub async fn sessions(&self, realm: &Realm, after: Option<SessionId>) -> Result<Vec<SessionInfo>> {
        Ok(self.client(realm)?.agent.look(Look::Sessions(after), PATIENCE).await?.sessions)
    }

    /// Has the members of a realm's group changed.
    ///
    /// # Errors
    /// [`CoordinationError::Unwilling`] if the leader does not want to, with its reason. [`CoordinationError::Unreachable`] if the voter that
    /// was to lead does not: another one may then.
    pub async fn manage(&self, realm: &Realm, change: Manage) -> Result<()> {
        let reply = self.client(realm)?.agent.ask(Question::Manage(change.clone()), PATIENCE).await?;
        match change {
            Manage::Transfer(Some(to)) => must_lead(to, reply.leader()),
            Manage::Transfer(None) | Manage::Add(_) | Manage::Remove(_) => Ok(()),
        }
    }

    /// Gives up this node's part in the group of a realm, with all that is in its store: the way out where two groups were
    /// founded in one realm. It then joins the other group, if more voters are wanted there, and does not come back to this one before
    /// it is started again.
    ///
    /// # Errors
    /// [`CoordinationError::NoMember`]; [`CoordinationError::Unwilling`] at the only voter, unless another group is known: all that the
    /// group has would be lost, and nobody could use it any more; and where the other group does not answer, whose tokens have to
    /// become larger than those of this one first.
    pub async fn abandon(&self, realm: &Realm) -> Result<GroupId> {
        let agent = &self.client(realm)?.agent;
        let status = agent.member().map(|member| member.group.status());
        if status.is_some_and(|status| status.voters == [status.me].into()) && agent.foreign().is_none() {
            let why = "this node is the only voter of the group, and no other group is known: add another voter first";
            return Err(CoordinationError::Unwilling(why.into()));
        }
        if let Some(foreign) = agent.foreign() {
            agent.have_epoch_raised_by(foreign).await?;
            agent.state.lock().place.avoid();
        }
        agent.abandon(None).await
    }

    /// Makes a new group of what this member of a realm's group has: the way out where a majority of the voters is lost for
    /// good. Elections and locks are granted again after [`TTL_MAX`](crate::consensus::objects::limits::TTL_MAX), logs take entries at
    /// once; other nodes become voters as they do in any group.
    ///
    /// All that the group acknowledged is kept as far as it had reached this member, in whose log the newest of it may be
    /// missing. So choose the member that has applied most (`raft status` tells), and be sure that the others are down: a
    /// majority of them that lives on goes on granting.
    ///
    /// # Errors
    /// [`CoordinationError::NoMember`]; [`CoordinationError::Unwilling`] where the group is not lost, unless `force` is set:
    /// it has a leader, or a majority of its voters runs. [`CoordinationError::Store`]: nothing has changed.
    pub async fn recover(&self, realm: &Realm, force: bool) -> Result<Recovered> {
        self.client(realm)?.agent.recover(force).await
    }

    /// Whether this node has a part of a realm's group in its store, also while it cannot use it: what [`recover`](Self::recover) could go on with.
    pub fn has_part(&self, realm: &Realm) -> bool {
        // What cannot be read may be one.
        self.client(realm).is_ok_and(|client| !matches!(client.agent.stored_replica(), Ok(None)))
    }

    /// What this node has of a realm's group in its store while it takes no part in it, and can read it.
    pub fn part_at_rest(&self, realm: &Realm) -> Option<GroupStatus> {
        let agent = &self.client(realm).ok()?.agent;
        let at_rest = agent.member().is_none().then(|| agent.replica_at_rest().ok());
        at_rest.flatten().map(|(_, status)| status)
    }

    /// What this node has to do with the groups of its realms.
    pub fn status(&self) -> Vec<RealmStatus> {
        self.inner.realms.values().map(|client| client.agent.status()).collect()
    }

    /// The same, after asking those who lead the groups which of the voters answer them: else this node heard of that some seconds ago.
    pub async fn status_asked(&self) -> Vec<RealmStatus> {
        join_all(self.inner.realms.values().map(|client| client.agent.ask_who_answers())).await;
        self.status()
    }

    /// The realms in whose groups this node takes no part, or not as it should, as its own store is to blame; why, and what to do.
    pub fn troubles(&self) -> Vec<(Realm, StoreError)> {
        let of =
            |(realm, client): (&Realm, &Arc<Client<T, S>>)| Some((realm.clone(), client.agent.trouble()?));
        self.inner.realms.iter().filter_map(of).collect()
    }

    /// Whether somebody has needed the group of a realm for some seconds, and none is found.
    pub fn misses_group(&self, realm: &Realm) -> bool {
        self.inner.realms.get(realm).is_some_and(|client| client.agent.misses_group())
    }

    /// Whether the disk with this node's groups is full: logs take no entries once that is so at a majority of their voters.
    pub fn is_disk_full(&self) -> bool {
        self.inner.realms.values().any(|client| client.agent.env.store.is_disk_full())
    }

    /// Serves a stream that another node opened with one of this layer's frames.
    pub async fn on_stream(&self, from: NodeId, first: Frame, mut tx: T::Tx, mut rx: T::Rx) {
        let is_image = first.kind() == FrameKind::RAFT_SNAPSHOT;
        let turns = if is_image { &self.inner.images } else { &self.inner.streams };
        let Some(_turn) = turns.begin(from) else {
            tx.reset(ResetCode::OVERLOADED);
            return rx.stop(ResetCode::OVERLOADED);
        };
        let code = match first.kind() {
            FrameKind::GROUP_ASK => match Ask::from_frame(&first) {
                Ok(ask) => match self.inner.realms.get(&ask.realm) {
                    Some(client) => return client.agent.serve_asks(from, ask, &mut tx, &mut rx).await,
                    None => ResetCode::UNKNOWN,
                },
                Err(cause) => garbage(from, &cause),
            },
            FrameKind::GROUP_WATCH => match Interest::from_frame(&first) {
                Ok((realm, ..)) => match self.inner.realms.get(&realm) {
                    Some(client) => return client.agent.serve_watch(from, first, tx, rx).await,
                    None => ResetCode::UNKNOWN,
                },
                Err(cause) => garbage(from, &cause),
            },
            _ => match Group::<S>::asked(&first).and_then(|asked| self.member(asked)) {
                Some((client, _)) if !client.agent.may_govern(from) => ResetCode::UNKNOWN,
                Some((client, group)) => {
                    let may_answer = Box::pin(client.agent.may_answer(from, &first)).await;
                    if !matches!(may_answer, Ok(false)) {
                        let rx = client.agent.frames_of_member(from, rx);
                        return group.serve(from, first, tx, rx).await;
                    }
                    tracing::debug!(peer = %from, "one of the two members has, or had, an old copy of its disk");
                    ResetCode::UNKNOWN
                }
                None => ResetCode::UNKNOWN,
            },
        };
        tx.reset(code);
        rx.stop(code);
    }

    fn member(&self, id: GroupId) -> Option<MemberOf<'_, T, S>> {
        let clients = self.inner.realms.values();
        let mut members = clients.filter_map(|client| Some((client, client.agent.member()?.group)));
        members.find(|(_, group)| group.id() == id)
    }

    /// Stops everything at once, as if the process were killed: nobody is told, and nothing is handed over. Whoever
    /// [`run`](Self::run)s it has to be gone already.
    #[cfg(feature = "testing")]
    pub async fn crash(&self) {
        for member in self.members() {
            member.stop().await;
        }
    }

    /// The agent in the default realm.
    #[cfg(test)]
    pub(super) fn agent(&self) -> &Arc<Agent<T, S>> {
        &self.inner.realms[&Realm::default()].agent
    }

    /// The groups that this node is a member of.
    #[cfg(any(test, feature = "testing"))]
    pub(super) fn members(&self) -> Vec<Group<S>> {
        self.inner.realms.values().filter_map(|client| Some(client.agent.member()?.group)).collect()
    }

    /// This node.
    pub fn me(&self) -> NodeId {
        self.inner.me
    }
}

/// Whoever is asked to take over may have died at that moment: then another voter stands for election.
fn must_lead(to: NodeId, leader: Option<NodeId>) -> Result<()> {
    if leader == Some(to) {
        return Ok(());
    }
    let leads = leader.map_or_else(String::new, |leader| format!("; node {} leads", leader.short()));
    Err(CoordinationError::Unreachable(format!("node {} did not take over{leads}", to.short())))
}

fn garbage(from: NodeId, cause: &MessageError) -> ResetCode {
    tracing::debug!(peer = %from, %cause, "a question that is none");
    ResetCode::PROTOCOL
}

//! The coordination service of one node, with an agent and a client for each realm.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use macula_proto::{Events, Frame, FrameKind, NodeId, Realm};
use macula_transport::{FairLimiter, ResetCode, StreamRx, StreamTx, Transport};
use tokio_util::sync::CancellationToken;

use super::config::CoordinationConfig;
use super::environment::CoordinationEnvironment;
use super::error::{CoordinationError, Result};
use super::status::RealmStatus;
use super::wire::fields::MessageError;
use crate::group::api::delegated::{DelegatedLease, LeaseTarget};
use crate::group::api::election::{Election, REQUEST_TIMEOUT};
use crate::group::api::lock::Lock;
use crate::group::api::log::Log;
use crate::group::member::agent::Agent;
use crate::group::member::agent::LogQueryHook;
use crate::group::member::recover::Recovered;
use crate::group::metrics::GroupMetrics;
use crate::group::session::client::Client;
use crate::group::session::feed::Interest;
use crate::group::session::query::Query;
use crate::group::wire::message::{Manage, RequestBody, RequestEnvelope};
use crate::group::wire::messenger::DISCOVERY_TIMEOUT;
use crate::objects::{
    ElectionInfo, ElectionName, LockInfo, LockName, LogInfo, LogName, SessionId, SessionInfo,
};
use crate::raft::{Group, GroupStatus};
use crate::{GroupId, LogStore, StoreError};

/// The coordination service of one node. Clones share the same state.
pub struct Coordination<T: Transport, S: LogStore> {
    inner: Arc<Inner<T, S>>,
}

macula_proto::opaque_debug!(Coordination<T: Transport, S: LogStore>);

struct Inner<T: Transport, S: LogStore> {
    me: NodeId,
    /// Limits concurrent inbound streams. Snapshots have a separate limit, since each can take 256 MiB of
    /// memory.
    streams: FairLimiter,
    images: FairLimiter,
    realms: BTreeMap<Realm, Arc<Client<T, S>>>,
    metrics: GroupMetrics,
    events: Events,
}

/// A local member of a group, with the client of its realm.
type MemberOf<'a, T, S> = (&'a Arc<Client<T, S>>, Group<S>);

impl<T: Transport, S: LogStore> Clone for Coordination<T, S> {
    fn clone(&self) -> Self {
        Self { inner: self.inner.clone() }
    }
}

impl<T: Transport, S: LogStore> Coordination<T, S> {
    /// Creates the service for `realms`.
    ///
    /// Nothing happens until [`run`](Self::run) is called, which at first only resumes existing memberships.
    /// Other groups are discovered or founded on first use.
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
        let streams = FairLimiter::new(4_096, 256);
        let images = FairLimiter::new(2, 1);
        Self { inner: Arc::new(Inner { me, streams, images, realms, metrics, events }) }
    }

    /// Sets a function that is awaited before this node reads or describes a log, so that a capture can append the messages that it
    /// has collected. Tails and consumers do not call it. Only the first call takes effect.
    pub fn before_log_queries(&self, hook: &LogQueryHook) {
        self.inner.realms.values().for_each(|client| _ = client.agent.before_log_queries.set(hook.clone()));
    }

    /// Returns the request metrics.
    pub fn metrics(&self) -> &GroupMetrics {
        &self.inner.metrics
    }

    /// Returns the source of this node's group events.
    pub fn events(&self) -> &Events {
        &self.inner.events
    }

    /// Runs until `stop` is cancelled, then closes sessions and hands over leadership.
    pub async fn run(&self, stop: CancellationToken) {
        join_all(self.inner.realms.values().map(|client| client.clone().participate(stop.clone()))).await;
        // All realms share one store.
        if let Some(client) = self.inner.realms.values().next() {
            client.agent.env.store.end().await;
        }
    }

    /// Releases this node's locks, elections and votes in all realms.
    ///
    /// Requests fail with [`CoordinationError::Left`] until [`return_to_mesh`](Self::return_to_mesh) is
    /// called. Replicas stay in the store, and a group whose only voter is this node keeps running.
    pub async fn leave_mesh(&self) {
        join_all(self.inner.realms.values().map(|client| client.participant.leave_mesh())).await;
    }

    /// Returns whether this node has left the group of `realm` through [`leave_mesh`](Self::leave_mesh).
    pub fn has_left(&self, realm: &Realm) -> bool {
        self.client(realm).is_ok_and(|client| client.agent.presence.is_out())
    }

    /// Resumes participation from the stored replicas after the node has joined a mesh again.
    pub fn return_to_mesh(&self) {
        self.inner.realms.values().for_each(|client| client.participant.return_to_mesh());
    }

    /// Starts discovering or founding the groups of all realms now, instead of on first use.
    pub fn need(&self) {
        for client in self.inner.realms.values() {
            client.agent.need();
        }
    }

    fn client(&self, realm: &Realm) -> Result<&Arc<Client<T, S>>> {
        self.inner.realms.get(realm).ok_or_else(|| CoordinationError::NotInRealm(realm.clone()))
    }

    /// Returns a handle to an election.
    ///
    /// # Errors
    /// [`CoordinationError::NotInRealm`].
    pub fn election(&self, realm: &Realm, name: ElectionName) -> Result<Election<T, S>> {
        Ok(Election::new(self.client(realm)?.clone(), name))
    }

    /// Returns a handle to a lock.
    ///
    /// # Errors
    /// [`CoordinationError::NotInRealm`].
    pub fn lock(&self, realm: &Realm, name: LockName) -> Result<Lock<T, S>> {
        Ok(Lock::new(self.client(realm)?.clone(), name))
    }

    /// Waits up to `wait` for a lock or leadership that expires unless it is renewed within `ttl`.
    ///
    /// # Errors
    /// [`CoordinationError::Timeout`] if it stays taken, or [`CoordinationError::Busy`] if `wait` is zero. Another
    /// [`CoordinationError`] if the group refuses the request or stops responding.
    pub async fn lease(
        &self,
        realm: &Realm,
        target: LeaseTarget,
        ttl: Duration,
        wait: Duration,
    ) -> Result<DelegatedLease<T, S>> {
        DelegatedLease::acquire(self.client(realm)?.clone(), target, ttl, wait).await
    }

    /// Returns a handle to a log.
    ///
    /// # Errors
    /// [`CoordinationError::NotInRealm`].
    pub fn log(&self, realm: &Realm, name: LogName) -> Result<Log<T, S>> {
        Ok(Log::new(self.client(realm)?.clone(), name))
    }

    /// Fetches one page of active elections, sorted by name and starting after `after`.
    ///
    /// # Errors
    /// [`CoordinationError`] if the group does not respond.
    pub async fn elections(&self, realm: &Realm, after: Option<ElectionName>) -> Result<Vec<ElectionInfo>> {
        Ok(self.client(realm)?.requester.query(Query::Elections(after), REQUEST_TIMEOUT).await?.elections)
    }

    /// Fetches one page of held locks, sorted by name and starting after `after`.
    ///
    /// # Errors
    /// [`CoordinationError`] if the group does not respond.
    pub async fn locks(&self, realm: &Realm, after: Option<LockName>) -> Result<Vec<LockInfo>> {
        Ok(self.client(realm)?.requester.query(Query::Locks(after), REQUEST_TIMEOUT).await?.locks)
    }

    /// Fetches one page of logs, sorted by name and starting after `after`.
    ///
    /// # Errors
    /// [`CoordinationError`] if the group does not respond.
    pub async fn logs(&self, realm: &Realm, after: Option<LogName>) -> Result<Vec<LogInfo>> {
        self.client(realm)?.agent.prepare_log_query().await;
        Ok(self.client(realm)?.requester.query(Query::Logs(after), REQUEST_TIMEOUT).await?.logs)
    }

    /// Fetches one page of sessions, oldest first and starting after `after`.
    ///
    /// # Errors
    /// [`CoordinationError`] if the group does not respond.
    pub async fn sessions(&self, realm: &Realm, after: Option<SessionId>) -> Result<Vec<SessionInfo>> {
        Ok(self.client(realm)?.requester.query(Query::Sessions(after), REQUEST_TIMEOUT).await?.sessions)
    }

    /// Changes the membership or the leader of a realm's group.
    ///
    /// # Errors
    /// [`CoordinationError::Unwilling`] with the reason if the leader declines.
    /// [`CoordinationError::Unreachable`] if the target of a transfer does not take over, in which case
    /// another voter may have.
    pub async fn manage(&self, realm: &Realm, change: Manage) -> Result<()> {
        let client = self.client(realm)?;
        let reply = client.requester.call(RequestBody::Manage(change.clone()), REQUEST_TIMEOUT).await?;
        match change {
            Manage::Transfer(Some(to)) => {
                check_transfer(to, reply.leader())?;
                // The former leader may lack the right to tell its successor that an operator chose it.
                let _ = client.requester.call(RequestBody::Manage(change), DISCOVERY_TIMEOUT).await;
                Ok(())
            }
            Manage::Transfer(None) | Manage::Add(_) | Manage::Remove(_) => Ok(()),
        }
    }

    /// Deletes this node's replica of a realm's group, to resolve a conflict between two groups in one realm.
    ///
    /// The node then joins the other group if that group needs voters. It does not return to the abandoned
    /// group until it restarts.
    ///
    /// # Errors
    /// [`CoordinationError::NoMember`] if there is no replica. [`CoordinationError::Unwilling`] if this is
    /// the only voter and no other group is known, since all data would be lost, or if the other group fails
    /// to raise its fencing tokens above those of this group first.
    pub async fn abandon(&self, realm: &Realm) -> Result<GroupId> {
        let Client { agent, participant, .. } = &**self.client(realm)?;
        let status = agent.member().map(|member| member.group.status());
        if status.is_some_and(|status| status.voters == [status.me].into()) && agent.rival().is_none() {
            let why = "this node is the only voter of the group, and no other group is known: add another voter first";
            return Err(CoordinationError::Unwilling(why.into()));
        }
        if let Some(rival) = agent.rival() {
            participant.request_epoch_raise(rival).await?;
            agent.state.lock().participation.avoid();
        }
        participant.abandon(None).await
    }

    /// Creates a new group from this member's replica, after a majority of the voters is permanently lost.
    ///
    /// Logs accept entries immediately. Elections and locks are granted again after
    /// [`TTL_MAX`](crate::objects::limits::TTL_MAX). Other nodes become voters as usual.
    ///
    /// Acknowledged entries survive only if they reached this member, so choose the member that has applied
    /// the most entries (see `raft status`). Make sure that the other voters are down, because a surviving
    /// majority would keep granting locks and elections.
    ///
    /// # Errors
    /// [`CoordinationError::NoMember`] if there is no replica. [`CoordinationError::Unwilling`] if the group
    /// has a leader or a running majority and `force` is not set. After [`CoordinationError::Store`], nothing
    /// has changed. [`CoordinationError::Forbidden`] if this node may not remove the other voters.
    pub async fn recover(&self, realm: &Realm, force: bool) -> Result<Recovered> {
        self.client(realm)?.participant.recover(force).await
    }

    /// Returns whether the store has a replica of the realm's group, usable or not, for
    /// [`recover`](Self::recover) to start from.
    pub fn has_part(&self, realm: &Realm) -> bool {
        // An unreadable store may contain a replica.
        self.client(realm).is_ok_and(|client| !matches!(client.agent.stored_replica(), Ok(None)))
    }

    /// Returns the status of the stored replica if it is readable and no engine is running on it.
    pub fn part_at_rest(&self, realm: &Realm) -> Option<GroupStatus> {
        let agent = &self.client(realm).ok()?.agent;
        let at_rest = agent.member().is_none().then(|| agent.stored_replica_status().ok());
        at_rest.flatten().map(|(_, status)| status)
    }

    /// Returns this node's status in each realm.
    pub fn status(&self) -> Vec<RealmStatus> {
        self.inner.realms.values().map(|client| client.agent.status()).collect()
    }

    /// Like [`status`](Self::status), but first asks the leaders which voters are responsive. The cached
    /// information can be a few seconds old.
    pub async fn fetch_status(&self) -> Vec<RealmStatus> {
        join_all(self.inner.realms.values().map(|client| client.messenger.refresh_info())).await;
        self.status()
    }

    #[deprecated(since = "0.2.0", note = "use `fetch_status`")]
    #[doc(hidden)]
    pub async fn status_asked(&self) -> Vec<RealmStatus> {
        self.fetch_status().await
    }

    /// Returns the realms affected by a problem with the local store. Each error includes advice for the
    /// operator.
    pub fn troubles(&self) -> Vec<(Realm, StoreError)> {
        let of = |(realm, client): (&Realm, &Arc<Client<T, S>>)| {
            Some((realm.clone(), client.agent.store_error()?))
        };
        self.inner.realms.iter().filter_map(of).collect()
    }

    /// Returns whether the realm's group has been needed for several seconds without being found.
    pub fn misses_group(&self, realm: &Realm) -> bool {
        self.inner.realms.get(realm).is_some_and(|client| client.agent.misses_group())
    }

    /// Returns whether this node would found the realm's group, but knows of one whose members are all absent.
    pub fn awaits_absent_group(&self, realm: &Realm) -> bool {
        self.inner.realms.get(realm).is_some_and(|client| client.agent.replaceable_group().is_some())
    }

    /// Declares the [absent groups](Self::awaits_absent_group) lost, so that this node founds empty ones with larger fencing
    /// tokens. Returns whether there are any. A group is not replaced while a live node has a copy of it.
    pub fn replace_absent_groups(&self) -> bool {
        let mut has_any = false;
        for client in self.inner.realms.values() {
            has_any |= client.agent.confirm_loss();
        }
        has_any
    }

    /// Returns the site that uses most of its share of the space for logs, with the percentage. Members know this of all
    /// sites. The leader and the site itself report 100 for a minute after a refusal.
    pub fn fullest_log_share(&self, realm: &Realm) -> Option<(NodeId, u64)> {
        let agent = &self.inner.realms.get(realm)?.agent;
        let is_site = |node| node != agent.me() && agent.env.peers.is_site(&node);
        let fullest = agent.member().and_then(|member| {
            let free_bytes = agent.env.store.free_bytes()?;
            member.group.with_objects(|objects| objects.fullest_share(&is_site, free_bytes))
        });
        let Some(refused) = agent.shares.recently_refused() else { return fullest };
        // A site is also refused when it appends to another site's full log.
        Some((fullest.filter(|(_, percent)| *percent >= 100).map_or(refused, |(site, _)| site), 100))
    }

    /// Returns whether the store's disk is full. Logs reject appends once the disks of a majority of the
    /// voters are full.
    pub fn is_disk_full(&self) -> bool {
        self.inner.realms.values().any(|client| client.agent.env.store.is_disk_full())
    }

    /// Serves an inbound stream whose first frame belongs to this layer.
    pub async fn on_stream(&self, from: NodeId, first: Frame, mut tx: T::Tx, mut rx: T::Rx) {
        let is_image = first.kind() == FrameKind::RAFT_SNAPSHOT;
        let limiter = if is_image { &self.inner.images } else { &self.inner.streams };
        let Some(_permit) = limiter.begin(from) else {
            tx.reset(ResetCode::OVERLOADED);
            return rx.stop(ResetCode::OVERLOADED);
        };
        let code = match first.kind() {
            FrameKind::GROUP_ASK => match RequestEnvelope::from_frame(&first) {
                Ok(envelope) => match self.inner.realms.get(&envelope.realm) {
                    Some(client) => {
                        return client.responder.serve_requests(from, envelope, &mut tx, &mut rx).await;
                    }
                    None => ResetCode::UNKNOWN,
                },
                Err(cause) => garbage(from, &cause),
            },
            FrameKind::GROUP_WATCH => match Interest::from_frame(&first) {
                Ok((realm, ..)) => match self.inner.realms.get(&realm) {
                    Some(client) => return client.responder.serve_watch(from, first, tx, rx).await,
                    None => ResetCode::UNKNOWN,
                },
                Err(cause) => garbage(from, &cause),
            },
            _ => match Group::<S>::addressed_by(&first).and_then(|id| self.member(id)) {
                Some((client, group)) => {
                    let Some(action) = client.agent.guard.admit_member(from, &group.lead().voters) else {
                        tx.reset(ResetCode::UNKNOWN);
                        return rx.stop(ResetCode::UNKNOWN);
                    };
                    let may_answer = Box::pin(client.audit.may_answer(from, &first)).await;
                    if !matches!(may_answer, Ok(false)) {
                        let rx = client.agent.guard.frames_of_member(from, action, rx);
                        return group.serve(from, first, tx, rx).await;
                    }
                    tracing::debug!(peer = %from, "refused a Raft stream because one side has or had an outdated disk");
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

    /// Simulates a crash by stopping all engines without notifying peers or handing over. The task that calls
    /// [`run`](Self::run) must already have been aborted.
    #[cfg(feature = "testing")]
    pub async fn crash(&self) {
        for member in self.members() {
            member.stop().await;
        }
    }

    /// Returns the client of the default realm.
    #[cfg(test)]
    pub(super) fn default_client(&self) -> &Arc<Client<T, S>> {
        &self.inner.realms[&Realm::default()]
    }

    /// Returns the groups of which this node is a member.
    #[cfg(any(test, feature = "testing"))]
    pub(super) fn members(&self) -> Vec<Group<S>> {
        self.inner.realms.values().filter_map(|client| Some(client.agent.member()?.group)).collect()
    }

    /// Returns this node's id.
    pub fn me(&self) -> NodeId {
        self.inner.me
    }
}

/// Checks the result of a transfer. If the target died at that moment, another voter may have been elected.
fn check_transfer(to: NodeId, leader: Option<NodeId>) -> Result<()> {
    if leader == Some(to) {
        return Ok(());
    }
    let leads = leader.map_or_else(String::new, |leader| format!("; node {} leads", leader.short()));
    Err(CoordinationError::Unreachable(format!("node {} did not take over{leads}", to.short())))
}

fn garbage(from: NodeId, cause: &MessageError) -> ResetCode {
    tracing::debug!(peer = %from, %cause, "received a malformed group request");
    ResetCode::PROTOCOL
}

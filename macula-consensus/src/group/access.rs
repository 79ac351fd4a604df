//! Access control for group operations.
//!
//! | requester | operation | required permission |
//! |---|---|---|
//! | a peer | discover the group | [`Action::Enter`] |
//! | a peer | requests, queries and watches | [`Action::Coordinate`], and access to the named object |
//! | a peer | vote, replicate, join or change the membership | [`Action::Govern`] |
//! | a peer | change another node's capture, the members or the leader | also those in [`admin`](super::admin) |
//! | this node | any of these | the same, checked locally before sending |
//!
//! Election leaders and lock holders are visible to every node that may coordinate. A log and its entries are
//! visible only to nodes that may use that log. Releasing a lock or resigning from an election needs no
//! permission on the object. If a node loses access to a lock or election that it holds, its session ends.

use std::collections::BTreeMap;
use std::sync::Arc;

use macula_proto::{Access, Action, Forbidden, Frame, Gate, NodeId, Object, Permit, Realm};
use macula_transport::{ResetCode, StreamError, StreamRx};
use parking_lot::Mutex;

use crate::group::admin::AdminChange;
use crate::group::error::{CoordinationError, Result};
use crate::group::session::feed::Interest;
use crate::group::session::query::Query;
use crate::group::wire::message::RequestBody;
use crate::objects::{QueueOperation, Request, SessionId};
use crate::raft::Group;
use crate::{LogStore, VoterId};

/// For each node, the generation of the access policy under which the leader last checked the node's
/// elections and locks.
type CheckedGenerations = Mutex<BTreeMap<NodeId, u64>>;

/// Maximum size of [`CheckedGenerations`]. A full cache is cleared.
const CHECKED_NODES_MAX: usize = 10_000;

/// Applies the access policy to one realm's group.
pub(crate) struct Guard {
    me: NodeId,
    realm: Realm,
    gate: Arc<dyn Gate>,
    checked_generations: CheckedGenerations,
}

impl Guard {
    pub(crate) fn new(me: NodeId, realm: Realm, gate: Arc<dyn Gate>) -> Self {
        Self { me, realm, gate, checked_generations: CheckedGenerations::default() }
    }

    pub(crate) fn access<'a>(&'a self, peer: NodeId, action: Action<'a>) -> Access<'a> {
        Access { peer, realm: &self.realm, action }
    }

    /// Checks that `from` is allowed to send `body`.
    pub(crate) fn check(&self, from: NodeId, body: &RequestBody) -> Result<(), Forbidden> {
        let gate = &*self.gate;
        let object = match body {
            // Every node of the realm may learn the membership, since it needs it to find the group.
            RequestBody::Discover => return gate.check_further(self.access(from, Action::Enter)),
            RequestBody::Compare(_) => return gate.check_further(self.access(from, Action::Govern)),
            RequestBody::Offer(..)
            | RequestBody::Withdraw(_)
            | RequestBody::Manage(_)
            | RequestBody::RaiseEpoch(_) => {
                return gate.check(self.access(from, Action::Govern));
            }
            RequestBody::KeepAlive(_) => None,
            RequestBody::Request(request) => request_object(request),
            RequestBody::Query(query) => query_object(query),
            RequestBody::Forwarded(forwarded) => {
                if forwarded.requester.is_some() {
                    // Only voters may forward requests. Voter status itself is checked later.
                    gate.check_further(self.access(from, Action::Govern))?;
                }
                return self.check(forwarded.requester.unwrap_or(from), &forwarded.body);
            }
        };
        gate.check(self.access(from, Action::Coordinate))?;
        if let RequestBody::Request(Request::Queue {
            operation: QueueOperation::DeadLetter { target, .. },
            ..
        }) = body
        {
            gate.check_object(from, &self.realm, Object::Log(target.as_str()))?;
        }
        object.map_or(Ok(()), |object| gate.check_object(from, &self.realm, object))
    }

    /// Returns whether `node` may learn anything about the group.
    pub(crate) fn may_enter(&self, node: NodeId) -> bool {
        self.gate.check_further(self.access(node, Action::Enter)).is_ok()
    }

    /// Checks that `node` still has access to everything its session holds.
    ///
    /// On failure the session is no longer renewed, so its lease expires before the objects are granted to
    /// another node.
    pub(crate) fn may_hold<S: LogStore>(
        &self,
        node: NodeId,
        group: &Group<S>,
        session: SessionId,
    ) -> Result<(), Forbidden> {
        let gate = &self.gate;
        let generation = self.gate.generation();
        // The policy is unchanged since the last check, and anything granted since then was checked when it
        // was requested.
        if self.checked_generations.lock().get(&node) == Some(&generation) {
            return Ok(());
        }
        let (elections, locks) = group.with_objects(|objects| objects.places(session));
        let elections = elections.iter().map(|election| Object::Election(election.as_str()));
        for object in elections.chain(locks.iter().map(|lock| Object::Lock(lock.as_str()))) {
            gate.check_object(node, &self.realm, object)?;
        }
        let mut checked_generations = self.checked_generations.lock();
        if checked_generations.len() >= CHECKED_NODES_MAX {
            checked_generations.clear();
        }
        checked_generations.insert(node, generation);
        Ok(())
    }

    /// Checks locally that this node may use `object`, or the group if it is `None`. Saves a round trip for a
    /// request that the group would reject.
    pub(crate) fn may_use(&self, object: Option<Object<'_>>) -> Result<()> {
        let gate = &*self.gate;
        let me = self.me;
        let verdict = gate.check_further(self.access(me, Action::Coordinate));
        let verdict =
            verdict.and_then(|()| object.map_or(Ok(()), |it| gate.check_object(me, &self.realm, it)));
        verdict.map_err(|forbidden| CoordinationError::Forbidden(forbidden.to_string()))
    }

    /// Checks locally that this node may become a voter, so that peers do not have to reject and log each of
    /// its offers.
    pub(crate) fn may_offer(&self) -> Result<()> {
        let verdict = self.gate.check(self.access(self.me, Action::Govern));
        verdict.map_err(|forbidden| CoordinationError::Forbidden(forbidden.to_string()))
    }

    /// Checks locally that this node may send `request`.
    pub(crate) fn may_request(&self, request: &Request) -> Result<()> {
        self.may_use(request_object(request))
    }

    /// Checks locally that this node may run the query.
    pub(crate) fn may_query(&self, query: &Query) -> Result<()> {
        self.may_use(query_object(query))
    }

    /// Restricts `interest` to the objects that `from` may watch.
    pub(crate) fn allowed(&self, from: NodeId, mut interest: Interest) -> Interest {
        let gate = &self.gate;
        if gate.admit_further(self.access(from, Action::Coordinate)).is_err() {
            return Interest::default();
        }
        interest.logs.retain(|log| {
            let verdict = gate.check_object(from, &self.realm, Object::Log(log.as_str()));
            verdict.inspect_err(|forbidden| gate.refused(forbidden)).is_ok()
        });
        interest
    }

    /// Returns whether `node` may be a member.
    pub(crate) fn may_be_member(&self, node: NodeId) -> bool {
        self.gate.check_further(self.access(node, Action::Govern)).is_ok()
    }

    /// Checks that `from` has the administrative right that `change` needs.
    pub(crate) fn check_change(&self, from: NodeId, change: AdminChange<'_>) -> Result<(), Forbidden> {
        let action = change.action(self.me);
        self.gate
            .check_further(self.access(from, action))
            .map_err(|forbidden| change.explain(action, forbidden))
    }

    /// Checks that `node` may recover the group, which takes the vote of `excluded`.
    pub(crate) fn check_recovery(&self, node: NodeId, excluded: NodeId) -> Result<(), Forbidden> {
        self.gate.check_further(self.access(node, Action::Govern))?;
        self.check_change(node, AdminChange::Recover(excluded))
    }

    /// Returns whether `node` is one of `voters`, has lost the right to be one, and can leave the group to another
    /// voter. It receives the log until its eviction, which may need its vote.
    pub(crate) fn is_outgoing(&self, node: NodeId, voters: &[VoterId]) -> bool {
        !self.may_be_member(node)
            && self.may_enter(node)
            && voters.iter().any(|voter| voter.node == node)
            && voters.iter().any(|voter| self.may_be_member(voter.node))
    }

    /// Returns the permission under which `node` may send Raft traffic, or reports a refusal to the gate.
    pub(crate) fn admit_member(&self, node: NodeId, voters: &[VoterId]) -> Option<Action<'static>> {
        let remaining = voters.iter().filter(|voter| self.may_be_member(voter.node));
        // A minority may lack committed entries, and then cannot elect a leader until an outgoing one has sent them.
        if self.is_outgoing(node, voters) && remaining.count() * 2 <= voters.len() {
            return Some(Action::Enter);
        }
        self.gate.admit_further(self.access(node, Action::Govern)).is_ok().then_some(Action::Govern)
    }

    /// Wraps a member's stream so that it fails once the member's permission for `action` is revoked.
    pub(crate) fn frames_of_member<R: StreamRx>(
        &self,
        from: NodeId,
        action: Action<'static>,
        rx: R,
    ) -> FromMember<R> {
        let gate = self.gate.clone();
        let realm = self.realm.clone();
        FromMember { rx, from, action, gate, realm, permit: Permit::default() }
    }
}

/// A stream of Raft frames that rechecks the sender's permission on every frame.
pub(crate) struct FromMember<R> {
    rx: R,
    from: NodeId,
    action: Action<'static>,
    gate: Arc<dyn Gate>,
    realm: Realm,
    permit: Permit,
}

impl<R: StreamRx> StreamRx for FromMember<R> {
    async fn recv(&mut self) -> Result<Option<Frame>, StreamError> {
        let frame = self.rx.recv().await?;
        let access = Access { peer: self.from, realm: &self.realm, action: self.action };
        let verdict = self.permit.check(&*self.gate, || self.gate.check_further(access));
        verdict.map(|()| frame).map_err(|_| StreamError::Stopped(ResetCode::UNKNOWN))
    }

    fn expect_many(&mut self) {
        self.rx.expect_many();
    }

    fn stop(&mut self, code: ResetCode) {
        self.rx.stop(code);
    }
}

fn request_object(request: &Request) -> Option<Object<'_>> {
    match request {
        Request::Campaign { election, .. } => Some(Object::Election(election.as_str())),
        Request::Acquire { lock, .. } => Some(Object::Lock(lock.as_str())),
        Request::OpenWriter { log, .. }
        | Request::Append { log, .. }
        | Request::AppendFenced { log, .. }
        | Request::Retain { log, .. }
        | Request::Queue { log, .. }
        | Request::DropLog { log } => Some(Object::Log(log.as_str())),
        Request::OpenSession { .. }
        | Request::CloseSession { .. }
        | Request::Resign { .. }
        | Request::Release { .. }
        | Request::Withdraw { .. } => None,
    }
}

fn query_object(query: &Query) -> Option<Object<'_>> {
    match query {
        Query::Log(log)
        | Query::LogEntries { log, .. }
        | Query::LogRange { log, .. }
        | Query::Usage(log)
        | Query::History { log, .. }
        | Query::Pull { log, .. } => Some(Object::Log(log.as_str())),
        _ => None,
    }
}

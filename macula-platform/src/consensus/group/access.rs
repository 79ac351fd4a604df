//! What the gate is asked about a group.
//!
//! | who | wants | the gate is asked for |
//! |---|---|---|
//! | a peer | to know which group there is | [`Action::Enter`] |
//! | a peer | sessions, places, looks and watches | [`Action::Coordinate`], and for the election, lock or log by name |
//! | a peer | to vote, replicate, be a member or have members changed | [`Action::Govern`] |
//! | this node | any of these | the same, before it asks others |
//!
//! Who leads an election or holds a lock is seen by all that may coordinate. What is in a log, and that there is one, by those that may use it.
//! To give something back takes no right. Whoever loses the right to something that it holds loses its session.

use std::collections::BTreeMap;
use std::sync::Arc;

use macula_proto::{Access, Action, Forbidden, Frame, Gate, NodeId, Object, Permit, Realm};
use macula_transport::{ResetCode, StreamError, StreamRx, Transport};
use parking_lot::Mutex;

use crate::consensus::LogStore;
use crate::consensus::group::error::{CoordinationError, Result};
use crate::consensus::group::member::agent::Agent;
use crate::consensus::group::session::feed::Interest;
use crate::consensus::group::session::seen::{Look, Seen, look_at};
use crate::consensus::group::wire::message::Question;
use crate::consensus::objects::{Request, SessionId};
use crate::consensus::raft::{Group, GroupError};

/// By which generation of the gate the leader looked last at what each node holds.
pub(crate) type Heeded = Mutex<BTreeMap<NodeId, u64>>;

/// Of more nodes, it looks again.
const HEEDED_MAX: usize = 10_000;

impl<T: Transport, S: LogStore> Agent<T, S> {
    fn access<'a>(&'a self, peer: NodeId, action: Action<'a>) -> Access<'a> {
        Access { peer, realm: &self.realm, action }
    }

    /// Whether a node may ask that.
    pub(crate) fn check(&self, from: NodeId, question: &Question) -> Result<(), Forbidden> {
        let gate = &*self.env.gate;
        let object = match question {
            // Who the members are is no secret among the nodes of a realm, and they have to find each other.
            Question::Where => return gate.check_further(self.access(from, Action::Enter)),
            Question::Compare(_) => return gate.check_further(self.access(from, Action::Govern)),
            Question::Offer(..) | Question::Withdraw(_) | Question::Manage(_) | Question::Outgrow(_) => {
                return gate.check(self.access(from, Action::Govern));
            }
            Question::KeepAlive(_) => None,
            Question::Request(request) => request_object(request),
            Question::Look(look) => look_object(look),
            Question::HandOn(handed) => {
                if handed.asker.is_some() {
                    // Whoever speaks for others has to be a voter, and that is looked at later.
                    gate.check_further(self.access(from, Action::Govern))?;
                }
                return self.check(handed.asker.unwrap_or(from), &handed.question);
            }
        };
        gate.check(self.access(from, Action::Coordinate))?;
        object.map_or(Ok(()), |object| gate.check_object(from, &self.realm, object))
    }

    /// Whether a node may know anything of the group.
    pub(crate) fn may_enter(&self, node: NodeId) -> bool {
        self.env.gate.check_further(self.access(node, Action::Enter)).is_ok()
    }

    /// Whether a node may still have what its session holds. If not, the session is kept alive no longer: then nobody else is granted anything
    /// before its lease is over.
    pub(crate) fn may_hold(
        &self,
        node: NodeId,
        group: &Group<S>,
        session: SessionId,
    ) -> Result<(), Forbidden> {
        let gate = &self.env.gate;
        let generation = self.env.gate.generation();
        // What it was granted since then was asked about at that time.
        if self.heeded.lock().get(&node) == Some(&generation) {
            return Ok(());
        }
        let (elections, locks) = group.look(|objects| objects.places(session));
        let elections = elections.iter().map(|election| Object::Election(election.as_str()));
        for object in elections.chain(locks.iter().map(|lock| Object::Lock(lock.as_str()))) {
            gate.check_object(node, &self.realm, object)?;
        }
        let mut heeded = self.heeded.lock();
        if heeded.len() >= HEEDED_MAX {
            heeded.clear();
        }
        heeded.insert(node, generation);
        Ok(())
    }

    /// Whether this node may use an object, or the group where none is named: asked here, so that nobody waits for the group's no.
    pub(crate) fn may_use(&self, object: Option<Object<'_>>) -> Result<()> {
        let gate = &*self.env.gate;
        let me = self.me();
        let asked = gate.check_further(self.access(me, Action::Coordinate));
        let asked = asked.and_then(|()| object.map_or(Ok(()), |it| gate.check_object(me, &self.realm, it)));
        asked.map_err(|forbidden| CoordinationError::Forbidden(forbidden.to_string()))
    }

    /// The same for having a vote. The others would log each offer of a node that may not.
    pub(crate) fn may_offer(&self) -> Result<()> {
        let asked = self.env.gate.check(self.access(self.me(), Action::Govern));
        asked.map_err(|forbidden| CoordinationError::Forbidden(forbidden.to_string()))
    }

    /// The same for a request.
    pub(crate) fn may_request(&self, request: &Request) -> Result<()> {
        self.may_use(request_object(request))
    }

    /// The same for a look.
    pub(crate) fn may_look(&self, look: &Look) -> Result<()> {
        self.may_use(look_object(look))
    }

    /// What is to be seen, as a node may see it.
    pub(crate) fn look_for(&self, from: NodeId, group: &Group<S>, look: Look) -> Result<Seen, GroupError> {
        let mut seen = look_at(group, &look)?;
        if !matches!(look, Look::Logs(_)) {
            return Ok(seen);
        }
        // An empty page would say that there are no more.
        while let Some(last) = seen.logs.last().map(|log| log.log.clone()) {
            let is_shown =
                |log: &str| self.env.gate.check_object(from, &self.realm, Object::Log(log)).is_ok();
            seen.logs.retain(|log| is_shown(log.log.as_str()));
            if !seen.logs.is_empty() {
                break;
            }
            seen = look_at(group, &Look::Logs(Some(last)))?;
        }
        Ok(seen)
    }

    /// What a node is told of what it would watch.
    pub(crate) fn allowed(&self, from: NodeId, mut interest: Interest) -> Interest {
        let gate = &self.env.gate;
        if gate.admit_further(self.access(from, Action::Coordinate)).is_err() {
            return Interest::default();
        }
        interest.logs.retain(|log| {
            let asked = gate.check_object(from, &self.realm, Object::Log(log.as_str()));
            asked.inspect_err(|forbidden| gate.refused(forbidden)).is_ok()
        });
        interest
    }

    /// Whether a node may be a member.
    pub(crate) fn may_be_member(&self, node: NodeId) -> bool {
        self.env.gate.check_further(self.access(node, Action::Govern)).is_ok()
    }

    /// The same of one that speaks as a member.
    pub(crate) fn may_govern(&self, node: NodeId) -> bool {
        self.env.gate.admit_further(self.access(node, Action::Govern)).is_ok()
    }

    /// What a member sends, as long as it may be one.
    pub(crate) fn frames_of_member<R: StreamRx>(&self, from: NodeId, rx: R) -> FromMember<R> {
        let gate = self.env.gate.clone();
        let realm = self.realm.clone();
        FromMember { rx, from, gate, realm, permit: Permit::default() }
    }
}

/// The frames of a member, until it may not be one any more.
pub(crate) struct FromMember<R> {
    rx: R,
    from: NodeId,
    gate: Arc<dyn Gate>,
    realm: Realm,
    permit: Permit,
}

impl<R: StreamRx> StreamRx for FromMember<R> {
    async fn recv(&mut self) -> Result<Option<Frame>, StreamError> {
        let frame = self.rx.recv().await?;
        let access = Access { peer: self.from, realm: &self.realm, action: Action::Govern };
        let asked = self.permit.check(&*self.gate, || self.gate.check_further(access));
        asked.map(|()| frame).map_err(|_| StreamError::Stopped(ResetCode::UNKNOWN))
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
        | Request::DropLog { log } => Some(Object::Log(log.as_str())),
        Request::OpenSession { .. }
        | Request::CloseSession { .. }
        | Request::Resign { .. }
        | Request::Release { .. }
        | Request::Withdraw { .. } => None,
    }
}

fn look_object(look: &Look) -> Option<Object<'_>> {
    match look {
        Look::Log(log) | Look::LogEntries { log, .. } => Some(Object::Log(log.as_str())),
        _ => None,
    }
}

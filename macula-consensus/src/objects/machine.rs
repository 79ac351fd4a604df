//! The replicated state machine.

use std::collections::{BTreeSet, VecDeque};

use macula_proto::{NodeId, UnixMillis};

use super::answer::{Answer, Answered, Ended, Refusal};
use super::change::{Change, Effects, SessionChange};
use super::command::{Command, Request};
use super::election::{Candidate, Elections};
use super::group_version::GroupVersion;
use super::limits::{Bounded, DISMISSED_MAX, EXPIRE_MAX, Limits, millis};
use super::lock::{Locks, Wait};
use super::log::{Append, Logs};
use super::position::{Epoch, FencingToken, LogIndex, Nonce, SessionId};
use super::session::{Session, Sessions};
use super::step::Step;
use super::window::RequestWindow;

/// The replicated state of one realm: its sessions, elections, locks and logs.
///
/// The state depends only on the commands and their indices. Call [`apply`](Self::apply) with each committed
/// command in order, and use [`encode`](Self::encode) and [`decode`](Self::decode) for snapshots.
///
/// ```
/// use std::time::Duration;
/// use macula_consensus::{
///     Answer, Command, Effects, GrantStatus, LogIndex, Nonce, Objects, Request, RequestId,
/// };
/// use macula_proto::{NodeId, UnixMillis};
///
/// let (mut objects, mut effects) = (Objects::default(), Effects::default());
/// let anna = NodeId::from_bytes([1; 32]);
/// let mut ask = |index, request| {
///     let command = Command::Asked { by: anna, stamp: UnixMillis(0), request };
///     objects.apply(LogIndex(index), command, &mut effects)
/// };
///
/// let open = Request::OpenSession { nonce: Nonce(7), ttl: Duration::from_secs(1) };
/// let Answer::SessionOpened { session, .. } = ask(1, open) else { panic!("refused") };
/// let campaign = Request::Campaign {
///     session,
///     election: "matchmaking".parse()?,
///     request: RequestId(1),
///     value: "anna:4000".into(),
/// };
/// let Answer::Standing(GrantStatus::Granted(token)) = ask(2, campaign) else { panic!("not granted") };
/// assert_eq!(token.to_string(), "0.2", "the token is the log position of the grant");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Objects {
    pub(super) limits: Limits,
    pub(super) version: GroupVersion,
    /// Position of the last command.
    pub(super) last: FencingToken,
    /// Whether new sessions are refused because leases from before a recovery may still be valid.
    pub(super) recovering: bool,
    /// Nodes that operators removed, oldest first.
    pub(super) dismissed: VecDeque<NodeId>,
    pub(super) sessions: Sessions,
    pub(super) elections: Elections,
    pub(super) locks: Locks,
    pub(super) logs: Logs,
}

impl Default for Objects {
    fn default() -> Self {
        Self::with_limits(Limits::ALL)
    }
}

impl Objects {
    /// Creates an empty state with custom limits. For tests, since all voters must use the same limits.
    pub fn with_limits(limits: Limits) -> Self {
        let (version, last, recovering, dismissed) = Default::default();
        let (sessions, elections, locks, logs) = Default::default();
        Self { limits, version, last, recovering, dismissed, sessions, elections, locks, logs }
    }

    /// Applies a command and appends its effects to `out`. A refused command has no effects.
    ///
    /// `at` must be at least 1 and larger than any earlier index in the same epoch.
    pub fn apply(&mut self, at: LogIndex, command: Command, out: &mut Effects) -> Answer {
        if let Command::RaiseEpoch { epoch } = command {
            return self.raise_epoch(at, epoch, out).unwrap_or_else(Answer::Refused);
        }
        if at <= self.last.index {
            return Refusal::IndexPast { given: at, last: self.last.index }.into();
        }
        self.last.index = at;
        match command {
            Command::Asked { by, stamp, request } => {
                return self.apply_request(by, stamp, request, out).unwrap_or_else(Answer::Refused);
            }
            Command::Expire { sessions } => {
                return self.expire(&sessions, out).unwrap_or_else(Answer::Refused);
            }
            Command::Trim { stamp } => {
                self.logs.see(stamp, self.version);
                let (_, _, logs, mut step) = self.parts(NO_NODE, out);
                logs.trim(&mut step);
            }
            Command::Resume { epoch } => self.recovering &= epoch != self.last.epoch,
            Command::Outgrow { epoch } => {
                self.last.epoch = self.last.epoch.max(Epoch(epoch.0.saturating_add(1)));
            }
            Command::RaiseVersion { version } => self.raise_version(version),
            Command::Dismiss { node } => {
                self.readmit(&node);
                if self.dismissed.len() >= DISMISSED_MAX {
                    self.dismissed.pop_front();
                }
                self.dismissed.push_back(node);
            }
            Command::Readmit { node } => self.readmit(&node),
            Command::RaiseEpoch { .. } => {}
        }
        Answer::Done
    }

    /// Returns whether there is anything that outlasts the sessions: a log, or an operator's removal of a node.
    pub(crate) fn has_data(&self) -> bool {
        !self.logs.by_name.is_empty() || !self.dismissed.is_empty()
    }

    fn readmit(&mut self, node: &NodeId) {
        self.dismissed.retain(|dismissed| dismissed != node);
    }

    fn apply_request(
        &mut self,
        by: NodeId,
        stamp: UnixMillis,
        request: Request,
        out: &mut Effects,
    ) -> Answered {
        request.check()?;
        self.check_version(&request)?;
        if request.is_for_log() {
            self.logs.see(stamp, self.version);
        }
        let (elections, locks, logs, mut step) = self.parts(by, out);
        let step = &mut step;
        match request {
            Request::Campaign { session, election, request, value } => {
                elections.campaign(step, election, Candidate { session, request, value: value[..].into() })
            }
            Request::Resign { session, election, campaign } => {
                elections.resign(step, session, &election, campaign)
            }
            Request::Acquire { session, lock, request, mode, wait } => {
                locks.acquire(step, lock, Wait { session, request, mode }, wait)
            }
            Request::Release { session, lock, acquired } => {
                locks.release(step, &lock, session, acquired, false)
            }
            Request::Withdraw { session, lock, acquired } => {
                locks.release(step, &lock, session, acquired, true)
            }
            Request::OpenWriter { log, nonce } => logs.open_writer(step, log, nonce),
            Request::Append { log, writer, sequence, entries } => {
                logs.append(step, &log, Append { token: None, writer, sequence, entries })
            }
            Request::AppendFenced { token, log, writer, sequence, entries } => {
                logs.append(step, &log, Append { token: Some(token), writer, sequence, entries })
            }
            Request::Retain { log, retention } => logs.retain(step, &log, retention),
            Request::DropLog { log } => Ok(logs.drop_log(step, &log)),
            Request::Queue { log, operation } => logs.operate(step, stamp, &log, operation),
            Request::OpenSession { nonce, ttl } => self.open_session(by, nonce, millis(ttl), out),
            Request::CloseSession { session } => self.close_session(by, session, out),
        }
    }

    fn parts<'a>(
        &'a mut self,
        by: NodeId,
        out: &'a mut Effects,
    ) -> (&'a mut Elections, &'a mut Locks, &'a mut Logs, Step<'a>) {
        let Self { limits, version, last, sessions, elections, locks, logs, .. } = self;
        (elections, locks, logs, Step { version: *version, token: *last, by, sessions, limits, out })
    }

    fn open_session(&mut self, owner: NodeId, nonce: Nonce, ttl_ms: u64, out: &mut Effects) -> Answered {
        if self.recovering {
            return Err(Refusal::Recovering);
        }
        if let Some((session, ttl)) = self.sessions.opened(owner, nonce) {
            return Ok(Answer::SessionOpened { session, ttl });
        }
        let id = SessionId::new(self.last.epoch, self.last.index);
        let window = RequestWindow::default();
        let (elections, locks) = Default::default();
        let session = Session { owner, nonce, ttl_ms, window, elections, locks };
        let ttl = session.ttl();
        self.sessions.open(id, session, &self.limits)?;
        let change = SessionChange::Opened { ttl };
        out.changes.push(Change::Session { at: self.last.index, session: id, owner, change });
        Ok(Answer::SessionOpened { session: id, ttl })
    }

    fn close_session(&mut self, by: NodeId, session: SessionId, out: &mut Effects) -> Answered {
        match self.sessions.of(session, by) {
            Ok(_) => {
                self.end_sessions(&BTreeSet::from([session]), SessionChange::Closed, out);
                Ok(Answer::Ended(Ended::Held))
            }
            Err(Refusal::SessionUnknown(_)) => Ok(Answer::Ended(Ended::Nothing)),
            Err(refusal) => Err(refusal),
        }
    }

    fn expire(&mut self, sessions: &[SessionId], out: &mut Effects) -> Answered {
        if sessions.len() > EXPIRE_MAX {
            let given = sessions.len() as u64;
            let bound = EXPIRE_MAX as u64;
            return Err(Refusal::TooLarge { of: Bounded::Expired, given, bound });
        }
        self.end_sessions(&sessions.iter().copied().collect(), SessionChange::Expired, out);
        Ok(Answer::Done)
    }

    fn raise_epoch(&mut self, at: LogIndex, epoch: Epoch, out: &mut Effects) -> Answered {
        if epoch <= self.last.epoch {
            return Err(Refusal::EpochPast(self.last.epoch));
        }
        self.last = FencingToken::new(epoch, at);
        self.recovering = true;
        self.logs.recovered(epoch);
        let all = self.sessions.open.keys().copied().collect();
        self.end_sessions(&all, SessionChange::Lost, out);
        Ok(Answer::Done)
    }

    /// Ends sessions and releases their locks and candidacies. These are granted to the next waiters within
    /// the same command.
    fn end_sessions(&mut self, gone: &BTreeSet<SessionId>, change: SessionChange, out: &mut Effects) {
        let (elections, locks, _, mut step) = self.parts(NO_NODE, out);
        elections.end(&mut step, gone);
        locks.end(&mut step, gone);
        let at = step.token.index;
        for id in gone {
            if let Some(Session { owner, .. }) = step.sessions.remove(*id) {
                step.out.changes.push(Change::Session { at, session: *id, owner, change });
            }
        }
    }
}

/// Placeholder requester for the leader's own commands.
const NO_NODE: NodeId = NodeId::from_bytes([0; 32]);

#[cfg(test)]
#[path = "machine_test.rs"]
mod tests;

//! Lock state: holders and a queue of waiters.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::answer::{Answer, Answered, Ended, GrantStatus, Refusal};
use super::change::{Change, LockChange, LockMode};
use super::limits::Bounded;
use super::names::LockName;
use super::position::{FencingToken, RequestId, SessionId};
use super::step::Step;
use super::usage::{SPARE, within};
use super::window::Noted;

/// All locks that are currently held. A free lock has no state.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Locks {
    pub(super) by_name: BTreeMap<LockName, Lock>,
}

/// A lock with one exclusive holder or several shared ones. The queue is strictly FIFO, so a shared request
/// waits behind an exclusive one even if the current holders are shared.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Lock {
    pub(super) holders: Vec<Hold>,
    pub(super) waiting: VecDeque<Wait>,
}

/// A granted lock request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Hold {
    pub(super) wait: Wait,
    pub(super) token: FencingToken,
}

/// A lock request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Wait {
    pub(super) session: SessionId,
    pub(super) request: RequestId,
    pub(super) mode: LockMode,
}

impl Wait {
    const fn key(&self) -> (SessionId, RequestId) {
        (self.session, self.request)
    }
}

impl Lock {
    /// Returns whether a request at the head of the queue could be granted.
    fn admits(&self, mode: LockMode) -> bool {
        // All holders have the same mode, so checking the first is enough.
        self.holders
            .first()
            .is_none_or(|first| (first.wait.mode, mode) == (LockMode::Shared, LockMode::Shared))
    }

    /// Returns whether the holders are compatible and the head of the queue cannot be granted.
    pub(super) fn is_settled(&self) -> bool {
        let shared = self.holders.iter().all(|hold| hold.wait.mode == LockMode::Shared);
        let next = self.waiting.front();
        (shared || self.holders.len() == 1) && next.is_none_or(|next| !self.admits(next.mode))
    }

    fn grant_status(&self, session: SessionId, request: RequestId) -> Option<GrantStatus> {
        let this = |wait: &Wait| wait.key() == (session, request);
        if let Some(hold) = self.holders.iter().find(|hold| this(&hold.wait)) {
            return Some(GrantStatus::Granted(hold.token));
        }
        let ahead = self.waiting.iter().position(this)?;
        Some(GrantStatus::Waiting { ahead: ahead as u64 })
    }

    /// Removes one request. Releasing a held lock does not scan the queue.
    fn take(&mut self, session: SessionId, request: RequestId) -> Option<(Wait, LockChange)> {
        let this = |wait: &Wait| wait.key() == (session, request);
        if let Some(at) = self.holders.iter().position(|hold| this(&hold.wait)) {
            return Some((self.holders.remove(at).wait, LockChange::Released));
        }
        let at = self.waiting.iter().position(this)?;
        Some((self.waiting.remove(at)?, LockChange::Withdrawn))
    }

    /// Removes all requests of the sessions in `gone`.
    fn take_all(&mut self, gone: &BTreeSet<SessionId>) -> Vec<(Wait, LockChange)> {
        let is_gone = |wait: &Wait| gone.contains(&wait.session);
        let held = self.holders.extract_if(.., |hold| is_gone(&hold.wait));
        let mut taken: Vec<_> = held.map(|hold| (hold.wait, LockChange::Released)).collect();
        self.waiting.retain(|wait| {
            if is_gone(wait) {
                taken.push((*wait, LockChange::Withdrawn));
            }
            !is_gone(wait)
        });
        taken
    }
}

impl Locks {
    pub(super) fn acquire(
        &mut self,
        step: &mut Step<'_>,
        name: LockName,
        wanted: Wait,
        may_wait: bool,
    ) -> Answered {
        let mine = step.sessions.of(wanted.session, step.by)?;
        let noted = mine.window.note(wanted.request);
        let known = mine.locks.contains(&(name.clone(), wanted.request));
        let lock = self.by_name.get(&name).filter(|_| known);
        let existing = lock.and_then(|lock| lock.grant_status(wanted.session, wanted.request));
        match (existing, noted) {
            (Some(grant_status), _) => Ok(Answer::Standing(grant_status)),
            (None, Noted::New) => self.enter(step, name, wanted, may_wait),
            (None, Noted::Again) => Err(Refusal::RequestOver(wanted.request)),
            (None, Noted::Late) => Err(Refusal::RequestLate(wanted.request)),
        }
    }

    fn enter(&mut self, step: &mut Step<'_>, name: LockName, wanted: Wait, may_wait: bool) -> Answered {
        let lock = self.by_name.get(&name);
        let free = lock.is_none_or(|lock| lock.waiting.is_empty() && lock.admits(wanted.mode));
        if !free && !may_wait {
            return Ok(Answer::Standing(GrantStatus::Busy));
        }
        let existing = lock.map_or(0, |lock| lock.holders.len() + lock.waiting.len());
        within(Bounded::Waiters, existing + 1, step.limits.waiters)?;
        step.sessions.usage.take_slot(step.by, 0, step.limits)?;
        let name = self.by_name.get_key_value(&name).map_or(name, |(known, _)| known.clone());
        step.sessions.of(wanted.session, step.by)?.locks.insert((name.clone(), wanted.request));
        let lock = self.by_name.entry(name.clone()).or_default();
        if free {
            grant(step, &name, lock, wanted);
            return Ok(Answer::Standing(GrantStatus::Granted(step.token)));
        }
        lock.waiting.push_back(wanted);
        Ok(Answer::Standing(GrantStatus::Waiting { ahead: lock.waiting.len() as u64 - 1 }))
    }

    /// Ends a request. With `waiting_only`, leaves a granted one in place.
    pub(super) fn release(
        &mut self,
        step: &mut Step<'_>,
        name: &LockName,
        session: SessionId,
        request: RequestId,
        waiting_only: bool,
    ) -> Answered {
        let mine = step.sessions.of(session, step.by)?;
        // Mark the id as seen, so that a delayed acquire with it cannot take the lock.
        mine.window.note(request);
        let Some(lock) = self.by_name.get_mut(name) else { return Ok(Answer::Ended(Ended::Nothing)) };
        if waiting_only && let Some(GrantStatus::Granted(token)) = lock.grant_status(session, request) {
            return Ok(Answer::Standing(GrantStatus::Granted(token)));
        }
        let Some(over) = lock.take(session, request) else { return Ok(Answer::Ended(Ended::Nothing)) };
        mine.locks.remove(&(name.clone(), request));
        let ended = if over.1 == LockChange::Released { Ended::Held } else { Ended::Waited };
        self.grant_next(step, name, vec![over]);
        Ok(Answer::Ended(ended))
    }

    /// Removes the sessions in `gone` from all locks.
    pub(super) fn end(&mut self, step: &mut Step<'_>, gone: &BTreeSet<SessionId>) {
        let of_session = |id| step.sessions.open.get(id).map(|session| &session.locks);
        let places = gone.iter().filter_map(of_session).flatten();
        let names: BTreeSet<LockName> = places.map(|(name, _)| name.clone()).collect();
        for name in names {
            let taken = self.by_name.get_mut(&name).map(|lock| lock.take_all(gone));
            self.grant_next(step, &name, taken.unwrap_or_default());
        }
    }

    /// Reports the ended requests and grants the lock to the next compatible waiters.
    fn grant_next(&mut self, step: &mut Step<'_>, name: &LockName, over: Vec<(Wait, LockChange)>) {
        for (wait, change) in over {
            step.sessions.free_slot(wait.session, 0);
            emit_change(step, name, wait, change);
        }
        let Some(lock) = self.by_name.get_mut(name) else { return };
        while let Some(next) = lock.waiting.front().copied().filter(|next| lock.admits(next.mode)) {
            lock.waiting.pop_front();
            grant(step, name, lock, next);
        }
        lock.holders.shrink_to(SPARE * lock.holders.len());
        lock.waiting.shrink_to(SPARE * lock.waiting.len());
        if lock.holders.is_empty() {
            self.by_name.remove(name);
        }
    }
}

fn grant(step: &mut Step<'_>, name: &LockName, lock: &mut Lock, wait: Wait) {
    lock.holders.push(Hold { wait, token: step.token });
    emit_change(step, name, wait, LockChange::Granted { mode: wait.mode, token: step.token });
}

fn emit_change(step: &mut Step<'_>, name: &LockName, wait: Wait, change: LockChange) {
    let at = step.token.index;
    let lock = name.clone();
    step.out.changes.push(Change::Lock { at, lock, session: wait.session, request: wait.request, change });
}

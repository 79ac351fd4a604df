//! Locks: who holds them, and who waits in line.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::answer::{Answer, Answered, Ended, Refusal, Standing};
use super::change::{Change, LockChange};
use super::command::LockMode;
use super::limits::Bounded;
use super::machine::Step;
use super::names::LockName;
use super::place::{FencingToken, RequestId, SessionId};
use super::usage::{SPARE, within};
use super::window::Noted;

/// All locks that somebody holds. One that nobody holds takes no memory.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Locks {
    pub(super) by_name: BTreeMap<LockName, Lock>,
}

/// A lock that somebody holds: one holder alone, or several that share it. The line is strictly fair: nobody overtakes,
/// so a shared request behind an exclusive one waits although the holders share.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Lock {
    pub(super) holders: Vec<Hold>,
    pub(super) waiting: VecDeque<Wait>,
}

/// A request for a lock that was granted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Hold {
    pub(super) wait: Wait,
    pub(super) token: FencingToken,
}

/// A request for a lock.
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
    /// Whether a request that nobody is in front of can be granted.
    fn admits(&self, mode: LockMode) -> bool {
        // Who holds it alone is the first, and who holds it with others has others of that kind.
        self.holders
            .first()
            .is_none_or(|first| (first.wait.mode, mode) == (LockMode::Shared, LockMode::Shared))
    }

    /// Whether those who hold it may do so together, and nobody waits who need not.
    pub(super) fn is_settled(&self) -> bool {
        let shared = self.holders.iter().all(|hold| hold.wait.mode == LockMode::Shared);
        let next = self.waiting.front();
        (shared || self.holders.len() == 1) && next.is_none_or(|next| !self.admits(next.mode))
    }

    fn standing(&self, session: SessionId, request: RequestId) -> Option<Standing> {
        let this = |wait: &Wait| wait.key() == (session, request);
        if let Some(hold) = self.holders.iter().find(|hold| this(&hold.wait)) {
            return Some(Standing::Granted(hold.token));
        }
        let ahead = self.waiting.iter().position(this)?;
        Some(Standing::Waiting { ahead: ahead as u64 })
    }

    /// Takes one request out. Of one that was granted, the line is not looked through.
    fn take(&mut self, session: SessionId, request: RequestId) -> Option<(Wait, LockChange)> {
        let this = |wait: &Wait| wait.key() == (session, request);
        if let Some(at) = self.holders.iter().position(|hold| this(&hold.wait)) {
            return Some((self.holders.remove(at).wait, LockChange::Released));
        }
        let at = self.waiting.iter().position(this)?;
        Some((self.waiting.remove(at)?, LockChange::Withdrawn))
    }

    /// Takes out the requests of all sessions in `gone`.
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
        let there = lock.and_then(|lock| lock.standing(wanted.session, wanted.request));
        match (there, noted) {
            (Some(standing), _) => Ok(Answer::Standing(standing)),
            (None, Noted::New) => self.enter(step, name, wanted, may_wait),
            (None, Noted::Again) => Err(Refusal::RequestOver(wanted.request)),
            (None, Noted::Late) => Err(Refusal::RequestLate(wanted.request)),
        }
    }

    fn enter(&mut self, step: &mut Step<'_>, name: LockName, wanted: Wait, may_wait: bool) -> Answered {
        let lock = self.by_name.get(&name);
        let free = lock.is_none_or(|lock| lock.waiting.is_empty() && lock.admits(wanted.mode));
        if !free && !may_wait {
            return Ok(Answer::Standing(Standing::Busy));
        }
        let there = lock.map_or(0, |lock| lock.holders.len() + lock.waiting.len());
        within(Bounded::Waiters, there + 1, step.limits.waiters)?;
        step.sessions.usage.take_place(step.by, 0, step.limits)?;
        let name = self.by_name.get_key_value(&name).map_or(name, |(known, _)| known.clone());
        step.sessions.of(wanted.session, step.by)?.locks.insert((name.clone(), wanted.request));
        let lock = self.by_name.entry(name.clone()).or_default();
        if free {
            grant(step, &name, lock, wanted);
            return Ok(Answer::Standing(Standing::Granted(step.token)));
        }
        lock.waiting.push_back(wanted);
        Ok(Answer::Standing(Standing::Waiting { ahead: lock.waiting.len() as u64 - 1 }))
    }

    /// Ends a request, or only one that waits.
    pub(super) fn release(
        &mut self,
        step: &mut Step<'_>,
        name: &LockName,
        (session, request): (SessionId, RequestId),
        waiting_only: bool,
    ) -> Answered {
        let mine = step.sessions.of(session, step.by)?;
        // An acquisition with this number that is still under way must not begin anew what ends here.
        mine.window.note(request);
        let Some(lock) = self.by_name.get_mut(name) else { return Ok(Answer::Ended(Ended::Nothing)) };
        if waiting_only && let Some(Standing::Granted(token)) = lock.standing(session, request) {
            return Ok(Answer::Standing(Standing::Granted(token)));
        }
        let Some(over) = lock.take(session, request) else { return Ok(Answer::Ended(Ended::Nothing)) };
        mine.locks.remove(&(name.clone(), request));
        let ended = if over.1 == LockChange::Released { Ended::Held } else { Ended::Waited };
        self.go_on(step, name, vec![over]);
        Ok(Answer::Ended(ended))
    }

    /// Takes all sessions in `gone` out of all locks that they hold or wait for.
    pub(super) fn end(&mut self, step: &mut Step<'_>, gone: &BTreeSet<SessionId>) {
        let of_session = |id| step.sessions.open.get(id).map(|session| &session.locks);
        let places = gone.iter().filter_map(of_session).flatten();
        let names: BTreeSet<LockName> = places.map(|(name, _)| name.clone()).collect();
        for name in names {
            let taken = self.by_name.get_mut(&name).map(|lock| lock.take_all(gone));
            self.go_on(step, &name, taken.unwrap_or_default());
        }
    }

    /// These requests are over: whoever is next is granted the lock, as far as there is room.
    fn go_on(&mut self, step: &mut Step<'_>, name: &LockName, over: Vec<(Wait, LockChange)>) {
        for (wait, change) in over {
            step.sessions.free_place(wait.session, 0);
            tell(step, name, wait, change);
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
    tell(step, name, wait, LockChange::Granted { mode: wait.mode, token: step.token });
}

fn tell(step: &mut Step<'_>, name: &LockName, wait: Wait, change: LockChange) {
    let at = step.token.index;
    let lock = name.clone();
    step.out.changes.push(Change::Lock { at, lock, session: wait.session, request: wait.request, change });
}

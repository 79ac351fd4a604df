//! Election state: a leader and a queue of candidates.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::answer::{Answer, Answered, Ended, GrantStatus, Refusal};
use super::change::{Change, Leader};
use super::limits::Bounded;
use super::names::ElectionName;
use super::position::{FencingToken, RequestId, SessionId};
use super::session::Sessions;
use super::step::Step;
use super::usage::{SPARE, within};
use super::window::Noted;

/// All elections with at least one candidate. An empty election needs no state, because tokens are log
/// positions, which increase without a per-election counter.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Elections {
    pub(super) by_name: BTreeMap<ElectionName, Box<Election>>,
}

/// An election with a leader.
///
/// ```text
/// empty ── campaign ──▶ led ── campaign ──▶ the candidate is queued
///                        └── the leader resigns or its session ends
///                               ├── queue not empty ──▶ the first candidate leads
///                               └── queue empty ──────▶ empty
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Election {
    pub(super) token: FencingToken,
    pub(super) leader: Candidate,
    /// The queue, next candidate first. Usually empty, so a `Vec` saves memory over a `VecDeque`.
    pub(super) waiting: Vec<Candidate>,
}

/// A participant in an election.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Candidate {
    pub(super) session: SessionId,
    /// Id of the latest campaign request.
    pub(super) request: RequestId,
    pub(super) value: Box<[u8]>,
}

impl Election {
    /// Returns the leader followed by the queue.
    pub(super) fn candidates(&self) -> impl Iterator<Item = &Candidate> {
        std::iter::once(&self.leader).chain(&self.waiting)
    }

    fn candidate_mut(&mut self, session: SessionId) -> Option<&mut Candidate> {
        let mut all = std::iter::once(&mut self.leader).chain(&mut self.waiting);
        all.find(|candidate| candidate.session == session)
    }

    fn grant_status(&self, session: SessionId) -> GrantStatus {
        match self.candidates().take_while(|candidate| candidate.session != session).count() {
            0 => GrantStatus::Granted(self.token),
            before => GrantStatus::Waiting { ahead: before as u64 - 1 },
        }
    }

    pub(super) fn leader(&self, sessions: &Sessions) -> Option<Leader> {
        let Candidate { session, value, .. } = &self.leader;
        let owner = sessions.owner(*session)?;
        Some(Leader { session: *session, owner, value: Bytes::copy_from_slice(value), token: self.token })
    }
}

impl Elections {
    pub(super) fn campaign(
        &mut self,
        step: &mut Step<'_>,
        name: ElectionName,
        candidate: Candidate,
    ) -> Answered {
        let mine = step.sessions.of(candidate.session, step.by)?;
        let noted = mine.window.note(candidate.request);
        let is_candidate = mine.elections.contains(&name);
        match (noted, self.by_name.get_mut(&name).filter(|_| is_candidate)) {
            (Noted::New, None) => self.enter(step, name, candidate),
            (Noted::New, Some(election)) => change_value(step, name, election, candidate),
            (Noted::Again | Noted::Late, Some(election)) => {
                Ok(Answer::Standing(election.grant_status(candidate.session)))
            }
            (Noted::Again, None) => Err(Refusal::RequestOver(candidate.request)),
            (Noted::Late, None) => Err(Refusal::RequestLate(candidate.request)),
        }
    }

    fn enter(&mut self, step: &mut Step<'_>, name: ElectionName, candidate: Candidate) -> Answered {
        let there = self.by_name.get(&name).map_or(0, |election| 1 + election.waiting.len());
        within(Bounded::Candidates, there + 1, step.limits.candidates)?;
        step.sessions.usage.take_slot(step.by, candidate.value.len(), step.limits)?;
        // Reuse the existing name's allocation.
        let name = self.by_name.get_key_value(&name).map_or(name, |(known, _)| known.clone());
        let session = candidate.session;
        step.sessions.of(session, step.by)?.elections.insert(name.clone());
        if let Some(election) = self.by_name.get_mut(&name) {
            election.waiting.push(candidate);
            return Ok(Answer::Standing(GrantStatus::Waiting { ahead: election.waiting.len() as u64 - 1 }));
        }
        let election = Election { token: step.token, leader: candidate, waiting: Vec::new() };
        emit_change(step, &name, Some(&election));
        self.by_name.insert(name, Box::new(election));
        Ok(Answer::Standing(GrantStatus::Granted(step.token)))
    }

    pub(super) fn resign(
        &mut self,
        step: &mut Step<'_>,
        session: SessionId,
        name: &ElectionName,
        campaign: RequestId,
    ) -> Answered {
        let mine = step.sessions.of(session, step.by)?;
        // Mark the id as seen, so that a delayed campaign with it cannot restart the candidacy.
        mine.window.note(campaign);
        let election = self.by_name.get_mut(name).filter(|_| mine.elections.contains(name));
        let Some(election) = election else { return Ok(Answer::Ended(Ended::Nothing)) };
        let led = election.leader.session == session;
        if election.candidate_mut(session).is_none_or(|candidate| candidate.request > campaign) {
            return Ok(Answer::Ended(Ended::Nothing));
        }
        mine.elections.remove(name);
        if led {
            self.promote_next(step, name);
            return Ok(Answer::Ended(Ended::Held));
        }
        remove_waiters(step, election, |candidate| candidate == session);
        Ok(Answer::Ended(Ended::Waited))
    }

    /// Removes the sessions in `gone` from all elections.
    pub(super) fn end(&mut self, step: &mut Step<'_>, gone: &BTreeSet<SessionId>) {
        let of_session = |id| step.sessions.open.get(id).map(|session| &session.elections);
        let names: BTreeSet<ElectionName> = gone.iter().filter_map(of_session).flatten().cloned().collect();
        for name in names {
            let Some(election) = self.by_name.get_mut(&name) else { continue };
            remove_waiters(step, election, |session| gone.contains(&session));
            if gone.contains(&election.leader.session) {
                self.promote_next(step, &name);
            }
        }
    }

    /// Replaces the leader with the first queued candidate.
    fn promote_next(&mut self, step: &mut Step<'_>, name: &ElectionName) {
        let Some(election) = self.by_name.get_mut(name) else { return };
        step.sessions.free_slot(election.leader.session, election.leader.value.len());
        if election.waiting.is_empty() {
            self.by_name.remove(name);
            return emit_change(step, name, None);
        }
        (election.leader, election.token) = (election.waiting.remove(0), step.token);
        election.waiting.shrink_to(SPARE * election.waiting.len());
        emit_change(step, name, Some(election));
    }
}

fn remove_waiters(step: &mut Step<'_>, election: &mut Election, gone: impl Fn(SessionId) -> bool) {
    election.waiting.retain(|candidate| {
        let stays = !gone(candidate.session);
        if !stays {
            step.sessions.free_slot(candidate.session, candidate.value.len());
        }
        stays
    });
    election.waiting.shrink_to(SPARE * election.waiting.len());
}

fn change_value(
    step: &mut Step<'_>,
    name: ElectionName,
    election: &mut Election,
    wanted: Candidate,
) -> Answered {
    let session = wanted.session;
    let grant_status = Answer::Standing(election.grant_status(session));
    let leads = election.leader.session == session;
    let Some(candidate) = election.candidate_mut(session) else { return Ok(grant_status) };
    step.sessions.usage.change_value(step.by, candidate.value.len(), wanted.value.len(), step.limits)?;
    let changed = candidate.value != wanted.value;
    candidate.value = wanted.value;
    candidate.request = candidate.request.max(wanted.request);
    if leads && changed {
        emit_change(step, &name, Some(election));
    }
    Ok(grant_status)
}

fn emit_change(step: &mut Step<'_>, name: &ElectionName, election: Option<&Election>) {
    let leader = election.and_then(|election| election.leader(step.sessions));
    step.out.changes.push(Change::Election { at: step.token.index, election: name.clone(), leader });
}

//! Elections: who leads, and who waits to.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::answer::{Answer, Answered, Ended, Refusal, Standing};
use super::change::{Change, Leader};
use super::limits::Bounded;
use super::machine::Step;
use super::names::ElectionName;
use super::place::{FencingToken, RequestId, SessionId};
use super::session::Sessions;
use super::usage::{SPARE, within};
use super::window::Noted;

/// All elections that somebody is in. One that nobody is in takes no memory: tokens are places in the log, and so
/// grow without it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Elections {
    pub(super) by_name: BTreeMap<ElectionName, Box<Election>>,
}

/// An election that somebody leads.
///
/// ```text
///            campaign              the leader resigns, or its session ends
///  nobody ─────────────▶ led ──────────────────────────────────────────────┐
///    ▲                    ▲ └── campaign: one more waits                   │
///    │                    │                                                ▼
///    │                    └───── the first in line is granted ◀── does somebody wait?
///    └──────────────────────────────────────────────────────────── no ─────┘
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Election {
    pub(super) token: FencingToken,
    pub(super) leader: Candidate,
    /// The next one in front. Most elections have nobody there, and a `VecDeque` would take more memory of each.
    pub(super) waiting: Vec<Candidate>,
}

/// Who campaigns.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Candidate {
    pub(super) session: SessionId,
    /// The last campaign.
    pub(super) request: RequestId,
    pub(super) value: Box<[u8]>,
}

impl Election {
    /// The leader, and behind it who waits.
    pub(super) fn candidates(&self) -> impl Iterator<Item = &Candidate> {
        std::iter::once(&self.leader).chain(&self.waiting)
    }

    fn candidate_mut(&mut self, session: SessionId) -> Option<&mut Candidate> {
        let mut all = std::iter::once(&mut self.leader).chain(&mut self.waiting);
        all.find(|candidate| candidate.session == session)
    }

    fn standing(&self, session: SessionId) -> Standing {
        match self.candidates().take_while(|candidate| candidate.session != session).count() {
            0 => Standing::Granted(self.token),
            before => Standing::Waiting { ahead: before as u64 - 1 },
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
                Ok(Answer::Standing(election.standing(candidate.session)))
            }
            (Noted::Again, None) => Err(Refusal::RequestOver(candidate.request)),
            (Noted::Late, None) => Err(Refusal::RequestLate(candidate.request)),
        }
    }

    fn enter(&mut self, step: &mut Step<'_>, name: ElectionName, candidate: Candidate) -> Answered {
        let there = self.by_name.get(&name).map_or(0, |election| 1 + election.waiting.len());
        within(Bounded::Candidates, there + 1, step.limits.candidates)?;
        step.sessions.usage.take_place(step.by, candidate.value.len(), step.limits)?;
        // All who know the name share its memory.
        let name = self.by_name.get_key_value(&name).map_or(name, |(known, _)| known.clone());
        let session = candidate.session;
        step.sessions.of(session, step.by)?.elections.insert(name.clone());
        if let Some(election) = self.by_name.get_mut(&name) {
            election.waiting.push(candidate);
            return Ok(Answer::Standing(Standing::Waiting { ahead: election.waiting.len() as u64 - 1 }));
        }
        let election = Election { token: step.token, leader: candidate, waiting: Vec::new() };
        tell(step, &name, Some(&election));
        self.by_name.insert(name, Box::new(election));
        Ok(Answer::Standing(Standing::Granted(step.token)))
    }

    pub(super) fn resign(
        &mut self,
        step: &mut Step<'_>,
        session: SessionId,
        name: &ElectionName,
        campaign: RequestId,
    ) -> Answered {
        let mine = step.sessions.of(session, step.by)?;
        // A campaign with this number that is still under way must not begin anew what ends here.
        mine.window.note(campaign);
        let election = self.by_name.get_mut(name).filter(|_| mine.elections.contains(name));
        let Some(election) = election else { return Ok(Answer::Ended(Ended::Nothing)) };
        let led = election.leader.session == session;
        if election.candidate_mut(session).is_none_or(|candidate| candidate.request > campaign) {
            return Ok(Answer::Ended(Ended::Nothing));
        }
        mine.elections.remove(name);
        if led {
            self.succeed(step, name);
            return Ok(Answer::Ended(Ended::Held));
        }
        leave_line(step, election, |candidate| candidate == session);
        Ok(Answer::Ended(Ended::Waited))
    }

    /// Takes all sessions in `gone` out of all elections that they are in.
    pub(super) fn end(&mut self, step: &mut Step<'_>, gone: &BTreeSet<SessionId>) {
        let of_session = |id| step.sessions.open.get(id).map(|session| &session.elections);
        let names: BTreeSet<ElectionName> = gone.iter().filter_map(of_session).flatten().cloned().collect();
        for name in names {
            let Some(election) = self.by_name.get_mut(&name) else { continue };
            leave_line(step, election, |session| gone.contains(&session));
            if gone.contains(&election.leader.session) {
                self.succeed(step, &name);
            }
        }
    }

    /// The leader goes: the next in line leads, without a look at the others.
    fn succeed(&mut self, step: &mut Step<'_>, name: &ElectionName) {
        let Some(election) = self.by_name.get_mut(name) else { return };
        step.sessions.free_place(election.leader.session, election.leader.value.len());
        if election.waiting.is_empty() {
            self.by_name.remove(name);
            return tell(step, name, None);
        }
        (election.leader, election.token) = (election.waiting.remove(0), step.token);
        election.waiting.shrink_to(SPARE * election.waiting.len());
        tell(step, name, Some(election));
    }
}

fn leave_line(step: &mut Step<'_>, election: &mut Election, gone: impl Fn(SessionId) -> bool) {
    election.waiting.retain(|candidate| {
        let stays = !gone(candidate.session);
        if !stays {
            step.sessions.free_place(candidate.session, candidate.value.len());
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
    let standing = Answer::Standing(election.standing(session));
    let leads = election.leader.session == session;
    let Some(candidate) = election.candidate_mut(session) else { return Ok(standing) };
    let bytes = (candidate.value.len(), wanted.value.len());
    step.sessions.usage.change_value(step.by, bytes, step.limits)?;
    let changed = candidate.value != wanted.value;
    candidate.value = wanted.value;
    candidate.request = candidate.request.max(wanted.request);
    if leads && changed {
        tell(step, &name, Some(election));
    }
    Ok(standing)
}

fn tell(step: &mut Step<'_>, name: &ElectionName, election: Option<&Election>) {
    let leader = election.and_then(|election| election.leader(step.sessions));
    step.out.changes.push(Change::Election { at: step.token.index, election: name.clone(), leader });
}

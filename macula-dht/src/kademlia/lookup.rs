//! The iterative lookup (Maymounkov & Mazières 2002, §2.3), with disjoint paths on request (S/Kademlia, §4.4).
//!
//! ```text
//!              poll: ask it             answered
//!   ┌───────┐ ──────────────► ┌───────┐ ────────► ┌──────────┐
//!   │ Fresh │                 │ Asked │           │ Answered │
//!   └───────┘ ◄────────────── └───┬───┘ ◄──┐      └──────────┘
//!              next page wanted   │ slow   │           ▲
//!                             ┌───▼───┐    │ answered  │
//!                             │ Slow  ├────┴───────────┘
//!                             └───┬───┘  failed   ┌────────┐
//!                                 └──────────────►│ Failed │
//!                                                 └────────┘
//! ```
//!
//! Contacts that only nodes with failed referrals refer to are asked last: see [`Credit`].
//!
//! A slow peer can still answer, but does not delay the lookup: it does not count as a request under way, and the next
//! closest contact is asked as well. If there are too few others, the lookup waits for it a while longer, at most a
//! second; not at all if its last request failed, too.

mod path;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Contact, Distance, Key, NodeId, Timestamp};

use super::config::SubnetLimits;
use super::message::Find;
use super::record::SignedRecord;
use path::{AskedSubnets, Path, State, fingerprint};

/// What a lookup searches for, and its limits.
#[derive(Clone, Copy, Debug)]
pub(super) struct Goal {
    /// The key.
    pub(super) target: Key,
    /// The number of closest nodes that must answer.
    pub(super) want: usize,
    /// Whether to collect records.
    pub(super) records: bool,
    /// If given, register a watch for this long.
    pub(super) watch: Option<Duration>,
    /// End once this many holders gave the same complete answer; `None`: ask all of the closest nodes.
    pub(super) agree: Option<usize>,
    /// The number of paths without a common node. More make it harder for hostile nodes to capture the lookup; 1 is
    /// usual.
    pub(super) paths: usize,
    /// Limits on contacts of one subnet.
    pub(super) subnets: SubnetLimits,
    /// The number of requests under way on each path at first.
    pub(super) alpha: usize,
    /// The number that it grows to.
    pub(super) alpha_max: usize,
    /// Most requests. Each path has its share of them, so that none can use up the others'.
    pub(super) requests_max: usize,
    /// Longest chain of referrals.
    pub(super) hops_max: u32,
    /// When it ends with what it has found.
    pub(super) deadline: Timestamp,
}

/// An answer whose records were checked.
#[derive(Clone, Debug, Default)]
pub(super) struct Answer {
    /// The contacts that the peer refers to.
    pub(super) contacts: Vec<Contact>,
    /// Records whose signatures were checked.
    pub(super) records: Vec<Arc<SignedRecord>>,
    /// The number of records that the peer has.
    pub(super) estimate: usize,
    /// Whether there are further pages.
    pub(super) more: bool,
    /// Whether the peer pushes changes from now on.
    pub(super) watching: bool,
}

/// A running lookup.
#[derive(Debug)]
pub(super) struct Lookup {
    goal: Goal,
    own: NodeId,
    started: Timestamp,
    paths: Vec<Path>,
    /// Contacts that one path has asked, so that the others must not.
    taken: BTreeSet<NodeId>,
    subnets: AskedSubnets,
    records: BTreeMap<NodeId, Arc<SignedRecord>>,
    estimate: usize,
    requests: usize,
    hedged: usize,
    watching: usize,
    steps: Vec<LookupStep>,
}

/// One request of a lookup, for display.
#[derive(Clone, Debug, PartialEq)]
pub struct LookupStep {
    /// The length of the chain of referrals that led to the node, plus one.
    pub round: u32,
    /// The node asked.
    pub peer: Contact,
    /// How many leading bits its id shares with the target.
    pub shared_bits: u32,
    /// When it was asked, since the lookup's start.
    pub asked: Duration,
    /// How long it took until the outcome; `None` if there was none.
    pub took: Option<Duration>,
    /// The outcome.
    pub outcome: StepOutcome,
}

/// How one query of a lookup ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StepOutcome {
    /// The lookup ended before the answer.
    Unanswered,
    /// The node answered.
    Answered {
        /// The number of contacts in the answer.
        contacts: usize,
        /// The number of records in the answer.
        records: usize,
    },
    /// The node did not answer in time, or could not be reached.
    Failed,
}

/// How a lookup went, request by request.
#[derive(Clone, Debug, PartialEq)]
pub struct LookupTrace {
    /// The key.
    pub key: Key,
    /// How long it took.
    pub took: Duration,
    /// All requests, in the order in which they were sent.
    pub steps: Vec<LookupStep>,
    /// The closest nodes that answered, closest first.
    pub closest: Vec<Contact>,
    /// The number of nodes asked one after the other to reach the closest ones.
    pub hops: u32,
}

/// The result of a lookup.
#[derive(Clone, Debug)]
pub(super) struct Outcome {
    /// The closest nodes that answered, closest first; at most as many as wanted.
    pub(super) closest: Vec<Contact>,
    /// The newest record of each announcer, withdrawals included.
    pub(super) records: BTreeMap<NodeId, Arc<SignedRecord>>,
    /// The estimated number of further live records, if the answers were samples.
    pub(super) unseen: usize,
    /// The number of nodes asked.
    pub(super) asked: usize,
    /// The number of nodes that answered.
    pub(super) answered: usize,
    /// The number of slow nodes.
    pub(super) hedged: usize,
    /// Nodes that have not answered.
    pub(super) silent: Vec<NodeId>,
    /// The number of nodes that push changes from now on.
    pub(super) watching: usize,
    /// How it went.
    pub(super) trace: LookupTrace,
}

impl Lookup {
    /// A lookup by the node `own` with one path from each of `starts`.
    pub(super) fn new(now: Timestamp, own: NodeId, goal: Goal, starts: Vec<Vec<Contact>>) -> Self {
        let mut lookup = Self {
            own,
            started: now,
            paths: starts.iter().map(|_| Path::new(goal.alpha)).collect(),
            taken: BTreeSet::new(),
            subnets: AskedSubnets::new(goal.subnets),
            records: BTreeMap::new(),
            estimate: 0,
            requests: 0,
            hedged: 0,
            watching: 0,
            steps: Vec::new(),
            goal,
        };
        for (at, start) in starts.into_iter().enumerate() {
            start.into_iter().for_each(|contact| lookup.refer(at, contact, 1, None));
        }
        lookup
    }

    /// What it searches for.
    pub(super) fn goal(&self) -> &Goal {
        &self.goal
    }

    /// The newest record of one announcer so far. If another answer has the same envelope, it need not be checked
    /// again.
    pub(super) fn record_of(&self, announcer: &NodeId) -> Option<&Arc<SignedRecord>> {
        self.records.get(announcer)
    }

    /// Appends the requests to send now. Peers that have not answered for `hedge_after` count as slow from now on.
    pub(super) fn poll(&mut self, now: Timestamp, hedge_after: Duration, out: &mut Vec<(Contact, Find)>) {
        let want = self.want_each();
        for at in 0..self.paths.len() {
            self.hedged += self.paths[at].hedge(now, hedge_after);
            while !self.is_spent(&self.paths[at])
                && self.paths[at].under_way() < self.paths[at].alpha
                && let Some(distance) = self.paths[at].next(want, &self.subnets)
            {
                out.push(self.ask(at, distance, now));
            }
        }
    }

    /// Call this if the last request to a peer from [`poll`](Self::poll) had failed: it is asked, but does not delay
    /// the lookup.
    pub(super) fn doubt(&mut self, now: Timestamp, peer: &NodeId) {
        let distance = self.goal.target.distance(&(*peer).into());
        // A lookup for records waits for the only node that there is, since that may have them.
        let until = self.goal.records.then_some(self.goal.deadline);
        self.paths.iter_mut().for_each(|path| path.doubt(now, &distance, until));
    }

    /// When [`poll`](Self::poll) must be called again if no answer arrives.
    pub(super) fn next_hedge(&self, now: Timestamp, hedge_after: Duration) -> Option<Timestamp> {
        let asked = self.paths.iter().flat_map(|path| path.candidates.values());
        let due = asked.filter_map(|candidate| match candidate.state {
            State::Asked(at) => Some(at + hedge_after),
            State::Slow(until) | State::Silent(until) => Some(until),
            State::Fresh | State::Answered | State::Failed => None,
        });
        due.filter(|at| *at > now).min()
    }

    /// A peer answered.
    pub(super) fn answered(&mut self, now: Timestamp, from: &NodeId, answer: Answer) {
        let distance = self.goal.target.distance(&(*from).into());
        let Some(at) = self.path_awaiting(&distance) else { return };
        self.step(
            now,
            from,
            StepOutcome::Answered { contacts: answer.contacts.len(), records: answer.records.len() },
        );
        self.collect(&answer);
        self.watching += usize::from(answer.watching);
        let path = &mut self.paths[at];
        let closest_before = path.candidates.keys().next().copied();
        let candidate = path.candidates.get_mut(&distance).expect("path_awaiting found it");
        let hops = candidate.hops;
        path.credit.answered(&candidate.referrers, candidate.is_slow());
        candidate.take(&answer);
        // Only a sample has fewer records than the estimate. A difference between holders, because one has missed a
        // record, does not count.
        if candidate.state == State::Answered && candidate.live < answer.estimate {
            self.estimate = self.estimate.max(answer.estimate);
        }
        for contact in answer.contacts.into_iter().take(self.goal.want.max(20)) {
            self.refer(at, contact, hops + 1, Some(*from));
        }
        self.paths[at].adapt(closest_before, self.goal.alpha_max);
        self.paths[at].trim(self.goal.want, &self.subnets);
    }

    /// A peer did not answer, or could not be reached.
    pub(super) fn failed(&mut self, now: Timestamp, id: &NodeId) {
        let distance = self.goal.target.distance(&(*id).into());
        let Some(at) = self.path_awaiting(&distance) else { return };
        self.step(now, id, StepOutcome::Failed);
        self.paths[at].fail(&distance, &mut self.subnets);
    }

    /// Whether it has ended.
    pub(super) fn is_done(&self, now: Timestamp) -> bool {
        let want = self.want_each();
        let is_settled = |path: &Path| path.is_settled(now, want, self.is_spent(path), &self.subnets);
        now >= self.goal.deadline || self.holders_agree() || self.paths.iter().all(is_settled)
    }

    /// Returns the result.
    pub(super) fn finish(self, now: Timestamp) -> Outcome {
        let candidates = self.paths.iter().flat_map(|path| path.candidates.values());
        let in_vain = candidates.filter(|it| matches!(it.state, State::Slow(until) if until <= now));
        let silent = in_vain.map(|candidate| candidate.contact.id).collect();
        let mut answered: Vec<(Distance, u32, Contact)> = Vec::new();
        for path in self.paths {
            let candidates = path.candidates.into_iter();
            answered.extend(
                candidates
                    .filter(|(_, candidate)| candidate.state == State::Answered || candidate.pages > 0)
                    .map(|(distance, candidate)| (distance, candidate.hops, candidate.contact)),
            );
        }
        answered.sort_by_key(|(distance, ..)| *distance);
        let hops = answered.first().map_or(0, |(_, hops, _)| *hops);
        let count = answered.len();
        let closest: Vec<Contact> =
            answered.into_iter().take(self.goal.want).map(|(_, _, contact)| contact).collect();
        let live = self.records.values().filter(|record| !record.body().withdrawn).count();
        Outcome {
            closest: closest.clone(),
            unseen: self.estimate.saturating_sub(live),
            records: self.records,
            asked: self.requests,
            answered: count,
            hedged: self.hedged,
            silent,
            watching: self.watching,
            trace: LookupTrace {
                key: self.goal.target,
                took: now - self.started,
                steps: self.steps,
                closest,
                hops,
            },
        }
    }

    /// Adds a candidate, unless the chain of referrals is too long.
    fn refer(&mut self, at: usize, contact: Contact, hops: u32, by: Option<NodeId>) {
        if contact.id == self.own || contact.addrs.is_empty() || hops > self.goal.hops_max {
            return;
        }
        if self.taken.contains(&contact.id) {
            // The path that has asked it needs no further referrers.
            return;
        }
        let distance = self.goal.target.distance(&contact.id.into());
        self.paths[at].refer(distance, contact, hops, by, &self.subnets.limits);
    }

    /// The number of answers that each path needs: twice as many in all as wanted, so that half of the paths may be
    /// lost.
    fn want_each(&self) -> usize {
        (2 * self.goal.want).div_ceil(self.paths.len().max(1)).min(self.goal.want)
    }

    fn is_spent(&self, path: &Path) -> bool {
        path.requests >= self.goal.requests_max / self.paths.len().max(1)
    }

    fn ask(&mut self, at: usize, distance: Distance, now: Timestamp) -> (Contact, Find) {
        let candidate = self.paths[at].ask(&distance, now, &mut self.subnets);
        let contact = candidate.contact.clone();
        let after = candidate.after;
        self.requests += 1;
        self.steps.push(LookupStep {
            round: candidate.hops,
            peer: contact.clone(),
            shared_bits: distance.leading_zeros(),
            asked: now - self.started,
            took: None,
            outcome: StepOutcome::Unanswered,
        });
        if self.paths.len() > 1 && self.taken.insert(contact.id) {
            let others = self.paths.iter_mut().enumerate().filter(|(other, _)| *other != at);
            others.for_each(|(_, path)| {
                path.candidates.remove(&distance);
            });
        }
        let goal = &self.goal;
        (contact, Find { key: goal.target, records: goal.records, watch: goal.watch, after })
    }

    fn path_awaiting(&self, distance: &Distance) -> Option<usize> {
        self.paths.iter().position(|path| path.awaits(distance))
    }

    fn step(&mut self, now: Timestamp, peer: &NodeId, outcome: StepOutcome) {
        let started = self.started;
        let asked = |step: &&mut LookupStep| step.peer.id == *peer && step.took.is_none();
        if let Some(step) = self.steps.iter_mut().rev().find(asked) {
            step.took = Some(now.since(started + step.asked));
            step.outcome = outcome;
        }
    }

    fn collect(&mut self, answer: &Answer) {
        for record in &answer.records {
            let announcer = record.body().announcer.id;
            let is_news = |held: &Arc<SignedRecord>| held.body().sequence < record.body().sequence;
            if self.records.get(&announcer).is_none_or(is_news) {
                self.records.insert(announcer, record.clone());
            }
        }
    }

    /// Whether enough holders have exactly the records that were found.
    fn holders_agree(&self) -> bool {
        let Some(agree) = self.goal.agree else { return false };
        if self.records.is_empty() || self.paths.len() > 1 {
            return false;
        }
        let all = self.records.values().fold(0, |sum, record| sum ^ fingerprint(record));
        let candidates = self.paths.iter().flat_map(|path| path.candidates.values());
        candidates.filter(|candidate| candidate.complete == Some(all)).count() >= agree
    }
}

#[cfg(test)]
#[path = "lookup_test.rs"]
mod tests;

//! Iterative lookup (Maymounkov & Mazières 2002, §2.3), with optional disjoint paths (S/Kademlia, §4.4).
//!
//! ```text
//!              poll: query it              answered
//!   ┌───────┐ ──────────────► ┌──────────┐ ────────► ┌──────────┐
//!   │ Fresh │                 │ InFlight │           │ Answered │
//!   └───────┘ ◄────────────── └───┬──────┘ ◄──┐      └──────────┘
//!              next page wanted   │ slow      │           ▲
//!                             ┌───▼───┐       │ answered  │
//!                             │ Slow  ├───────┴───────────┘
//!                             └───┬───┘  failed      ┌────────┐
//!                                 └─────────────────►│ Failed │
//!                                                    └────────┘
//! ```
//!
//! A contact is queried last if all the nodes that referred it are distrusted. See [`ReferrerReputation`].
//!
//! Requests to slow peers are hedged: the request no longer counts as in flight, so the next closest contact
//! is queried too, but a late response is still accepted. If there are too few other contacts, the lookup
//! waits up to one more second for the slow peer, unless the previous request to that peer failed.

mod path;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Contact, Distance, Key, NodeId, Timestamp};

use super::config::SubnetLimits;
use super::message::Find;
use super::record::SignedRecord;
pub(super) use path::Answer;
use path::{Path, QueriedSubnets, State, fingerprint};

/// The target and limits of a lookup.
#[derive(Clone, Copy, Debug)]
pub(super) struct LookupParams {
    pub(super) target: Key,
    /// Number of closest nodes that must respond.
    pub(super) want: usize,
    /// Whether to collect records.
    pub(super) records: bool,
    /// If set, registers a watch for this duration.
    pub(super) watch: Option<Duration>,
    /// Number of identical, complete responses after which the lookup stops early. If `None`, all of the
    /// closest nodes are queried.
    pub(super) agree: Option<usize>,
    /// Number of disjoint paths, normally 1. More paths make it harder for an attacker to control the result.
    pub(super) paths: usize,
    pub(super) subnets: SubnetLimits,
    /// Initial number of concurrent requests per path.
    pub(super) alpha: usize,
    /// Maximum number of concurrent requests per path.
    pub(super) alpha_max: usize,
    /// Maximum number of requests, divided evenly among the paths so that one path cannot starve the others.
    pub(super) requests_max: usize,
    /// Maximum length of a referral chain.
    pub(super) hops_max: u32,
    /// Time at which the lookup returns its partial result.
    pub(super) deadline: Timestamp,
}

/// A running lookup.
#[derive(Debug)]
pub(super) struct Lookup {
    params: LookupParams,
    own: NodeId,
    started: Timestamp,
    paths: Vec<Path>,
    /// Contacts already queried by one path, which the other paths must skip.
    taken: BTreeSet<NodeId>,
    subnets: QueriedSubnets,
    records: BTreeMap<NodeId, Arc<SignedRecord>>,
    estimate: usize,
    requests: usize,
    hedged: usize,
    watching: usize,
    steps: Vec<LookupStep>,
}

/// One request in a [`LookupTrace`].
#[derive(Clone, Debug, PartialEq)]
pub struct LookupStep {
    /// Number of referrals that led to the node, plus one. This is 1 for a node from the local routing table.
    pub round: u32,
    /// The node that was queried.
    pub peer: Contact,
    /// Number of leading bits that the node's id shares with the target.
    pub shared_bits: u32,
    /// Time of the request, relative to the start of the lookup.
    pub asked: Duration,
    /// Time until the response or failure, or `None` if the lookup ended first.
    pub took: Option<Duration>,
    /// The outcome of the request.
    pub outcome: StepOutcome,
}

/// The outcome of one request in a lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StepOutcome {
    /// The lookup ended before the node responded.
    Unanswered,
    /// The node answered.
    Answered {
        /// The number of contacts in the response.
        contacts: usize,
        /// The number of records in the response.
        records: usize,
    },
    /// The node did not answer in time, or could not be reached.
    Failed,
}

/// A record of the requests made by a lookup.
#[derive(Clone, Debug, PartialEq)]
pub struct LookupTrace {
    /// The key that was looked up.
    pub key: Key,
    /// Total duration of the lookup.
    pub took: Duration,
    /// All requests, in the order in which they were sent.
    pub steps: Vec<LookupStep>,
    /// The closest nodes that answered, closest first.
    pub closest: Vec<Contact>,
    /// Number of sequential requests needed to reach the closest node.
    pub hops: u32,
}

/// The result of a lookup.
#[derive(Clone, Debug)]
pub(super) struct Outcome {
    /// Up to `want` of the closest nodes that responded, closest first.
    pub(super) closest: Vec<Contact>,
    /// The newest record of each announcer, withdrawals included.
    pub(super) records: BTreeMap<NodeId, Arc<SignedRecord>>,
    /// Estimated number of live records missing from `records`. Nonzero only if a response was incomplete.
    pub(super) unseen: usize,
    /// Number of requests sent.
    pub(super) asked: usize,
    /// The number of nodes that answered.
    pub(super) answered: usize,
    /// Number of requests that were hedged.
    pub(super) hedged: usize,
    /// Slow nodes that the lookup stopped waiting for.
    pub(super) silent: Vec<NodeId>,
    /// Number of nodes that registered the watch.
    pub(super) watching: usize,
    pub(super) trace: LookupTrace,
}

impl Lookup {
    /// Starts a lookup from the node `own`, with one path for each element of `starts`.
    pub(super) fn new(now: Timestamp, own: NodeId, params: LookupParams, starts: Vec<Vec<Contact>>) -> Self {
        let mut lookup = Self {
            own,
            started: now,
            paths: starts.iter().map(|_| Path::new(params.alpha)).collect(),
            taken: BTreeSet::new(),
            subnets: QueriedSubnets::new(params.subnets),
            records: BTreeMap::new(),
            estimate: 0,
            requests: 0,
            hedged: 0,
            watching: 0,
            steps: Vec::new(),
            params,
        };
        for (at, start) in starts.into_iter().enumerate() {
            start.into_iter().for_each(|contact| lookup.refer(at, contact, 1, None));
        }
        lookup
    }

    pub(super) fn params(&self) -> &LookupParams {
        &self.params
    }

    /// Returns the newest record seen from `announcer`. Callers use it to avoid verifying the same envelope
    /// twice.
    pub(super) fn record_of(&self, announcer: &NodeId) -> Option<&Arc<SignedRecord>> {
        self.records.get(announcer)
    }

    /// Appends the requests to send now, and marks peers as slow if they have not responded within
    /// `hedge_after`.
    pub(super) fn poll(&mut self, now: Timestamp, hedge_after: Duration, out: &mut Vec<(Contact, Find)>) {
        let want = self.want_each();
        for at in 0..self.paths.len() {
            self.hedged += self.paths[at].hedge(now, hedge_after);
            while !self.is_spent(&self.paths[at])
                && self.paths[at].in_flight() < self.paths[at].alpha
                && let Some(distance) = self.paths[at].next(want, &self.subnets)
            {
                out.push(self.ask(at, distance, now));
            }
        }
    }

    /// Notes that the previous request to `peer`, which [`poll`](Self::poll) has just returned, failed. The
    /// peer is still queried, but does not delay the lookup.
    pub(super) fn mark_unresponsive(&mut self, now: Timestamp, peer: &NodeId) {
        let distance = self.params.target.distance(&(*peer).into());
        // If no other peer responds, a record lookup waits for this one until the deadline, since it may hold
        // the records.
        let until = self.params.records.then_some(self.params.deadline);
        self.paths.iter_mut().for_each(|path| path.mark_unresponsive(now, &distance, until));
    }

    /// Returns when [`poll`](Self::poll) must be called again if no response arrives.
    pub(super) fn next_hedge(&self, now: Timestamp, hedge_after: Duration) -> Option<Timestamp> {
        let asked = self.paths.iter().flat_map(|path| path.candidates.values());
        let due = asked.filter_map(|candidate| match candidate.state {
            State::InFlight(at) => Some(at + hedge_after),
            State::Slow(until) | State::Silent(until) => Some(until),
            State::Fresh | State::Answered | State::Failed => None,
        });
        due.filter(|at| *at > now).min()
    }

    /// Handles a peer's response.
    pub(super) fn answered(&mut self, now: Timestamp, from: &NodeId, answer: Answer) {
        let distance = self.params.target.distance(&(*from).into());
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
        path.reputation.answered(&candidate.referrers, candidate.is_slow());
        candidate.take(&answer);
        // Raise the lookup's estimate of the total number of records only if the peer reports more records
        // than it sent, as it does when it sends a sample.
        if candidate.state == State::Answered && candidate.live < answer.estimate {
            self.estimate = self.estimate.max(answer.estimate);
        }
        for contact in answer.contacts.into_iter().take(self.params.want.max(20)) {
            self.refer(at, contact, hops + 1, Some(*from));
        }
        self.paths[at].adapt(closest_before, self.params.alpha_max);
        self.paths[at].trim(self.params.want, &self.subnets);
    }

    /// Handles a request that timed out or could not be sent.
    pub(super) fn failed(&mut self, now: Timestamp, id: &NodeId) {
        let distance = self.params.target.distance(&(*id).into());
        let Some(at) = self.path_awaiting(&distance) else { return };
        self.step(now, id, StepOutcome::Failed);
        self.paths[at].fail(&distance, &mut self.subnets);
    }

    /// Returns whether the lookup has converged or timed out.
    pub(super) fn is_done(&self, now: Timestamp) -> bool {
        let want = self.want_each();
        let is_settled = |path: &Path| path.is_settled(now, want, self.is_spent(path), &self.subnets);
        now >= self.params.deadline || self.holders_agree() || self.paths.iter().all(is_settled)
    }

    /// Returns whether the previous request to every peer that has yet to respond has failed.
    pub(super) fn awaits_only_unresponsive(&self) -> bool {
        let mut candidates = self.paths.iter().flat_map(|path| path.candidates.values());
        candidates.all(|it| matches!(it.state, State::Silent(_) | State::Answered | State::Failed))
    }

    pub(super) fn finish(self, now: Timestamp) -> Outcome {
        let candidates = self.paths.iter().flat_map(|path| path.candidates.values());
        let timed_out = candidates.filter(|it| matches!(it.state, State::Slow(until) if until <= now));
        let silent = timed_out.map(|candidate| candidate.contact.id).collect();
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
            answered.into_iter().take(self.params.want).map(|(_, _, contact)| contact).collect();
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
                key: self.params.target,
                took: now - self.started,
                steps: self.steps,
                closest,
                hops,
            },
        }
    }

    /// Adds a candidate, unless the chain of referrals is too long.
    fn refer(&mut self, at: usize, contact: Contact, hops: u32, by: Option<NodeId>) {
        if contact.id == self.own || contact.addrs.is_empty() || hops > self.params.hops_max {
            return;
        }
        if self.taken.contains(&contact.id) {
            // A contact that one path has already queried must not be added to any path again.
            return;
        }
        let distance = self.params.target.distance(&contact.id.into());
        self.paths[at].refer(distance, contact, hops, by, &self.subnets.limits);
    }

    /// Returns the number of responses needed per path. With multiple paths, these add up to twice `want`, so
    /// that the lookup succeeds even if half of the paths fail.
    fn want_each(&self) -> usize {
        (2 * self.params.want).div_ceil(self.paths.len().max(1)).min(self.params.want)
    }

    fn is_spent(&self, path: &Path) -> bool {
        path.requests >= self.params.requests_max / self.paths.len().max(1)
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
        let params = &self.params;
        (contact, Find { key: params.target, records: params.records, watch: params.watch, after })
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
            let is_newer = |held: &Arc<SignedRecord>| held.body().sequence < record.body().sequence;
            if self.records.get(&announcer).is_none_or(is_newer) {
                self.records.insert(announcer, record.clone());
            }
        }
    }

    /// Returns whether enough holders returned exactly the set of records found so far.
    fn holders_agree(&self) -> bool {
        let Some(agree) = self.params.agree else { return false };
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

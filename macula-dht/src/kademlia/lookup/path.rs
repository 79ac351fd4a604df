//! Candidate selection for one path of a lookup.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use macula_proto::limits::CONTACT_ADDRS_MAX;
use macula_proto::{Contact, Distance, NodeId, Timestamp};

use super::super::config::SubnetLimits;
use super::super::record::SignedRecord;
use super::super::reputation::ReferrerReputation;
use super::super::subnet::{Subnet, SubnetCounts};

/// Maximum number of pages read from one holder.
const PAGES_MAX: u32 = 16;

/// Maximum extra wait for a slow peer once other peers have responded. In a small mesh, a dead node would
/// otherwise delay every lookup by the full request timeout.
const SLOW_MAX: Duration = Duration::from_secs(1);

/// Maximum extra wait for a slow peer as a multiple of the hedge delay. This shortens the wait on fast
/// networks.
const SLOW_FACTOR: u32 = 10;

/// Maximum number of candidates, as a multiple of the number of nodes wanted.
const CANDIDATES_FACTOR: usize = 8;

/// Maximum number of referrers remembered per candidate.
const REFERRERS_MAX: usize = 20;

/// Number of contacts queried per subnet. Failed queries are not counted, so that an attacker cannot exclude
/// a node by inventing contacts in its subnet.
#[derive(Debug)]
pub(super) struct QueriedSubnets {
    pub(super) limits: SubnetLimits,
    asked: SubnetCounts,
}

impl QueriedSubnets {
    pub(super) fn new(limits: SubnetLimits) -> Self {
        Self { limits, asked: SubnetCounts::default() }
    }

    fn has_room(&self, candidate: &Candidate) -> bool {
        self.asked.has_room(&candidate.subnets, self.limits.lookup_max)
    }
}

#[derive(Debug)]
pub(super) struct Path {
    pub(super) candidates: BTreeMap<Distance, Candidate>,
    pub(super) reputation: ReferrerReputation,
    pub(super) alpha: usize,
    pub(super) requests: usize,
}

#[derive(Debug)]
pub(super) struct Candidate {
    pub(super) contact: Contact,
    pub(super) state: State,
    /// Nodes that referred this candidate. Empty if it came from the local routing table.
    pub(super) referrers: Vec<NodeId>,
    /// Length of the referral chain to this candidate, or 1 if it came from the local routing table.
    pub(super) hops: u32,
    pub(super) after: Option<NodeId>,
    pub(super) pages: u32,
    /// Order-independent hash of the records that the candidate returned, set once the last page has arrived.
    pub(super) complete: Option<u64>,
    fingerprint: u64,
    pub(super) live: usize,
    subnets: Vec<Subnet>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Fresh,
    InFlight(Timestamp),
    /// The peer is slow to respond. If other peers have responded, the lookup waits for it only until the
    /// given time.
    Slow(Timestamp),
    /// The previous request to this peer failed. The lookup waits for it until the given time, but only if no
    /// other peer has responded.
    Silent(Timestamp),
    Answered,
    Failed,
}

impl Path {
    pub(super) fn new(alpha: usize) -> Self {
        Self {
            candidates: BTreeMap::new(),
            reputation: ReferrerReputation::default(),
            alpha: alpha.max(1),
            requests: 0,
        }
    }

    /// Adds a candidate from a referral or from this node's own table.
    pub(super) fn refer(
        &mut self,
        distance: Distance,
        contact: Contact,
        hops: u32,
        by: Option<NodeId>,
        limits: &SubnetLimits,
    ) {
        match self.candidates.get_mut(&distance) {
            Some(known) => {
                known.merge_addrs(&contact, limits);
                known.add_referrer(by);
            }
            None => {
                self.candidates.insert(distance, Candidate::new(contact, hops, by, limits));
            }
        }
    }

    /// Marks a candidate as queried and returns it.
    pub(super) fn ask(
        &mut self,
        distance: &Distance,
        now: Timestamp,
        subnets: &mut QueriedSubnets,
    ) -> &Candidate {
        let candidate = self.candidates.get_mut(distance).expect("next() found it");
        if candidate.pages == 0 {
            subnets.asked.add(&candidate.subnets);
        }
        candidate.state = State::InFlight(now);
        self.requests += 1;
        candidate
    }

    /// Marks a candidate as failed.
    pub(super) fn fail(&mut self, distance: &Distance, subnets: &mut QueriedSubnets) {
        if let Some(candidate) = self.candidates.get_mut(distance) {
            if !candidate.is_slow() {
                self.reputation.silent(&candidate.referrers);
            }
            if candidate.pages == 0 {
                subnets.asked.remove(&candidate.subnets);
            }
            candidate.state = State::Failed;
        }
    }

    pub(super) fn awaits(&self, distance: &Distance) -> bool {
        let state = self.candidates.get(distance).map(|candidate| candidate.state);
        matches!(state, Some(State::InFlight(_) | State::Slow(_) | State::Silent(_)))
    }

    pub(super) fn in_flight(&self) -> usize {
        self.candidates.values().filter(|candidate| matches!(candidate.state, State::InFlight(_))).count()
    }

    /// Returns the `want` closest candidates, skipping those that have failed or are slow, untrusted or over
    /// the subnet limit.
    fn best_candidates<'a>(
        &'a self,
        want: usize,
        subnets: &'a QueriedSubnets,
    ) -> impl Iterator<Item = (&'a Distance, &'a Candidate)> {
        let counts = |(_, candidate): &(&Distance, &Candidate)| match candidate.state {
            State::Failed | State::Slow(_) | State::Silent(_) => false,
            State::InFlight(_) | State::Answered => true,
            State::Fresh => !self.is_untrusted(candidate) && candidate.is_allowed(subnets),
        };
        self.candidates.iter().filter(counts).take(want)
    }

    fn is_untrusted(&self, candidate: &Candidate) -> bool {
        candidate.state == State::Fresh
            && candidate.pages == 0
            && !self.reputation.is_good(&candidate.referrers)
    }

    pub(super) fn next(&self, want: usize, subnets: &QueriedSubnets) -> Option<Distance> {
        let mut count = 0;
        for (distance, candidate) in self.best_candidates(want, subnets) {
            if candidate.state == State::Fresh {
                return Some(*distance);
            }
            count += 1;
        }
        // Fall back to untrusted candidates if there are too few others.
        let is_next = |(_, it): &(&Distance, &Candidate)| self.is_untrusted(it) && it.is_allowed(subnets);
        let mut untrusted = self.candidates.iter().filter(is_next);
        (count < want).then(|| untrusted.next().map(|(distance, _)| *distance)).flatten()
    }

    pub(super) fn hedge(&mut self, now: Timestamp, hedge_after: Duration) -> usize {
        let mut hedged = 0;
        for candidate in self.candidates.values_mut() {
            if matches!(candidate.state, State::InFlight(at) if at + hedge_after <= now) {
                candidate.state = State::Slow(now + SLOW_MAX.min(hedge_after * SLOW_FACTOR));
                self.reputation.silent(&candidate.referrers);
                hedged += 1;
            }
        }
        hedged
    }

    /// Notes that the previous request to a candidate that was just queried failed. If no other peer
    /// responds, the lookup waits for the candidate until `until`, or only briefly if `until` is `None`.
    pub(super) fn mark_unresponsive(
        &mut self,
        now: Timestamp,
        distance: &Distance,
        until: Option<Timestamp>,
    ) {
        if let Some(candidate) = self.candidates.get_mut(distance)
            && matches!(candidate.state, State::InFlight(_))
        {
            candidate.state = State::Silent(until.unwrap_or(now + SLOW_MAX));
            self.reputation.silent(&candidate.referrers);
        }
    }

    /// Doubles the concurrency when a response yields no closer node, since only the closest nodes remain to
    /// be queried.
    pub(super) fn adapt(&mut self, closest_before: Option<Distance>, alpha_max: usize) {
        if self.candidates.keys().next().copied() == closest_before {
            self.alpha = (self.alpha * 2).min(alpha_max.max(self.alpha));
        }
    }

    /// Limits the number of candidates by dropping unqueried ones, farthest first. Candidates over the subnet
    /// limit are dropped first, then untrusted ones, then the rest.
    pub(super) fn trim(&mut self, want: usize, subnets: &QueriedSubnets) {
        while self.candidates.len() > CANDIDATES_FACTOR * want.max(20) {
            let farthest = |is_next: &dyn Fn(&Candidate) -> bool| {
                let mut fresh = self.candidates.iter().rev().filter(|(_, it)| it.state == State::Fresh);
                fresh.find(|(_, it)| is_next(it)).map(|(distance, _)| *distance)
            };
            let farthest = farthest(&|it| !it.is_allowed(subnets))
                .or_else(|| farthest(&|it| self.is_untrusted(it)))
                .or_else(|| farthest(&|_| true));
            let Some(farthest) = farthest else { break };
            self.candidates.remove(&farthest);
        }
    }

    /// Returns whether the closest candidates have responded. `spent` indicates that the path's request
    /// budget is exhausted.
    pub(super) fn is_settled(
        &self,
        now: Timestamp,
        want: usize,
        spent: bool,
        subnets: &QueriedSubnets,
    ) -> bool {
        let mut answered = 0;
        for (_, candidate) in self.best_candidates(want, subnets) {
            match candidate.state {
                State::Answered => answered += 1,
                State::Fresh if spent => {}
                State::Fresh | State::InFlight(_) | State::Slow(_) | State::Silent(_) | State::Failed => {
                    return false;
                }
            }
        }
        // With too few responses, wait briefly for trusted slow candidates and query the untrusted ones. With
        // no responses at all, keep waiting for the slow candidates.
        let is_worth_it = |candidate: &Candidate| match candidate.state {
            State::Slow(until) => {
                self.reputation.is_good(&candidate.referrers) && (answered == 0 || now < until)
            }
            State::Silent(until) => answered == 0 && now < until,
            State::Fresh => !spent && candidate.is_allowed(subnets),
            State::InFlight(_) | State::Answered | State::Failed => false,
        };
        answered >= want || !self.candidates.values().any(is_worth_it)
    }
}

impl Candidate {
    fn new(contact: Contact, hops: u32, by: Option<NodeId>, limits: &SubnetLimits) -> Self {
        Self {
            subnets: limits.subnets(&contact),
            contact,
            state: State::Fresh,
            referrers: by.into_iter().collect(),
            hops,
            after: None,
            pages: 0,
            complete: None,
            fingerprint: 0,
            live: 0,
        }
    }

    pub(super) fn is_slow(&self) -> bool {
        matches!(self.state, State::Slow(_) | State::Silent(_))
    }

    /// Returns whether the subnet limit allows a query. Requests for further pages are always allowed.
    fn is_allowed(&self, subnets: &QueriedSubnets) -> bool {
        self.pages > 0 || subnets.has_room(self)
    }

    /// Records a response. If more pages are available, the candidate is reset to `Fresh` so that it is
    /// queried again.
    pub(super) fn take(&mut self, answer: &Answer) {
        self.pages += 1;
        for record in &answer.records {
            self.fingerprint ^= fingerprint(record);
            self.live += usize::from(!record.body().withdrawn);
        }
        let last = answer.records.last().map(|record| record.body().announcer.id);
        self.state = State::Answered;
        if answer.more && last > self.after && self.pages < PAGES_MAX {
            self.after = last;
            self.state = State::Fresh;
        } else if !answer.more && self.live >= answer.estimate && self.live > 0 {
            self.complete = Some(self.fingerprint);
        }
    }

    fn add_referrer(&mut self, by: Option<NodeId>) {
        // A contact from the local routing table has no referrers and is always trusted, so leave its list
        // empty.
        if let Some(by) = by
            && (1..REFERRERS_MAX).contains(&self.referrers.len())
            && !self.referrers.contains(&by)
        {
            self.referrers.push(by);
        }
    }

    /// Merges the addresses from another referral, so that a wrong address cannot mask the correct one.
    fn merge_addrs(&mut self, other: &Contact, limits: &SubnetLimits) {
        if self.state != State::Fresh || self.pages > 0 {
            return;
        }
        for addr in &other.addrs {
            if self.contact.addrs.len() < CONTACT_ADDRS_MAX && !self.contact.addrs.contains(addr) {
                self.contact.addrs.push(*addr);
            }
        }
        self.subnets = limits.subnets(&self.contact);
    }
}

/// Returns an FNV-1a hash of a record's announcer and sequence number.
pub(super) fn fingerprint(record: &SignedRecord) -> u64 {
    let body = record.body();
    let sequence = body.sequence.to_be_bytes();
    let bytes = body.announcer.id.as_bytes().iter().chain(&sequence);
    bytes.fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
}

/// A peer's response with verified records.
#[derive(Clone, Debug, Default)]
pub(crate) struct Answer {
    /// Contacts referred by the peer.
    pub(crate) contacts: Vec<Contact>,
    pub(crate) records: Vec<Arc<SignedRecord>>,
    /// Total number of records that the peer holds under the key, as reported by the peer.
    pub(crate) estimate: usize,
    /// Whether there are further pages.
    pub(crate) more: bool,
    /// Whether the peer registered the watch.
    pub(crate) watching: bool,
}

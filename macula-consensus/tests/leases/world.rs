//! The simulator: true time, a group with one log and changing leaders, and the network to its clients.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use macula_consensus::checker::{Interval, overlaps};
use macula_consensus::lease::{
    HolderEffect, KeepAlive, KeepAliveOutcome, KeptAlive, LeaseTable, LeaseTableEffect, RoundId, Ticket,
};
use macula_consensus::{
    Answer, Change, Command, Effects, LogIndex, Nonce, Objects, Refusal, Request, SessionChange, SessionId,
};
use macula_proto::{NodeId, Timestamp, UnixMillis};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::clock::DriftingClock;
use crate::findings::{Faults, Findings, InjectedBug};
use crate::node::{CAMPAIGN, Client, Phase, Voter};

pub(crate) const TTL: Duration = Duration::from_millis(1_000);
const RUN: u64 = 20_000_000;
const VOTERS: usize = 3;
const CLIENTS: usize = 4;
/// Retry interval of requests.
const AGAIN: Duration = Duration::from_millis(150);

#[derive(Clone, Debug)]
enum Event {
    Elect,
    FirstCommit {
        term: u64,
    },
    Learn {
        voter: usize,
        term: u64,
    },
    VoterTimer {
        voter: usize,
    },
    ClientTimer {
        client: usize,
    },
    /// `ok` is whether a quorum confirmed the leader after the round started.
    Round {
        voter: usize,
        id: RoundId,
        ok: bool,
    },
    Commit {
        term: u64,
        from: Option<usize>,
        command: Command,
    },
    Ask {
        voter: usize,
        client: usize,
        request: Request,
    },
    KeepAlive {
        voter: usize,
        client: usize,
        keep_alive: KeepAlive,
    },
    /// `nonce` is set if the request opened a session.
    Answered {
        client: usize,
        nonce: Option<Nonce>,
        answer: Answer,
    },
    KeepAliveReply {
        client: usize,
        answer: KeptAlive,
    },
    InjectFault,
}

pub(crate) struct World {
    faults: Faults,
    bug: InjectedBug,
    rng: StdRng,
    now: u64,
    /// Ordered by time, then by insertion.
    events: BTreeMap<(u64, u64), Event>,
    sequence: u64,
    /// Time of the next leader election.
    next_election: u64,
    term: u64,
    leader: usize,
    ready: bool,
    /// Proposals of the previous term that the next leader will commit.
    carried: Vec<(Option<usize>, Command)>,
    objects: Objects,
    index: u64,
    voters: Vec<Voter>,
    clients: Vec<Client>,
    /// True time at which each voter last heard from each session.
    heard: BTreeMap<(usize, SessionId), u64>,
    /// Proposed expiries, by voter and term.
    proposed: BTreeSet<(usize, u64, SessionId)>,
    /// Completed lease intervals. Each client's ongoing interval is in `relied`.
    intervals: Vec<Interval>,
    relied: [Option<Interval>; CLIENTS],
    findings: Findings,
}

impl World {
    pub(crate) fn new(faults: Faults, bug: InjectedBug, seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let drift = i64::from(faults.drift_ppm);
        let mut clock =
            || DriftingClock::new(rng.random_range(5_000_000..90_000_000), rng.random_range(-drift..=drift));
        let voters = (0..VOTERS).map(|_| Voter::new(clock())).collect();
        let clients = (0..CLIENTS).map(|_| Client::new(clock())).collect();
        let mut world = Self {
            faults,
            bug,
            rng,
            now: 0,
            events: BTreeMap::new(),
            sequence: 0,
            next_election: 0,
            term: 0,
            leader: 0,
            ready: false,
            carried: Vec::new(),
            objects: Objects::default(),
            index: 0,
            voters,
            clients,
            heard: BTreeMap::new(),
            proposed: BTreeSet::new(),
            intervals: Vec::new(),
            relied: [const { None }; CLIENTS],
            findings: Findings::default(),
        };
        world.after(0, Event::Elect);
        world.after(100_000, Event::InjectFault);
        (0..CLIENTS).for_each(|client| world.after(10_000, Event::ClientTimer { client }));
        world
    }

    pub(crate) fn run(mut self) -> Findings {
        while let Some(((at, _), event)) = self.events.pop_first() {
            if at > RUN {
                break;
            }
            let led = self.relying().any(|client| client.granted.is_some());
            self.findings.led += if led { at - self.now } else { 0 };
            self.findings.time += at - self.now;
            self.now = at;
            self.handle(event);
            if self.relying().filter(|client| client.granted.is_some()).count() > 1 {
                self.findings.two_leaders += 1;
            }
            (0..CLIENTS).for_each(|client| self.note(client));
        }
        self.intervals.extend(self.relied.into_iter().flatten());
        self.findings.overlaps = overlaps(self.intervals).len() as u64;
        self.findings
    }

    /// Extends or closes the client's lease interval.
    fn note(&mut self, client: usize) {
        let relies = self.clients[client].relies(self.now, self.bug);
        let token = self.clients[client].granted.filter(|_| relies);
        let open = self.relied[client].take_if(|open| token.is_none_or(|token| open.token != token.into()));
        self.intervals.extend(open);
        if let Some(token) = token {
            let key = "e".into();
            let node = client.to_string();
            let from = self.now;
            let new = Interval { key, node, token: token.into(), from, until: from };
            self.relied[client].get_or_insert(new).until = self.now;
        }
    }

    fn relying(&self) -> impl Iterator<Item = &Client> {
        self.clients.iter().filter(|client| client.relies(self.now, self.bug))
    }

    fn after(&mut self, delay: u64, event: Event) {
        self.sequence += 1;
        self.events.insert((self.now + delay, self.sequence), event);
    }

    fn within(&mut self, max: u64) -> u64 {
        self.rng.random_range(0..=max)
    }

    fn chance(&mut self, permille: u32) -> bool {
        self.rng.random_range(0..1000) < permille
    }

    /// Delivers an event over the network, which may lose, duplicate or delay it.
    fn send(&mut self, event: Event) {
        let copies = if self.chance(self.faults.doubled_permille) { 2 } else { 1 };
        for _ in 0..copies {
            if !self.chance(self.faults.lost_permille) {
                let delay = 100 + self.within(self.faults.delay_max);
                self.after(delay, event.clone());
            }
        }
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Elect => self.elect(),
            Event::FirstCommit { term } => self.first_commit(term),
            Event::Learn { voter, term } => self.learn(voter, term),
            Event::VoterTimer { voter } => {
                self.voters[voter].timer = None;
                let local = self.voters[voter].advance(self.now);
                self.with_lease_table(voter, |lease_table, out| lease_table.on_timeout(local, out));
            }
            Event::Round { voter, id, ok } => {
                self.findings.rounds_failed += u64::from(!ok);
                self.with_lease_table(voter, |lease_table, out| lease_table.on_round(id, ok, out));
            }
            Event::Commit { term, from, command } => self.commit(term, from, command),
            Event::Ask { voter, client, request } => {
                let term = self.voters[voter].term;
                if self.voters[voter].lease_table.is_serving() {
                    let by = NodeId::from_bytes([client as u8 + 1; 32]);
                    self.propose(term, Some(client), Command::Asked { by, stamp: UnixMillis(0), request });
                }
            }
            Event::KeepAlive { voter, client, keep_alive } => {
                let local = self.voters[voter].advance(self.now);
                if self.voters[voter].lease_table.is_serving() {
                    self.heard.insert((voter, keep_alive.session), self.now);
                }
                let ticket = Ticket(client as u64);
                self.with_lease_table(voter, |lease_table, out| {
                    lease_table.on_keep_alive(local, ticket, keep_alive, out);
                });
            }
            Event::ClientTimer { client }
            | Event::Answered { client, .. }
            | Event::KeepAliveReply { client, .. }
                if self.clients[client].paused_until > self.now =>
            {
                let rest = self.clients[client].paused_until - self.now;
                self.after(rest, event);
            }
            Event::ClientTimer { client } => self.client_timer(client),
            Event::Answered { client, nonce, answer } => self.answered(client, nonce, answer),
            Event::KeepAliveReply { client, answer } => self.kept(client, answer),
            Event::InjectFault => self.inject_fault(),
        }
    }

    fn elect(&mut self) {
        let deposed = self.leader;
        let term = self.voters[deposed].term;
        self.term += 1;
        self.leader = self.rng.random_range(0..VOTERS);
        self.ready = false;
        self.findings.leader_changes += 1;
        if deposed != self.leader {
            let unaware = self.within(self.faults.deposed_for);
            self.after(unaware, Event::Learn { voter: deposed, term });
        }
        // A newly elected voter has stopped serving any earlier term.
        self.with_lease_table(self.leader, LeaseTable::stop);
        let first = 1_000 + self.within(150_000);
        let next = self.faults.leader_every / 2;
        self.after(first, Event::FirstCommit { term: self.term });
        let next = next + self.within(self.faults.leader_every);
        self.next_election = self.now + next;
        self.after(next, Event::Elect);
    }

    fn first_commit(&mut self, term: u64) {
        if term != self.term {
            return;
        }
        self.ready = true;
        for (from, command) in std::mem::take(&mut self.carried) {
            self.apply(from, command);
        }
        let voter = self.leader;
        let local = self.voters[voter].advance(self.now);
        let silent = if self.bug == InjectedBug::NoFreshStart { TTL * 9 / 10 } else { Duration::ZERO };
        let sessions: Vec<(SessionId, Duration)> = self.objects.times_to_live().collect();
        for (session, _) in &sessions {
            self.heard.insert((voter, *session), self.now);
        }
        self.voters[voter].term = term;
        self.with_lease_table(voter, |lease_table, out| {
            let mut at = Timestamp::from_start(local.since(Timestamp::from_start(silent)));
            lease_table.serve(at, sessions);
            while let Some(next) = lease_table.deadline().filter(|next| at < local && *next < local) {
                at = next;
                lease_table.on_timeout(at, out);
            }
        });
    }

    fn learn(&mut self, voter: usize, term: u64) {
        if self.voters[voter].term == term && (self.leader != voter || self.term != term) {
            self.with_lease_table(voter, LeaseTable::stop);
        }
    }

    fn with_lease_table(
        &mut self,
        voter: usize,
        act: impl FnOnce(&mut LeaseTable, &mut Vec<LeaseTableEffect>),
    ) {
        let mut out = Vec::new();
        act(&mut self.voters[voter].lease_table, &mut out);
        for effect in out {
            self.lease_table_effect(voter, effect);
        }
        if let Some(at) = self.voters[voter].deadline(self.now)
            && self.voters[voter].timer.is_none_or(|set| set > at)
        {
            self.voters[voter].timer = Some(at);
            self.after(at - self.now, Event::VoterTimer { voter });
        }
    }

    fn lease_table_effect(&mut self, voter: usize, effect: LeaseTableEffect) {
        let term = self.voters[voter].term;
        match effect {
            LeaseTableEffect::Round(id) if self.bug == InjectedBug::NoRound => {
                self.after(0, Event::Round { voter, id, ok: true });
            }
            LeaseTableEffect::Round(id) => {
                // The quorum responds after one network delay, and the response takes another.
                let there = self.within(self.faults.delay_max);
                let back = self.within(self.faults.delay_max);
                let ok = self.still_leads_in(term, there);
                self.after(there + back, Event::Round { voter, id, ok });
            }
            LeaseTableEffect::Answer { ticket, answer } => {
                let deposed = term != self.term && answer.outcome == KeepAliveOutcome::Alive;
                self.findings.answers_of_deposed += u64::from(deposed);
                self.send(Event::KeepAliveReply { client: ticket.0 as usize, answer });
            }
            LeaseTableEffect::Expire(sessions) => {
                self.check_silence(voter, &sessions);
                self.propose(term, None, Command::Expire { sessions });
            }
        }
    }

    /// Returns whether `term` is still current after `delay`.
    fn still_leads_in(&self, term: u64, delay: u64) -> bool {
        term == self.term && self.now + delay < self.next_election
    }

    fn check_silence(&mut self, voter: usize, sessions: &[SessionId]) {
        // The true time in which the fastest clock advances by one TTL.
        let least = TTL.as_micros() as u64 * 1_000_000 / (1_000_000 + u64::from(self.faults.drift_ppm));
        for session in sessions {
            let heard = self.heard.get(&(voter, *session)).copied().unwrap_or(0);
            let first = self.proposed.insert((voter, self.voters[voter].term, *session));
            if first && self.now - heard < least {
                self.findings.ended_too_soon += 1;
            }
        }
    }

    fn propose(&mut self, term: u64, from: Option<usize>, command: Command) {
        // Followers reject proposals from a deposed leader.
        if term == self.term {
            let delay = 500 + self.within(self.faults.delay_max);
            self.after(delay, Event::Commit { term, from, command });
        }
    }

    fn commit(&mut self, term: u64, from: Option<usize>, command: Command) {
        if term == self.term && self.ready {
            self.apply(from, command);
        } else if term + 1 == self.term && !self.ready && self.chance(500) {
            self.carried.push((from, command));
        }
    }

    fn apply(&mut self, from: Option<usize>, command: Command) {
        self.index += 1;
        let mut effects = Effects::default();
        let nonce = match &command {
            Command::Asked { request: Request::OpenSession { nonce, .. }, .. } => Some(*nonce),
            _ => None,
        };
        let answer = self.objects.apply(LogIndex(self.index), command, &mut effects);
        let voter = self.leader;
        let local = self.voters[self.leader].advance(self.now);
        if let Answer::SessionOpened { session, ttl } = answer {
            self.heard.insert((voter, session), self.now);
            self.with_lease_table(voter, |lease_table, _| lease_table.on_opened(local, session, ttl));
        }
        for change in effects.changes {
            match change {
                Change::Session { session, change: SessionChange::Expired, .. } => self.expired(session),
                Change::Election { leader: Some(leader), .. } => {
                    self.findings.granted += 1;
                    // The client learns of the grant instantly, which is the worst case.
                    let client =
                        self.clients.iter_mut().find(|client| client.session() == Some(leader.session));
                    client.into_iter().for_each(|client| client.granted = Some(leader.token));
                }
                Change::Session { .. }
                | Change::Election { .. }
                | Change::Lock { .. }
                | Change::Log { .. } => {}
            }
        }
        if let Some(client) = from {
            self.send(Event::Answered { client, nonce, answer });
        }
    }

    fn expired(&mut self, session: SessionId) {
        self.findings.expired += 1;
        if self.relying().any(|client| client.session() == Some(session)) {
            self.findings.ended_while_valid += 1;
        }
        let voter = self.leader;
        self.with_lease_table(voter, |lease_table, _| lease_table.on_ended(session));
    }

    fn client_timer(&mut self, client: usize) {
        self.clients[client].timer = None;
        let local = self.clients[client].clock.at(self.now);
        let nonce = self.clients[client].nonce;
        let target = self.clients[client].target;
        let elsewhere = self.rng.random_range(0..VOTERS);
        let mut asks = Vec::new();
        let mut effects = Vec::new();
        match &mut self.clients[client].phase {
            Phase::Opening { again, .. } if *again <= local => {
                *again = local + AGAIN;
                self.clients[client].target = elsewhere;
                asks.push((elsewhere, Request::OpenSession { nonce, ttl: TTL }));
            }
            Phase::Opening { again, .. } => *again = (*again).min(local + AGAIN),
            Phase::Open { holder, campaign } => {
                holder.on_timeout(local, &mut effects);
                if campaign.is_some_and(|at| at <= local) {
                    *campaign = Some(local + AGAIN);
                    let session = holder.session();
                    let election = "e".parse().expect("a name");
                    let request =
                        Request::Campaign { session, election, request: CAMPAIGN, value: "".into() };
                    asks.extend([(target, request.clone()), (elsewhere, request)]);
                }
                *campaign = campaign.map(|at| at.min(local + AGAIN));
            }
        }
        for (voter, request) in asks {
            self.send(Event::Ask { voter, client, request });
        }
        self.holder_effects(client, effects);
        self.set_client_timer(client);
    }

    fn set_client_timer(&mut self, client: usize) {
        if let Some(deadline) = self.clients[client].deadline() {
            let at = self.clients[client].clock.when(deadline).max(self.now);
            if self.clients[client].timer.is_none_or(|set| set > at || set < self.now) {
                self.clients[client].timer = Some(at);
                self.after(at - self.now, Event::ClientTimer { client });
            }
        }
    }

    fn answered(&mut self, client: usize, nonce: Option<Nonce>, answer: Answer) {
        let local = self.clients[client].clock.at(self.now);
        match answer {
            // Ignore answers about earlier sessions.
            Answer::SessionOpened { session, .. } if nonce == Some(self.clients[client].nonce) => {
                let bug = self.bug;
                self.clients[client].opened(local, session, bug);
                self.set_client_timer(client);
            }
            Answer::Standing(_) => {
                if let Phase::Open { campaign, .. } = &mut self.clients[client].phase {
                    *campaign = None;
                }
            }
            Answer::Refused(Refusal::SessionUnknown(session))
                if self.clients[client].session() == Some(session) =>
            {
                self.clients[client].reopen(local);
                self.set_client_timer(client);
            }
            _ => {}
        }
    }

    fn kept(&mut self, client: usize, answer: KeptAlive) {
        let local = self.clients[client].clock.at(self.now);
        let bug = self.bug;
        let effects = self.clients[client].answered(local, answer, bug);
        if matches!(answer.outcome, KeepAliveOutcome::NotLeader | KeepAliveOutcome::Busy) {
            // A non-leader usually knows the leader.
            let other = self.rng.random_range(0..VOTERS);
            self.clients[client].target = if self.chance(700) { self.leader } else { other };
        }
        self.holder_effects(client, effects);
        self.set_client_timer(client);
    }

    fn holder_effects(&mut self, client: usize, effects: Vec<HolderEffect>) {
        for effect in effects {
            match effect {
                HolderEffect::Send(keep_alive) => {
                    // Prefer the previous voter, so that deposed leaders keep receiving keep-alives.
                    let voter = match self.chance(200) {
                        true => self.rng.random_range(0..VOTERS),
                        false => self.clients[client].target,
                    };
                    self.clients[client].target = voter;
                    self.send(Event::KeepAlive { voter, client, keep_alive });
                }
                HolderEffect::Lost(_) => {
                    let local = self.clients[client].clock.at(self.now);
                    self.clients[client].reopen(local);
                }
                HolderEffect::Lease(_) | HolderEffect::Lapsed => {}
            }
        }
    }

    fn inject_fault(&mut self) {
        let client = self.rng.random_range(0..CLIENTS);
        // Skip paused clients. A clock that goes back and catches up during a pause is undetectable.
        let runs = self.clients[client].paused_until <= self.now;
        if self.faults.clock_jumps && runs && self.chance(60) {
            self.findings.clock_jumps += 1;
            let by = self.rng.random_range(1_500_000..3_000_000);
            let by = if self.chance(500) { by } else { -by };
            self.clients[client].clock.jump(by);
            let local = self.clients[client].clock.at(self.now);
            if let Phase::Opening { .. } = self.clients[client].phase {
                self.clients[client].reopen(local);
            }
            self.client_timer(client);
            let voter = self.rng.random_range(0..VOTERS);
            self.voters[voter].clock.jump(-by);
            self.findings.voter_clock_jumps += 1;
        }
        if self.faults.pause_max > 0 && self.chance(300) {
            self.findings.pauses += 1;
            // Never shorten a pause. Deferred events would fire after the client resumed, leaving its clock
            // unobserved meanwhile.
            let until = self.now + self.within(self.faults.pause_max);
            let paused_until = &mut self.clients[client].paused_until;
            *paused_until = until.max(*paused_until);
        }
        self.after(200_000, Event::InjectFault);
    }
}

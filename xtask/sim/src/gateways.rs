//! Gateways that hold one persistent MQTT session, driving the production state machines for its ownership.
//!
//! Requests are answered at once or not at all. Records are queued per recipient and arrive late, as do changes
//! of membership. Queued messages are not simulated; the torture tests cover them.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use macula_gateway::testing::protocol::{
    Claim, Decision, Duty, Epoch, EpochClock, Lapses, Ownership, Processed,
};
use macula_proto::NodeId;

/// Number of other gateways that replicate a gateway's sessions.
const REPLICAS: usize = 2;

/// Intervals between reviews of the other gateways, and between queries for other owners.
const REVIEW_SECS: u64 = 5;
const QUERY_SECS: u64 = 10;

pub(crate) struct Gateways {
    pub(crate) now: Duration,
    pub(crate) all: Vec<Gateway>,
    /// Number of notes delivered.
    pub(crate) notes: u64,
}

pub(crate) struct Gateway {
    /// Gateways reach each other if they are on the same side.
    pub(crate) side: u8,
    /// The wall clock's reading at the start of the simulation.
    pub(crate) clock_start: Duration,
    pub(crate) process: Option<Process>,
    /// The stored claim, and whether the gateway was a replica.
    disk: Option<(Claim, bool)>,
}

pub(crate) struct Process {
    pub(crate) session: Option<Ownership>,
    /// Whether the gateway believes that the client is connected.
    pub(crate) has_connection: bool,
    started: Duration,
    epochs: EpochClock,
    lapses: Lapses,
    /// The other live gateways, as of the last review.
    peers: BTreeMap<usize, Peer>,
}

struct Peer {
    started: Duration,
    is_replica: bool,
    notes: VecDeque<Note>,
}

#[derive(Clone, Copy)]
enum Note {
    Record(Claim),
    Ended(Epoch),
    Released(Epoch),
}

impl Gateways {
    pub(crate) fn new(clock_starts: impl Iterator<Item = Duration>) -> Self {
        let gateway = |clock_start| Gateway { side: 0, clock_start, process: None, disk: None };
        Self { now: Duration::ZERO, all: clock_starts.map(gateway).collect(), notes: 0 }
    }

    /// Starts a gateway from its disk, unless it is running.
    pub(crate) fn start(&mut self, at: usize) {
        let gateway = &mut self.all[at];
        if gateway.process.is_none() {
            gateway.process = Some(Process {
                session: gateway.disk.map(|(claim, is_copy)| Ownership::unconfirmed(claim, is_copy)),
                has_connection: false,
                started: self.now,
                epochs: EpochClock::new(&id(at)),
                lapses: Lapses::default(),
                peers: BTreeMap::new(),
            });
            self.review(at);
        }
    }

    pub(crate) fn kill(&mut self, at: usize) {
        if let Some(process) = self.all[at].process.take() {
            self.all[at].disk = process.session.map(|session| (session.claim(), session.is_copy()));
        }
    }

    /// Connects the client to a running gateway, and returns whether a session was present.
    pub(crate) fn connect(&mut self, at: usize) -> bool {
        let uptime = self.uptime(at);
        let mut latest = self.session(at).map(|session| session.claim().epoch);
        if !self.session(at).is_some_and(Ownership::is_settled) {
            for other in self.peers(at) {
                if !self.can_reach(at, other) {
                    self.process(at).lapses.unanswered(&id(other), uptime);
                    continue;
                }
                latest = latest.max(self.session(other).map(|session| session.claim().epoch));
                self.process(other).has_connection = false;
                self.decide(other, |session, now| session.on_take(id(at), now));
            }
            let session = self.process(at).session.get_or_insert_default();
            latest.into_iter().for_each(|latest| session.acquire(latest));
        }
        let unix = self.all[at].clock_start + self.now;
        let process = self.process(at);
        process.has_connection = true;
        let session = process.session.get_or_insert_default();
        session.connected(process.epochs.next(unix, session.claim().epoch.stamp), None, uptime);
        self.decide(at, |_, _| Decision::Replicate);
        latest.is_some()
    }

    /// Advances the time by a second. `delivers` decides whether each queue of notes makes progress.
    pub(crate) fn step(&mut self, mut delivers: impl FnMut() -> bool) {
        self.now += Duration::from_secs(1);
        for at in self.running() {
            for other in self.peers(at) {
                if self.can_reach(at, other) && delivers() {
                    let notes =
                        self.process(at).peers.get_mut(&other).map(|peer| std::mem::take(&mut peer.notes));
                    notes.into_iter().flatten().for_each(|note| self.receive(other, at, note));
                }
            }
            let uptime = self.uptime(at).as_secs();
            if uptime.is_multiple_of(REVIEW_SECS) {
                self.review(at);
            }
            if uptime % QUERY_SECS == 1 {
                self.query(at);
            }
        }
    }

    pub(crate) fn running(&self) -> Vec<usize> {
        (0..self.all.len()).filter(|at| self.all[*at].process.is_some()).collect()
    }

    pub(crate) fn session(&self, at: usize) -> Option<&Ownership> {
        self.all[at].process.as_ref()?.session.as_ref()
    }

    /// Returns the gateways that should replicate the sessions of `owner`.
    pub(crate) fn replicas(&self, owner: usize) -> Vec<usize> {
        let peers = self.all[owner].process.iter().flat_map(|process| &process.peers);
        peers.filter(|(_, peer)| peer.is_replica).map(|(at, _)| *at).collect()
    }

    fn receive(&mut self, at: usize, from: usize, note: Note) {
        self.notes += 1;
        let unix = self.all[at].clock_start + self.now;
        match note {
            Note::Record(claim) => {
                let process = self.process(at);
                process.epochs.observe(unix, claim.epoch);
                process.session.get_or_insert_with(|| Ownership::unconfirmed(Claim::default(), false));
                self.decide(at, |session, now| session.on_record(id(from), claim, now));
            }
            Note::Ended(epoch) => self.decide(at, |session, _| session.on_ended(epoch)),
            Note::Released(epoch) => self.decide(at, |session, _| session.on_released(id(from), epoch)),
        }
    }

    /// Updates a gateway's view of the others, and acts on it.
    fn review(&mut self, at: usize) {
        let uptime = self.uptime(at);
        let count = self.all.len();
        let mut live = self.running();
        live.retain(|other| self.can_reach(at, *other));
        // Any ranking that all gateways share will do.
        let rank = |owner: usize, gateway: usize| {
            let distance = |other: usize| (other + count - owner) % count;
            live.iter().filter(|other| (1..distance(gateway)).contains(&distance(**other))).count()
        };
        let mut previous = std::mem::take(&mut self.process(at).peers);
        for &other in live.iter().filter(|other| **other != at) {
            let started = self.process(other).started;
            let is_replica = rank(at, other) < REPLICAS;
            let known =
                previous.remove(&other).filter(|it| it.started == started && it.is_replica == is_replica);
            let is_new_replica = known.is_none() && is_replica;
            let peer = known.unwrap_or(Peer { started, is_replica, notes: VecDeque::new() });
            self.process(at).peers.insert(other, peer);
            if is_new_replica && self.session(at).is_some_and(Ownership::is_owner) {
                self.decide(at, |_, _| Decision::Correct(id(other)));
            }
        }
        let process = self.process(at);
        let instances = process.peers.iter().map(|(other, peer)| (id(*other), peer.started.as_secs()));
        let has_newcomer = process.lapses.update(&instances.collect(), uptime);
        if let Some(epoch) = process.session.as_mut().and_then(|it| it.poll_former_replicas(uptime)) {
            process.notify_replicas(Note::Released(epoch));
        }
        let duty = |owner: &NodeId| Duty::of(live.contains(&index(owner)), rank(index(owner), at), REPLICAS);
        self.decide(at, |session, now| session.review(duty, has_newcomer, now));
        self.report(at);
    }

    /// Reports the client's connection to the gateways that may have missed it.
    fn report(&mut self, at: usize) {
        let uptime = self.uptime(at);
        for due in self.process(at).lapses.due(uptime) {
            let other = index(&due.gateway);
            let since = due.connections.map(|age| uptime.saturating_sub(age));
            let session =
                self.session(at).filter(|it| since.is_some_and(|since| it.has_connected_since(since)));
            if let Some(claim) = session.map(Ownership::connection_claim) {
                self.decide(other, |session, now| session.on_claim(id(at), claim, true, now));
            }
            if let Some(period) = due.request.filter(|_| self.session(at).is_some()) {
                let now = self.uptime(other);
                self.process(other).lapses.requested(&id(at), period, now);
            }
            self.process(at).lapses.reported(&due, Processed::All);
        }
    }

    fn query(&mut self, at: usize) {
        let Some(stamp) = self.session(at).and_then(|session| session.query(self.uptime(at))) else { return };
        let mut rivals = self.peers(at);
        if rivals.iter().all(|other| self.can_reach(at, *other)) {
            rivals.retain(|other| self.session(*other).is_some_and(|session| session.owns_since(stamp)));
            rivals.iter().for_each(|rival| self.decide(*rival, |_, _| Decision::Correct(id(at))));
            self.decide(at, |session, now| session.on_answers(rivals.first().map(|rival| id(*rival)), now));
        }
    }

    /// Passes an input to a gateway's session, if it has one, and carries out the decision.
    fn decide(&mut self, at: usize, input: impl FnOnce(&mut Ownership, Duration) -> Decision) {
        let uptime = self.uptime(at);
        let process = self.process(at);
        let Some(session) = &mut process.session else { return };
        match input(session, uptime) {
            Decision::Nothing | Decision::DiscardWill => {}
            Decision::Replicate | Decision::TakeOver => {
                session.replicated();
                let record = Note::Record(session.claim());
                process.notify_replicas(record);
            }
            Decision::Correct(other) => {
                session.replicated();
                if let Some(peer) = process.peers.get_mut(&index(&other)) {
                    peer.notes.push_back(Note::Record(session.claim()));
                }
            }
            Decision::Follow(_) => process.has_connection = false,
            Decision::Retire | Decision::End => {
                let ended = session.has_replicas().then(|| Note::Ended(session.claim().epoch));
                ended.into_iter().for_each(|note| process.notify_replicas(note));
                process.session = None;
                process.has_connection = false;
            }
        }
    }

    fn can_reach(&self, one: usize, other: usize) -> bool {
        self.all[other].process.is_some() && self.all[one].side == self.all[other].side
    }

    fn peers(&mut self, at: usize) -> Vec<usize> {
        self.process(at).peers.keys().copied().collect()
    }

    fn process(&mut self, at: usize) -> &mut Process {
        self.all[at].process.as_mut().expect("only running gateways act")
    }

    fn uptime(&self, at: usize) -> Duration {
        self.all[at].process.as_ref().map_or(Duration::ZERO, |process| self.now - process.started)
    }
}

impl Process {
    fn notify_replicas(&mut self, note: Note) {
        self.peers.values_mut().filter(|peer| peer.is_replica).for_each(|peer| peer.notes.push_back(note));
    }
}

pub(crate) fn id(at: usize) -> NodeId {
    NodeId::from_bytes([at as u8; 32])
}

fn index(id: &NodeId) -> usize {
    id.as_bytes()[0].into()
}

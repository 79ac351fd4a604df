//! An MQTT client moves between gateways with skewed clocks, while they are killed and partitioned.
//!
//! Each round of faults is followed by a calm, after which the client's gateway must be the only owner.

use std::time::Duration;

use macula_gateway::testing::protocol::Ownership;
use macula_proto::Timestamp;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::outcome::row;
use super::{Outcome, Setting};
use crate::gateways::{Gateways, id};
use crate::trace::{Trace, digest};
use crate::{NodeIndex, Violation};

/// Default duration of the scenario.
const SPAN: Duration = Duration::from_secs(24 * 3_600);

/// Maximum number of gateways. More of them would only make it rarer that a fault affects the session.
const GATEWAYS_MAX: u32 = 8;

/// Durations of a round's faults, of the calm after them, and of the period in which nothing may be sent.
const FAULTS_SECS: u32 = 180;
const CALM_SECS: u32 = 150;
const SILENCE_SECS: u32 = 30;

/// Unix time at the start, and the maximum by which a gateway's clock is ahead of it.
const UNIX_START: Duration = Duration::from_secs(1_800_000_000);
const SKEW_MAX_MILLIS: u64 = 20_000;

struct Run {
    gateways: Gateways,
    rng: StdRng,
    /// The gateway that the client is connected to.
    client: usize,
    moves: u64,
    kills: u64,
    partitions: u64,
    /// Number of seconds in which several gateways owned the session.
    contested_secs: u64,
    trace: Trace,
}

pub(super) fn run(setting: Setting) -> Outcome {
    let mut run = Run::new(setting);
    let mut violations = Vec::new();
    while run.gateways.now < setting.span.unwrap_or(SPAN) && violations.is_empty() {
        if let Err(what) = run.round() {
            violations.push(Violation { at: run.now(), rule: "one owner per session", what });
        }
    }
    let rows = vec![
        row("moves, kills, partitions", format!("{}, {}, {}", run.moves, run.kills, run.partitions)),
        row("seconds with several owners", run.contested_secs.to_string()),
    ];
    let simulated = run.gateways.now;
    Outcome {
        scenario: "",
        setting,
        simulated,
        events: run.trace.events(),
        rows,
        trace: run.trace.hash(),
        violations,
    }
}

impl Run {
    fn new(setting: Setting) -> Self {
        let mut rng = StdRng::seed_from_u64(setting.seed);
        let clock = |_| UNIX_START + Duration::from_millis(rng.random_range(0..SKEW_MAX_MILLIS));
        let mut gateways = Gateways::new((0..setting.nodes.min(GATEWAYS_MAX)).map(clock));
        (0..gateways.all.len()).for_each(|at| gateways.start(at));
        gateways.connect(0);
        let trace = Trace::default();
        Self { gateways, rng, client: 0, moves: 0, kills: 0, partitions: 0, contested_secs: 0, trace }
    }

    fn round(&mut self) -> Result<(), String> {
        for _ in 0..FAULTS_SECS {
            self.inject_fault();
            self.step();
        }
        self.gateways.all.iter_mut().for_each(|gateway| gateway.side = 0);
        (0..self.gateways.all.len()).for_each(|at| self.gateways.start(at));
        (0..CALM_SECS).for_each(|_| self.step());
        let notes = self.gateways.notes;
        (0..SILENCE_SECS).for_each(|_| self.step());
        if self.gateways.notes > notes {
            return Err("the gateways keep sending records".into());
        }
        self.check()
    }

    fn inject_fault(&mut self) {
        let at = self.rng.random_range(0..self.gateways.all.len());
        match self.rng.random_range(0..100) {
            0..3 => self.reconnect(),
            3..6 if self.gateways.running().len() > 1 => {
                self.kills += u64::from(self.gateways.all[at].process.is_some());
                self.gateways.kill(at);
            }
            6..12 => self.gateways.start(at),
            12..14 => {
                let sides = self.rng.random_range(1..=3);
                self.gateways
                    .all
                    .iter_mut()
                    .for_each(|gateway| gateway.side = self.rng.random_range(0..sides));
                self.partitions += u64::from(self.gateways.all.iter().any(|gateway| gateway.side > 0));
            }
            _ => {}
        }
    }

    fn step(&mut self) {
        self.gateways.step(|| self.rng.random_bool(0.8));
        if !self.has_connection(self.client) {
            self.reconnect();
        }
        let owners = self.owners();
        self.contested_secs += u64::from(owners.len() > 1);
        self.trace.fold(self.now(), NodeIndex(self.client as u32), 0, digest(&owners));
    }

    /// Connects the client to any running gateway. The previous one does not notice that the client has left.
    fn reconnect(&mut self) {
        self.client = *self.gateways.running().choose(&mut self.rng).expect("one gateway always runs");
        self.moves += 1;
        self.gateways.connect(self.client);
    }

    fn check(&self) -> Result<(), String> {
        let Self { gateways, client, .. } = self;
        let owners = self.owners();
        let mut connections = gateways.running();
        connections.retain(|at| self.has_connection(*at));
        if owners != [*client] || connections != owners {
            let sessions: Vec<_> = owners.iter().map(|at| gateways.session(*at)).collect();
            return Err(format!(
                "the client uses {client}, but {connections:?} serve it and {owners:?} own it: {sessions:?}"
            ));
        }
        let is_lost = |at: &usize| gateways.session(*at).is_none_or(|it| it.follows() != Some(id(*client)));
        match gateways.replicas(*client).into_iter().find(is_lost) {
            Some(at) => {
                Err(format!("{at} should be a replica of {client}, but has {:?}", gateways.session(at)))
            }
            None => Ok(()),
        }
    }

    fn owners(&self) -> Vec<usize> {
        let mut owners = self.gateways.running();
        owners.retain(|at| self.gateways.session(*at).is_some_and(Ownership::is_owner));
        owners
    }

    fn has_connection(&self, at: usize) -> bool {
        self.gateways.all[at].process.as_ref().is_some_and(|process| process.has_connection)
    }

    fn now(&self) -> Timestamp {
        Timestamp::ZERO + self.gateways.now
    }
}

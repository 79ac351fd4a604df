//! Simulates clients that use the objects over an unreliable network.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use macula_consensus::checker::Outcome;
use macula_consensus::checker::model::{LockCall, LockReturn, LogCall, LogReturn};
use macula_consensus::{
    Answer, Command, Effects, Ended, GrantStatus, LockMode, LogIndex, LogWrite, Nonce, Objects, Refusal,
    Request, RequestId, SessionId, WriterId, WriterSequence,
};
use macula_proto::{NodeId, UnixMillis};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::record::Records;

const CLIENTS: usize = 5;
/// Length of a run, in clock ticks.
const RUN: u64 = 40_000;
const DELAY_MAX: u64 = 60;
/// Retry interval in clock ticks, followed by the number of attempts per request.
const AGAIN: u64 = 70;
const ATTEMPTS: u32 = 5;

/// A deliberate bug that the checker must find.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum InjectedBug {
    Nothing,
    /// A retried append uses a new writer.
    FreshAppends,
    /// A duplicate acquire arrives with a new request id.
    FreshAcquisitions,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counts {
    pub(crate) again: u64,
    pub(crate) doubled: u64,
    pub(crate) refused_late: u64,
    pub(crate) repeated: u64,
    pub(crate) expired: u64,
}

impl Counts {
    pub(crate) fn add(self, other: Self) -> Self {
        Self {
            again: self.again + other.again,
            doubled: self.doubled + other.doubled,
            refused_late: self.refused_late + other.refused_late,
            repeated: self.repeated + other.repeated,
            expired: self.expired + other.expired,
        }
    }
}

/// A client's current activity.
#[derive(Clone, Debug)]
enum Activity {
    Nothing,
    Acquire {
        wait: bool,
    },
    /// Holds the lock until the given time.
    Hold {
        until: u64,
    },
    /// `recorded` is `false` when cleaning up after an abandoned acquire, which is not part of the history.
    Release {
        recorded: bool,
    },
    Append {
        value: u64,
    },
    Read,
}

struct Client {
    process: u64,
    session: SessionId,
    /// The client's id in the history, which changes with each session.
    name: u64,
    request: u64,
    writer: WriterId,
    sequence: u64,
    nonce: u64,
    activity: Activity,
    /// Incremented for each activity, to recognize stale answers.
    task: u64,
    attempts: u32,
}

enum Event {
    Ask { client: usize, task: u64, request: Request },
    ReadLog { client: usize, task: u64 },
    Answered { client: usize, task: u64, answer: Answer },
    Entries { client: usize, task: u64, values: Vec<u64> },
    Tick { client: usize, task: u64 },
    Expire,
}

pub(crate) struct World {
    bug: InjectedBug,
    rng: StdRng,
    now: u64,
    events: BTreeMap<(u64, u64), Event>,
    sequence: u64,
    objects: Objects,
    index: u64,
    stored: BTreeMap<u64, u64>,
    clients: Vec<Client>,
    /// Delivered requests, by client and task.
    arrived: BTreeSet<(usize, u64)>,
    records: Records,
    counts: Counts,
    names: u64,
}

impl World {
    pub(crate) fn new(bug: InjectedBug, seed: u64) -> Self {
        let mut world = Self {
            bug,
            rng: StdRng::seed_from_u64(seed),
            now: 0,
            events: BTreeMap::new(),
            sequence: 0,
            objects: Objects::default(),
            index: 0,
            stored: BTreeMap::new(),
            clients: Vec::new(),
            arrived: BTreeSet::new(),
            records: Records::default(),
            counts: Counts::default(),
            names: 0,
        };
        for client in 0..CLIENTS {
            let process = world.records.process();
            let (session, writer) = Default::default();
            world.clients.push(Client {
                process,
                session,
                name: 0,
                request: 0,
                writer,
                sequence: 0,
                nonce: 0,
                activity: Activity::Nothing,
                task: 0,
                attempts: 0,
            });
            world.begin_session(client);
            world.begin_writer(client);
            world.after(1, Event::Tick { client, task: 0 });
        }
        world.after(500, Event::Expire);
        world
    }

    pub(crate) fn run(mut self) -> (Records, Counts) {
        while let Some(((at, _), event)) = self.events.pop_first().filter(|((at, _), _)| *at < RUN) {
            self.now = at;
            self.handle(event);
        }
        (self.records, self.counts)
    }

    fn after(&mut self, delay: u64, event: Event) {
        self.sequence += 1;
        self.events.insert((self.now + delay, self.sequence), event);
    }

    fn delay(&mut self) -> u64 {
        // Occasionally delay a message much longer.
        let late = if self.rng.random_range(0..20) == 0 { 6 } else { 1 };
        1 + self.rng.random_range(0..DELAY_MAX * late)
    }

    fn lost(&mut self) -> bool {
        self.rng.random_range(0..10) == 0
    }

    fn apply(&mut self, command: Command) -> Answer {
        self.index += 1;
        let mut effects = Effects::default();
        let answer = self.objects.apply(LogIndex(self.index), command, &mut effects);
        for write in effects.writes {
            if let LogWrite::Put { offset, entry, .. } = write {
                let value = std::str::from_utf8(&entry).ok().and_then(|text| text.parse().ok());
                self.stored.insert(offset.0, value.expect("a number"));
            }
        }
        answer
    }

    fn submit(&mut self, client: usize, request: Request) -> Answer {
        let by = NodeId::from_bytes([client as u8 + 1; 32]);
        self.apply(Command::Asked { by, stamp: UnixMillis(self.now), request })
    }

    fn begin_session(&mut self, client: usize) {
        self.clients[client].nonce += 1;
        let nonce = Nonce(self.clients[client].nonce);
        let ttl = Duration::from_secs(1);
        let answer = self.submit(client, Request::OpenSession { nonce, ttl });
        let Answer::SessionOpened { session, .. } = answer else { panic!("{answer:?}") };
        self.names += 1;
        let client = &mut self.clients[client];
        (client.session, client.name, client.request) = (session, self.names, 0);
    }

    fn begin_writer(&mut self, client: usize) {
        self.clients[client].nonce += 1;
        let nonce = Nonce(self.clients[client].nonce);
        let answer = self.submit(client, Request::OpenWriter { log: "log".parse().expect("a name"), nonce });
        let Answer::WriterOpened { writer, .. } = answer else { panic!("{answer:?}") };
        (self.clients[client].writer, self.clients[client].sequence) = (writer, 0);
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Ask { client, task, request } => self.arrive(client, task, request),
            Event::ReadLog { client, task } => {
                let values = self.stored.values().copied().collect();
                let delay = self.delay();
                self.after(delay, Event::Entries { client, task, values });
            }
            Event::Answered { client, task, answer } if task == self.clients[client].task => {
                self.answered(client, &answer);
            }
            Event::Entries { client, task, values } if task == self.clients[client].task => {
                let result = LogReturn::Entries { values, end: true };
                self.records.log(self.clients[client].process, self.now, Outcome::Ok(result));
                self.transition(client, Activity::Nothing);
            }
            Event::Tick { client, task } if task == self.clients[client].task => self.tick(client),
            Event::Answered { .. } | Event::Entries { .. } | Event::Tick { .. } => {}
            Event::Expire => self.expire(),
        }
    }

    fn arrive(&mut self, client: usize, task: u64, mut request: Request) {
        if !self.arrived.insert((client, task)) {
            self.counts.doubled += 1;
            if let (InjectedBug::FreshAcquisitions, Request::Acquire { request, .. }) =
                (self.bug, &mut request)
            {
                request.0 += 32;
            }
        }
        let answer = self.submit(client, request);
        let late = matches!(answer, Answer::Refused(Refusal::RequestOver(_) | Refusal::RequestLate(_)));
        self.counts.refused_late += u64::from(late);
        self.counts.repeated += u64::from(matches!(answer, Answer::Appended { repeated: true, .. }));
        if !self.lost() {
            let delay = self.delay();
            self.after(delay, Event::Answered { client, task, answer });
        }
    }

    /// Starts the client's next activity.
    fn transition(&mut self, client: usize, activity: Activity) {
        self.clients[client].activity = activity;
        self.clients[client].task += 1;
        self.clients[client].attempts = 0;
        let pause = self.rng.random_range(1..30);
        self.after(pause, Event::Tick { client, task: self.clients[client].task });
    }

    fn tick(&mut self, client: usize) {
        match self.clients[client].activity.clone() {
            Activity::Nothing => return self.choose(client),
            Activity::Hold { until } if self.now < until => {
                return self.after(until - self.now, Event::Tick { client, task: self.clients[client].task });
            }
            Activity::Hold { .. } => {
                let name = self.clients[client].name;
                let call = Outcome::Invoke(LockCall::Release { client: name });
                self.records.lock(self.clients[client].process, self.now, call);
                return self.transition(client, Activity::Release { recorded: true });
            }
            Activity::Acquire { .. }
            | Activity::Append { .. }
            | Activity::Release { .. }
            | Activity::Read => {}
        }
        if self.clients[client].attempts == ATTEMPTS {
            return self.give_up(client);
        }
        self.counts.again += u64::from(self.clients[client].attempts > 0);
        self.clients[client].attempts += 1;
        self.send(client);
        self.after(AGAIN, Event::Tick { client, task: self.clients[client].task });
    }

    fn choose(&mut self, client: usize) {
        let process = self.clients[client].process;
        let now = self.now;
        match self.rng.random_range(0..4) {
            0 | 1 => {
                self.clients[client].request += 1;
                let call = LockCall::Acquire { client: self.clients[client].name };
                self.records.lock(process, now, Outcome::Invoke(call));
                let wait = self.rng.random_range(0..2) == 0;
                self.transition(client, Activity::Acquire { wait });
            }
            2 => {
                self.clients[client].sequence += 1;
                self.names += 1;
                self.records.log(process, now, Outcome::Invoke(LogCall::Append(self.names)));
                self.transition(client, Activity::Append { value: self.names });
            }
            _ => {
                self.records.log(process, now, Outcome::Invoke(LogCall::Read { from: 0 }));
                self.transition(client, Activity::Read);
            }
        }
    }

    fn send(&mut self, client: usize) {
        let lock = "lock".parse().expect("a name");
        let log = "log".parse().expect("a name");
        let Client { session, request, task, attempts, .. } = self.clients[client];
        let request = RequestId(request);
        let request = match self.clients[client].activity.clone() {
            Activity::Acquire { wait } => {
                Request::Acquire { session, lock, request, mode: LockMode::Exclusive, wait }
            }
            Activity::Release { .. } => Request::Release { session, lock, acquired: request },
            Activity::Append { value } => {
                if self.bug == InjectedBug::FreshAppends && attempts > 1 {
                    self.begin_writer(client);
                    self.clients[client].sequence = 1;
                }
                let Client { writer, sequence, .. } = self.clients[client];
                let entries = vec![Bytes::from(value.to_string())];
                Request::Append { log, writer, sequence: WriterSequence(sequence), entries }
            }
            Activity::Read => {
                let delay = self.delay();
                return self.after(delay, Event::ReadLog { client, task });
            }
            Activity::Nothing | Activity::Hold { .. } => return,
        };
        for _ in 0..if self.rng.random_range(0..10) == 0 { 2 } else { 1 } {
            if !self.lost() {
                let delay = self.delay();
                self.after(delay, Event::Ask { client, task, request: request.clone() });
            }
        }
    }

    fn answered(&mut self, client: usize, answer: &Answer) {
        let process = self.clients[client].process;
        let now = self.now;
        let lock = |result| Outcome::Ok(result);
        match (self.clients[client].activity.clone(), answer) {
            (Activity::Acquire { .. }, Answer::Standing(GrantStatus::Granted(token))) => {
                self.records.lock(process, now, lock(LockReturn::Granted((*token).into())));
                let until = now + self.rng.random_range(1..80);
                self.transition(client, Activity::Hold { until });
            }
            (Activity::Acquire { .. }, Answer::Standing(GrantStatus::Busy)) => {
                self.records.lock(process, now, lock(LockReturn::Busy));
                self.transition(client, Activity::Nothing);
            }
            // The request is queued, so keep polling.
            (Activity::Acquire { .. }, Answer::Standing(GrantStatus::Waiting { .. })) => {
                self.clients[client].attempts = 1;
            }
            // The answer to an earlier attempt was lost, and the request has since ended.
            (Activity::Acquire { .. }, Answer::Refused(Refusal::RequestOver(_))) => self.give_up(client),
            (Activity::Release { recorded }, Answer::Ended(was)) => {
                if recorded {
                    let result = match was {
                        // Either an earlier attempt released the lock, or the session has changed.
                        Ended::Nothing => Outcome::Unknown,
                        Ended::Waited | Ended::Held => lock(LockReturn::Released),
                    };
                    self.records.lock(process, now, result);
                }
                self.transition(client, Activity::Nothing);
            }
            (Activity::Append { .. }, Answer::Appended { first, .. }) => {
                self.records.log(process, now, Outcome::Ok(LogReturn::At(first.0)));
                self.transition(client, Activity::Nothing);
            }
            (_, Answer::Refused(Refusal::SessionUnknown(_))) => self.lose_session(client),
            _ => {}
        }
    }

    /// Abandons an unanswered request, whose outcome is unknown.
    fn give_up(&mut self, client: usize) {
        let process = self.clients[client].process;
        let now = self.now;
        match self.clients[client].activity.clone() {
            Activity::Acquire { .. } => {
                self.records.lock(process, now, Outcome::Unknown);
                // Release the lock in case it was granted.
                let call = LockCall::Release { client: self.clients[client].name };
                self.records.lock(process, now, Outcome::Invoke(call));
                self.records.lock(process, now, Outcome::Unknown);
                self.transition(client, Activity::Release { recorded: false });
            }
            Activity::Release { recorded } => {
                if recorded {
                    self.records.lock(process, now, Outcome::Unknown);
                }
                // Keep retrying, since the lock may still be held.
                self.clients[client].attempts = 0;
                let activity = Activity::Release { recorded: false };
                self.transition(client, activity);
            }
            Activity::Append { .. } => {
                self.records.log(process, now, Outcome::Unknown);
                self.begin_writer(client);
                self.transition(client, Activity::Nothing);
            }
            Activity::Read => {
                self.records.log(process, now, Outcome::Unknown);
                self.transition(client, Activity::Nothing);
            }
            Activity::Nothing | Activity::Hold { .. } => {}
        }
    }

    /// Handles the loss of the client's session.
    fn lose_session(&mut self, client: usize) {
        let process = self.clients[client].process;
        let now = self.now;
        match self.clients[client].activity {
            Activity::Acquire { .. } | Activity::Release { recorded: true } => {
                self.records.lock(process, now, Outcome::Unknown);
            }
            Activity::Release { recorded: false } | Activity::Nothing | Activity::Hold { .. } => {}
            Activity::Append { .. } | Activity::Read => return,
        }
        self.begin_session(client);
        self.transition(client, Activity::Nothing);
    }

    /// Expires the session of a random live client.
    fn expire(&mut self) {
        self.counts.expired += 1;
        let client = self.rng.random_range(0..CLIENTS);
        let process = self.records.process();
        let name = self.clients[client].name;
        self.records.lock(process, self.now, Outcome::Invoke(LockCall::Release { client: name }));
        self.apply(Command::Expire { sessions: vec![self.clients[client].session] });
        self.records.lock(process, self.now, Outcome::Unknown);
        let next = self.rng.random_range(300..2_000);
        self.after(next, Event::Expire);
    }
}

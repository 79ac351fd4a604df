//! What nodes use a group for: elections, locks, logs, and a resource under them. Real nodes and simulated ones do the
//! same.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use macula_platform::checker::model::{LogCall, LogReturn};
use macula_platform::checker::{Event, Outcome};
use macula_platform::{
    Coordination, CoordinationError, Election, FencingToken, LockMode, Log, LogOffset, LogStore,
};
use macula_proto::Realm;
use macula_transport::Transport;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::model::{LockCall, LockReturn, ReignCall, ReignReturn};
use crate::record::{Line, Record, Relied};
use crate::resource::Door;

const ELECTIONS: [&str; 2] = ["matchmaking", "billing"];
const LOCK: &str = "inventory";
const LOGS: [&str; 2] = ["orders", "events"];

/// How often a leader or holder looks whether it may still rely on that.
const LOOK: Duration = Duration::from_millis(4);

/// How long an operation may take before its outcome counts as unknown.
const PATIENCE: Duration = Duration::from_secs(3);

/// One life of a node, and where it records what it does.
pub(crate) struct Worker<T: Transport, S: LogStore> {
    pub(crate) service: Coordination<T, S>,
    /// Its number among the nodes.
    pub(crate) number: u64,
    /// How often it was started before.
    pub(crate) lives: u64,
    pub(crate) record: Record,
    pub(crate) door: Door,
    /// The factor by which all pauses are longer.
    pub(crate) slowness: u32,
}

/// Begins to work, until the tasks are dropped.
pub(crate) fn begin<T: Transport, S: LogStore>(worker: &Arc<Worker<T, S>>) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    for (task, name) in (10..).zip(ELECTIONS) {
        tasks.spawn(campaign(worker.clone(), task, name));
        tasks.spawn(lead(worker.clone(), task + 10, name));
        tasks.spawn(observe(worker.clone(), task + 20, name));
    }
    for task in 40..42 {
        tasks.spawn(take_turns(worker.clone(), task));
    }
    for (task, name) in (50..).zip(LOGS) {
        tasks.spawn(append(worker.clone(), task, name));
        tasks.spawn(read(worker.clone(), task + 10, name));
        tasks.spawn(tail(worker.clone(), name));
    }
    tasks.spawn(note_leaders(worker.clone()));
    tasks
}

impl<T: Transport, S: LogStore> Worker<T, S> {
    /// The number of a process in the records: one for each task of each life.
    const fn process(&self, task: u64) -> u64 {
        self.number * 1_000_000 + self.lives * 100 + task
    }

    /// A number that nobody else draws: `drawn` counts in one task.
    const fn unique(&self, task: u64, drawn: u64) -> u64 {
        self.process(task) * 1_000_000 + drawn
    }

    fn rng(&self, task: u64) -> StdRng {
        StdRng::seed_from_u64(self.process(task))
    }

    async fn pause(&self, rng: &mut StdRng, millis: Range<u64>) {
        sleep(Duration::from_millis(rng.random_range(millis)) * self.slowness).await;
    }

    fn election(&self, name: &str) -> Election<T, S> {
        let name = name.parse().expect("a valid name");
        self.service.election(&Realm::default(), name).expect("the node's only realm")
    }

    fn log(&self, name: &str) -> Log<T, S> {
        let name = name.parse().expect("a valid name");
        self.service.log(&Realm::default(), name).expect("the node's only realm")
    }

    /// Records that the node may rely on a token now, if it has one. Returns whether it has.
    fn look(&self, key: String, shared: bool, token: impl FnOnce() -> Option<FencingToken>) -> bool {
        let after = self.record.now();
        let Some(token) = token() else { return false };
        let node = self.number;
        let token = token.into();
        let before = self.record.now();
        self.record.write(Line::Relied(Relied { key, node, token, shared, after, before }));
        true
    }

    /// Uses the resource some time after the node saw that it may; now and then much later.
    async fn use_resource(&self, rng: &mut StdRng, name: &str, token: FencingToken, shared: bool) {
        let held_up = if rng.random_bool(0.05) { 2_000 } else { 20 };
        sleep(Duration::from_millis(rng.random_range(1..held_up))).await;
        // If the resource is gone, the driver has ended, and this node ends now.
        let _ = self.door.enter(name, token, shared).await;
    }

    /// Reads one page, and records that. Returns the offset behind it, and whether the log ended there.
    async fn read_page(&self, task: u64, name: &str, from: u64) -> Option<(u64, bool)> {
        let process = self.process(task);
        self.record.log(process, name, Outcome::Invoke(LogCall::Read { from }));
        let Ok(Ok(page)) = timeout(PATIENCE, self.log(name).read(LogOffset(from))).await else {
            self.record.log(process, name, Outcome::Unknown);
            return None;
        };
        let values: Vec<u64> = page.entries.iter().map(|entry| number(&entry.entry)).collect();
        let until = from + values.len() as u64;
        let next = page.log.map_or(0, |log| log.next.0);
        let end = until >= next;
        self.record.log(process, name, Outcome::Ok(LogReturn::Entries { values, end }));
        Some((until, end))
    }

    /// Reads all logs to their ends. Returns whether the group answered each time.
    pub(crate) async fn read_all(&self) -> bool {
        for (task, name) in (90..).zip(LOGS) {
            let mut from = 0;
            loop {
                match self.read_page(task, name, from).await {
                    Some((_, true)) => break,
                    Some((until, false)) => from = until,
                    None => return false,
                }
            }
        }
        true
    }
}

/// The number that a value or an entry holds as text.
fn number(text: &[u8]) -> u64 {
    std::str::from_utf8(text).ok().and_then(|text| text.parse().ok()).unwrap_or(u64::MAX)
}

/// Campaigns, records while it leads, and resigns now and then.
async fn campaign<T: Transport, S: LogStore>(worker: Arc<Worker<T, S>>, task: u64, name: &'static str) {
    let mut rng = worker.rng(task);
    let election = worker.election(name);
    loop {
        while election.campaign(worker.number.to_string().into()).await.is_err() {
            sleep(LOOK * 10).await;
        }
        let resigns = Instant::now() + Duration::from_millis(rng.random_range(500..6_000));
        while Instant::now() < resigns || !election.is_leader() {
            worker.look(format!("election {name}"), false, || election.token());
            sleep(LOOK * worker.slowness).await;
        }
        while election.resign().await.is_err() {
            sleep(LOOK * 10).await;
        }
        sleep(Duration::from_millis(rng.random_range(20..400))).await;
    }
}

/// Uses the resource of an election while the node leads.
async fn lead<T: Transport, S: LogStore>(worker: Arc<Worker<T, S>>, task: u64, name: &'static str) {
    let mut rng = worker.rng(task);
    let election = worker.election(name);
    loop {
        match election.token() {
            Some(token) => worker.use_resource(&mut rng, name, token, false).await,
            None => sleep(LOOK * worker.slowness).await,
        }
    }
}

/// Asks the group who leads.
async fn observe<T: Transport, S: LogStore>(worker: Arc<Worker<T, S>>, task: u64, name: &'static str) {
    let mut rng = worker.rng(task);
    let process = worker.process(task);
    let election = worker.election(name);
    loop {
        worker.record.reign(process, name, Outcome::Invoke(ReignCall::Observe));
        let outcome = match timeout(PATIENCE, election.get_leader()).await {
            Ok(Ok(leader)) => {
                let leader = leader.map(|leader| (number(&leader.value), leader.token.into()));
                Outcome::Ok(ReignReturn::Leader(leader))
            }
            Ok(Err(_)) | Err(_) => Outcome::Unknown,
        };
        worker.record.reign(process, name, outcome);
        worker.pause(&mut rng, 10..60).await;
    }
}

/// Takes the lock again and again, alone or with others, and uses the resource under it.
async fn take_turns<T: Transport, S: LogStore>(worker: Arc<Worker<T, S>>, task: u64) {
    let mut rng = worker.rng(task);
    let process = worker.process(task);
    let name = LOCK.parse().expect("a valid name");
    let lock = worker.service.lock(&Realm::default(), name).expect("the node's only realm");
    let note =
        |time, what| worker.record.write(Line::Lock(Event { process, time, key: LOCK.to_owned(), what }));
    for turn in 0.. {
        let client = worker.unique(task, turn);
        let shared = rng.random_bool(0.3);
        let tries = rng.random_bool(0.2);
        note(worker.record.now(), Outcome::Invoke(LockCall::Acquire { client, shared }));
        let acquired = match (tries, shared) {
            (true, true) => lock.try_lock(LockMode::Shared).await,
            (true, false) => lock.try_lock(LockMode::Exclusive).await,
            (false, true) => lock.acquire_shared(PATIENCE).await,
            (false, false) => lock.acquire(PATIENCE).await,
        };
        let outcome = match &acquired {
            Ok(guard) => Outcome::Ok(LockReturn::Granted(guard.token().into())),
            Err(CoordinationError::Busy) => Outcome::Ok(LockReturn::Busy),
            Err(_) => Outcome::Unknown,
        };
        note(worker.record.now(), outcome);
        if let Ok(guard) = acquired {
            let until = Instant::now() + Duration::from_millis(rng.random_range(5..80));
            let is_held = || guard.is_held().then(|| guard.token());
            while worker.look(format!("lock {LOCK}"), shared, is_held) && Instant::now() < until {
                sleep(LOOK * worker.slowness).await;
            }
            worker.use_resource(&mut rng, LOCK, guard.token(), shared).await;
            // The time is taken before it looks whether it has anything to give back: what it sees is true of a later
            // moment. A grant without a record of its release may have been lost at any time.
            let begins = worker.record.now();
            if guard.is_held() {
                note(begins, Outcome::Invoke(LockCall::Release { client }));
                let _ = guard.release().await;
                note(worker.record.now(), Outcome::Unknown);
            }
        }
        worker.pause(&mut rng, 1..30).await;
    }
}

async fn append<T: Transport, S: LogStore>(worker: Arc<Worker<T, S>>, task: u64, name: &'static str) {
    let mut rng = worker.rng(task);
    let process = worker.process(task);
    let log = worker.log(name);
    for count in 0.. {
        let value = worker.unique(task, count);
        worker.record.log(process, name, Outcome::Invoke(LogCall::Append(value)));
        let outcome = match log.append(value.to_string()).await {
            Ok(offset) => Outcome::Ok(LogReturn::At(offset.0)),
            Err(_) => Outcome::Unknown,
        };
        worker.record.log(process, name, outcome);
        worker.pause(&mut rng, 1..25).await;
    }
}

async fn read<T: Transport, S: LogStore>(worker: Arc<Worker<T, S>>, task: u64, name: &'static str) {
    let mut rng = worker.rng(task);
    let mut from = 0;
    loop {
        if let Some((until, _)) = worker.read_page(task, name, from).await {
            // Some are read again.
            from = until.saturating_sub(rng.random_range(0..4));
        }
        worker.pause(&mut rng, 5..50).await;
    }
}

async fn tail<T: Transport, S: LogStore>(worker: Arc<Worker<T, S>>, name: &'static str) {
    let mut tail = worker.log(name).tail(LogOffset(0));
    loop {
        match tail.next().await {
            Ok(entry) => {
                let key = name.to_owned();
                let offset = entry.offset.0;
                let value = number(&entry.entry);
                worker.record.write(Line::Tailed { key, offset, value });
            }
            Err(_) => sleep(LOOK * 10).await,
        }
    }
}

/// Records each new leader of the group.
async fn note_leaders<T: Transport, S: LogStore>(worker: Arc<Worker<T, S>>) {
    let mut known = None;
    loop {
        let member = worker.service.status().pop().and_then(|group| group.member);
        let seen = member.and_then(|member| Some((member.term, member.leader?.node.to_string())));
        if let Some((term, leader)) = seen.clone().filter(|_| seen != known) {
            worker.record.write(Line::Leads { term, leader });
        }
        known = seen;
        sleep(LOOK * 10).await;
    }
}

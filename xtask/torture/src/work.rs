//! The workload of real and simulated nodes: elections, locks, logs and accesses to a fenced resource.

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

use crate::model::{ElectionCall, ElectionReturn, LockCall, LockReturn};
use crate::record::{Line, Record, TokenCheck};
use crate::resource::ResourceHandle;

const ELECTIONS: [&str; 2] = ["matchmaking", "billing"];
const LOCK: &str = "inventory";
const LOGS: [&str; 2] = ["orders", "events"];

/// Interval at which a leader or lock holder checks that its token is still valid.
const CHECK_INTERVAL: Duration = Duration::from_millis(4);

/// Timeout after which an operation's outcome is recorded as unknown.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The workload state of one incarnation of a node.
pub(crate) struct Worker<T: Transport, S: LogStore> {
    pub(crate) service: Coordination<T, S>,
    /// Index of the node.
    pub(crate) number: u64,
    /// Distinguishes the restarts of a node.
    pub(crate) incarnation: u64,
    pub(crate) record: Record,
    pub(crate) resource: ResourceHandle,
    /// Factor by which the pauses between operations are stretched.
    pub(crate) slowness: u32,
}

/// Spawns the workload, which runs until the returned set is dropped.
pub(crate) fn begin<T: Transport, S: LogStore>(worker: &Arc<Worker<T, S>>) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    for (task, name) in (10..).zip(ELECTIONS) {
        tasks.spawn(campaign(worker.clone(), task, name));
        tasks.spawn(lead(worker.clone(), task + 10, name));
        tasks.spawn(observe(worker.clone(), task + 20, name));
    }
    for task in 40..42 {
        tasks.spawn(use_lock(worker.clone(), task));
    }
    for (task, name) in (50..).zip(LOGS) {
        tasks.spawn(append(worker.clone(), task, name));
        tasks.spawn(read(worker.clone(), task + 10, name));
        tasks.spawn(tail(worker.clone(), name));
    }
    tasks.spawn(record_leaders(worker.clone()));
    tasks
}

impl<T: Transport, S: LogStore> Worker<T, S> {
    /// Returns the process id used in the history, which is unique per task and incarnation.
    const fn process(&self, task: u64) -> u64 {
        self.number * 1_000_000 + self.incarnation * 100 + task
    }

    /// Returns a globally unique number, given a counter `drawn` that is local to `task`.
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
        self.service.election(&Realm::default(), name).expect("the default realm exists")
    }

    fn log(&self, name: &str) -> Log<T, S> {
        let name = name.parse().expect("a valid name");
        self.service.log(&Realm::default(), name).expect("the default realm exists")
    }

    /// Records that `token` is currently valid, if it returns one. Returns whether it did.
    fn check_token(&self, key: String, shared: bool, token: impl FnOnce() -> Option<FencingToken>) -> bool {
        let after = self.record.now();
        let Some(token) = token() else { return false };
        let node = self.number;
        let token = token.into();
        let before = self.record.now();
        self.record.write(Line::Relied(TokenCheck { key, node, token, shared, after, before }));
        true
    }

    /// Accesses the resource after a random delay, which is occasionally long enough for the token to expire.
    async fn use_resource(&self, rng: &mut StdRng, name: &str, token: FencingToken, shared: bool) {
        let held_up = if rng.random_bool(0.05) { 2_000 } else { 20 };
        sleep(Duration::from_millis(rng.random_range(1..held_up))).await;
        // This only fails once the driver has exited, and then the node exits too.
        let _ = self.resource.access(name, token, shared).await;
    }

    /// Reads and records one page. Returns the next offset and whether the page reached the end of the log.
    async fn read_page(&self, task: u64, name: &str, from: u64) -> Option<(u64, bool)> {
        let process = self.process(task);
        self.record.log(process, name, Outcome::Invoke(LogCall::Read { from }));
        let Ok(Ok(page)) = timeout(TIMEOUT, self.log(name).read(LogOffset(from))).await else {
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

    /// Reads every log to its end. Returns `false` if a read failed.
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

/// Parses a decimal payload, or returns `u64::MAX` if it is malformed.
fn number(text: &[u8]) -> u64 {
    std::str::from_utf8(text).ok().and_then(|text| text.parse().ok()).unwrap_or(u64::MAX)
}

/// Campaigns, records its token while it is the leader, and resigns periodically.
async fn campaign<T: Transport, S: LogStore>(worker: Arc<Worker<T, S>>, task: u64, name: &'static str) {
    let mut rng = worker.rng(task);
    let election = worker.election(name);
    loop {
        while election.campaign(worker.number.to_string().into()).await.is_err() {
            sleep(CHECK_INTERVAL * 10).await;
        }
        let resigns = Instant::now() + Duration::from_millis(rng.random_range(500..6_000));
        while Instant::now() < resigns || !election.is_leader() {
            worker.check_token(format!("election {name}"), false, || election.token());
            sleep(CHECK_INTERVAL * worker.slowness).await;
        }
        while election.resign().await.is_err() {
            sleep(CHECK_INTERVAL * 10).await;
        }
        sleep(Duration::from_millis(rng.random_range(20..400))).await;
    }
}

/// Accesses the election's resource while this node is the leader.
async fn lead<T: Transport, S: LogStore>(worker: Arc<Worker<T, S>>, task: u64, name: &'static str) {
    let mut rng = worker.rng(task);
    let election = worker.election(name);
    loop {
        match election.token() {
            Some(token) => worker.use_resource(&mut rng, name, token, false).await,
            None => sleep(CHECK_INTERVAL * worker.slowness).await,
        }
    }
}

/// Repeatedly queries and records the election's leader.
async fn observe<T: Transport, S: LogStore>(worker: Arc<Worker<T, S>>, task: u64, name: &'static str) {
    let mut rng = worker.rng(task);
    let process = worker.process(task);
    let election = worker.election(name);
    loop {
        worker.record.election(process, name, Outcome::Invoke(ElectionCall::Observe));
        let outcome = match timeout(TIMEOUT, election.get_leader()).await {
            Ok(Ok(leader)) => {
                let leader = leader.map(|leader| (number(&leader.value), leader.token.into()));
                Outcome::Ok(ElectionReturn::Leader(leader))
            }
            Ok(Err(_)) | Err(_) => Outcome::Unknown,
        };
        worker.record.election(process, name, outcome);
        worker.pause(&mut rng, 10..60).await;
    }
}

/// Repeatedly acquires the lock in shared or exclusive mode and accesses the resource under it.
async fn use_lock<T: Transport, S: LogStore>(worker: Arc<Worker<T, S>>, task: u64) {
    let mut rng = worker.rng(task);
    let process = worker.process(task);
    let name = LOCK.parse().expect("a valid name");
    let lock = worker.service.lock(&Realm::default(), name).expect("the default realm exists");
    let note =
        |time, what| worker.record.write(Line::Lock(Event { process, time, key: LOCK.to_owned(), what }));
    for turn in 0..u64::MAX {
        let client = worker.unique(task, turn);
        let shared = rng.random_bool(0.3);
        let tries = rng.random_bool(0.2);
        note(worker.record.now(), Outcome::Invoke(LockCall::Acquire { client, shared }));
        let acquired = match (tries, shared) {
            (true, true) => lock.try_lock(LockMode::Shared).await,
            (true, false) => lock.try_lock(LockMode::Exclusive).await,
            (false, true) => lock.acquire_shared(TIMEOUT).await,
            (false, false) => lock.acquire(TIMEOUT).await,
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
            while worker.check_token(format!("lock {LOCK}"), shared, is_held) && Instant::now() < until {
                sleep(CHECK_INTERVAL * worker.slowness).await;
            }
            worker.use_resource(&mut rng, LOCK, guard.token(), shared).await;
            // Take the timestamp before checking the guard, so that the lock was still held at that time. The
            // checker assumes that a grant without a recorded release may have been lost at any point.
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
    for count in 0..u64::MAX {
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
            // Overlap with the previous page to reread some entries.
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
            Err(_) => sleep(CHECK_INTERVAL * 10).await,
        }
    }
}

/// Records each new leader of the group.
async fn record_leaders<T: Transport, S: LogStore>(worker: Arc<Worker<T, S>>) {
    let mut known = None;
    loop {
        let member = worker.service.status().pop().and_then(|group| group.member);
        let seen = member.and_then(|member| Some((member.term, member.leader?.node.to_string())));
        if let Some((term, leader)) = seen.clone().filter(|_| seen != known) {
            worker.record.write(Line::Leads { term, leader });
        }
        known = seen;
        sleep(CHECK_INTERVAL * 10).await;
    }
}

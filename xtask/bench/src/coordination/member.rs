//! The node process of the coordination benchmark, controlled through its standard input.

use std::net::SocketAddr;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::Args;
use macula::coordination::GroupStatus;
use macula::{Election, Node, Realm};
use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, BufReader, stdin};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::held::Cost;
use super::soak::{self, Stalls};
use super::{PAYLOAD_BYTES, WriteStats};
use crate::role::{print_line, report, text};

const LOG: &str = "bench";
const ELECTION: &str = "bench";

/// Number of writers that share one log.
const WRITERS_PER_LOG: usize = 32;

/// Maximum number of concurrent campaigns.
const CAMPAIGNS_MAX: usize = 64;

/// Maximum number of acknowledgement timestamps that the background writer retains.
const ANSWERS_MAX: usize = 1 << 20;

#[derive(Args)]
pub(crate) struct Member {
    #[arg(long)]
    dir: PathBuf,
    #[arg(long)]
    listen: SocketAddr,
    #[arg(long)]
    join: Option<SocketAddr>,
    /// Make the node eligible as a voter
    #[arg(long)]
    voter: bool,
    /// Inject occasional disk stalls
    #[arg(long)]
    stalls: bool,
    /// Run the node on its own thread
    #[arg(long)]
    own_thread: bool,
}

/// A request to the node, which answers with one line of JSON. Timestamps come from [`now`].
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Request {
    Status,
    /// Runs the given number of writers for the given number of seconds.
    Write(usize, f64),
    /// Starts the background writer.
    Begin,
    /// Returns the background writer's longest [`Gap`] that overlaps the interval between these timestamps.
    Gap(u64, u64),
    /// Campaigns in the election and records when the node wins.
    Campaign,
    /// Waits until the node is elected and returns the time of its callback.
    Elected,
    /// Resigns and returns the time at which the resignation began.
    Resign,
    /// Wins this many more uncontested elections and returns the total held.
    Hold(usize),
    /// Returns the resource usage of the process.
    Cost,
    /// Shuts down gracefully.
    Stop,
}

/// A node's Raft role and storage counters.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Status {
    pub(crate) votes: bool,
    pub(crate) leads: bool,
    pub(crate) voters: usize,
    pub(crate) syncs: u64,
    /// Number of syncs that took 0.4 s or longer.
    pub(crate) slow_syncs: u64,
    /// Current Raft term.
    pub(crate) term: u64,
    /// Number of injected disk stalls.
    pub(crate) stalls: u64,
}

/// An interval without acknowledged writes.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Gap {
    pub(crate) from: u64,
    pub(crate) until: u64,
}

/// Returns the system-wide monotonic time in nanoseconds.
pub(crate) fn now() -> u64 {
    let time = clock_gettime(ClockId::Monotonic);
    let seconds = u64::try_from(time.tv_sec);
    let nanos = u64::try_from(time.tv_nsec);
    seconds.unwrap_or(0) * 1_000_000_000 + nanos.unwrap_or(0)
}

/// Runs a node until it receives [`Request::Stop`] or its input ends.
pub(crate) async fn run(member: Member) -> Result<(), String> {
    let mut builder = Node::builder()
        .name("bench")
        .listen(&member.listen.to_string())
        .data_dir(&member.dir)
        .set("platform.eligible", member.voter)
        .set("admin.socket", member.dir.join("admin").display().to_string());
    if let Some(join) = member.join {
        builder = builder.seed(&join.to_string());
    }
    if !member.own_thread {
        builder = builder.on_this_runtime();
    }
    let stalls = Stalls::default();
    if member.stalls {
        builder = builder.injected(soak::injected(&member.dir, stalls.clone()));
    }
    let node = builder.start().await.map_err(text)?;
    print_line("ready");
    let answers = Arc::<Mutex<Vec<u64>>>::default();
    let elected = Arc::<Mutex<Option<u64>>>::default();
    let mut held = Vec::new();
    let mut requests = BufReader::new(stdin()).lines();
    while let Ok(Some(line)) = requests.next_line().await {
        match serde_json::from_str::<Request>(&line).map_err(text)? {
            Request::Status => report(&Status { stalls: stalls.load(Relaxed), ..status(&node) })?,
            Request::Write(clients, seconds) => report(&write(&node, clients, seconds).await?)?,
            Request::Begin => {
                tokio::spawn(append(node.clone(), answers.clone()));
                report(&now())?;
            }
            Request::Gap(begin, end) => report(&gap(&answers, begin, end).await)?,
            Request::Campaign => {
                campaign(&node, elected.clone()).await?;
                report(&now())?;
            }
            Request::Elected => report(&when(&elected).await)?,
            Request::Resign => {
                let started = now();
                node.election(ELECTION).map_err(text)?.resign().await.map_err(text)?;
                *elected.lock() = None;
                report(&started)?;
            }
            Request::Hold(count) => {
                held.extend(hold(&node, held.len()..held.len() + count).await?);
                report(&held.len())?;
            }
            Request::Cost => report(&Cost::now())?,
            Request::Stop => {
                node.shutdown().await;
                return report(&now());
            }
        }
    }
    Ok(())
}

fn status(node: &Node) -> Status {
    let group = node.operator().groups().into_iter().find(|group| group.realm == Realm::default());
    let member: Option<GroupStatus> = group.and_then(|group| group.member);
    let metrics = node.operator().metrics();
    let count = |name: &str| -> u64 {
        let line =
            metrics.lines().find_map(|line| line.strip_prefix("macula_group_store_")?.strip_prefix(name));
        line.and_then(|count| count.trim().parse::<f64>().ok()).unwrap_or(0.0) as u64
    };
    Status {
        votes: member
            .as_ref()
            .is_some_and(|member| member.voters.contains(&member.me) && !member.is_changing),
        leads: member.as_ref().is_some_and(GroupStatus::is_leader),
        term: member.as_ref().map_or(0, |member| member.term),
        voters: member.map_or(0, |member| member.voters.len()),
        syncs: count("syncs_total "),
        slow_syncs: count("sync_seconds_count ") - count(r#"sync_seconds_bucket{le="0.4096"} "#),
        stalls: 0,
    }
}

/// Runs `clients` writers, each with one append in flight.
async fn write(node: &Node, clients: usize, seconds: f64) -> Result<WriteStats, String> {
    let mut writers = JoinSet::new();
    let started = Instant::now();
    let span = Duration::from_secs_f64(seconds);
    // A node limits its writers per log, so spread them over logs that are unique to this measurement.
    let part = now();
    for client in 0..clients {
        let log = node.log(&format!("{LOG}-{part}-{}", client / WRITERS_PER_LOG)).map_err(text)?;
        writers.spawn(async move {
            let entry = Bytes::from(vec![7; PAYLOAD_BYTES]);
            let mut took = Vec::new();
            // Write at least once, even if `span` is tiny.
            while took.is_empty() || started.elapsed() < span {
                let sent = Instant::now();
                log.append(entry.clone()).await?;
                took.push(sent.elapsed());
            }
            Ok::<_, macula::Error>(took)
        });
    }
    let took = writers.join_all().await.into_iter().collect::<Result<Vec<_>, _>>().map_err(text)?;
    Ok(WriteStats::of(&took.concat(), started.elapsed()))
}

/// Appends continuously and records the time of each acknowledgement.
async fn append(node: Node, answers: Arc<Mutex<Vec<u64>>>) {
    let Ok(log) = node.log(LOG) else { return };
    let entry = Bytes::from(vec![7; PAYLOAD_BYTES]);
    loop {
        if log.append(entry.clone()).await.is_ok() {
            let mut answers = answers.lock();
            if answers.len() >= ANSWERS_MAX {
                answers.drain(..ANSWERS_MAX / 2);
            }
            answers.push(now());
        }
    }
}

/// Returns the longest gap between acknowledgements that overlaps the interval from `begin` to `end`.
async fn gap(answers: &Mutex<Vec<u64>>, begin: u64, end: u64) -> Gap {
    while answers.lock().last().is_none_or(|last| *last <= end) {
        sleep(Duration::from_millis(20)).await;
    }
    let answers = answers.lock();
    let first = answers.partition_point(|answer| *answer <= begin).saturating_sub(1);
    let gaps = answers[first..].windows(2).map(|pair| Gap { from: pair[0], until: pair[1] });
    gaps.take_while(|gap| gap.from < end).max_by_key(|gap| gap.until - gap.from).unwrap_or_default()
}

async fn campaign(node: &Node, elected: Arc<Mutex<Option<u64>>>) -> Result<(), String> {
    let election = node.election(ELECTION).map_err(text)?;
    *elected.lock() = None;
    election.register_callback(move |view| {
        if view.is_leader {
            elected.lock().get_or_insert_with(now);
        }
    });
    election.campaign(Bytes::new()).await.map_err(text).map(drop)
}

/// Campaigns concurrently in one uncontested election per number.
async fn hold(node: &Node, numbers: Range<usize>) -> Result<Vec<Election>, String> {
    let mut held = Vec::new();
    let mut started = JoinSet::new();
    for number in numbers {
        if started.len() == CAMPAIGNS_MAX
            && let Some(done) = started.join_next().await
        {
            held.push(done.map_err(text)??);
        }
        let election = node.election(&format!("held.{number}")).map_err(text)?;
        started.spawn(async move { election.campaign(Bytes::new()).await.map(|_| election).map_err(text) });
    }
    for done in started.join_all().await {
        held.push(done?);
    }
    Ok(held)
}

async fn when(elected: &Mutex<Option<u64>>) -> u64 {
    loop {
        if let Some(when) = *elected.lock() {
            return when;
        }
        sleep(Duration::from_millis(1)).await;
    }
}

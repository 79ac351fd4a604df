//! One node in a process of its own, and what it is told to do.

use std::net::SocketAddr;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::Args;
use macula::{Election, GroupStatus, Node, Realm};
use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, BufReader, stdin};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::held::Cost;
use super::soak::{self, Stalls};
use super::{PAYLOAD_BYTES, Wrote};
use crate::role::{report, say, text};

const LOG: &str = "bench";
const ELECTION: &str = "bench";

/// Writers of one log.
const WRITERS_A_LOG: usize = 32;

/// Campaigns that are begun at a time.
const CAMPAIGNS_MAX: usize = 64;

/// Times that are kept of what one writer was answered, at most.
const ANSWERS_MAX: usize = 1 << 20;

/// One node of the group.
#[derive(Args)]
pub(crate) struct Member {
    #[arg(long)]
    dir: PathBuf,
    #[arg(long)]
    listen: SocketAddr,
    #[arg(long)]
    join: Option<SocketAddr>,
    /// It votes.
    #[arg(long)]
    voter: bool,
    /// Its disk stalls now and then.
    #[arg(long)]
    stalls: bool,
    /// The node has a thread of its own, as is the default.
    #[arg(long)]
    own_thread: bool,
}

/// What a node can be told. Each is answered with one line.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Order {
    Status,
    /// Run this many writers for this many seconds.
    Write(usize, f64),
    /// Start one writer that goes on writing.
    Begin,
    /// Answered with the longest time without an answer to the one writer that has a part between these instants.
    Gap(u64, u64),
    /// Campaign in the election, and note when it leads.
    Campaign,
    /// Answered with when it was told that it leads.
    Elected,
    /// Answered with when it resigned.
    Resign,
    /// Lead this many more elections, in which no other node campaigns. Answered with the number that it leads then.
    Hold(usize),
    /// Answered with what the process has taken so far.
    Cost,
    /// Stop in order.
    Stop,
}

/// How a node is. Times are nanoseconds of the machine's clock.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Status {
    pub(crate) votes: bool,
    pub(crate) leads: bool,
    pub(crate) voters: usize,
    pub(crate) syncs: u64,
    /// Those that took 0.4 s or longer.
    pub(crate) slow_syncs: u64,
    /// Grows with each election.
    pub(crate) term: u64,
    /// Of its disk, if it has one that does.
    pub(crate) stalls: u64,
}

/// A time without answers.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Gap {
    pub(crate) from: u64,
    pub(crate) until: u64,
}

/// Nanoseconds of the clock that all processes share.
pub(crate) fn now() -> u64 {
    let time = clock_gettime(ClockId::Monotonic);
    let seconds = u64::try_from(time.tv_sec);
    let nanos = u64::try_from(time.tv_nsec);
    seconds.unwrap_or(0) * 1_000_000_000 + nanos.unwrap_or(0)
}

/// Runs one node until it is told to stop.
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
    say("ready");
    let answers = Arc::<Mutex<Vec<u64>>>::default();
    let elected = Arc::<Mutex<Option<u64>>>::default();
    let mut held = Vec::new();
    let mut orders = BufReader::new(stdin()).lines();
    while let Ok(Some(line)) = orders.next_line().await {
        match serde_json::from_str::<Order>(&line).map_err(text)? {
            Order::Status => report(&Status { stalls: stalls.load(Relaxed), ..status(&node) })?,
            Order::Write(clients, seconds) => report(&write(&node, clients, seconds).await?)?,
            Order::Begin => {
                tokio::spawn(append(node.clone(), answers.clone()));
                report(&now())?;
            }
            Order::Gap(begin, end) => report(&gap(&answers, begin, end).await)?,
            Order::Campaign => {
                campaign(&node, elected.clone()).await?;
                report(&now())?;
            }
            Order::Elected => report(&when(&elected).await)?,
            Order::Resign => {
                let begun = now();
                node.election(ELECTION).map_err(text)?.resign().await.map_err(text)?;
                *elected.lock() = None;
                report(&begun)?;
            }
            Order::Hold(count) => {
                held.extend(hold(&node, held.len()..held.len() + count).await?);
                report(&held.len())?;
            }
            Order::Cost => report(&Cost::now())?,
            Order::Stop => {
                node.shutdown().await;
                return report(&now());
            }
        }
    }
    Ok(())
}

fn status(node: &Node) -> Status {
    let group = node.groups().into_iter().find(|group| group.realm == Realm::default());
    let member: Option<GroupStatus> = group.and_then(|group| group.member);
    let metrics = node.metrics();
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

/// Each writer waits for the answer to one before it writes the next.
async fn write(node: &Node, clients: usize, seconds: f64) -> Result<Wrote, String> {
    let mut writers = JoinSet::new();
    let begun = Instant::now();
    let span = Duration::from_secs_f64(seconds);
    // A node has few writers of one log, and other ones for each measurement.
    let part = now();
    for client in 0..clients {
        let log = node.log(&format!("{LOG}-{part}-{}", client / WRITERS_A_LOG)).map_err(text)?;
        writers.spawn(async move {
            let entry = Bytes::from(vec![7; PAYLOAD_BYTES]);
            let mut took = Vec::new();
            // Once at least.
            while took.is_empty() || begun.elapsed() < span {
                let sent = Instant::now();
                log.append(entry.clone()).await?;
                took.push(sent.elapsed());
            }
            Ok::<_, macula::Error>(took)
        });
    }
    let took = writers.join_all().await.into_iter().collect::<Result<Vec<_>, _>>().map_err(text)?;
    Ok(Wrote::of(&took.concat(), begun.elapsed()))
}

/// Notes when each of its writes was acknowledged.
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

/// The longest time between two answers, of which one came before `end`, and the later one after `begin`.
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

/// Campaigns in elections of its own, many at a time.
async fn hold(node: &Node, numbers: Range<usize>) -> Result<Vec<Election>, String> {
    let mut held = Vec::new();
    let mut begun = JoinSet::new();
    for number in numbers {
        if begun.len() == CAMPAIGNS_MAX
            && let Some(done) = begun.join_next().await
        {
            held.push(done.map_err(text)??);
        }
        let election = node.election(&format!("held.{number}")).map_err(text)?;
        begun.spawn(async move { election.campaign(Bytes::new()).await.map(|_| election).map_err(text) });
    }
    for done in begun.join_all().await {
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

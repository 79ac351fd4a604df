//! `bench`: measures messages, calls, lookups, logs and locks.
//!
//! The benchmark runs ordinary nodes in this process through the public API. They join the selected mesh and
//! leave it afterwards. On a stop signal, the results so far are printed.

mod calls;
mod groups;
mod latency;
mod lookups;
mod messages;
mod work;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use macula::error::JoinError;
use macula::tasks::{TaskSet, spawn_blocking};
use macula::{Node, Realm};
use macula_console::api::Status;
use macula_proto::erase::boxed;
use serde::Serialize;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::cli::Global;
use crate::cli::bench::{Bench, BenchTarget};
use crate::error::{CliError, Kind};
use crate::sys::process;
use crate::{context, output, signals};

/// Time allowed for the benchmark nodes to join and to find subscribers, providers or the Raft group.
const SETUP_TIMEOUT: Duration = Duration::from_secs(20);
/// Delay before a slow join is reported to the user.
const NOTICE_DELAY: Duration = Duration::from_secs(1);
/// Delay between attempts during setup.
const RETRY: Duration = Duration::from_millis(50);
/// Refresh interval of the progress bar.
const TICK: Duration = Duration::from_millis(100);

pub(crate) async fn bench(command: Bench, global: &Global) -> Result<(), CliError> {
    process::raise_open_files();
    let mut mesh = Mesh::find(command.target(), global).await?;
    let stop = mesh.stop.clone();
    let outcome = {
        let mut measured = std::pin::pin!(measure(&command, &mut mesh));
        tokio::select! {
            outcome = &mut measured => outcome,
            signal = signals::stop_requested() => {
                stop.cancel();
                // A second signal skips the wait for messages in flight.
                tokio::select! {
                    outcome = &mut measured => signal.and(outcome),
                    signal = signals::second_stop_signal() => signal.and(Err(stopped())),
                }
            }
        }
    };
    mesh.leave().await;
    outcome
}

async fn measure(command: &Bench, mesh: &mut Mesh) -> Result<(), CliError> {
    match command {
        Bench::Pubsub(args) => messages::measure(args, mesh).await,
        Bench::Rpc(args) => calls::measure(args, mesh).await,
        Bench::Lookup(args) => lookups::measure(args, mesh).await,
        Bench::Log(args) => groups::log(args, mesh).await,
        Bench::Lock(args) => groups::lock(args, mesh).await,
    }
}

/// The nodes started by the benchmark.
struct Mesh {
    seeds: Vec<String>,
    realm: Realm,
    nodes: Vec<Node>,
    /// Cancelled to end the benchmark early.
    stop: CancellationToken,
}

impl Mesh {
    /// Determines the seeds and realm of the mesh to benchmark.
    async fn find(target: &BenchTarget, global: &Global) -> Result<Self, CliError> {
        let mut realm = target.realm.clone();
        let mut seeds = target.join.clone();
        if !target.is_elsewhere() {
            let client = context::client(global.node.as_deref()).await?;
            let status: Status = client.get("/v1/status").await?;
            realm = realm.or_else(|| status.realms.first().cloned());
            seeds = status.advertise;
        }
        let realm = realm.map_or_else(|| Ok(Realm::default()), |realm| realm.parse());
        let realm = realm.map_err(|error: macula::error::RealmError| {
            CliError::usage(error.to_string(), "`macula_ctl status` lists the realms of a node")
        })?;
        Ok(Self { seeds, realm, nodes: Vec::new(), stop: CancellationToken::new() })
    }

    /// Starts another node and waits until it has joined.
    async fn node(&mut self) -> Result<Node, CliError> {
        // Members of a remote mesh must be able to reach this node, so listen on all interfaces.
        let listen =
            if self.seeds.iter().all(|seed| seed.starts_with("127.")) { "127.0.0.1:0" } else { "[::]:0" };
        let seeds: Vec<String> = match self.nodes.first() {
            None => self.seeds.clone(),
            Some(first) => first.listen_addrs().iter().map(loopback).collect(),
        };
        let builder = Node::builder().listen(listen).realm(self.realm.as_str());
        let builder = seeds.iter().fold(builder, |builder, seed| builder.seed(seed));
        let node = builder.start().await.map_err(|error| {
            CliError::start(format!("a benchmark node could not start: {error}"), None, error.is_in_use())
        })?;
        self.nodes.push(node.clone());
        if !seeds.is_empty() {
            let mut joining = std::pin::pin!(node.joined());
            let joined = match timeout(NOTICE_DELAY, &mut joining).await {
                Ok(joined) => joined,
                Err(_slow) => {
                    output::say(&format!("joining the mesh at {}", seeds.join(", ")));
                    let joined = timeout(SETUP_TIMEOUT - NOTICE_DELAY, joining).await;
                    joined.map_err(|_| unreachable(&seeds, node.operator().join_failure()))?
                }
            };
            joined.map_err(failed)?;
        }
        Ok(node)
    }

    /// Shuts the nodes down gracefully, so that the mesh does not declare them dead.
    async fn leave(self) {
        let mut ends: TaskSet<()> = TaskSet::default();
        for node in self.nodes {
            ends.spawn(boxed(async move { node.shutdown().await }));
        }
        ends.join_all().await;
    }
}

fn stopped() -> CliError {
    CliError::new(Kind::Interrupted { exit_code: 1 }, "stopped before anything was measured")
}

/// Runs a setup step, and fails if the benchmark is stopped first.
async fn prepared<T>(
    stop: &CancellationToken,
    work: impl Future<Output = Result<T, CliError>>,
) -> Result<T, CliError> {
    stop.run_until_cancelled(work).await.unwrap_or_else(|| Err(stopped()))
}

/// JSON output of a benchmark.
#[derive(Serialize)]
struct Figures<'a, R> {
    #[serde(flatten)]
    report: &'a R,
    /// Whether the benchmark was stopped early, making the results partial.
    stopped: bool,
}

fn show<R: Serialize>(
    stop: &CancellationToken,
    report: &R,
    table: impl FnOnce() -> String,
) -> Result<(), CliError> {
    let stopped = stop.is_cancelled();
    if stopped {
        output::say("stopped early: these are partial results");
    }
    output::one(&Figures { report, stopped }, table)
}

/// Returns the address at which a listener is reachable from this machine.
fn loopback(addr: &std::net::SocketAddr) -> String {
    if addr.ip().is_unspecified() { format!("127.0.0.1:{}", addr.port()) } else { addr.to_string() }
}

fn unreachable(seeds: &[String], cause: Option<JoinError>) -> CliError {
    let no_answer = || format!("no node answers at {}", seeds.join(", "));
    CliError::no_node(
        cause.map_or_else(no_answer, |cause| cause.to_string()),
        "pass the address of a running node to --join, or use --alone",
    )
}

fn failed(error: macula::Error) -> CliError {
    CliError::Node(error.into())
}

/// Runs `work` on a dedicated thread and runtime, so that benchmark nodes do not compete for one thread.
async fn on_thread<T: Send + 'static, W: Future<Output = Result<T, CliError>>>(
    work: impl FnOnce() -> W + Send + 'static,
) -> Result<T, CliError> {
    let body = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.map_err(CliError::io("benchmark thread"))?.block_on(work())
    };
    let ended = spawn_blocking(body).await;
    ended.unwrap_or_else(|error| Err(CliError::broken(format!("a benchmark thread panicked: {error}"))))
}

/// Progress counter, drawn as a bar if stderr is a terminal.
#[derive(Clone)]
struct Progress {
    done: Arc<AtomicU64>,
    bar: ProgressBar,
    stop: CancellationToken,
}

impl Progress {
    fn new(total: u64, stop: &CancellationToken) -> Self {
        let style = ProgressStyle::with_template("{wide_bar} {pos}/{len}  {per_sec}  {eta}");
        let style = style.expect("the template is constant");
        Self { done: Arc::default(), bar: ProgressBar::new(total).with_style(style), stop: stop.clone() }
    }

    /// Runs `work` to completion, or drops it and returns `None` if the benchmark is stopped.
    async fn work<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        self.stop.run_until_cancelled(work).await
    }

    fn add(&self, count: u64) {
        self.done.fetch_add(count, Relaxed);
    }

    /// Updates the progress bar until `work` completes.
    async fn during<T>(&self, work: impl Future<Output = T>) -> T {
        let mut tick = tokio::time::interval(TICK);
        let mut work = std::pin::pin!(work);
        loop {
            tokio::select! {
                done = &mut work => {
                    self.bar.finish_and_clear();
                    return done;
                }
                _ = tick.tick() => self.bar.set_position(self.done.load(Relaxed)),
            }
        }
    }
}

/// Waits for all tasks, and returns early on the first error.
async fn all<T: Send + 'static>(tasks: &mut TaskSet<Result<T, CliError>>) -> Result<Vec<T>, CliError> {
    let mut done = Vec::new();
    while let Some(task) = tasks.join_next().await {
        done.push(task.map_err(CliError::broken)??);
    }
    Ok(done)
}

/// Splits `total` as evenly as possible into `parts` shares.
fn shares(total: u64, parts: u32) -> impl Iterator<Item = u64> {
    let parts = u64::from(parts);
    (0..parts).map(move |part| total / parts + u64::from(part < total % parts))
}

/// Formats a number with a `k` or `M` suffix.
fn count(number: f64) -> String {
    match number {
        n if n >= 1e6 => format!("{:.2} M", n / 1e6),
        n if n >= 1e3 => format!("{:.1} k", n / 1e3),
        n => format!("{n:.1} "),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_add_up() {
        assert_eq!(shares(10, 3).collect::<Vec<_>>(), [4, 3, 3]);
        assert_eq!(shares(2, 3).sum::<u64>(), 2);
    }

    #[test]
    fn large_counts_are_short() {
        assert_eq!([count(12.0), count(1_234.0), count(2_500_000.0)], ["12.0 ", "1.2 k", "2.50 M"]);
    }
}

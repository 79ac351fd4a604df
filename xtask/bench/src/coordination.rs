//! Coordination benchmarks: write throughput compared with etcd, and failover times.
//!
//! ```text
//!   coordination ──► group      three voters and a client, each a process
//!        │             ├─► writes      concurrent appends from the client and from the leader
//!        │             ├─► failover    crashes and graceful stops of leaders and lease holders
//!        │             ├─► soak        writes while disks stall
//!        │             └─► held        idle cost of holding elections
//!        └────────► etcd ──► grpc      the same writes against a three-member etcd cluster
//! ```

mod etcd;
mod failover;
mod group;
mod grpc;
mod held;
mod member;
mod soak;

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use serde::{Deserialize, Serialize};

pub(crate) use member::{Member, run as member};

/// Size of each written entry.
const PAYLOAD_BYTES: usize = 256;

#[derive(Args)]
pub(crate) struct Options {
    /// Numbers of concurrent writers
    #[arg(long, value_delimiter = ',', default_value = "1,64,256")]
    clients: Vec<usize>,
    /// Duration of the writes, in seconds
    #[arg(long, default_value_t = 5.0)]
    seconds: f64,
    /// Number of leaders to kill; 0 skips all failover measurements
    #[arg(long, default_value_t = 50)]
    kills: usize,
    /// Number of samples for graceful stops and for election handovers
    #[arg(long, default_value_t = 10)]
    ends: usize,
    /// Only run a soak test: write at full speed for this many minutes while disks stall
    #[arg(long, value_name = "MINUTES")]
    soak: Option<f64>,
    /// Only measure the idle cost of a group that holds this many elections, for `--seconds`
    #[arg(long, value_name = "ELECTIONS", conflicts_with = "soak")]
    held: Option<usize>,
    /// Run each node on its own thread, as applications do by default, instead of on the writers' thread
    #[arg(long)]
    own_thread: bool,
    /// The etcd program to compare with [default: `etcd`, if it is installed]
    #[arg(long, value_name = "PATH")]
    etcd: Option<PathBuf>,
}

/// Throughput and latency of a write benchmark.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct WriteStats {
    pub(crate) writes: u64,
    pub(crate) seconds: f64,
    pub(crate) p50_us: u64,
    pub(crate) p99_us: u64,
}

impl WriteStats {
    /// Summarizes the latencies of all writes made during `span`.
    fn of(took: &[Duration], span: Duration) -> Self {
        let mut micros: Vec<u64> = took.iter().map(|took| took.as_micros() as u64).collect();
        micros.sort_unstable();
        let at = |percent| micros.get(micros.len() * percent / 100).copied().unwrap_or(0);
        Self { writes: micros.len() as u64, seconds: span.as_secs_f64(), p50_us: at(50), p99_us: at(99) }
    }

    fn per_second(&self) -> f64 {
        self.writes as f64 / self.seconds.max(f64::MIN_POSITIVE)
    }
}

/// Runs the selected benchmarks and prints the results.
pub(crate) fn run(options: &Options) -> Result<(), String> {
    let dir = tempfile::Builder::new().prefix("coordination").tempdir().map_err(|cause| cause.to_string())?;
    let span = Duration::from_secs_f64(options.seconds.clamp(0.1, 600.0));
    if let Some(minutes) = options.soak {
        let clients = options.clients.iter().copied().max().unwrap_or(1);
        let span = Duration::from_secs_f64(minutes.clamp(0.01, 600.0) * 60.0);
        return soak::measure(&dir.path().join("soak"), clients, span);
    }
    if let Some(count) = options.held {
        held::measure(&dir.path().join("held"), count, span)?;
        return held::measure_etcd(options.etcd.as_deref(), &dir.path().join("etcd"), span);
    }
    println!("three processes, {PAYLOAD_BYTES} B per command, acknowledged when durable on two");
    let more: &[&str] = if options.own_thread { &["--own-thread"] } else { &[] };
    let mut group = group::Group::start(&dir.path().join("macula"), more)?;
    for clients in &options.clients {
        let writes = group.write(*clients, span)?;
        println!(
            "macula, {clients} clients in a separate process: {}",
            shown(&writes.remote, Some(writes.syncs))
        );
        println!("macula, {clients} clients at the leader: {}", shown(&writes.at_leader, None));
        let etcd = etcd::Cluster::start(options.etcd.as_deref(), &dir.path().join(format!("etcd-{clients}")));
        match etcd.and_then(|etcd| etcd.map(|etcd| etcd.write(*clients, span)).transpose()) {
            Ok(Some((in_turn, at_leader))) => {
                for (theirs, who) in
                    [(in_turn, "in a separate process"), (at_leader, "connected to the leader")]
                {
                    println!("etcd, {clients} clients {who}: {}", shown(&theirs, None));
                    let ratio =
                        |ours: &WriteStats| ours.per_second() / theirs.per_second().max(f64::MIN_POSITIVE);
                    println!(
                        "  macula: {:.1} times the throughput from a separate process, {:.1} times at the leader",
                        ratio(&writes.remote),
                        ratio(&writes.at_leader)
                    );
                }
            }
            Ok(None) => println!("etcd is not installed; skipping the comparison"),
            Err(cause) => println!("etcd: {cause}"),
        }
    }
    if options.kills > 0 {
        failover::measure(&mut group, options.kills, options.ends)?;
    }
    println!(
        "cold start of three nodes until a write through each: {}",
        failover::fresh(&dir.path().join("fresh"))?
    );
    Ok(())
}

fn shown(stats: &WriteStats, syncs: Option<f64>) -> String {
    let syncs = syncs.map(|syncs| format!(", {syncs:.3} fsyncs per write at the leader")).unwrap_or_default();
    let WriteStats { p50_us, p99_us, .. } = stats;
    format!("{:.0} writes/s, p50 {p50_us} µs, p99 {p99_us} µs{syncs}", stats.per_second())
}

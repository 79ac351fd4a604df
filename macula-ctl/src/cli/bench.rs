//! Arguments of `bench`.

use std::num::{NonZeroU32, NonZeroU64};
use std::time::Duration;

use clap::{Args, Subcommand};

use super::values::{canonical_topic, procedure, size_within, wait};

#[derive(Debug, Subcommand)]
pub(crate) enum Bench {
    /// Measure pub/sub throughput, loss and latency
    Pubsub(Pubsub),
    /// Measure call throughput and latency
    Rpc(Rpc),
    /// Measure directory lookup throughput, request count and latency
    Lookup(Lookup),
    /// Measure log append throughput and commit latency. With --alone, nothing is written to disk
    Log(Log),
    /// Measure lock throughput and acquisition latency
    Lock(Lock),
}

/// Options that select the mesh to benchmark.
#[derive(Debug, Args)]
pub(crate) struct BenchTarget {
    /// Seed to join through, as host:port [default: the node selected by `--node`]
    #[arg(long, value_name = "ADDR")]
    pub(crate) join: Vec<String>,
    /// Run on a private mesh instead of joining an existing one
    #[arg(long, conflicts_with = "join")]
    pub(crate) alone: bool,
    /// Realm to run in
    #[arg(long)]
    pub(crate) realm: Option<String>,
}

impl BenchTarget {
    /// Returns whether the mesh is selected without contacting a local node.
    pub(crate) const fn is_elsewhere(&self) -> bool {
        self.alone || !self.join.is_empty()
    }
}

#[derive(Debug, Args)]
pub(crate) struct Pubsub {
    #[command(flatten)]
    pub(crate) target: BenchTarget,
    /// Number of publisher nodes, each on its own thread
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(0..=64))]
    pub(crate) publishers: u32,
    /// Number of subscriber nodes. With 0, publishes to existing subscribers and counts only drops at the
    /// publishers
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(0..=64))]
    pub(crate) subscribers: u32,
    /// Total number of messages across all publishers
    #[arg(long, default_value = "100000", value_name = "N")]
    pub(crate) messages: NonZeroU64,
    /// Message size
    #[arg(long, default_value_t = 256, value_name = "BYTES", value_parser = |text: &str| size_within(16, 1_048_576, text))]
    pub(crate) size: u32,
    /// Topic [default: a topic unique to this run]
    #[arg(long, value_parser = canonical_topic)]
    pub(crate) topic: Option<String>,
    /// Maximum time to wait for space in a full queue; 0 drops the message instead
    #[arg(long, value_parser = wait, value_name = "TIME", default_value = "5s")]
    pub(crate) wait: Duration,
    /// Messages per second for each publisher [default: unlimited]
    #[arg(long, value_name = "N")]
    pub(crate) rate: Option<NonZeroU32>,
    /// Batch size; small messages in a batch share frames
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000), conflicts_with = "rate")]
    pub(crate) together: u32,
}

#[derive(Debug, Args)]
pub(crate) struct Rpc {
    #[command(flatten)]
    pub(crate) target: BenchTarget,
    /// Number of caller nodes, each on its own thread
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=64))]
    pub(crate) callers: u32,
    /// Number of provider nodes, which echo the request
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=64))]
    pub(crate) providers: u32,
    /// Call this existing procedure instead of starting providers
    #[arg(long, value_name = "NAME", conflicts_with = "providers", value_parser = procedure)]
    pub(crate) procedure: Option<String>,
    /// Total number of calls across all callers
    #[arg(long, default_value = "20000", value_name = "N")]
    pub(crate) calls: NonZeroU64,
    /// Number of concurrent calls per caller
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub(crate) in_flight: u32,
    /// Request size
    #[arg(long, default_value_t = 64, value_name = "BYTES", value_parser = |text: &str| size_within(0, 1_048_576, text))]
    pub(crate) size: u32,
}

#[derive(Debug, Args)]
pub(crate) struct Lookup {
    #[command(flatten)]
    pub(crate) target: BenchTarget,
    /// Number of lookups, each for a different key
    #[arg(long, default_value = "1000", value_name = "N")]
    pub(crate) lookups: NonZeroU64,
    /// Number of concurrent lookups
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=256))]
    pub(crate) in_flight: u32,
}

#[derive(Debug, Args)]
pub(crate) struct Log {
    #[command(flatten)]
    pub(crate) target: BenchTarget,
    /// Number of writers; each waits for its entry to commit before appending the next
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=256))]
    pub(crate) writers: u32,
    /// Total number of entries across all writers
    #[arg(long, default_value = "1000", value_name = "N")]
    pub(crate) entries: NonZeroU64,
    /// Entry size
    #[arg(long, default_value_t = 256, value_name = "BYTES", value_parser = |text: &str| size_within(0, 65_536, text))]
    pub(crate) size: u32,
}

#[derive(Debug, Args)]
pub(crate) struct Lock {
    #[command(flatten)]
    pub(crate) target: BenchTarget,
    /// Number of clients, each repeatedly acquiring and releasing a lock
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=256))]
    pub(crate) clients: u32,
    /// Number of locks; use fewer locks than clients to measure contention
    #[arg(long, default_value_t = 256, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=256))]
    pub(crate) locks: u32,
    /// Total number of acquisitions across all clients
    #[arg(long, default_value = "1000", value_name = "N")]
    pub(crate) times: NonZeroU64,
}

impl Bench {
    pub(crate) const fn target(&self) -> &BenchTarget {
        match self {
            Self::Pubsub(args) => &args.target,
            Self::Rpc(args) => &args.target,
            Self::Lookup(args) => &args.target,
            Self::Log(args) => &args.target,
            Self::Lock(args) => &args.target,
        }
    }
}

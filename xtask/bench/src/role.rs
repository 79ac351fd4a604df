//! The source and sink processes of a benchmark case.

mod mesh;
mod raw;
mod raw_calls;

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};

pub(crate) use self::mesh::discover_subscribers;
use crate::case::{Case, Load, Threads};
pub(crate) use crate::protocol::{Parent, Stopwatch, print_line, report, text};
use crate::protocol::{QUIET, SinkReport};
use crate::usage;

/// The implementation under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Stack {
    Macula,
    /// Macula with an access policy
    Policy,
    Raw,
}

impl Stack {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Macula => "macula",
            Self::Policy => "policy",
            Self::Raw => "raw",
        }
    }

    /// Returns the threading model that this stack uses for `case`.
    const fn threads(self, case: &Case) -> Threads {
        match self {
            Self::Macula | Self::Policy => case.threads,
            Self::Raw => Threads::Shared,
        }
    }
}

#[derive(Args)]
pub(crate) struct Sink {
    #[arg(long, value_parser = case)]
    case: Case,
    #[arg(long, value_enum)]
    stack: Stack,
}

#[derive(Args)]
pub(crate) struct Source {
    #[arg(long, value_parser = case)]
    case: Case,
    #[arg(long, value_enum)]
    stack: Stack,
    #[arg(long)]
    seconds: f64,
    #[arg(long)]
    to: Vec<SocketAddr>,
}

fn case(text: &str) -> Result<Case, String> {
    serde_json::from_str(text).map_err(|error| error.to_string())
}

/// Runs a sink process.
pub(crate) fn sink(sink: &Sink) -> Result<(), String> {
    run_on(sink.stack.threads(&sink.case), async {
        match (sink.stack, sink.case.load) {
            (Stack::Macula | Stack::Policy, _) => mesh::sink(&sink.case, sink.stack).await,
            (Stack::Raw, Load::Call { .. }) => raw_calls::sink().await,
            (Stack::Raw, _) => raw::sink().await,
        }
    })
}

/// Runs a source process.
pub(crate) fn source(source: &Source) -> Result<(), String> {
    run_on(source.stack.threads(&source.case), async {
        let span = Duration::from_secs_f64(source.seconds);
        match (source.stack, source.case.load) {
            (Stack::Macula | Stack::Policy, _) => {
                mesh::source(&source.case, source.stack, &source.to, span).await
            }
            (Stack::Raw, Load::Call { in_flight, .. }) => {
                raw_calls::source(in_flight, source.case.payload, &source.to, span).await
            }
            (Stack::Raw, _) => raw::source(source.case.payload, &source.to, span).await,
        }
    })
}

pub(crate) fn run(role: impl Future<Output = Result<(), String>>) -> Result<(), String> {
    run_on(Threads::Shared, role)
}

fn run_on(threads: Threads, role: impl Future<Output = Result<(), String>>) -> Result<(), String> {
    let mut builder = match threads {
        Threads::Shared | Threads::Own => tokio::runtime::Builder::new_current_thread(),
        Threads::Default => tokio::runtime::Builder::new_multi_thread(),
    };
    let runtime = builder.enable_all().build();
    let runtime = runtime.map_err(|cause| format!("cannot start the runtime: {cause}"))?;
    let outcome = runtime.block_on(role);
    // A normal shutdown would block on the thread that reads standard input.
    runtime.shutdown_background();
    outcome
}

/// Delivery counter of a sink.
#[derive(Default)]
pub(crate) struct Tally {
    received: u64,
    /// Wall-clock time and process CPU time at the first delivery.
    first: Option<(Instant, Duration)>,
    last: Option<Instant>,
}

impl Tally {
    /// Records `count` deliveries.
    pub(crate) fn add(&mut self, count: u64) {
        if count == 0 {
            return;
        }
        let now = Instant::now();
        self.first.get_or_insert_with(|| (now, usage::cpu()));
        self.last = Some(now);
        self.received += count;
    }

    pub(crate) fn is_quiet(&self) -> bool {
        self.last.is_none_or(|last| last.elapsed() >= QUIET)
    }

    pub(crate) fn sink_report(&self) -> SinkReport {
        let (Some((first, cpu)), Some(last)) = (self.first, self.last) else {
            return SinkReport { memory_bytes: usage::memory_bytes(), ..SinkReport::default() };
        };
        SinkReport {
            received: self.received,
            seconds: last.duration_since(first).as_secs_f64(),
            cpu_seconds: usage::cpu().saturating_sub(cpu).as_secs_f64(),
            memory_bytes: usage::memory_bytes(),
        }
    }
}

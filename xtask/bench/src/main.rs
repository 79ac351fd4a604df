//! Benchmarks Macula between processes, with identically configured raw QUIC as the baseline.
//!
//! ```text
//!   main ──► case     workloads                 run ──► child     a source process and its sinks
//!      ├───► report   medians, ratios, table     role ─► raw      quinn with Macula's settings
//!      ├───► plot     scaling curves                └──► mesh     Macula
//!      ├───► floor    one node, many peers, packet loss
//!      ├───► coordination   writes compared with etcd; failover times
//!      ├───► costs    instructions, allocations, system calls and wake-ups
//!      ├───► durable  durable delivery compared with NATS JetStream
//!      ├───► forward  a forwarded TCP connection compared with socat
//!      ├───► mqtt     the gateway compared with other brokers
//!      ├───► peers    messages and calls compared with NATS and Zenoh
//!      ├───► plugins  WebAssembly plugins compared with native code
//!      └───► state    propagation latency and counter accuracy
//! ```
//!
//! A *source* publishes or calls for a fixed time, and a *sink* subscribes or serves. Both are child
//! processes that communicate over encrypted loopback UDP. Runs alternate between Macula and raw QUIC, so
//! that background load affects both equally. Rates count deliveries at the sinks.

mod case;
mod child;
mod coordination;
mod costs;
mod durable;
mod floor;
mod forward;
#[cfg(test)]
mod growth;
mod mqtt;
mod outcome;
mod peers;
mod plot;
mod plugins;
mod program;
mod protocol;
mod report;
mod role;
mod run;
mod state;
mod usage;
mod workload;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};

/// Measures Macula between processes, compared with raw QUIC with the same TLS provider, MTU, windows and
/// congestion control.
#[derive(Parser)]
#[command(name = "cargo xtask bench", disable_help_subcommand = true, args_conflicts_with_subcommands = true)]
struct Arguments {
    #[command(flatten)]
    options: Options,
    #[command(subcommand)]
    role: Option<Role>,
}

#[derive(clap::Args)]
struct Options {
    /// Run all cases, including the scaling curves, long enough for publishable results (about ten minutes)
    #[arg(long)]
    full: bool,
    /// Run only cases whose name contains this; may be given several times
    #[arg(long, value_name = "TEXT")]
    only: Vec<String>,
    /// Number of runs per case, of which the median is reported [default: 3, with --full 5]
    #[arg(long, value_name = "N")]
    runs: Option<usize>,
    /// Duration of one run in seconds [default: 1, with --full 2]
    #[arg(long, value_name = "SECONDS")]
    seconds: Option<f64>,
    /// Measure the overhead of an access policy instead of comparing with raw QUIC
    #[arg(long)]
    policy: bool,
    /// Directory for the table and the plots
    #[arg(long, value_name = "DIR", default_value = "target/bench")]
    out: PathBuf,
}

#[derive(Subcommand)]
enum Role {
    /// Compare messages and calls with raw QUIC, NATS and Zenoh, over loopback or a lossy link
    Peers(peers::Options),
    /// Node process of `peers`
    #[command(hide = true)]
    PeersNode { assignment: String },
    /// Count the work per message and call, and check it against budgets. Needs valgrind
    Costs(program::Program),
    /// Counted process of `costs`
    #[command(hide = true)]
    CostsRounds { rounds: String },
    /// Publish to and call one node from many peers, with packet loss
    Floor(floor::Floor),
    /// Measure write throughput of a three-node group compared with etcd, and failover times
    Coordination(coordination::Options),
    /// Node process of `coordination`
    #[command(hide = true)]
    CoordinationMember(coordination::Member),
    /// Measure durable delivery: throughput compared with NATS JetStream, and the cost to other messages
    Durable(durable::Options),
    /// Subscribing process of `durable`
    #[command(hide = true)]
    DurableSubscriber(durable::SubscriberArgs),
    /// Measure shared state: propagation latency, updates to a large set, and counters under crashes
    State(state::Options),
    /// Node process of `state`
    #[command(hide = true)]
    StateCounter(state::CounterArgs),
    /// Measure MQTT throughput, latency and idle memory, compared with other brokers
    Mqtt(mqtt::Options),
    /// Node process of `mqtt`
    #[command(hide = true)]
    MqttNode(mqtt::GatewayArgs),
    /// Measure the throughput of plugins, compared with native code
    Plugins(plugins::Options),
    /// Measure a download through `macula_ctl forward`, compared with socat and TLS
    Forward(forward::Options),
    /// Hub process of `floor`
    #[command(hide = true)]
    FloorHub,
    /// Peer process of `floor`
    #[command(hide = true)]
    FloorPeers(floor::Peers),
    /// Receiving process of a case
    #[command(hide = true)]
    Sink(role::Sink),
    /// Sending process of a case
    #[command(hide = true)]
    Source(role::Source),
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let outcome = match arguments.role {
        Some(Role::Peers(options)) => peers::run(&options),
        Some(Role::PeersNode { assignment }) => peers::node::run(&assignment),
        Some(Role::Costs(program)) => costs::run(&program),
        Some(Role::CostsRounds { rounds }) => costs::rounds::run(&rounds),
        Some(Role::Floor(floor)) => floor::run(&floor),
        Some(Role::Coordination(options)) => coordination::run(&options),
        Some(Role::CoordinationMember(options)) => role::run(coordination::member(options)),
        Some(Role::Durable(options)) => role::run(durable::run(&options)),
        Some(Role::DurableSubscriber(arguments)) => role::run(durable::subscribe(arguments)),
        Some(Role::State(options)) => state::run(&options),
        Some(Role::StateCounter(counting)) => role::run(state::counter(counting)),
        Some(Role::Mqtt(options)) => role::run(mqtt::run(&options)),
        Some(Role::MqttNode(serving)) => role::run(mqtt::serve(&serving)),
        Some(Role::Plugins(options)) => role::run(plugins::run(&options)),
        Some(Role::Forward(options)) => forward::run(&options).map_err(|error| error.to_string()),
        Some(Role::FloorHub) => role::run(floor::hub()),
        Some(Role::FloorPeers(peers)) => role::run(floor::peers(peers)),
        Some(Role::Sink(sink)) => role::sink(&sink),
        Some(Role::Source(source)) => role::source(&source),
        None => bench(&arguments.options),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(problem) => {
            eprintln!("error: {problem}");
            ExitCode::FAILURE
        }
    }
}

fn bench(options: &Options) -> Result<(), String> {
    let plan = run::Plan {
        runs: options.runs.unwrap_or(if options.full { 5 } else { 3 }).max(1),
        seconds: options.seconds.unwrap_or(if options.full { 2.0 } else { 1.0 }).clamp(0.1, 60.0),
        policy: options.policy,
    };
    let all = case::all(options.full);
    let wanted = |name: &str| options.only.is_empty() || options.only.iter().any(|part| name.contains(part));
    let cases: Vec<_> = all.into_iter().filter(|case| wanted(&case.name())).collect();
    if cases.is_empty() {
        return Err("no case matches `--only`; `cargo xtask bench --full` prints all case names".into());
    }
    let mut lines = Vec::new();
    for case in cases {
        eprintln!("{} …", case.name());
        let line = report::Line::of(case.clone(), &run::measure(&case, &plan)?);
        eprintln!("  {line}");
        lines.push(line);
    }
    let table = report::table(&lines, &plan);
    println!("{table}");
    let failed = |cause: std::io::Error| format!("{}: {cause}", options.out.display());
    std::fs::create_dir_all(&options.out).map_err(failed)?;
    std::fs::write(options.out.join("bench.md"), &table).map_err(failed)?;
    plot::curves(&lines, &options.out)?;
    eprintln!("written to {}", options.out.display());
    Ok(())
}

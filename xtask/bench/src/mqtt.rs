//! Compares the MQTT gateway with other brokers, using the same clients and load.
//!
//! ```text
//!   mqtt ──► broker   Macula and its peers as local processes
//!     ├────► flow     publishers and subscribers      ──┐
//!     ├────► retained retained messages                 ├──► client
//!     ├────► idle     idle connections                ──┘
//!     └────► table    medians, ratios
//! ```
//!
//! All clients run on one thread of this process. They count deliveries and report their own CPU usage.

mod broker;
mod client;
mod flow;
mod idle;
mod rabbitmq;
mod retained;
pub(crate) mod rounds;
mod table;

use std::time::Duration;

use clap::Args;

pub(crate) use broker::{GatewayArgs, serve};

use self::broker::{Broker, Program, raise_open_files};
use self::flow::{Flow, WINDOW};
use self::idle::Idle;
use self::retained::{Replay, Retained};
use self::table::{Figure, Row, Sample};

#[derive(Args)]
pub(crate) struct Options {
    /// Run only cases whose name contains this; may be given several times
    #[arg(long, value_name = "TEXT")]
    only: Vec<String>,
    /// Number of runs per case, of which the median is reported
    #[arg(long, value_name = "N", default_value_t = 3)]
    runs: usize,
    /// Duration of one run in seconds
    #[arg(long, default_value_t = 1.0)]
    seconds: f64,
    /// Number of idle clients
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    idle: usize,
    /// Cluster size; publishers use the first node and subscribers the last. mosquitto always has one
    #[arg(long, value_name = "N", default_value_t = 1)]
    nodes: usize,
    /// Skip RabbitMQ, which takes half a minute to start
    #[arg(long)]
    no_rabbitmq: bool,
    /// Compare with this broker instead of mosquitto and RabbitMQ; may be given several times. The shell command must
    /// `exec` a broker that accepts anonymous clients on 127.0.0.1:$PORT. It runs in an empty directory
    #[arg(long, value_name = "NAME=COMMAND", value_parser = Program::parse_peer)]
    peer: Vec<Program>,
}

enum Case {
    Flow(Flow),
    Retained(Retained),
    Replay(Replay),
    Idle(Idle),
}

impl Case {
    fn all(options: &Options) -> Vec<Self> {
        let span = Duration::from_secs_f64(options.seconds.clamp(0.1, 60.0));
        let flow = |qos, subscribers, window| Flow {
            qos,
            publishers: 1,
            subscribers,
            window,
            persistent: false,
            has_new_topics: false,
            span,
        };
        let mut all = Vec::new();
        for window in [WINDOW, 1] {
            for subscribers in [1, 100] {
                all.extend([0, 1].map(|qos| Self::Flow(flow(qos, subscribers, window))));
            }
        }
        all.extend([0, 1].map(|qos| Self::Flow(Flow { publishers: 100, ..flow(qos, 1, WINDOW) })));
        all.push(Self::Flow(Flow { has_new_topics: true, ..flow(0, 1, WINDOW) }));
        all.push(Self::Flow(Flow { persistent: true, ..flow(1, 1, WINDOW) }));
        all.push(Self::Retained(Retained { topics: 500 }));
        all.push(Self::Replay(Replay { topics: 5_000 }));
        all.push(Self::Idle(Idle { clients: options.idle }));
        all
    }

    fn name(&self) -> String {
        match self {
            Self::Flow(flow) => flow.name(),
            Self::Retained(retained) => retained.name(),
            Self::Replay(replay) => replay.name(),
            Self::Idle(idle) => idle.name(),
        }
    }

    async fn measure(&self, broker: &Broker) -> Result<Vec<Figure>, String> {
        let measured = match self {
            Self::Flow(flow) => flow.measure(broker).await,
            Self::Retained(retained) => retained.measure(broker).await,
            Self::Replay(replay) => replay.measure(broker).await,
            Self::Idle(idle) => idle.measure(broker).await,
        };
        measured.map_err(|cause| format!("{}, {}: {cause}", broker.program.name(), self.name()))
    }
}

/// Runs the selected cases and prints the results.
pub(crate) async fn run(options: &Options) -> Result<(), String> {
    raise_open_files();
    let brokers = start(options).await?;
    let mut rows = Vec::new();
    let wanted = |case: &Case| {
        let name = case.name();
        options.only.is_empty() || options.only.iter().any(|part| name.contains(part))
    };
    for case in Case::all(options).into_iter().filter(wanted) {
        eprintln!("{} …", case.name());
        let samples = match case {
            // Use fresh brokers, without the retained messages and the memory of earlier cases.
            Case::Replay(_) => compare(&case, &start(options).await?, options.runs.max(1)).await?,
            Case::Idle(_) => compare(&case, &start(options).await?, 1).await?,
            _ => compare(&case, &brokers, options.runs.max(1)).await?,
        };
        let of_case = Row::all(&case.name(), &samples);
        of_case.iter().for_each(|row| eprintln!("  {row}"));
        rows.extend(of_case);
    }
    print!("{}", table::of(&rows));
    Ok(())
}

async fn start(options: &Options) -> Result<Vec<Broker>, String> {
    let nodes = options.nodes.max(1);
    let mut brokers = Vec::new();
    brokers.extend(Broker::start(Program::Macula, nodes).await?);
    for peer in &options.peer {
        brokers.extend(Broker::start(*peer, 1).await?);
    }
    if !options.peer.is_empty() {
        return Ok(brokers);
    }
    brokers.extend(Broker::start(Program::Mosquitto, 1).await?);
    if !options.no_rabbitmq {
        brokers.extend(Broker::start(Program::RabbitMq, nodes).await?);
    }
    Ok(brokers)
}

/// Alternates the runs between brokers, so that background load affects all of them equally.
async fn compare(case: &Case, brokers: &[Broker], runs: usize) -> Result<Vec<Sample>, String> {
    let mut samples = Vec::new();
    for _ in 0..runs {
        for broker in brokers {
            let figures = case.measure(broker).await?;
            samples
                .extend(figures.into_iter().map(|figure| Sample { broker: broker.program.name(), figure }));
        }
    }
    Ok(samples)
}

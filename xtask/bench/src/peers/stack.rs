//! The compared products, and one run of a case on each.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use macula_testkit::reserve_port;

use super::network::{Host, Network};
use super::server::Server;
use crate::case::{Case, Load};
use crate::child::Child;
use crate::outcome::Outcome;
use crate::protocol::{SinkReport, text};
use crate::workload::{Api, Assignment, Side, Workload};
use crate::{durable, role, run};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stack {
    Macula,
    Raw,
    Nats,
    NatsTls,
    ZenohTcp,
    ZenohQuic,
}

impl Stack {
    pub(super) const ALL: [Self; 6] =
        [Self::Macula, Self::Raw, Self::Nats, Self::NatsTls, Self::ZenohTcp, Self::ZenohQuic];

    /// Returns the name for `--only`.
    pub(super) const fn id(self) -> &'static str {
        match self {
            Self::Macula => "macula",
            Self::Raw => "raw",
            Self::Nats => "nats",
            Self::NatsTls => "nats-tls",
            Self::ZenohTcp => "zenoh-tcp",
            Self::ZenohQuic => "zenoh-quic",
        }
    }

    pub(super) const fn title(self) -> &'static str {
        match self {
            Self::Macula => "Macula",
            Self::Raw => "raw QUIC",
            Self::Nats => "NATS, plain",
            Self::NatsTls => "NATS, TLS",
            Self::ZenohTcp => "Zenoh, TCP",
            Self::ZenohQuic => "Zenoh, QUIC",
        }
    }

    pub(super) const fn has_server(self) -> bool {
        matches!(self, Self::Nats | Self::NatsTls)
    }

    /// Fails with the reason if a program that this stack needs is missing.
    pub(super) fn check_installed(self, clients: &Clients) -> Result<(), String> {
        if self.has_server() && durable::nats::version().is_none() {
            return Err("`nats-server` is not on the PATH".into());
        }
        if matches!(self, Self::Macula | Self::Raw) { Ok(()) } else { clients.check_built() }
    }
}

/// The executable of the package in `peers/`.
pub(super) struct Clients {
    pub(super) path: PathBuf,
}

impl Clients {
    pub(super) fn new(path: Option<PathBuf>) -> Self {
        Self { path: path.unwrap_or_else(|| "target/peers/release/macula-bench-peers".into()) }
    }

    pub(super) fn check_built(&self) -> Result<(), String> {
        if self.path.is_file() {
            return Ok(());
        }
        Err(format!(
            "`{}` is missing; build it with `cargo build --locked --release \
             --manifest-path xtask/bench/peers/Cargo.toml --target-dir target/peers`",
            self.path.display(),
        ))
    }

    fn write_certificate(&self, host: &Host, dir: &Path) -> Result<(), String> {
        let mut command = host.command(&self.path);
        let status = command.arg("certificate").arg(host.ip.to_string()).arg(dir).status().map_err(text)?;
        status.success().then_some(()).ok_or_else(|| "cannot create a certificate".into())
    }
}

/// The result of one run.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Sample {
    /// Its CPU time includes the server's.
    pub(super) outcome: Outcome,
    /// Peak memory of the server, if the product has one.
    pub(super) server_bytes: Option<u64>,
}

/// The conditions that all runs share.
pub(super) struct Testbed {
    pub(super) network: Network,
    pub(super) clients: Clients,
    /// The executable of Macula's source and sink.
    pub(super) program: PathBuf,
    pub(super) span: Duration,
}

impl Testbed {
    pub(super) fn run(&self, case: &Case, stack: Stack, api: Api) -> Result<Sample, String> {
        let (program, role) = match stack {
            Stack::Raw => {
                let outcome = run::run(case, role::Stack::Raw, self.span.as_secs_f64())?;
                return Ok(Sample { outcome, server_bytes: None });
            }
            Stack::Macula => (&self.program, "peers-node"),
            Stack::Nats | Stack::NatsTls => (&self.clients.path, "nats"),
            Stack::ZenohTcp | Stack::ZenohQuic => (&self.clients.path, "zenoh"),
        };
        let Network { sink: sink_host, source: source_host, .. } = &self.network;
        let addr = SocketAddr::new(sink_host.ip, reserve_port());
        let dir = tempfile::tempdir().map_err(text)?;
        let tls_dir = matches!(stack, Stack::NatsTls | Stack::ZenohQuic).then(|| dir.path());
        if let Some(dir) = tls_dir {
            self.clients.write_certificate(sink_host, dir)?;
        }
        // The server runs beside the sink, so that a message crosses the link once, as with the other products.
        let server = stack.has_server().then(|| Server::start(sink_host, addr, tls_dir)).transpose()?;

        let start = |host: &Host, side| {
            let assignment =
                Assignment { side, api, addr, own_ip: host.ip, tls_dir: tls_dir.map(Path::to_owned) };
            let assignment = serde_json::to_string(&assignment).map_err(text)?;
            let mut child = Child::spawn(host.command(program).arg(role).arg(assignment))?;
            child.line()?;
            Ok::<_, String>(child)
        };
        // Full queues would take minutes to drain over a lossy link.
        let mut sink = start(sink_host, Side::Sink { drains: self.network.is_loopback() })?;
        let mut source = start(source_host, Side::Source(self.workload(case)))?;
        let server_cpu = || server.as_ref().map_or(Duration::ZERO, Server::cpu);
        let server_cpu_before = server_cpu();
        source.go()?;
        let source_report = source.figures()?;
        sink.go()?;
        let mut sink_report: SinkReport = sink.figures()?;
        sink_report.cpu_seconds += server_cpu().saturating_sub(server_cpu_before).as_secs_f64();
        Ok(Sample {
            outcome: Outcome::of(case, &source_report, &[sink_report]),
            server_bytes: server.as_ref().map(Server::memory_bytes),
        })
    }

    const fn workload(&self, case: &Case) -> Workload {
        let in_flight = match case.load {
            Load::Call { in_flight, .. } => Some(in_flight),
            Load::Publish { .. } | Load::Idle => None,
        };
        Workload { payload_bytes: case.payload, in_flight, span: self.span }
    }
}

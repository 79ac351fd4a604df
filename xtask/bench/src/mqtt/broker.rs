//! Local broker processes with their own ports and data directories.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use clap::Args;
use macula::Node;
use macula_gateway::WithGateway as _;
use macula_testkit::process::{Process, cpu_time, status_kib};
use macula_testkit::reserve_addr;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tempfile::TempDir;
use tokio::io::AsyncWriteExt as _;
use tokio::time::{Instant, sleep, timeout};

use super::client::{Client, Template};
use super::rabbitmq;
use crate::role::{Parent, text};

/// Time for a broker to form its cluster and deliver a first message.
const TIMEOUT: Duration = Duration::from_secs(300);

/// Timeout for each readiness probe.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Program {
    /// This executable, running nodes with the gateway enabled.
    Macula,
    Mosquitto,
    RabbitMq,
    /// A broker from the command line.
    Peer {
        name: &'static str,
        command: &'static str,
    },
}

/// A running broker with one or more nodes and anonymous access.
pub(super) struct Broker {
    pub(super) program: Program,
    addrs: Vec<SocketAddr>,
    nodes: Vec<Process>,
    _dir: TempDir,
}

/// Resident memory of a broker, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Memory {
    pub(super) all: u64,
    /// Anonymous memory, which excludes file mappings and shared pages.
    pub(super) private: u64,
}

impl Program {
    pub(super) fn parse_peer(argument: &str) -> Result<Self, &'static str> {
        let (name, command) = argument.to_owned().leak().split_once('=').ok_or("expected NAME=COMMAND")?;
        Ok(Self::Peer { name, command })
    }

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Macula => "macula",
            Self::Mosquitto => "mosquitto",
            Self::RabbitMq => "rabbitmq",
            Self::Peer { name, .. } => name,
        }
    }

    fn start(self, addrs: &[SocketAddr], dir: &Path) -> io::Result<Vec<Process>> {
        match self {
            Self::Macula => addrs.iter().map(|at| macula(*at, addrs[0], dir)).collect(),
            Self::Mosquitto => mosquitto(addrs[0], dir).map(|node| vec![node]),
            Self::RabbitMq => rabbitmq::start(addrs, dir),
            Self::Peer { command, .. } => peer(command, addrs[0], dir).map(|node| vec![node]),
        }
    }
}

impl Broker {
    /// Starts the broker and waits until it delivers messages. Returns `None` if it is not installed.
    pub(super) async fn start(program: Program, nodes: usize) -> Result<Option<Self>, String> {
        let dir = tempfile::Builder::new().prefix("mqtt").tempdir().map_err(text)?;
        let addrs: Vec<_> = (0..nodes).map(|_| reserve_addr()).collect();
        let name = program.name();
        let nodes = match program.start(&addrs, dir.path()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                eprintln!("{name} is not installed; skipping it");
                return Ok(None);
            }
            started => started.map_err(|cause| format!("cannot start {name}: {cause}"))?,
        };
        let broker = Self { program, addrs, nodes, _dir: dir };
        let started = Instant::now();
        while let Err(error) = broker.probe().await {
            if started.elapsed() > TIMEOUT {
                return Err(format!("{name} did not become ready: {error}"));
            }
            sleep(Duration::from_millis(100)).await;
        }
        Ok(Some(broker))
    }

    async fn probe(&self) -> io::Result<()> {
        let mut subscriber = Client::connect(self.subscribers_at(), "ready-1", false).await?;
        subscriber.subscribe("ready", 0).await?;
        let mut publisher = Client::connect(self.publishers_at(), "ready-2", false).await?;
        let mut message = Vec::new();
        Template::new("ready", 0, false, b"").put(0, &mut message);
        publisher.writer.write_all(&message).await?;
        timeout(PROBE_TIMEOUT, subscriber.reader.read(|_| ())).await?
    }

    pub(super) fn publishers_at(&self) -> SocketAddr {
        self.addrs[0]
    }

    /// Returns the address of the last node, so that messages cross the cluster.
    pub(super) fn subscribers_at(&self) -> SocketAddr {
        self.addrs[self.addrs.len() - 1]
    }

    /// Returns the total CPU time of all nodes.
    pub(super) fn cpu(&self) -> Duration {
        self.nodes.iter().filter_map(|node| cpu_time(node.id()?)).sum()
    }

    pub(super) fn memory(&self) -> Memory {
        let of_node = |node: &Process, field| status_kib(node.id()?, field);
        let bytes = |field| self.nodes.iter().filter_map(|node| of_node(node, field)).sum::<u64>() * 1024;
        Memory { all: bytes("VmRSS:"), private: bytes("RssAnon:") }
    }
}

fn macula(at: SocketAddr, first: SocketAddr, dir: &Path) -> io::Result<Process> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["mqtt-node", "--at", &at.to_string(), "--data-dir"]).arg(dir.join(at.port().to_string()));
    if at != first {
        command.args(["--join", &first.to_string()]);
    }
    // The node exits when its standard input closes.
    Process::spawn(command.stdin(Stdio::piped()))
}

fn mosquitto(at: SocketAddr, dir: &Path) -> io::Result<Process> {
    let file = dir.join("mosquitto.conf");
    let port = at.port();
    let config = format!("listener {port} 127.0.0.1\nallow_anonymous true\nset_tcp_nodelay true\n");
    std::fs::write(&file, config)?;
    let start = |program| Process::spawn(Command::new(program).arg("-c").arg(&file).stderr(Stdio::null()));
    // Debian installs it in `/usr/sbin`, which is usually only on root's PATH.
    start("mosquitto").or_else(|_| start("/usr/sbin/mosquitto"))
}

fn peer(command: &str, at: SocketAddr, dir: &Path) -> io::Result<Process> {
    let mut shell = Command::new("sh");
    shell.args(["-c", command]).env("PORT", at.port().to_string()).current_dir(dir);
    Process::spawn(shell.stdout(Stdio::null()))
}

/// Arguments of a gateway node process.
#[derive(Args)]
pub(crate) struct GatewayArgs {
    /// Listen address for both MQTT (TCP) and the mesh (UDP)
    #[arg(long)]
    at: SocketAddr,
    #[arg(long)]
    data_dir: PathBuf,
    /// Seed address
    #[arg(long)]
    join: Option<SocketAddr>,
}

/// Runs a gateway node until the parent process exits.
pub(crate) async fn serve(serving: &GatewayArgs) -> Result<(), String> {
    raise_open_files();
    let at = serving.at.to_string();
    let builder = Node::builder().listen(&at).data_dir(&serving.data_dir);
    let builder = builder.set("gateway.mqtt", at).set("gateway.clients_max", "100000");
    let builder = serving.join.iter().fold(builder, |builder, seed| builder.seed(&seed.to_string()));
    let node = builder.gateway().start().await.map_err(text)?;
    // An error means that the parent has exited.
    let _ = Parent::new().go().await;
    node.shutdown().await;
    Ok(())
}

/// Raises the soft limit on open files to the hard limit, since each client needs a descriptor.
pub(super) fn raise_open_files() {
    let limit = getrlimit(Resource::Nofile);
    // On failure the current limit remains in effect.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
}

//! Brokers: processes on this machine, with ports and a directory of their own.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use clap::Args;
use macula::Node;
use macula_gateway::WithGateway as _;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tempfile::TempDir;
use tokio::io::AsyncWriteExt as _;
use tokio::time::{Instant, sleep, timeout};

use super::client::{Client, Template};
use super::rabbitmq;
use crate::child::Process;
use crate::role::{Parent, text};
use crate::usage;

/// How long a broker may take until its nodes have found each other and let clients in.
const PATIENCE: Duration = Duration::from_secs(300);

/// How long a message may take then.
const PROMPT: Duration = Duration::from_millis(500);

/// Which broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Program {
    /// This program, as nodes with a gateway.
    Macula,
    Mosquitto,
    RabbitMq,
}

/// A broker that lets everybody in, at one or several nodes.
pub(super) struct Broker {
    pub(super) program: Program,
    addrs: Vec<SocketAddr>,
    nodes: Vec<Process>,
    _place: TempDir,
}

/// What a broker has resident, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Memory {
    pub(super) all: u64,
    /// What belongs to no file and to no other process.
    pub(super) private: u64,
}

impl Program {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Macula => "macula",
            Self::Mosquitto => "mosquitto",
            Self::RabbitMq => "rabbitmq",
        }
    }

    fn start(self, addrs: &[SocketAddr], place: &Path) -> io::Result<Vec<Process>> {
        match self {
            Self::Macula => addrs.iter().map(|at| macula(*at, addrs[0], place)).collect(),
            Self::Mosquitto => mosquitto(addrs[0], place).map(|node| vec![node]),
            Self::RabbitMq => rabbitmq::start(addrs, place),
        }
    }
}

impl Broker {
    /// `None`: it is not installed.
    pub(super) async fn start(program: Program, nodes: usize) -> Result<Option<Self>, String> {
        let place = tempfile::Builder::new().prefix("mqtt").tempdir().map_err(text)?;
        let addrs = free_addrs(nodes).map_err(text)?;
        let name = program.name();
        let nodes = match program.start(&addrs, place.path()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                eprintln!("{name} is not installed: it is left out");
                return Ok(None);
            }
            started => started.map_err(|cause| format!("{name} does not start: {cause}"))?,
        };
        let broker = Self { program, addrs, nodes, _place: place };
        let began = Instant::now();
        while let Err(error) = broker.carry_one().await {
            if began.elapsed() > PATIENCE {
                return Err(format!("{name} carries no message: {error}"));
            }
            sleep(Duration::from_millis(100)).await;
        }
        Ok(Some(broker))
    }

    async fn carry_one(&self) -> io::Result<()> {
        let mut subscriber = Client::connect(self.subscribers_at(), "ready-1", false).await?;
        subscriber.subscribe("ready", 0).await?;
        let mut publisher = Client::connect(self.publishers_at(), "ready-2", false).await?;
        let mut message = Vec::new();
        Template::new("ready", 0, false, b"").put(0, &mut message);
        publisher.writer.write_all(&message).await?;
        timeout(PROMPT, subscriber.reader.read(|_| ())).await?
    }

    pub(super) fn publishers_at(&self) -> SocketAddr {
        self.addrs[0]
    }

    /// At another node, if there are several.
    pub(super) fn subscribers_at(&self) -> SocketAddr {
        self.addrs[self.addrs.len() - 1]
    }

    /// Processor time that its nodes have taken so far.
    pub(super) fn cpu(&self) -> Duration {
        self.nodes.iter().filter_map(|node| usage::cpu_of(node.0.id())).sum()
    }

    pub(super) fn memory(&self) -> Memory {
        let of_node = |node: &Process, field| usage::status_kib(&node.0.id().to_string(), field);
        let bytes = |field| self.nodes.iter().filter_map(|node| of_node(node, field)).sum::<u64>() * 1024;
        Memory { all: bytes("VmRSS:"), private: bytes("RssAnon:") }
    }
}

pub(super) fn free_addrs(count: usize) -> io::Result<Vec<SocketAddr>> {
    let bound = (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<io::Result<Vec<_>>>()?;
    bound.iter().map(TcpListener::local_addr).collect()
}

fn macula(at: SocketAddr, first: SocketAddr, place: &Path) -> io::Result<Process> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["mqtt-node", "--at", &at.to_string(), "--data-dir"]).arg(place.join(at.port().to_string()));
    if at != first {
        command.args(["--join", &first.to_string()]);
    }
    // It ends with its standard input.
    command.stdin(Stdio::piped()).spawn().map(Process)
}

fn mosquitto(at: SocketAddr, place: &Path) -> io::Result<Process> {
    let file = place.join("mosquitto.conf");
    let port = at.port();
    let config = format!("listener {port} 127.0.0.1\nallow_anonymous true\nset_tcp_nodelay true\n");
    std::fs::write(&file, config)?;
    let start =
        |program| Command::new(program).arg("-c").arg(&file).stderr(Stdio::null()).spawn().map(Process);
    // Debian has it where only root looks.
    start("mosquitto").or_else(|_| start("/usr/sbin/mosquitto"))
}

/// A node that serves MQTT.
#[derive(Args)]
pub(crate) struct Serving {
    /// Where clients connect, and other nodes.
    #[arg(long)]
    at: SocketAddr,
    #[arg(long)]
    data_dir: PathBuf,
    /// Another node of the mesh
    #[arg(long)]
    join: Option<SocketAddr>,
}

/// Runs the node until its parent has gone.
pub(crate) async fn serve(serving: &Serving) -> Result<(), String> {
    raise_open_files();
    let at = serving.at.to_string();
    let builder = Node::builder().listen(&at).data_dir(&serving.data_dir);
    let builder = builder.set("gateway.mqtt", at).set("gateway.clients_max", "100000");
    let builder = serving.join.iter().fold(builder, |builder, seed| builder.seed(&seed.to_string()));
    let node = builder.gateway().start().await.map_err(text)?;
    // An error: nobody is there any more.
    let _ = Parent::new().go().await;
    node.shutdown().await;
    Ok(())
}

/// Each client takes one.
pub(super) fn raise_open_files() {
    let limit = getrlimit(Resource::Nofile);
    // Refused, it stays as it is.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
}

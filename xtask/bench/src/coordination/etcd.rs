//! A three-member etcd cluster for comparison.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use macula_testkit::process::{Process, cpu_time};
use macula_testkit::reserve_addr;

use super::{WriteStats, grpc};
use crate::role::text;

pub(crate) struct Cluster {
    processes: Vec<Process>,
    clients_at: Vec<SocketAddr>,
}

impl Cluster {
    /// Starts the cluster. Returns `None` if etcd is not installed.
    pub(crate) fn start(program: Option<&Path>, dir: &Path) -> Result<Option<Self>, String> {
        let program = program.unwrap_or(Path::new("etcd"));
        if Command::new(program).arg("--version").stdout(Stdio::null()).status().is_err() {
            return Ok(None);
        }
        std::fs::create_dir_all(dir).map_err(text)?;
        let addrs = [(); 6].map(|()| reserve_addr());
        let (peers_at, clients_at) = addrs.split_at(3);
        let members: Vec<_> =
            peers_at.iter().enumerate().map(|(at, addr)| format!("n{at}=http://{addr}")).collect();
        let start = |at: usize| {
            let peers = format!("http://{}", peers_at[at]);
            let clients = format!("http://{}", clients_at[at]);
            let mut command = Command::new(program);
            command
                .args(["--name", &format!("n{at}"), "--log-level", "error"])
                .args(["--data-dir", &dir.join(at.to_string()).display().to_string()])
                .args(["--listen-peer-urls", &peers, "--initial-advertise-peer-urls", &peers])
                .args(["--listen-client-urls", &clients, "--advertise-client-urls", &clients])
                .args(["--initial-cluster", &members.join(","), "--initial-cluster-state", "new"])
                .stdout(Stdio::null())
                .stderr(Stdio::null());
            Process::spawn(&mut command).map_err(text)
        };
        let processes = (0..3).map(start).collect::<Result<_, _>>()?;
        Ok(Some(Self { processes, clients_at: clients_at.to_vec() }))
    }

    /// Runs `clients` writers for `span`, twice: round-robin over all members like etcd's own client, then
    /// against the leader only.
    pub(crate) fn write(&self, clients: usize, span: Duration) -> Result<(WriteStats, WriteStats), String> {
        let in_turn = grpc::write(&self.clients_at, clients, span)?;
        let leader = self.clients_at.iter().find(|addr| leads(**addr).unwrap_or(false));
        let leader = leader.ok_or("the cluster has no leader")?;
        Ok((in_turn, grpc::write(&[*leader], clients, span)?))
    }

    /// Returns the CPU time of each member, or `None` if it is unavailable.
    pub(crate) fn cpu_times(&self) -> Option<Vec<Duration>> {
        self.processes.iter().map(|process| cpu_time(process.id()?)).collect()
    }
}

/// Returns whether the member with this client address reports itself as the leader.
fn leads(addr: SocketAddr) -> io::Result<bool> {
    let mut stream = TcpStream::connect(addr)?;
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
    let mut metrics = String::new();
    stream.read_to_string(&mut metrics)?;
    Ok(metrics.lines().any(|line| line == "etcd_server_is_leader 1"))
}

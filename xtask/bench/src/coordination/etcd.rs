//! Three processes of etcd, and the same writes to them.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use super::{Wrote, grpc};
use crate::child::Process;
use crate::role::text;
use crate::usage;

/// Three of them that are one cluster.
pub(crate) struct Cluster {
    processes: Vec<Process>,
    clients_at: Vec<SocketAddr>,
}

impl Cluster {
    /// `None` where there is no such program.
    pub(crate) fn start(program: Option<&Path>, dir: &Path) -> Result<Option<Self>, String> {
        let program = program.unwrap_or(Path::new("etcd"));
        if Command::new(program).arg("--version").stdout(Stdio::null()).status().is_err() {
            return Ok(None);
        }
        std::fs::create_dir_all(dir).map_err(text)?;
        let bound = (0..6).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<Result<Vec<_>, _>>();
        let bound = bound.map_err(text)?;
        let addrs = bound.iter().map(TcpListener::local_addr).collect::<Result<Vec<_>, _>>().map_err(text)?;
        drop(bound);
        let (peers_at, clients_at) = addrs.split_at(3);
        let members: Vec<_> =
            peers_at.iter().enumerate().map(|(at, addr)| format!("n{at}=http://{addr}")).collect();
        let start = |at: usize| {
            let peers = format!("http://{}", peers_at[at]);
            let clients = format!("http://{}", clients_at[at]);
            let child = Command::new(program)
                .args(["--name", &format!("n{at}"), "--log-level", "error"])
                .args(["--data-dir", &dir.join(at.to_string()).display().to_string()])
                .args(["--listen-peer-urls", &peers, "--initial-advertise-peer-urls", &peers])
                .args(["--listen-client-urls", &clients, "--advertise-client-urls", &clients])
                .args(["--initial-cluster", &members.join(","), "--initial-cluster-state", "new"])
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .spawn();
            child.map(Process).map_err(text)
        };
        let processes = (0..3).map(start).collect::<Result<_, _>>()?;
        Ok(Some(Self { processes, clients_at: clients_at.to_vec() }))
    }

    /// Lets `clients` write for `span`: first to all members in turn, as etcd's own client does, then only to the
    /// leader.
    pub(crate) fn write(&self, clients: usize, span: Duration) -> Result<(Wrote, Wrote), String> {
        let in_turn = grpc::write(&self.clients_at, clients, span)?;
        let leader = self.clients_at.iter().find(|addr| leads(**addr).unwrap_or(false));
        let leader = leader.ok_or("none of its members leads")?;
        Ok((in_turn, grpc::write(&[*leader], clients, span)?))
    }

    /// Processor time that each has taken so far; `None` where the system does not tell.
    pub(crate) fn processor_time(&self) -> Option<Vec<Duration>> {
        self.processes.iter().map(|process| usage::cpu_of(process.0.id())).collect()
    }
}

/// Whether the member that serves clients there says that it leads.
fn leads(addr: SocketAddr) -> io::Result<bool> {
    let mut stream = TcpStream::connect(addr)?;
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
    let mut metrics = String::new();
    stream.read_to_string(&mut metrics)?;
    Ok(metrics.lines().any(|line| line == "etcd_server_is_leader 1"))
}

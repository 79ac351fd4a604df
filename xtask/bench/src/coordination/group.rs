//! A Raft group of three voters and one client, each in its own process.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use macula_testkit::blocking::retry;
use macula_testkit::reserve_addr;
use serde::de::DeserializeOwned;

use super::WriteStats;
use super::member::{Request, Status};
use crate::child::Child;

/// Time for the group to reach three voters and a leader.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A restartable node process.
pub(crate) struct NodeProcess {
    arguments: Vec<String>,
    running: Option<Child>,
}

impl NodeProcess {
    /// Creates a node without starting it. `more` is appended to its command line.
    pub(crate) fn new(
        dir: &Path,
        listen: SocketAddr,
        join: Option<SocketAddr>,
        voter: bool,
        more: &[&str],
    ) -> Self {
        let dir = dir.display().to_string();
        let mut arguments: Vec<String> =
            ["coordination-member", "--dir", &dir, "--listen", &listen.to_string()]
                .map(str::to_owned)
                .to_vec();
        if let Some(join) = join {
            arguments.extend(["--join".to_owned(), join.to_string()]);
        }
        if voter {
            arguments.push("--voter".into());
        }
        arguments.extend(more.iter().map(|argument| (*argument).to_owned()));
        Self { arguments, running: None }
    }

    pub(crate) fn start(&mut self) -> Result<(), String> {
        let mut child = Child::start(&self.arguments)?;
        child.line()?;
        self.running = Some(child);
        Ok(())
    }

    /// Kills the process with SIGKILL.
    pub(crate) fn kill(&mut self) {
        self.running = None;
    }

    /// Sends a request without waiting for the response.
    pub(crate) fn send(&mut self, request: &Request) -> Result<(), String> {
        let child = self.running.as_mut().ok_or("the process is not running")?;
        child.send(&serde_json::to_string(request).map_err(|error| error.to_string())?)
    }

    pub(crate) fn response<A: DeserializeOwned>(&mut self) -> Result<A, String> {
        self.running.as_mut().ok_or("the process is not running")?.figures()
    }

    pub(crate) fn request<A: DeserializeOwned>(&mut self, request: &Request) -> Result<A, String> {
        self.send(request)?;
        self.response()
    }
}

pub(crate) struct Group {
    pub(crate) voters: Vec<NodeProcess>,
    pub(crate) client: NodeProcess,
    pub(crate) founder: SocketAddr,
    pub(crate) dir: PathBuf,
}

/// Write results from the client and from the leader.
pub(crate) struct Writes {
    pub(crate) remote: WriteStats,
    pub(crate) at_leader: WriteStats,
    /// Syncs at the leader per write in `remote`.
    pub(crate) syncs: f64,
}

impl Group {
    /// Starts the group and waits until it is stable. `more` is appended to every command line.
    pub(crate) fn start(dir: &Path, more: &[&str]) -> Result<Self, String> {
        let addrs = [(); 4].map(|()| reserve_addr());
        let process = |at: usize| {
            let join = (at > 0).then(|| addrs[0]);
            NodeProcess::new(&dir.join(at.to_string()), addrs[at], join, at < 3, more)
        };
        let mut group = Self {
            voters: (0..3).map(process).collect(),
            client: process(3),
            founder: addrs[0],
            dir: dir.to_owned(),
        };
        for voter in &mut group.voters {
            voter.start()?;
        }
        group.client.start()?;
        let _: WriteStats = group.client.request(&Request::Write(1, 0.1))?;
        group.settle()?;
        Ok(group)
    }

    pub(crate) fn status(&mut self) -> Result<Vec<Status>, String> {
        self.voters.iter_mut().map(|voter| voter.request(&Request::Status)).collect()
    }

    /// Waits until all three nodes are voters and one is the leader. Returns the leader's index.
    pub(crate) fn settle(&mut self) -> Result<usize, String> {
        // An error from a node ends the wait immediately.
        retry(TIMEOUT, || self.stable_leader().transpose().ok_or(()))
            .unwrap_or_else(|()| Err("the group did not reach three voters and a leader".into()))
    }

    fn stable_leader(&mut self) -> Result<Option<usize>, String> {
        let status = self.status()?;
        let all_vote = status.iter().all(|one| one.votes && one.voters == 3);
        Ok(status.iter().position(|one| one.leads).filter(|_| all_vote))
    }

    pub(crate) fn write(&mut self, clients: usize, span: Duration) -> Result<Writes, String> {
        let leader = self.settle()?;
        let syncs = |group: &mut Self| {
            group.voters[leader].request::<Status>(&Request::Status).map(|status| status.syncs)
        };
        let before = syncs(self)?;
        let remote: WriteStats = self.client.request(&Request::Write(clients, span.as_secs_f64()))?;
        let syncs = (syncs(self)? - before) as f64 / (remote.writes as f64).max(1.0);
        let at_leader = self.voters[leader].request(&Request::Write(clients, span.as_secs_f64()))?;
        Ok(Writes { remote, at_leader, syncs })
    }
}

//! A node that runs as a `macula_ctl start` process.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use std::{fs, io};

use macula_testkit::blocking::retry;
use macula_testkit::process::{Process, status_kib};
use macula_testkit::reserve_addr;

use crate::admin::Admin;

/// Time for a new process to answer on its admin socket.
const START_TIMEOUT: Duration = Duration::from_secs(20);

/// Time for a node to exit after SIGTERM. Covers the sum of its shutdown deadlines.
const STOP_TIMEOUT: Duration = Duration::from_secs(25);

/// Node configuration as pairs of environment variable and value.
pub(crate) type Settings = &'static [(&'static str, &'static str)];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Not running.
    Down,
    /// Running as a member of the mesh.
    Up,
    /// Still running after leaving the mesh.
    Left,
    /// Stopped by SIGSTOP.
    Paused,
}

pub(crate) struct NodeProcess {
    pub(crate) name: String,
    /// Listen address, which stays the same across restarts so that peers can reconnect.
    pub(crate) addr: SocketAddr,
    pub(crate) phase: Phase,
    /// Node id, empty until the first start.
    pub(crate) id: String,
    /// Members at the last convergence. The node can rejoin through any of them without a seed.
    pub(crate) known_peers: BTreeSet<String>,
    /// Highest probe number that this node's subscriber has received.
    pub(crate) last_probe: Arc<AtomicU64>,
    /// Executable for the next start.
    pub(crate) binary: PathBuf,
    /// Address to advertise instead of `addr` when the node is behind a relay.
    pub(crate) advertise: Option<String>,
    /// Network namespace to run in. The node then listens on its default address instead of `addr`.
    pub(crate) namespace: Option<String>,
    /// Environment variables that configure the node.
    pub(crate) env: Vec<(&'static str, String)>,
    home: PathBuf,
    process: Process,
}

impl NodeProcess {
    /// Creates a node without starting it. Its data, admin socket and log are stored in `home`.
    pub(crate) fn new(binary: &Path, home: &Path, name: String, settings: Settings) -> Self {
        Self {
            process: Process::with_log(home.join(format!("{name}.log"))),
            name,
            addr: reserve_addr(),
            phase: Phase::Down,
            id: String::new(),
            known_peers: BTreeSet::new(),
            last_probe: Arc::default(),
            binary: binary.to_owned(),
            advertise: None,
            namespace: None,
            env: settings.iter().map(|(name, value)| (*name, (*value).to_owned())).collect(),
            home: home.to_owned(),
        }
    }

    /// Returns the address through which other nodes join this one.
    pub(crate) fn seed_addr(&self) -> String {
        self.advertise.clone().unwrap_or_else(|| self.addr.to_string())
    }

    pub(crate) fn admin(&self) -> Admin {
        Admin::new(&self.home.join(format!("{}.sock", self.name)))
    }

    /// Deletes the node's identity and stored peers.
    pub(crate) fn wipe(&mut self) {
        // The directory does not exist before the first start.
        let _ = fs::remove_dir_all(self.data_dir());
        self.known_peers.clear();
    }

    /// Starts the node and waits until its admin socket answers.
    pub(crate) fn start(&mut self, seed: Option<&str>) -> Result<(), String> {
        let admin = self.admin();
        let mut command = self.start_command();
        command
            .args(["--name", &self.name])
            .args(["-o", "ndjson", "--data-dir"])
            .arg(self.data_dir())
            .envs(self.env.iter().cloned())
            .env("HOME", &self.home)
            .env("MACULA_ADMIN_SOCKET", admin.socket())
            .stdin(Stdio::null())
            .stdout(Stdio::null());
        if let Some(seed) = seed {
            command.args(["--join", seed]);
        }
        if let Some(addr) = &self.advertise {
            command.args(["--advertise", addr]);
        }
        self.process.start(&mut command).map_err(|error| self.failure(&error))?;

        // An exit ends the wait early, with `None`.
        let status = retry(START_TIMEOUT, || match self.process.try_wait() {
            Ok(Some(_)) => Ok(None),
            _ => admin.get("/v1/status").map(Some),
        });
        let Ok(Some(status)) = status else {
            let exit = self.process.try_wait().ok().flatten();
            let cause = exit.map_or_else(|| "timed out".to_owned(), |exit| exit.to_string());
            return Err(format!(
                "{} failed to start ({cause}): see its log in {}",
                self.name,
                self.home.display()
            ));
        };
        self.id = status["id"].as_str().unwrap_or_default().to_owned();
        self.phase = Phase::Up;
        Ok(())
    }

    /// Sends SIGKILL and waits for the exit. Fails if the node had already exited, which would hide a crash.
    pub(crate) fn kill(&mut self) -> Result<(), String> {
        self.transition(Phase::Down, |process| match process.try_wait()? {
            Some(status) => Err(io::Error::other(format!("exited unexpectedly ({status})"))),
            None => process.kill().map(drop),
        })
    }

    /// Sends SIGTERM and waits for the graceful shutdown.
    pub(crate) fn stop(&mut self) -> Result<(), String> {
        self.transition(Phase::Down, |process| process.terminate(STOP_TIMEOUT).map(drop))
    }

    pub(crate) fn pause(&mut self) -> Result<(), String> {
        self.transition(Phase::Paused, Process::pause)
    }

    pub(crate) fn resume(&mut self) -> Result<(), String> {
        self.transition(Phase::Up, Process::resume)
    }

    /// Returns the ids of the members that the node considers alive or suspect, including its own.
    pub(crate) fn members(&self) -> Result<BTreeSet<String>, String> {
        let rows = self.admin().get("/v1/members")?;
        let rows = rows.as_array().ok_or("the member list is not an array")?.iter();
        let present = rows.filter(|row| matches!(row["state"].as_str(), Some("alive" | "suspect")));
        Ok(present.filter_map(|row| row["id"].as_str()).map(str::to_owned).collect())
    }

    pub(crate) fn pid(&self) -> Option<u32> {
        self.process.id()
    }

    /// Returns the resident memory in KiB and the number of open file descriptors.
    pub(crate) fn footprint(&self) -> Option<(u64, usize)> {
        let pid = self.pid()?;
        Some((status_kib(pid, "VmRSS:")?, fs::read_dir(format!("/proc/{pid}/fd")).ok()?.count()))
    }

    fn start_command(&self) -> Command {
        if let Some(namespace) = &self.namespace {
            let mut command = Command::new("ip");
            command.args(["netns", "exec", namespace]).arg(&self.binary).arg("start");
            return command;
        }
        let mut command = Command::new(&self.binary);
        command.args(["start", "--listen", &self.addr.to_string()]);
        command
    }

    fn transition(
        &mut self,
        phase: Phase,
        action: impl FnOnce(&mut Process) -> io::Result<()>,
    ) -> Result<(), String> {
        action(&mut self.process).map_err(|error| self.failure(&error))?;
        self.phase = phase;
        Ok(())
    }

    fn failure(&self, error: &io::Error) -> String {
        format!("{}: {error}", self.name)
    }

    pub(crate) fn data_dir(&self) -> PathBuf {
        self.home.join(&self.name)
    }
}

//! A node's process: started, killed, paused, and asked for its members.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use crate::admin::Admin;

/// A node that does not answer on its admin socket within this time has not started.
const START_PATIENCE: Duration = Duration::from_secs(20);

/// Longest time that a node may take to stop: all deadlines of its shutdown together.
const END_PATIENCE: Duration = Duration::from_secs(25);

/// Longest time that a request may take.
pub(crate) const ASK_PATIENCE: Duration = Duration::from_secs(5);

/// Variables and their values.
pub(crate) type Settings = &'static [(&'static str, &'static str)];

/// The state of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// No process.
    Down,
    /// Running, and a member.
    Up,
    /// Running, but it has left the mesh.
    Left,
    /// Stopped by SIGSTOP.
    Paused,
}

pub(crate) struct NodeProcess {
    pub(crate) name: String,
    /// Its port, which stays the same across restarts, so that peers find it.
    pub(crate) port: u16,
    pub(crate) phase: Phase,
    pub(crate) id: String,
    /// The members when all nodes last agreed. It can rejoin through them without a seed.
    pub(crate) knew: BTreeSet<String>,
    /// The latest probe that reached its application.
    pub(crate) heard: Arc<AtomicU64>,
    /// The program to start next.
    pub(crate) binary: PathBuf,
    /// Where peers reach it, if a relay stands before its port.
    pub(crate) advertise: Option<String>,
    /// Environment variables of this node alone.
    pub(crate) env: Vec<(&'static str, String)>,
    home: PathBuf,
    /// Its configuration, as environment variables.
    settings: Settings,
    child: Option<Child>,
}

impl NodeProcess {
    pub(crate) fn new(binary: &Path, home: &Path, name: String, settings: Settings) -> Result<Self, String> {
        let probe = UdpSocket::bind("127.0.0.1:0").and_then(|socket| socket.local_addr());
        let port = probe.map_err(|error| format!("no free port: {error}"))?.port();
        let binary = binary.to_owned();
        let home = home.to_owned();
        Ok(Self {
            name,
            port,
            phase: Phase::Down,
            id: String::new(),
            knew: BTreeSet::new(),
            heard: Arc::default(),
            binary,
            advertise: None,
            env: Vec::new(),
            home,
            settings,
            child: None,
        })
    }

    pub(crate) fn addr(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    pub(crate) fn admin(&self) -> Admin {
        Admin::new(&self.home.join(format!("{}.sock", self.name)))
    }

    /// Forgets identity and peers.
    pub(crate) fn wipe(&self) {
        // A node that never ran has no directory yet.
        let _ = fs::remove_dir_all(self.data_dir());
    }

    /// Starts it and waits until it answers.
    pub(crate) fn start(&mut self, seed: Option<&str>) -> Result<(), String> {
        let failed = |error: std::io::Error| format!("{}: {error}", self.name);
        let log =
            File::options().create(true).append(true).open(self.home.join(format!("{}.log", self.name)));
        let mut command = Command::new(&self.binary);
        command
            .args(["start", "--name", &self.name, "--listen", &self.addr(), "-o", "ndjson", "--data-dir"])
            .arg(self.data_dir())
            .envs(self.settings.iter().copied())
            .envs(self.env.iter().cloned())
            .env("HOME", &self.home)
            .env("MACULA_ADMIN_SOCKET", self.home.join(format!("{}.sock", self.name)))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log.map_err(failed)?);
        if let Some(seed) = seed {
            command.args(["--join", seed]);
        }
        if let Some(addr) = &self.advertise {
            command.args(["--advertise", addr]);
        }
        self.child = Some(command.spawn().map_err(failed)?);
        let deadline = Instant::now() + START_PATIENCE;
        loop {
            if let Ok(status) = self.admin().ask("GET", "/v1/status", "", ASK_PATIENCE) {
                self.id = status["id"].as_str().unwrap_or_default().to_owned();
                self.phase = Phase::Up;
                return Ok(());
            }
            let ended = self.child.as_mut().and_then(|child| child.try_wait().ok().flatten());
            if ended.is_some() || Instant::now() > deadline {
                return Err(format!(
                    "{} did not start ({ended:?}): see its log in {}",
                    self.name,
                    self.home.display()
                ));
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Sends a signal by name; `KILL` and `TERM` wait for the end.
    pub(crate) fn signal(&mut self, signal: &str) -> Result<(), String> {
        let child = self.child.as_mut().ok_or("it does not run")?;
        let sent = Command::new("kill").args(["-s", signal, &child.id().to_string()]).status();
        if !sent.is_ok_and(|status| status.success()) {
            return Err(format!("{}: SIG{signal} could not be sent", self.name));
        }
        match signal {
            "STOP" => self.phase = Phase::Paused,
            "CONT" => self.phase = Phase::Up,
            _ => {
                let begun = Instant::now();
                while child.try_wait().map_err(|error| error.to_string())?.is_none() {
                    if begun.elapsed() > END_PATIENCE {
                        return Err(format!("{} still runs {END_PATIENCE:?} after SIG{signal}", self.name));
                    }
                    std::thread::sleep(Duration::from_millis(5));
                }
                (self.child, self.phase) = (None, Phase::Down);
            }
        }
        Ok(())
    }

    /// The ids of its members, including its own.
    pub(crate) fn members(&self) -> Result<BTreeSet<String>, String> {
        let rows = self.admin().ask("GET", "/v1/members", "", ASK_PATIENCE)?;
        let rows = rows.as_array().ok_or("no list")?.iter();
        let present = rows.filter(|row| matches!(row["state"].as_str(), Some("alive" | "suspect")));
        Ok(present.filter_map(|row| row["id"].as_str()).map(str::to_owned).collect())
    }

    /// Its process id, while it runs.
    pub(crate) fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Resident memory in KiB and open file descriptors, from the kernel.
    pub(crate) fn footprint(&self) -> Option<(u64, usize)> {
        let pid = self.pid()?;
        Some((status_kib(pid, "VmRSS:")?, fs::read_dir(format!("/proc/{pid}/fd")).ok()?.count()))
    }

    fn data_dir(&self) -> PathBuf {
        self.home.join(&self.name)
    }
}

/// A size from the kernel's status of a process, in KiB.
pub(crate) fn status_kib(pid: u32, field: &str) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let size = status.lines().find_map(|line| line.strip_prefix(field))?;
    size.trim().trim_end_matches(" kB").parse().ok()
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            // It may have ended by itself.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

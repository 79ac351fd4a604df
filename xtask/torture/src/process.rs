//! The driver's handle to a node process.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::Duration;

use macula_testkit::process::Process;

use crate::bug::Bug;
use crate::control::{Request, Status};
use crate::report::name;

/// Time for a node to start or to answer a request.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum number of unread output lines.
const LINES_MAX: usize = 64;

/// A node across all of its restarts.
pub(crate) struct NodeProcess {
    pub(crate) number: u64,
    pub(crate) addr: SocketAddr,
    pub(crate) process: Process,
    join: Option<SocketAddr>,
    dir: PathBuf,
    bug: Option<Bug>,
    incarnations: u64,
    /// `None` while the node is not running.
    pipes: Option<Pipes>,
}

struct Pipes {
    input: ChildStdin,
    lines: Receiver<String>,
}

impl NodeProcess {
    pub(crate) fn new(
        number: u64,
        addr: SocketAddr,
        join: Option<SocketAddr>,
        dir: &Path,
        bug: Option<Bug>,
    ) -> Self {
        let process = Process::default();
        Self { number, addr, process, join, dir: dir.to_owned(), bug, incarnations: 0, pipes: None }
    }

    /// Returns the record file of each incarnation.
    pub(crate) fn records(&self) -> impl Iterator<Item = PathBuf> {
        (0..self.incarnations).map(|incarnation| self.record(incarnation))
    }

    fn record(&self, incarnation: u64) -> PathBuf {
        self.dir.join(format!("record-{}-{incarnation}", self.number))
    }

    /// Starts the next incarnation and waits until it is ready.
    pub(crate) fn start(&mut self) -> Result<(), String> {
        let failed = |cause: std::io::Error| format!("cannot start a node: {cause}");
        let mut command = Command::new(std::env::current_exe().map_err(failed)?);
        let incarnation = self.incarnations;
        command.args(["node", "--number", &self.number.to_string(), "--life", &incarnation.to_string()]);
        command.args(["--listen", &self.addr.to_string()]);
        command.arg("--dir").arg(self.dir.join(self.number.to_string()));
        command
            .arg("--record")
            .arg(self.record(incarnation))
            .arg("--resource")
            .arg(self.dir.join("resource"));
        if let Some(join) = self.join {
            command.args(["--join", &join.to_string()]);
        }
        if let Some(bug) = self.bug {
            command.args(["--plant", &name(&bug)]);
        }
        self.incarnations += 1;
        // Some injected bugs cause repeated panics.
        command.env("RUST_BACKTRACE", "0");
        self.process.start(command.stdin(Stdio::piped()).stdout(Stdio::piped())).map_err(failed)?;
        let (input, output) = self.process.take_pipes().map_err(failed)?;
        let (sender, lines) = sync_channel(LINES_MAX);
        std::thread::spawn(move || {
            BufReader::new(output).lines().map_while(Result::ok).all(|line| sender.send(line).is_ok())
        });
        self.pipes = Some(Pipes { input, lines });
        match self.line()?.as_str() {
            "ready" => Ok(()),
            other => Err(format!("node {} printed `{other}` instead of `ready`", self.number)),
        }
    }

    /// Sends a request and waits for the response.
    pub(crate) fn request(&mut self, request: &Request) -> Result<Status, String> {
        let text = serde_json::to_string(request).map_err(|cause| cause.to_string())?;
        let number = self.number;
        writeln!(self.pipes()?.input, "{text}").map_err(|cause| format!("node {number}: {cause}"))?;
        let response = self.line().map_err(|cause| format!("{cause}, after the request {text}"))?;
        serde_json::from_str(&response).map_err(|cause| format!("node {number}: `{response}`: {cause}"))
    }

    /// Sends SIGKILL and waits for the exit. Returns whether the node died from a signal.
    pub(crate) fn kill(&mut self) -> bool {
        let killed = self.process.kill().is_ok_and(|status| status.code().is_none());
        self.pipes = None;
        killed
    }

    /// Shuts the node down gracefully and reaps its process.
    pub(crate) fn stop(&mut self) -> Result<(), String> {
        if self.pipes.is_some() {
            self.request(&Request::Stop)?;
            self.kill();
        }
        Ok(())
    }

    fn pipes(&mut self) -> Result<&mut Pipes, String> {
        self.pipes.as_mut().ok_or_else(|| format!("node {} is not running", self.number))
    }

    fn line(&mut self) -> Result<String, String> {
        let number = self.number;
        self.pipes()?.lines.recv_timeout(TIMEOUT).map_err(|cause| match cause {
            RecvTimeoutError::Timeout => format!("node {number} did not respond within {TIMEOUT:?}"),
            RecvTimeoutError::Disconnected => format!("node {number} exited unexpectedly"),
        })
    }
}

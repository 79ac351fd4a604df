//! Real nodes in real processes, and `macula_ctl` as a user runs it.

// Each test binary uses its own part of this module.
#![allow(dead_code)]
// The lint lets tests unwrap, but not what they share.
#![allow(clippy::unwrap_used)]

use std::ffi::OsStr;
use std::fs::File;
use std::io::{BufRead, BufReader, Read, Seek, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Output, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;

const BINARY: &str = env!("CARGO_BIN_EXE_macula_ctl");

/// How long anything in these tests may take before it counts as hung.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// Lines of each node's log that a failed test shows.
const LINES_SHOWN: usize = 40;

/// A user of one machine: a home of their own, so that tests do not see each other's nodes.
pub(crate) struct User {
    home: tempfile::TempDir,
}

impl User {
    pub(crate) fn new() -> Self {
        Self { home: tempfile::Builder::new().prefix("macula").tempdir().unwrap() }
    }

    pub(crate) fn home(&self) -> &Path {
        self.home.path()
    }

    /// `macula_ctl` with these arguments, not started yet.
    pub(crate) fn command<A: AsRef<OsStr>>(&self, args: &[A]) -> Command {
        // Whoever tests in the background of a script ignores some signals, and all that he starts would.
        let mut command = self.bare(Command::new("env"));
        command.arg("--default-signal=HUP,INT,QUIT").arg(BINARY).args(args);
        command
    }

    /// The same, run by another program: `before` is that program and its own arguments.
    pub(crate) fn command_by(&self, before: &[&str], args: &[&str]) -> Command {
        let mut command = self.bare(Command::new(before[0]));
        command.args(&before[1..]).arg(BINARY).args(args);
        command
    }

    fn bare(&self, mut command: Command) -> Command {
        command
            .env_clear()
            // For `cargo xtask coverage`.
            .envs(std::env::vars_os().filter(|(name, _)| name == "LLVM_PROFILE_FILE"))
            .env("HOME", self.home.path())
            .env("TMPDIR", self.home.path())
            .env("XDG_RUNTIME_DIR", self.home.path().join("run"))
            .env("PATH", std::env::var_os("PATH").unwrap_or_default())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        command
    }

    /// A line as it is typed into a shell, in the home directory and with `macula_ctl` in PATH. Nodes take free ports of the loopback.
    pub(crate) fn shell(&self, line: &str) -> Command {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let built = Path::new(BINARY).parent().unwrap().to_owned();
        let path = std::env::join_paths(std::iter::once(built).chain(std::env::split_paths(&path))).unwrap();
        let mut command = self.bare(Command::new("sh"));
        command.args(["-c", line]).current_dir(self.home.path());
        command.env("PATH", path).env("MACULA_NODE_ADDRESS", "127.0.0.1:0");
        command
    }

    /// Runs a command to its end.
    pub(crate) fn ctl<A: AsRef<OsStr>>(&self, args: &[A]) -> Outcome {
        Outcome(self.command(args).output().unwrap())
    }

    /// Runs a command to its end with this on its stdin.
    pub(crate) fn ctl_with<A: AsRef<OsStr>>(&self, args: &[A], input: &[u8]) -> Outcome {
        Outcome(self.command(args).stdin(file_of(input)).output().unwrap())
    }

    /// Runs a line of arguments to its end in a terminal, at which somebody types this. All that it prints is on stdout.
    pub(crate) fn ctl_in_terminal(&self, args: &str, typed: &str) -> Outcome {
        let line = format!("'{BINARY}' {args}");
        let mut command = self.bare(Command::new("script"));
        command.args(["--quiet", "--return", "--command", &line, "/dev/null"]);
        Outcome(command.stdin(file_of(typed.as_bytes())).output().unwrap())
    }

    /// Runs a command that must succeed, and reads its JSON.
    pub(crate) fn json(&self, args: &[&str]) -> Value {
        let outcome = self.ctl(&[args, &["-o", "json"]].concat());
        assert_eq!(outcome.code(), 0, "{args:?}: {}", outcome.stderr());
        serde_json::from_str(&outcome.stdout())
            .unwrap_or_else(|error| panic!("{args:?}: {error}: {outcome:?}"))
    }

    /// Starts a node on a free port of the loopback and waits until it is ready.
    pub(crate) fn start(&self, name: &str, args: &[&str]) -> NodeProcess {
        let given = [&["start", "--name", name, "--listen", "127.0.0.1:0", "-o", "ndjson"], args].concat();
        self.launch(name, &given, &[])
    }

    /// Starts a node with a command line and an environment, and waits until it is ready.
    pub(crate) fn launch(&self, name: &str, args: &[&str], env: &[(&str, &str)]) -> NodeProcess {
        let mut command = self.command(args);
        command.envs(env.iter().copied());
        self.launched(name, command)
    }

    /// Starts a node with a command of `start`, and waits until it is ready.
    pub(crate) fn launched(&self, name: &str, command: Command) -> NodeProcess {
        self.launched_with(File::create(self.log(name)).unwrap(), name, command)
    }

    /// The same with a log of its own.
    pub(crate) fn launched_with(
        &self,
        log: impl Into<Stdio>,
        name: &str,
        mut command: Command,
    ) -> NodeProcess {
        let mut child = command.stderr(log).spawn().unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap());
        let mut line = String::new();
        lines.read_line(&mut line).unwrap();
        let ready: Value = serde_json::from_str(&line).unwrap_or_else(|_| {
            let status = child.wait();
            panic!(
                "{name} did not start: {status:?}: {}",
                std::fs::read_to_string(self.log(name)).unwrap_or_default()
            )
        });
        NodeProcess { name: name.into(), child, ready, _stdout: lines }
    }

    /// The file of a node's log.
    pub(crate) fn log(&self, name: &str) -> PathBuf {
        self.home.path().join(format!("{name}.log"))
    }

    /// Waits until a node has logged these words, and returns its log. A node may answer before its log is written.
    pub(crate) fn wait_for_log(&self, name: &str, words: &str) -> String {
        let mut log = String::new();
        self.until(&format!("{name} logs `{words}`"), || {
            log = std::fs::read_to_string(self.log(name)).unwrap();
            log.contains(words)
        });
        log
    }

    /// Asks until the answer is as it should be.
    pub(crate) fn wait_for(&self, args: &[&str], what: &str, is: impl Fn(&Value) -> bool) -> Value {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let answer = self.json(args);
            if is(&answer) {
                return answer;
            }
            assert!(Instant::now() < deadline, "{args:?}: still not {what}: {answer:#}");
            // tidy: allow(sleep): polling another process, which has no event to wait for
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Waits until something is so.
    pub(crate) fn until(&self, what: &str, mut is: impl FnMut() -> bool) {
        let deadline = Instant::now() + PATIENCE;
        while !is() {
            assert!(Instant::now() < deadline, "still not so: {what}");
            // tidy: allow(sleep): polling another process, which has no event to wait for
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Waits until a node sees exactly so many live members.
    pub(crate) fn wait_for_members(&self, node: &str, count: usize) {
        self.wait_for(&["--node", node, "members"], &format!("{count} members"), |members| {
            alive(members).len() == count
        });
    }

    /// One of a node's counters; zero if it is not shown. `filter` is part of the labels.
    pub(crate) fn metric(&self, node: &str, name: &str, filter: &str) -> f64 {
        let outcome = self.ctl(&["--node", node, "metrics"]);
        assert_eq!(outcome.code(), 0, "{}", outcome.stderr());
        let lines = outcome.stdout();
        let lines = lines.lines().filter(|line| line.starts_with(name) && line.contains(filter));
        lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum()
    }

    /// Starts a command that goes on, such as `subscribe`, and waits until it says that it stands.
    pub(crate) fn stream(&self, args: &[&str], stands: &str) -> Stream {
        self.streamed(self.command(args), stands)
    }

    /// The same for a command that is made already.
    pub(crate) fn streamed(&self, mut command: Command, stands: &str) -> Stream {
        let mut child = command.spawn().unwrap();
        let mut said = BufReader::new(child.stderr.take().unwrap());
        let mut line = String::new();
        while !line.contains(stands) {
            line.clear();
            assert_ne!(said.read_line(&mut line).unwrap(), 0, "{command:?} ended before it said `{stands}`");
        }
        // What it says later is drained, so that it never blocks on a full pipe.
        let later = std::thread::spawn(move || {
            let mut later = String::new();
            let _ = said.read_to_string(&mut later);
            later
        });
        let lines = BufReader::new(child.stdout.take().unwrap());
        Stream { child, lines, later: Some(later) }
    }

    /// Writes an executable script.
    pub(crate) fn script(&self, name: &str, text: &str) -> PathBuf {
        use std::os::unix::fs::OpenOptionsExt;
        let path = self.home.path().join(name);
        let mut file = std::fs::OpenOptions::new()
            .create(true)
            .truncate(true)
            .write(true)
            .mode(0o755)
            .open(&path)
            .unwrap();
        file.write_all(text.as_bytes()).unwrap();
        path
    }
}

/// An unnamed file that holds this, at its beginning.
fn file_of(input: &[u8]) -> File {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(input).unwrap();
    file.rewind().unwrap();
    file
}

/// The ids of the members that are alive or only suspected.
pub(crate) fn alive(members: &Value) -> Vec<String> {
    let rows = members.as_array().unwrap().iter();
    let live = rows.filter(|row| matches!(row["state"].as_str(), Some("alive" | "suspect")));
    live.map(|row| row["id"].as_str().unwrap().to_owned()).collect()
}

/// A node in a process of its own; killed when dropped.
pub(crate) struct NodeProcess {
    pub(crate) name: String,
    child: Child,
    ready: Value,
    _stdout: BufReader<ChildStdout>,
}

impl NodeProcess {
    pub(crate) fn id(&self) -> String {
        self.ready["id"].as_str().unwrap().to_owned()
    }

    /// Where it listens.
    pub(crate) fn addr(&self) -> String {
        let addr: SocketAddr = self.ready["listen"][0].as_str().unwrap().parse().unwrap();
        addr.to_string()
    }

    pub(crate) fn socket(&self) -> PathBuf {
        self.ready["socket"].as_str().unwrap().into()
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// SIGKILL: no goodbye.
    pub(crate) fn kill(mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    /// Another signal, by its name.
    pub(crate) fn signal(&self, signal: &str) {
        send_signal(signal, self.child.id());
    }

    /// Waits for the end of the process; returns its exit code.
    pub(crate) fn wait(mut self) -> Option<i32> {
        wait_for_end(&mut self.child, &self.name)
    }
}

/// A signal to a process, by its name.
pub(crate) fn send_signal(signal: &str, pid: u32) {
    let sent = Command::new("kill").args(["-s", signal, &pid.to_string()]).status().unwrap();
    assert!(sent.success());
}

fn wait_for_end(child: &mut Child, name: &str) -> Option<i32> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        if let Some(status) = child.try_wait().unwrap() {
            return status.code();
        }
        assert!(Instant::now() < deadline, "{name} does not end");
        // tidy: allow(sleep): the standard library has no wait with a deadline
        std::thread::sleep(Duration::from_millis(20));
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        // Already dead is what is wanted.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Drop for User {
    /// What the nodes said last, if a test failed: there may be no second chance to see it.
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        let logs = std::fs::read_dir(self.home()).into_iter().flatten().flatten().map(|entry| entry.path());
        for log in logs.filter(|path| path.extension() == Some(OsStr::new("log"))) {
            let text = std::fs::read_to_string(&log).unwrap_or_default();
            let lines: Vec<_> = text.lines().collect();
            let last = lines[lines.len().saturating_sub(LINES_SHOWN)..].join("\n");
            eprintln!("--- the end of {}:\n{last}", log.display());
        }
    }
}

/// A running client; killed when dropped.
pub(crate) struct Stream {
    child: Child,
    lines: BufReader<ChildStdout>,
    later: Option<std::thread::JoinHandle<String>>,
}

impl Stream {
    /// The next line of stdout.
    pub(crate) fn line(&mut self) -> String {
        let mut line = String::new();
        assert_ne!(self.lines.read_line(&mut line).unwrap(), 0, "the stream ended");
        line.trim_end().to_owned()
    }

    /// The next line of stdout as JSON.
    pub(crate) fn json(&mut self) -> Value {
        let line = self.line();
        serde_json::from_str(&line).unwrap_or_else(|error| panic!("{error}: {line}"))
    }

    /// A signal, by its name.
    pub(crate) fn signal(&self, signal: &str) {
        send_signal(signal, self.child.id());
    }

    /// Waits for the end of the process; returns its exit code.
    pub(crate) fn wait(mut self) -> Option<i32> {
        wait_for_end(&mut self.child, "the stream")
    }

    /// Waits for the end of the process; returns its exit code and what it said since it stood.
    pub(crate) fn end(mut self) -> (Option<i32>, String) {
        let code = wait_for_end(&mut self.child, "the stream");
        (code, self.later.take().unwrap().join().unwrap())
    }

    /// Everything until the end.
    pub(crate) fn rest(&mut self) -> String {
        let mut rest = String::new();
        self.lines.read_to_string(&mut rest).unwrap();
        rest
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// What a finished command left.
#[derive(Debug)]
pub(crate) struct Outcome(Output);

impl Outcome {
    pub(crate) fn code(&self) -> i32 {
        self.0.status.code().unwrap_or(-1)
    }

    pub(crate) fn stdout(&self) -> String {
        String::from_utf8(self.0.stdout.clone()).unwrap()
    }

    pub(crate) fn stderr(&self) -> String {
        String::from_utf8(self.0.stderr.clone()).unwrap()
    }
}

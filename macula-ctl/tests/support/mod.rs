//! Test harness that runs `macula_ctl` and its nodes as real processes.

// Each test binary uses only part of this module.
#![allow(dead_code)]
// Clippy allows `unwrap` in test functions, but not in the functions they call.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{BufRead, BufReader, Read, Seek, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{ChildStdout, Command, Output, Stdio};

use macula_testkit::process::{self, Process};
use macula_testkit::{TIMEOUT, blocking, reserve_addr};
use serde_json::Value;

const BINARY: &str = env!("CARGO_BIN_EXE_macula_ctl");

/// The variable that names a program to test in place of [`BINARY`]. `cargo xtask cross` sets it.
const PROGRAM_VARIABLE: &str = "MACULA_TESTED_CTL";

/// Number of log lines per node that are printed when a test fails.
const LINES_SHOWN: usize = 40;

/// Exit code when the node is not running.
const NO_NODE: i32 = 3;

/// A simulated user with a private home directory, which isolates a test's nodes from other tests.
pub(crate) struct User {
    home: tempfile::TempDir,
    /// The user's `macula_ctl`.
    program: PathBuf,
    /// Environment variables for every command.
    env: &'static [(&'static str, &'static str)],
}

impl User {
    pub(crate) fn new() -> Self {
        let mut user = Self::native();
        if let Some(program) = std::env::var_os(PROGRAM_VARIABLE) {
            user.program = program.into();
        }
        user
    }

    /// Creates a user who runs the `macula_ctl` that was built with the tests, even if another one is under test.
    pub(crate) fn native() -> Self {
        // The usual temporary directory of macOS would leave little room in the path of a socket.
        let parent = if cfg!(target_os = "macos") { "/tmp".into() } else { std::env::temp_dir() };
        let home = tempfile::Builder::new().prefix("macula").tempdir_in(parent).unwrap();
        Self { home, program: BINARY.into(), env: &[] }
    }

    /// Creates a user whose nodes keep their leader and their locks through a stall of the machine. The
    /// defaults treat a stall of one second as a failure.
    pub(crate) fn with_relaxed_timing() -> Self {
        let mut user = Self::new();
        user.env = &[("MACULA_PLATFORM_TIMING", "wan"), ("MACULA_PLATFORM_SESSION_TTL", "10s")];
        user
    }

    pub(crate) fn home(&self) -> &Path {
        self.home.path()
    }

    pub(crate) fn program(&self) -> &str {
        self.program.to_str().unwrap()
    }

    /// Builds a `macula_ctl` command with these arguments.
    pub(crate) fn command<A: AsRef<OsStr>>(&self, args: &[A]) -> Command {
        if !cfg!(target_os = "linux") {
            let mut command = self.bare(Command::new(&self.program));
            command.args(args);
            return command;
        }
        // Reset ignored signals, which are inherited when the tests run in the background of a script.
        let mut command = self.bare(Command::new("env"));
        command.arg("--default-signal=HUP,INT,QUIT").arg(&self.program).args(args);
        command
    }

    /// Builds a `macula_ctl` command that runs under the wrapper command `before`.
    pub(crate) fn command_by(&self, before: &[&str], args: &[&str]) -> Command {
        let mut command = self.bare(Command::new(before[0]));
        command.args(&before[1..]).arg(&self.program).args(args);
        command
    }

    fn bare(&self, mut command: Command) -> Command {
        command
            .env_clear()
            // Needed by `cargo xtask coverage`.
            .envs(std::env::vars_os().filter(|(name, _)| name == "LLVM_PROFILE_FILE"))
            .envs(self.env.iter().copied())
            .env("HOME", self.home.path())
            .env("TMPDIR", self.home.path())
            .env("XDG_RUNTIME_DIR", self.home.path().join("run"))
            .env("PATH", std::env::var_os("PATH").unwrap_or_default())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        if cfg!(windows) {
            // Sockets do not work without this variable.
            command.envs(std::env::var_os("SystemRoot").map(|root| ("SystemRoot", root)));
            command.envs(["USERPROFILE", "TMP", "APPDATA"].map(|name| (name, self.home.path())));
            command.env("LOCALAPPDATA", self.home.path().join(".local/state"));
        }
        command
    }

    /// Builds a shell command that runs in the home directory with `macula_ctl` in PATH. Nodes use free
    /// loopback ports.
    pub(crate) fn shell(&self, line: &str) -> Command {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let built = self.program.parent().unwrap().to_owned();
        let path = std::env::join_paths(std::iter::once(built).chain(std::env::split_paths(&path))).unwrap();
        let mut command = self.bare(Command::new("sh"));
        command.args(["-c", line]).current_dir(self.home.path());
        command.env("PATH", path).env("MACULA_NODE_ADDRESS", "127.0.0.1:0");
        command
    }

    /// Runs a command to completion.
    pub(crate) fn ctl<A: AsRef<OsStr>>(&self, args: &[A]) -> Outcome {
        Outcome(self.command(args).output().unwrap())
    }

    /// Runs a command to completion with `input` on its stdin.
    pub(crate) fn ctl_with<A: AsRef<OsStr>>(&self, args: &[A], input: &[u8]) -> Outcome {
        Outcome(self.command(args).stdin(file_of(input)).output().unwrap())
    }

    /// Runs a command in a pseudo-terminal with `typed` as keyboard input. All output is returned as stdout.
    pub(crate) fn ctl_in_terminal(&self, args: &str, typed: &str) -> Outcome {
        let line = format!("'{}' {args}", self.program.display());
        let mut command = self.bare(Command::new("script"));
        command.args(["--quiet", "--return", "--command", &line, "/dev/null"]);
        Outcome(command.stdin(file_of(typed.as_bytes())).output().unwrap())
    }

    /// Runs a command that must succeed, and parses its JSON output.
    pub(crate) fn json(&self, args: &[&str]) -> Value {
        self.ctl(&[args, &["-o", "json"]].concat()).json(args)
    }

    /// Starts a node on a free loopback port and waits until it is ready.
    pub(crate) fn start(&self, name: &str, args: &[&str]) -> NodeProcess {
        let given = [&["start", "--name", name, "--listen", "127.0.0.1:0", "-o", "ndjson"], args].concat();
        self.launch(name, &given, &[])
    }

    /// Starts a node on a reserved port, for tests that bind the same address again later.
    pub(crate) fn start_reserved(&self, name: &str, args: &[&str]) -> NodeProcess {
        let listen = reserve_addr().to_string();
        let given = [&["start", "--name", name, "--listen", &listen, "-o", "ndjson"], args].concat();
        self.launch(name, &given, &[])
    }

    /// Starts a node with the given arguments and environment, and waits until it is ready.
    pub(crate) fn launch(&self, name: &str, args: &[&str], env: &[(&str, &str)]) -> NodeProcess {
        let mut command = self.command(args);
        command.envs(env.iter().copied());
        self.launched(name, command)
    }

    /// Spawns a prepared `start` command and waits until the node is ready.
    pub(crate) fn launched(&self, name: &str, command: Command) -> NodeProcess {
        self.launched_with(File::create(self.log(name)).unwrap(), name, command)
    }

    /// Like [`launched`](Self::launched), but sends the node's log to `log`.
    pub(crate) fn launched_with(
        &self,
        log: impl Into<Stdio>,
        name: &str,
        mut command: Command,
    ) -> NodeProcess {
        let mut process = Process::spawn(command.stderr(log)).unwrap();
        let mut lines = BufReader::new(process.take_stdout().unwrap());
        let mut line = String::new();
        lines.read_line(&mut line).unwrap();
        let ready: Value = serde_json::from_str(&line).unwrap_or_else(|_| {
            let status = process.wait(TIMEOUT);
            panic!(
                "{name} did not start: {status:?}: {}",
                std::fs::read_to_string(self.log(name)).unwrap_or_default()
            )
        });
        NodeProcess { name: name.into(), process, ready, _stdout: lines }
    }

    /// Returns the path of a node's log file.
    pub(crate) fn log(&self, name: &str) -> PathBuf {
        self.home.path().join(format!("{name}.log"))
    }

    /// Waits until the node's log contains `words`, and returns the log. Log output can lag behind responses.
    pub(crate) fn wait_for_log(&self, name: &str, words: &str) -> String {
        let mut log = String::new();
        blocking::wait_until(&format!("{name} logs `{words}`"), || {
            log = std::fs::read_to_string(self.log(name)).unwrap();
            log.contains(words)
        });
        log
    }

    /// Repeats a command until its JSON output satisfies `is`. The node may restart meanwhile.
    pub(crate) fn wait_for(&self, args: &[&str], what: &str, is: impl Fn(&Value) -> bool) -> Value {
        blocking::wait_for(&format!("{args:?} reports {what}"), || {
            let outcome = self.ctl(&[args, &["-o", "json"]].concat());
            if outcome.code() == NO_NODE {
                return Err(outcome.stderr().into());
            }
            let answer = outcome.json(args);
            if is(&answer) { Ok(answer) } else { Err(answer) }
        })
    }

    /// Waits until a node sees exactly `count` live members.
    pub(crate) fn wait_for_members(&self, node: &str, count: usize) {
        self.wait_for(&["--node", node, "members"], &format!("{count} members"), |members| {
            alive(members).len() == count
        });
    }

    /// Returns the sum of a metric's samples whose line contains `filter`, or zero if there are none.
    pub(crate) fn metric(&self, node: &str, name: &str, filter: &str) -> f64 {
        let outcome = self.ctl(&["--node", node, "metrics"]);
        assert_eq!(outcome.code(), 0, "{}", outcome.stderr());
        let lines = outcome.stdout();
        let lines = lines.lines().filter(|line| line.starts_with(name) && line.contains(filter));
        lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum()
    }

    /// Starts a long-running command such as `subscribe`, and waits until it prints `ready_message` on stderr.
    pub(crate) fn stream(&self, args: &[&str], ready_message: &str) -> Stream {
        self.streamed(self.command(args), ready_message)
    }

    /// Like [`stream`](Self::stream), for a prepared command.
    pub(crate) fn streamed(&self, mut command: Command, ready_message: &str) -> Stream {
        let mut process = Process::spawn(&mut command).unwrap();
        let mut printed = BufReader::new(process.take_stderr().unwrap());
        let mut line = String::new();
        while !line.contains(ready_message) {
            line.clear();
            assert_ne!(
                printed.read_line(&mut line).unwrap(),
                0,
                "{command:?} exited before printing `{ready_message}`"
            );
        }
        // Drain the rest of stderr, so that the command never blocks on a full pipe.
        let later = std::thread::spawn(move || {
            let mut later = String::new();
            let _ = printed.read_to_string(&mut later);
            later
        });
        let lines = BufReader::new(process.take_stdout().unwrap());
        Stream { process, lines, later: Some(later) }
    }

    /// Writes an executable script.
    #[cfg(unix)]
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

/// Returns an anonymous file that contains `input`, positioned at its start.
fn file_of(input: &[u8]) -> File {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(input).unwrap();
    file.rewind().unwrap();
    file
}

/// Returns the permission bits of a file.
#[cfg(unix)]
pub(crate) fn mode(path: &Path) -> u32 {
    std::os::unix::fs::MetadataExt::mode(&path.metadata().unwrap()) & 0o777
}

/// A blocking connection to an admin socket.
#[cfg(unix)]
pub(crate) type AdminStream = std::os::unix::net::UnixStream;
#[cfg(windows)]
pub(crate) type AdminStream = File;

#[cfg(unix)]
pub(crate) fn connect_admin(socket: &Path) -> AdminStream {
    let stream = AdminStream::connect(socket).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream
}

/// Opens the pipe that the socket's file names. It is busy until the node has accepted the previous client.
#[cfg(windows)]
pub(crate) fn connect_admin(socket: &Path) -> AdminStream {
    let entry: Value = serde_json::from_slice(&std::fs::read(socket).unwrap()).unwrap();
    let pipe = entry["pipe"].as_str().unwrap();
    blocking::wait_for("the pipe opens", || File::options().read(true).write(true).open(pipe))
}

/// Returns the ids of the members that are alive or suspected.
pub(crate) fn alive(members: &Value) -> Vec<String> {
    let rows = members.as_array().unwrap().iter();
    let live = rows.filter(|row| matches!(row["state"].as_str(), Some("alive" | "suspect")));
    live.map(|row| row["id"].as_str().unwrap().to_owned()).collect()
}

/// A set of node processes that share one environment and can be restarted at their addresses.
pub(crate) struct ProcessMesh {
    /// Declared before `user`, so that the nodes are killed before their home is deleted.
    pub(crate) nodes: Vec<NodeProcess>,
    pub(crate) user: User,
    env: Vec<(&'static str, &'static str)>,
}

impl ProcessMesh {
    pub(crate) fn new(env: &[(&'static str, &'static str)]) -> Self {
        Self { nodes: Vec::new(), user: User::new(), env: env.to_vec() }
    }

    /// Starts a node on a newly reserved port.
    pub(crate) fn start(&mut self, name: &str, seed: Option<String>) {
        self.start_at(name, &reserve_addr().to_string(), seed);
    }

    /// Starts a node at `listen`, which is the address of an earlier node or another reserved one.
    pub(crate) fn start_at(&mut self, name: &str, listen: &str, seed: Option<String>) {
        let mut args = vec!["start", "--name", name, "--listen", listen, "-o", "ndjson"];
        args.extend(seed.iter().flat_map(|seed| ["--join", seed]));
        let node = self.user.launch(name, &args, &self.env);
        self.nodes.push(node);
    }

    pub(crate) fn node(&self, name: &str) -> &NodeProcess {
        self.nodes.iter().find(|node| node.name == name).unwrap()
    }

    /// Removes a node from the set without stopping it.
    pub(crate) fn take(&mut self, name: &str) -> NodeProcess {
        let index = self.nodes.iter().position(|node| node.name == name).unwrap();
        self.nodes.remove(index)
    }

    pub(crate) fn ids(&self) -> BTreeSet<String> {
        self.nodes.iter().map(NodeProcess::id).collect()
    }
}

/// A node process, which is killed on drop.
pub(crate) struct NodeProcess {
    pub(crate) name: String,
    process: Process,
    ready: Value,
    _stdout: BufReader<ChildStdout>,
}

impl NodeProcess {
    pub(crate) fn id(&self) -> String {
        self.ready["id"].as_str().unwrap().to_owned()
    }

    /// Returns the node's first listen address.
    pub(crate) fn addr(&self) -> String {
        let addr: SocketAddr = self.ready["listen"][0].as_str().unwrap().parse().unwrap();
        addr.to_string()
    }

    pub(crate) fn socket(&self) -> PathBuf {
        self.ready["socket"].as_str().unwrap().into()
    }

    pub(crate) fn pid(&self) -> u32 {
        self.process.id().unwrap()
    }

    /// Kills the node with SIGKILL, so that it cannot leave the mesh.
    pub(crate) fn kill(mut self) {
        self.process.kill().unwrap();
        // On Windows, the node runs in a child process, which ends a moment later and takes its socket file with it.
        #[cfg(windows)]
        blocking::wait_until("the node has ended", || !self.socket().exists());
    }

    /// Sends the named signal.
    pub(crate) fn signal(&self, signal: &str) {
        send_signal(signal, self.process.id().unwrap());
    }

    /// Waits for the process to exit and returns its exit code.
    pub(crate) fn wait(mut self) -> Option<i32> {
        self.process.wait(TIMEOUT).unwrap_or_else(|error| panic!("{}: {error}", self.name)).code()
    }
}

/// Sends the named signal to a process.
pub(crate) fn send_signal(signal: &str, pid: u32) {
    process::send_signal(signal, pid).unwrap();
}

impl Drop for User {
    /// Prints the end of each node's log if the test failed, since the logs are about to be deleted.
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

/// A long-running client command, which is killed on drop.
pub(crate) struct Stream {
    process: Process,
    lines: BufReader<ChildStdout>,
    later: Option<std::thread::JoinHandle<String>>,
}

impl Stream {
    /// Reads the next line of stdout.
    pub(crate) fn line(&mut self) -> String {
        let mut line = String::new();
        assert_ne!(self.lines.read_line(&mut line).unwrap(), 0, "the stream ended");
        line.trim_end().to_owned()
    }

    /// Reads the next line of stdout as JSON.
    pub(crate) fn json(&mut self) -> Value {
        let line = self.line();
        serde_json::from_str(&line).unwrap_or_else(|error| panic!("{error}: {line}"))
    }

    /// Sends the named signal.
    pub(crate) fn signal(&self, signal: &str) {
        send_signal(signal, self.process.id().unwrap());
    }

    /// Waits for the process to exit and returns its exit code.
    pub(crate) fn wait(mut self) -> Option<i32> {
        self.process.wait(TIMEOUT).unwrap().code()
    }

    /// Waits for the process to exit. Returns its exit code and its stderr since the ready message.
    pub(crate) fn end(mut self) -> (Option<i32>, String) {
        let code = self.process.wait(TIMEOUT).unwrap().code();
        (code, self.later.take().unwrap().join().unwrap())
    }

    /// Reads stdout to the end.
    pub(crate) fn rest(&mut self) -> String {
        let mut rest = String::new();
        self.lines.read_to_string(&mut rest).unwrap();
        rest
    }
}

/// Exit status and output of a finished command.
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

    /// Parses the output of the command `args`, which must have succeeded.
    fn json(&self, args: &[&str]) -> Value {
        assert_eq!(self.code(), 0, "{args:?}: {}", self.stderr());
        serde_json::from_str(&self.stdout()).unwrap_or_else(|error| panic!("{args:?}: {error}: {self:?}"))
    }
}

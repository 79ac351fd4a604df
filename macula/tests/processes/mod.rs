//! Runs example programs as child processes, and interacts with them through stdin and stdout.

use std::io::{BufRead, BufReader, Write};
use std::process::{ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::Instant;

use macula_testkit::TIMEOUT;
use macula_testkit::process::Process;

/// Maximum number of unread output lines. The program blocks once the buffer is full.
const LINES_MAX: usize = 10_000;

/// A running example, which is killed on drop.
pub(crate) struct Program {
    name: String,
    process: Process,
    input: Option<ChildStdin>,
    lines: Receiver<String>,
    /// All output read so far, for failure messages.
    output: Vec<String>,
    port: Option<u16>,
}

impl Program {
    /// Starts an example on an ephemeral loopback port.
    pub(crate) fn start(example: &str, args: &[&str]) -> Self {
        let mut command = Command::new(macula_testkit::example(example));
        command.args(args).args(["--listen", "127.0.0.1:0"]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = Process::spawn(&mut command).unwrap();
        let (input, stdout) = process.take_pipes().unwrap();
        let (sender, lines) = sync_channel(LINES_MAX);
        std::thread::spawn(move || {
            for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    break;
                }
            }
        });
        let name = format!("{example} {}", args.join(" "));
        Self { name, process, input: Some(input), lines, output: Vec::new(), port: None }
    }

    /// Returns the address that the program listens on, as printed at startup.
    pub(crate) fn join_addr(&mut self) -> String {
        let port = match self.port {
            Some(port) => port,
            None => self.expect_prefix("listening on port ").rsplit(' ').next().unwrap().parse().unwrap(),
        };
        self.port = Some(port);
        format!("127.0.0.1:{port}")
    }

    /// Writes a line to stdin.
    pub(crate) fn send_line(&mut self, line: &str) {
        let input = self.input.as_mut().expect("stdin is open");
        writeln!(input, "{line}")
            .unwrap_or_else(|error| panic!("{}: {error}: {:#?}", self.name, self.output));
    }

    /// Writes a line to stdin, and returns the next output line that begins with `start`.
    pub(crate) fn ask(&mut self, line: &str, start: &str) -> String {
        self.send_line(line);
        self.expect_prefix(start)
    }

    /// Closes stdin, like Ctrl-D.
    pub(crate) fn close_stdin(&mut self) {
        self.input = None;
    }

    /// Skips output until a line equals `line`.
    pub(crate) fn expect(&mut self, line: &str) {
        self.find(&format!("`{line}`"), |text| text == line);
    }

    /// Skips output until a line begins with `start`, and returns that line.
    pub(crate) fn expect_prefix(&mut self, start: &str) -> String {
        self.find(&format!("`{start}…`"), |text| text.starts_with(start))
    }

    /// Skips output until a line begins with `start` and contains `part`, and returns that line.
    pub(crate) fn expect_containing(&mut self, start: &str, part: &str) -> String {
        self.find(&format!("`{start}…{part}…`"), |text| text.starts_with(start) && text.contains(part))
    }

    /// Returns all output lines so far that begin with `start`.
    pub(crate) fn lines_with_prefix(&mut self, start: &str) -> Vec<String> {
        self.output.extend(self.lines.try_iter());
        self.output.iter().filter(|line| line.starts_with(start)).cloned().collect()
    }

    fn find(&mut self, what: &str, matches: impl Fn(&str) -> bool) -> String {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            match self.lines.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                Ok(line) => {
                    self.output.push(line.clone());
                    if matches(&line) {
                        return line;
                    }
                }
                Err(RecvTimeoutError::Timeout) => {
                    panic!("timed out waiting for {} to print {what}; output: {:#?}", self.name, self.output)
                }
                Err(RecvTimeoutError::Disconnected) => {
                    panic!("{} exited without printing {what}; output: {:#?}", self.name, self.output)
                }
            }
        }
    }

    /// Kills the process with SIGKILL.
    pub(crate) fn kill(&mut self) {
        self.process.kill().unwrap();
    }

    /// Waits for the process to exit, and returns its exit code.
    pub(crate) fn wait(&mut self) -> Option<i32> {
        self.process.wait(TIMEOUT).unwrap_or_else(|error| panic!("{}: {error}", self.name)).code()
    }
}

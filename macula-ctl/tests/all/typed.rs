//! Support for tests that run shell command lines and check their output.

#![cfg(target_os = "linux")]

use std::io::{Read as _, Write as _};
use std::process::{ChildStdin, ChildStdout, Stdio};

use macula_testkit::TIMEOUT;
use macula_testkit::blocking::wait_until;
use macula_testkit::process::Process;

use crate::support::User;

/// Runs a line in the user's home directory. Returns its exit code and its output with whitespace collapsed.
fn run(user: &User, line: &str) -> (Option<i32>, String) {
    let ended = user.shell(line).output().unwrap();
    let printed = String::from_utf8([ended.stdout, ended.stderr].concat()).unwrap();
    (ended.status.code(), printed.split_whitespace().collect::<Vec<_>>().join(" "))
}

/// Asserts that the line exits with `code` and prints all of `words`. Returns the output.
#[track_caller]
pub(crate) fn prints(user: &User, line: &str, code: i32, words: &[&str]) -> String {
    let (found, printed) = run(user, line);
    assert_eq!(found, Some(code), "{line}: {printed}");
    for words in words {
        assert!(printed.contains(words), "{line}: no `{words}` in: {printed}");
    }
    printed
}

/// Like [`prints`], for the arguments of `macula_ctl`.
#[track_caller]
pub(crate) fn ctl_prints(user: &User, args: &str, code: i32, words: &[&str]) -> String {
    prints(user, &format!("macula_ctl {args}"), code, words)
}

/// Repeats a command until it exits with `code` and prints all of `words`.
pub(crate) fn eventually_prints(user: &User, args: &str, code: i32, words: &[&str]) -> String {
    let mut last = (None, String::new());
    wait_until(&format!("`{args}` exits with {code} and prints {words:?}"), || {
        let now = run(user, &format!("macula_ctl {args}"));
        if now != last {
            // Record each change to help diagnose a failure.
            eprintln!("{args}: {now:?}");
        }
        last = now;
        last.0 == Some(code) && words.iter().all(|words| last.1.contains(words))
    });
    last.1
}

/// An interactive `macula_ctl` session in a pseudo-terminal.
pub(crate) struct Dialogue {
    process: Process,
    stdin: ChildStdin,
    stdout: ChildStdout,
    screen: Vec<u8>,
}

impl Dialogue {
    pub(crate) fn begin(user: &User, args: &str) -> Self {
        let line =
            format!("exec env TERM=xterm script --quiet --return --command 'macula_ctl {args}' /dev/null");
        let mut process = Process::spawn(user.shell(&line).stdin(Stdio::piped())).unwrap();
        let (stdin, stdout) = process.take_pipes().unwrap();
        Self { process, stdin, stdout, screen: Vec::new() }
    }

    /// Waits for the prompt `question`, then types `keys`.
    pub(crate) fn answer(mut self, question: &str, keys: &str) -> Self {
        let offset = self.screen.len();
        while !self.screen[offset..].ends_with(question.as_bytes()) {
            let mut byte = [0];
            let read = self.stdout.read(&mut byte).unwrap();
            assert_eq!(read, 1, "no `{question}` in: {}", String::from_utf8_lossy(&self.screen));
            self.screen.extend(byte);
        }
        self.stdin.write_all(keys.as_bytes()).unwrap();
        self
    }

    /// Asserts the exit code and the expected output. Returns everything shown on the terminal.
    #[track_caller]
    pub(crate) fn ends(mut self, code: i32, words: &str) -> String {
        self.stdout.read_to_end(&mut self.screen).unwrap();
        let screen = String::from_utf8_lossy(&self.screen).into_owned();
        drop(self.stdin);
        assert_eq!(self.process.wait(TIMEOUT).unwrap().code(), Some(code), "{screen}");
        assert!(screen.contains(words), "no `{words}` in: {screen}");
        screen
    }
}

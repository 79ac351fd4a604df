//! Lines as people type them, and what they read then: for the tests of the modules beside this one.

use std::io::{Read as _, Write as _};
use std::process::{Child, Stdio};

use crate::support::User;

/// Runs a line in the user's home directory. Returns its exit code, and all that it printed with one blank between words.
fn run(user: &User, line: &str) -> (Option<i32>, String) {
    let ended = user.shell(line).output().unwrap();
    let printed = String::from_utf8([ended.stdout, ended.stderr].concat()).unwrap();
    (ended.status.code(), printed.split_whitespace().collect::<Vec<_>>().join(" "))
}

/// The line must end with this exit code, and print all of these words. Returns what it printed.
#[track_caller]
pub(crate) fn prints(user: &User, line: &str, code: i32, words: &[&str]) -> String {
    let (found, printed) = run(user, line);
    assert_eq!(found, Some(code), "{line}: {printed}");
    for words in words {
        assert!(printed.contains(words), "{line}: no `{words}` in: {printed}");
    }
    printed
}

/// The same for the arguments of `macula_ctl`.
#[track_caller]
pub(crate) fn says(user: &User, args: &str, code: i32, words: &[&str]) -> String {
    prints(user, &format!("macula_ctl {args}"), code, words)
}

/// Repeats a command until it says so: for what depends on other nodes.
pub(crate) fn soon_says(user: &User, args: &str, code: i32, words: &[&str]) -> String {
    let mut last = (None, String::new());
    user.until(&format!("`{args}` ends with {code} and says {words:?}"), || {
        let now = run(user, &format!("macula_ctl {args}"));
        if now != last {
            // For whoever reads why it has failed.
            eprintln!("{args}: {now:?}");
        }
        last = now;
        last.0 == Some(code) && words.iter().all(|words| last.1.contains(words))
    });
    last.1
}

/// `macula_ctl` in a terminal, at which somebody reads, and then types.
pub(crate) struct Dialogue {
    child: Child,
    screen: Vec<u8>,
}

impl Dialogue {
    pub(crate) fn begin(user: &User, args: &str) -> Self {
        let line =
            format!("exec env TERM=xterm script --quiet --return --command 'macula_ctl {args}' /dev/null");
        Self { child: user.shell(&line).stdin(Stdio::piped()).spawn().unwrap(), screen: Vec::new() }
    }

    /// Waits for the question, and types these keys.
    pub(crate) fn answer(mut self, question: &str, keys: &str) -> Self {
        let asked = self.screen.len();
        let shown = self.child.stdout.as_mut().unwrap();
        while !self.screen[asked..].ends_with(question.as_bytes()) {
            let mut byte = [0];
            let read = shown.read(&mut byte).unwrap();
            assert_eq!(read, 1, "no `{question}` in: {}", String::from_utf8_lossy(&self.screen));
            self.screen.extend(byte);
        }
        self.child.stdin.as_mut().unwrap().write_all(keys.as_bytes()).unwrap();
        self
    }

    /// The command must end with this exit code and these words. Returns all that the terminal has shown.
    #[track_caller]
    pub(crate) fn ends(mut self, code: i32, words: &str) -> String {
        self.child.stdout.as_mut().unwrap().read_to_end(&mut self.screen).unwrap();
        let screen = String::from_utf8_lossy(&self.screen).into_owned();
        assert_eq!(self.child.wait().unwrap().code(), Some(code), "{screen}");
        assert!(screen.contains(words), "no `{words}` in: {screen}");
        screen
    }
}

impl Drop for Dialogue {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

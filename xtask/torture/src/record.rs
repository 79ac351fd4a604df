//! A node's operation history. Each line is written immediately, so that it survives a kill.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::path::Path;
use std::sync::Arc;

use macula_platform::checker::model::{LogCall, LogReturn, Token};
use macula_platform::checker::{Event, Outcome};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::model::{ElectionCall, ElectionReturn, LockCall, LockReturn};

/// One recorded event. Times are in nanoseconds, as returned by [`Record::now`].
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Line {
    Log(Event<String, LogCall, LogReturn>),
    Lock(Event<String, LockCall, LockReturn>),
    Reign(Event<String, ElectionCall, ElectionReturn>),
    Relied(TokenCheck),
    /// An entry received from a log tail.
    Tailed {
        key: String,
        offset: u64,
        value: u64,
    },
    /// The Raft leader as observed by a member.
    Leads {
        term: u64,
        leader: String,
    },
}

/// An observation that a token was valid at some instant between `after` and `before`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct TokenCheck {
    pub(crate) key: String,
    pub(crate) node: u64,
    pub(crate) token: Token,
    /// Whether the token belongs to a shared lock.
    pub(crate) shared: bool,
    pub(crate) after: u64,
    pub(crate) before: u64,
}

/// A history writer. Clones append to the same history.
#[derive(Clone)]
pub(crate) struct Record(Arc<Mutex<Sink>>);

enum Sink {
    File(File),
    /// Used by simulated nodes. Times are measured on the Tokio clock from the given instant.
    Memory(Vec<Line>, Instant),
}

impl Record {
    pub(crate) fn create(path: &Path) -> io::Result<Self> {
        Ok(Self(Arc::new(Mutex::new(Sink::File(File::create(path)?)))))
    }

    pub(crate) fn in_memory() -> Self {
        Self(Arc::new(Mutex::new(Sink::Memory(Vec::new(), Instant::now()))))
    }

    /// Takes the lines of an in-memory history.
    pub(crate) fn take(&self) -> Vec<Line> {
        match &mut *self.0.lock() {
            Sink::File(_) => Vec::new(),
            Sink::Memory(lines, _) => std::mem::take(lines),
        }
    }

    /// Returns the current time on this history's clock, in nanoseconds.
    pub(crate) fn now(&self) -> u64 {
        match &*self.0.lock() {
            Sink::File(_) => crate::clock::now(),
            Sink::Memory(_, begun) => u64::try_from(begun.elapsed().as_nanos()).unwrap_or(u64::MAX),
        }
    }

    pub(crate) fn write(&self, line: Line) {
        match &mut *self.0.lock() {
            Sink::File(file) => {
                let Ok(mut text) = serde_json::to_vec(&line) else { return };
                text.push(b'\n');
                // An incomplete history cannot be checked.
                if let Err(cause) = file.write_all(&text) {
                    eprintln!("cannot write the history: {cause}");
                    std::process::exit(3);
                }
            }
            Sink::Memory(lines, _) => lines.push(line),
        }
    }

    pub(crate) fn log(&self, process: u64, key: &str, what: Outcome<LogCall, LogReturn>) {
        self.write(Line::Log(Event { process, time: self.now(), key: key.into(), what }));
    }

    pub(crate) fn election(&self, process: u64, key: &str, what: Outcome<ElectionCall, ElectionReturn>) {
        self.write(Line::Reign(Event { process, time: self.now(), key: key.into(), what }));
    }
}

/// Reads a history file, ignoring a truncated last line.
pub(crate) fn read(path: &Path) -> Result<Vec<Line>, String> {
    let failed = |cause: &dyn std::fmt::Display| format!("{}: {cause}", path.display());
    let mut file = BufReader::new(File::open(path).map_err(|cause| failed(&cause))?);
    let mut lines = Vec::new();
    let mut text = String::new();
    while file.read_line(&mut text).map_err(|cause| failed(&cause))? > 0 {
        match serde_json::from_str(&text) {
            Ok(line) => lines.push(line),
            Err(_) if !text.ends_with('\n') => break,
            Err(cause) => return Err(failed(&cause)),
        }
        text.clear();
    }
    Ok(lines)
}

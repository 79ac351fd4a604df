//! Recorded histories of operations.

use std::collections::BTreeMap;
use std::io::{self, BufRead, Write};
use std::marker::PhantomData;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// One line of a recorded history. Times are nanoseconds on a monotonic clock shared by all processes, such
/// as one machine's `CLOCK_MONOTONIC`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Event<K, C, R> {
    /// The calling process. It runs one operation at a time, and may continue after an unknown outcome.
    pub process: u64,
    /// Time in nanoseconds, taken just before an invocation or just after a response.
    pub time: u64,
    /// The object being operated on.
    pub key: K,
    /// The invocation or response.
    #[serde(flatten)]
    pub what: Outcome<C, R>,
}

/// The invocation or completion of an operation.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome<C, R> {
    /// The operation was invoked.
    Invoke(C),
    /// The operation returned this result.
    Ok(R),
    /// The operation definitely has no effect.
    Fail,
    /// The operation may have taken effect, or may do so later.
    Unknown,
}

/// One operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Operation<C, R> {
    /// The calling process.
    pub process: u64,
    /// The call and its arguments.
    pub call: C,
    /// Time of the invocation.
    pub invoked: u64,
    /// The response, or `None` if the outcome is unknown.
    pub returned: Option<Returned<R>>,
}

/// The response to an operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Returned<R> {
    /// Time of the response.
    pub time: u64,
    /// The returned value.
    pub value: R,
}

/// An error from reading or pairing events.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum HistoryError {
    /// A process invoked an operation while another was pending.
    #[error("process {process} invokes an operation at {time} while another is pending")]
    Busy {
        /// The offending process.
        process: u64,
        /// Time of the event.
        time: u64,
    },
    /// A response has no matching invocation for the same key.
    #[error("process {process} has a response at {time} without a matching invocation")]
    NotBegun {
        /// The offending process.
        process: u64,
        /// Time of the event.
        time: u64,
    },
    /// A line is not a valid event.
    #[error("line {line}: {cause}")]
    Line {
        /// Line number, starting at 1.
        line: usize,
        /// The parse error.
        cause: serde_json::Error,
    },
    /// The recorded history could not be read.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// All operations by key, except those that definitely failed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct History<K, C, R> {
    keys: BTreeMap<K, Vec<Operation<C, R>>>,
}

impl<K: Ord + Clone, C, R> History<K, C, R> {
    /// Pairs invocations with responses. Operations without a response have an unknown outcome.
    ///
    /// # Errors
    /// [`HistoryError::Busy`], [`HistoryError::NotBegun`].
    pub fn from_events(mut events: Vec<Event<K, C, R>>) -> Result<Self, HistoryError> {
        // The sort is stable, so events with equal times keep their recorded order.
        events.sort_by_key(|event| event.time);
        let mut keys: BTreeMap<K, Vec<Operation<C, R>>> = BTreeMap::new();
        let mut open: BTreeMap<u64, (K, C, u64)> = BTreeMap::new();
        for Event { process, time, key, what } in events {
            let not_begun = || HistoryError::NotBegun { process, time };
            let value = match what {
                Outcome::Invoke(call) => {
                    if open.insert(process, (key, call, time)).is_some() {
                        return Err(HistoryError::Busy { process, time });
                    }
                    continue;
                }
                Outcome::Ok(value) => Some(value),
                Outcome::Unknown => None,
                Outcome::Fail => {
                    open.remove(&process).ok_or_else(not_begun)?;
                    continue;
                }
            };
            let (begun, call, invoked) =
                open.remove(&process).filter(|open| open.0 == key).ok_or_else(not_begun)?;
            let returned = value.map(|value| Returned { time, value });
            keys.entry(begun).or_default().push(Operation { process, call, invoked, returned });
        }
        for (process, (key, call, invoked)) in open {
            keys.entry(key).or_default().push(Operation { process, call, invoked, returned: None });
        }
        Ok(Self { keys })
    }

    /// Returns each key with its operations.
    pub fn keys(&self) -> impl Iterator<Item = (&K, &[Operation<C, R>])> {
        self.keys.iter().map(|(key, operations)| (key, operations.as_slice()))
    }
}

impl<K, C, R> Event<K, C, R>
where
    K: DeserializeOwned,
    C: DeserializeOwned,
    R: DeserializeOwned,
{
    /// Reads events as JSON lines, ignoring a final line that was truncated by a crash. Records of several
    /// processes may be concatenated in any order.
    ///
    /// # Errors
    /// [`HistoryError::Line`], [`HistoryError::Io`].
    pub fn read_lines(mut record: impl BufRead) -> Result<Vec<Self>, HistoryError> {
        let mut events = Vec::new();
        let mut text = String::new();
        let mut line = 0;
        while record.read_line(&mut text)? > 0 {
            line += 1;
            match serde_json::from_str(&text) {
                Ok(event) => events.push(event),
                Err(_) if !text.ends_with('\n') => break,
                Err(cause) => return Err(HistoryError::Line { line, cause }),
            }
            text.clear();
        }
        Ok(events)
    }
}

/// Writes events as JSON lines. Each line is flushed immediately, so that the history survives a crash of the
/// process.
#[derive(Debug)]
pub struct Recorder<W, K, C, R> {
    out: W,
    process: u64,
    of: PhantomData<fn(K, C, R)>,
}

impl<W: Write, K: Serialize, C: Serialize, R: Serialize> Recorder<W, K, C, R> {
    /// Creates a recorder for `process`.
    pub fn new(process: u64, out: W) -> Self {
        Self { out, process, of: PhantomData }
    }

    /// Records an invocation or a response.
    ///
    /// # Errors
    /// Any error from the writer.
    pub fn record(&mut self, time: u64, key: K, what: Outcome<C, R>) -> io::Result<()> {
        let mut line = serde_json::to_vec(&Event { process: self.process, time, key, what })?;
        line.push(b'\n');
        self.out.write_all(&line)?;
        self.out.flush()
    }
}

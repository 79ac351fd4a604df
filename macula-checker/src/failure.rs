//! Concise reports of failed checks.

use std::fmt;

use super::history::Operation;
use super::model::Model;

/// The point at which the search got stuck. Operations are given as indices into `Failure::operations`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Stuck<M: Model> {
    /// The operation whose response was reached before the operation could be linearized.
    pub at: usize,
    /// Length of the best valid order that the search found.
    pub done: usize,
    /// The last few operations of the best order.
    pub last_done: Vec<usize>,
    /// The model's state after the best order.
    pub state: M::State,
    /// The pending operations that could have come next, including `at`.
    pub window: Vec<usize>,
    /// Whether the search hit the step limit before trying all orders.
    pub undecided: bool,
}

/// A key whose history is not linearizable, or could not be decided.
pub struct Failure<K, M: Model> {
    /// The key.
    pub key: K,
    /// The key's operations, in order of completion.
    pub operations: Vec<Operation<M::Call, M::Return>>,
    /// Where the search got stuck.
    pub stuck: Stuck<M>,
}

impl<K, M: Model> Failure<K, M> {
    pub(super) fn new(key: K, operations: &[Operation<M::Call, M::Return>], stuck: Stuck<M>) -> Self {
        Self { key, operations: operations.to_vec(), stuck }
    }

    fn list(&self, f: &mut fmt::Formatter<'_>, title: &str, which: &[usize]) -> fmt::Result {
        writeln!(f, "{title}")?;
        for index in which {
            let Operation { process, call, invoked, returned } = &self.operations[*index];
            let mark = if *index == self.stuck.at { "▶" } else { " " };
            write!(f, "  {mark} process {process} at {invoked}: {call:?}")?;
            match returned {
                Some(returned) => writeln!(f, " → {:?} at {}", returned.value, returned.time)?,
                None => writeln!(f, " → not known")?,
            }
        }
        Ok(())
    }
}

impl<K: fmt::Debug, M: Model> fmt::Display for Failure<K, M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Stuck { done, state, window, last_done, undecided, .. } = &self.stuck;
        let verdict = if *undecided { "not decided" } else { "not linearizable" };
        let all = self.operations.len();
        writeln!(
            f,
            "key {:?} is {verdict}: the longest linearization has {done} of {all} operations",
            self.key
        )?;
        self.list(f, "last operations of the longest linearization:", last_done)?;
        writeln!(f, "resulting state: {state:?}")?;
        self.list(f, "operations that cannot be linearized next:", window)
    }
}

impl<K: fmt::Debug, M: Model> fmt::Debug for Failure<K, M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl<K: fmt::Debug, M: Model> std::error::Error for Failure<K, M> {}

//! A linearizability checker for histories of registers, locks, elections and logs.
//!
//! A history records the invocation and response of each operation. It is linearizable if each operation can
//! be assigned an instant between the two such that the results match a sequential execution (Herlihy & Wing
//! 1990). An operation with an unknown outcome, because its process crashed or timed out, may take effect at
//! any time after its invocation, or never.
//!
//! ```
//! use macula_checker::{Event, History, Outcome, check};
//! use macula_checker::model::{Register, RegisterCall, RegisterReturn};
//!
//! let event = |process, time, what| Event { process, time, key: "x".to_owned(), what };
//! let read = |value| Outcome::Ok(RegisterReturn::Value(value));
//! let history = History::from_events(vec![
//!     event(1, 10, Outcome::Invoke(RegisterCall::Write(7))),
//!     event(2, 15, Outcome::Invoke(RegisterCall::Read)),
//!     event(2, 20, read(Some(7))),
//!     event(2, 25, Outcome::Invoke(RegisterCall::Read)),
//!     event(1, 30, Outcome::Ok(RegisterReturn::Done)),
//!     event(2, 35, read(None)),
//! ])?;
//! let failure = check(&history, |_| Register::default()).unwrap_err();
//! assert!(failure.to_string().contains("key \"x\""), "a write cannot be undone: {failure}");
//! # Ok::<(), macula_checker::HistoryError>(())
//! ```
//!
//! Keys are independent and are checked separately. The search is Wing and Gong's (1993) with Lowe's
//! memoization (2017). [`overlaps`] checks the stronger property of leases, that two nodes never hold the
//! same one at the same instant.

#![warn(missing_debug_implementations)]

mod failure;
mod history;
mod interval;
pub mod model;
mod search;

pub use failure::{Failure, Stuck};
pub use history::{Event, History, HistoryError, Operation, Outcome, Recorder, Returned};
pub use interval::{Interval, Overlap, overlaps};

use std::fmt::Debug;

use model::Model;

/// Statistics of a successful check.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Checked {
    /// Number of keys.
    pub keys: usize,
    /// Number of operations, including those with an unknown outcome.
    pub operations: usize,
    /// Number of operations with an unknown outcome.
    pub unknown: usize,
    /// Number of search steps.
    pub steps: u64,
}

/// Maximum number of search steps per key before [`check`] gives up.
pub const STEPS_MAX: u64 = 50_000_000;

/// Checks each key of `history` against its own instance of the model.
///
/// # Errors
/// [`Failure`] for the first key that is not linearizable or cannot be decided within [`STEPS_MAX`] steps.
pub fn check<K, M>(
    history: &History<K, M::Call, M::Return>,
    mut model: impl FnMut(&K) -> M,
) -> Result<Checked, Box<Failure<K, M>>>
where
    K: Ord + Clone + Debug,
    M: Model,
{
    let mut checked = Checked::default();
    for (key, operations) in history.keys() {
        checked.keys += 1;
        checked.operations += operations.len();
        checked.unknown += operations.iter().filter(|operation| operation.returned.is_none()).count();
        let searched = search::search(operations, model(key), STEPS_MAX);
        checked.steps += searched.map_err(|stuck| Box::new(Failure::new(key.clone(), operations, stuck)))?;
    }
    Ok(checked)
}

#[cfg(test)]
#[path = "checker_test.rs"]
mod tests;

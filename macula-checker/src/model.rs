//! Sequential specifications of the checked objects.

mod election;
mod lock;
mod log;
mod register;

use std::fmt::Debug;
use std::hash::Hash;

use serde::{Deserialize, Serialize};

pub use election::{Election, ElectionCall, ElectionReturn};
pub use lock::{Lock, LockCall, LockReturn};
pub use log::{Log, LogCall, LogReturn};
pub use register::{Register, RegisterCall, RegisterReturn};

/// A recorded fencing token, as epoch and index.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
pub struct Token(pub u64, pub u64);

/// A sequential specification. The state and the call determine an operation's effect, though its result may
/// add details such as the granted token.
pub trait Model {
    /// The object's state. Must be cheap to clone, since the search clones it at every step.
    type State: Clone + Eq + Hash + Debug;
    /// An operation and its arguments.
    type Call: Clone + PartialEq + Debug;
    /// An operation's result.
    type Return: Clone + Debug;

    /// Returns the initial state.
    fn start(&self) -> Self::State;

    /// Returns the state after `call` returned `result` (`None` if unknown), or `None` if that result is
    /// impossible.
    fn step(
        &mut self,
        state: &Self::State,
        call: &Self::Call,
        result: Option<&Self::Return>,
    ) -> Option<Self::State>;
}

//! The model of a register with compare-and-set.

use serde::{Deserialize, Serialize};

use super::Model;

/// An initially empty register that holds a number.
#[derive(Clone, Copy, Debug, Default)]
pub struct Register;

/// An operation on a register.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RegisterCall {
    /// Reads the value.
    Read,
    /// Writes a value.
    Write(u64),
    /// Writes the second value if the register currently holds the first value.
    CompareAndSet(Option<u64>, u64),
}

/// The result of a register operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RegisterReturn {
    /// The value that was read.
    Value(Option<u64>),
    /// The write completed.
    Done,
    /// Whether the compare-and-set succeeded.
    Set(bool),
}

impl Model for Register {
    type State = Option<u64>;
    type Call = RegisterCall;
    type Return = RegisterReturn;

    fn start(&self) -> Option<u64> {
        None
    }

    fn step(
        &mut self,
        state: &Option<u64>,
        call: &RegisterCall,
        result: Option<&RegisterReturn>,
    ) -> Option<Option<u64>> {
        let (after, expected) = match *call {
            RegisterCall::Read => (*state, RegisterReturn::Value(*state)),
            RegisterCall::Write(value) => (Some(value), RegisterReturn::Done),
            RegisterCall::CompareAndSet(from, to) if from == *state => (Some(to), RegisterReturn::Set(true)),
            RegisterCall::CompareAndSet(_, _) => (*state, RegisterReturn::Set(false)),
        };
        result.is_none_or(|result| *result == expected).then_some(after)
    }
}

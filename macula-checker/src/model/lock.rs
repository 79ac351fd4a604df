//! The model of a lock with fencing tokens.

use serde::{Deserialize, Serialize};

use super::{Model, Token};

/// An exclusive lock. Record a holder's crash as a [`Release`](LockCall::Release) with an unknown outcome,
/// since it takes effect some time later.
#[derive(Clone, Copy, Debug, Default)]
pub struct Lock;

/// An operation on a lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LockCall {
    /// Acquires the lock, possibly after waiting.
    Acquire {
        /// The client's id.
        client: u64,
    },
    /// Releases the lock.
    Release {
        /// The client's id.
        client: u64,
    },
}

/// The result of a lock operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LockReturn {
    /// The lock was granted with this token.
    Granted(Token),
    /// The lock was held, and the client did not wait.
    Busy,
    /// The lock was released.
    Released,
    /// The client did not hold the lock.
    NotHeld,
}

/// The current holder and the largest token so far.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct LockState {
    holder: Option<u64>,
    token: Token,
}

impl Model for Lock {
    type State = LockState;
    type Call = LockCall;
    type Return = LockReturn;

    fn start(&self) -> LockState {
        LockState::default()
    }

    fn step(&mut self, state: &LockState, call: &LockCall, result: Option<&LockReturn>) -> Option<LockState> {
        let LockState { holder, token } = *state;
        match (*call, result) {
            (LockCall::Acquire { client }, Some(LockReturn::Granted(new))) => {
                let free = holder.is_none() && *new > token;
                free.then_some(LockState { holder: Some(client), token: *new })
            }
            (LockCall::Acquire { .. }, Some(LockReturn::Busy)) => holder.is_some().then_some(*state),
            // The outcome is unknown, so the lock may have been granted. The token of such a grant would lie
            // between the tokens of the previous and the next grant, so it need not be tracked.
            (LockCall::Acquire { client }, None) => {
                Some(LockState { holder: Some(holder.unwrap_or(client)), token })
            }
            (LockCall::Release { client }, Some(LockReturn::Released)) => {
                (holder == Some(client)).then_some(LockState { holder: None, token })
            }
            (LockCall::Release { client }, Some(LockReturn::NotHeld)) => {
                (holder != Some(client)).then_some(*state)
            }
            (LockCall::Release { client }, None) => {
                Some(LockState { holder: holder.filter(|holder| *holder != client), token })
            }
            (LockCall::Acquire { .. }, Some(LockReturn::Released | LockReturn::NotHeld))
            | (LockCall::Release { .. }, Some(LockReturn::Granted(_) | LockReturn::Busy)) => None,
        }
    }
}

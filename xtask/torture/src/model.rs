//! Sequential models of a shared lock and an election, for the linearizability checker.

use std::collections::BTreeSet;

use macula_platform::checker::model::{Model, Token};
use serde::{Deserialize, Serialize};

/// A reader-writer lock. A grant that is lost with its session is modelled as a release with an unknown
/// outcome.
///
/// Tokens increase, so acknowledged grants must be ordered by token. The model knows all tokens in advance
/// and rejects any other order immediately, which prunes the search.
#[derive(Clone, Debug)]
pub(crate) struct SharedLock {
    tokens: Vec<Token>,
}

impl SharedLock {
    /// Creates a model from the tokens of all acknowledged grants, in any order.
    pub(crate) fn new(mut tokens: Vec<Token>) -> Self {
        tokens.sort_unstable();
        Self { tokens }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum LockCall {
    Acquire { client: u64, shared: bool },
    Release { client: u64 },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum LockReturn {
    Granted(Token),
    Busy,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct LockState {
    holders: BTreeSet<u64>,
    /// Whether the lock is held in shared mode.
    shared: bool,
    /// Number of acknowledged grants so far.
    acknowledged: usize,
    /// Largest token so far. `exclusive` is the largest token of an exclusive grant.
    token: Token,
    exclusive: Token,
}

impl LockState {
    fn admits(&self, shared: bool) -> bool {
        self.holders.is_empty() || (shared && self.shared)
    }

    fn with(&self, client: u64, shared: bool) -> Self {
        let mut holders = self.holders.clone();
        holders.insert(client);
        Self { holders, shared, ..*self }
    }
}

impl Model for SharedLock {
    type State = LockState;
    type Call = LockCall;
    type Return = LockReturn;

    fn start(&self) -> LockState {
        LockState::default()
    }

    fn step(&mut self, state: &LockState, call: &LockCall, result: Option<&LockReturn>) -> Option<LockState> {
        match (*call, result) {
            (LockCall::Acquire { client, shared }, Some(LockReturn::Granted(token))) => {
                // Shared holders that were admitted together have the same token.
                let grows =
                    *token > state.token || (shared && *token == state.token && *token > state.exclusive);
                let exclusive = if shared { state.exclusive } else { *token };
                let acknowledged = state.acknowledged + 1;
                let held = LockState { acknowledged, token: *token, exclusive, ..state.with(client, shared) };
                let next = self.tokens.get(state.acknowledged) == Some(token);
                (next && grows && state.admits(shared)).then_some(held)
            }
            (LockCall::Acquire { .. }, Some(LockReturn::Busy)) => {
                (!state.holders.is_empty()).then(|| state.clone())
            }
            (LockCall::Acquire { client, shared }, None) => Some(match state.admits(shared) {
                true => state.with(client, shared),
                false => state.clone(),
            }),
            (LockCall::Release { client }, None) => {
                let holders = state.holders.iter().copied().filter(|holder| *holder != client).collect();
                Some(LockState { holders, ..*state })
            }
            (LockCall::Release { .. }, Some(_)) => None,
        }
    }
}

/// An election as seen by observers. Tokens increase, and each token has a single holder.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ElectionModel;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ElectionCall {
    Observe,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ElectionReturn {
    /// The leader's node number and token, if there is a leader.
    Leader(Option<(u64, Token)>),
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct ElectionState {
    token: Token,
    /// Holder of `token`, or `None` once that leadership has ended.
    holder: Option<u64>,
}

impl Model for ElectionModel {
    type State = ElectionState;
    type Call = ElectionCall;
    type Return = ElectionReturn;

    fn start(&self) -> ElectionState {
        ElectionState::default()
    }

    fn step(
        &mut self,
        state: &ElectionState,
        _call: &ElectionCall,
        result: Option<&ElectionReturn>,
    ) -> Option<ElectionState> {
        match result {
            None => Some(*state),
            Some(ElectionReturn::Leader(None)) => Some(ElectionState { holder: None, ..*state }),
            Some(ElectionReturn::Leader(Some((holder, token)))) => {
                let same = *token == state.token && state.holder == Some(*holder);
                (same || *token > state.token)
                    .then_some(ElectionState { token: *token, holder: Some(*holder) })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn acquired(state: &LockState, client: u64, shared: bool, token: u64) -> Option<LockState> {
        let token = Token(0, token);
        let mut lock = SharedLock::new(vec![token; state.acknowledged + 1]);
        lock.step(state, &LockCall::Acquire { client, shared }, Some(&LockReturn::Granted(token)))
    }

    #[test]
    fn exclusive_holder_excludes_all_others() {
        let free = LockState::default();
        let one = acquired(&free, 1, true, 5).unwrap();
        let two = acquired(&one, 2, true, 5).unwrap();
        assert_eq!(acquired(&two, 3, false, 6), None);
        let released = |state: &LockState, client| {
            SharedLock::new(vec![]).step(state, &LockCall::Release { client }, None)
        };
        let free = released(&released(&two, 1).unwrap(), 2).unwrap();
        assert_eq!(acquired(&free, 3, false, 5), None, "the token must increase");
        let exclusive = acquired(&free, 3, false, 6).unwrap();
        assert_eq!(acquired(&exclusive, 4, true, 7), None);
        let free = released(&exclusive, 3).unwrap();
        assert_eq!(acquired(&free, 4, true, 6), None, "an exclusive token cannot be reused");
    }

    #[test]
    fn grants_come_in_the_order_of_their_tokens() {
        let mut lock = SharedLock::new(vec![Token(1, 2), Token(0, 7), Token(0, 9)]);
        let mut granted = |state: &LockState, client, token| {
            lock.step(state, &LockCall::Acquire { client, shared: true }, Some(&LockReturn::Granted(token)))
        };
        let free = LockState::default();
        assert_eq!(granted(&free, 1, Token(0, 9)), None, "0.7 must be granted first");
        let first = granted(&free, 1, Token(0, 7)).unwrap();
        assert_eq!(granted(&first, 2, Token(1, 2)), None);
        let second = granted(&first, 2, Token(0, 9)).unwrap();
        assert!(granted(&second, 3, Token(1, 2)).is_some());
    }

    #[test]
    fn ended_leadership_cannot_resume() {
        let observed = |state: &ElectionState, leader: Option<(u64, u64)>| {
            let leader = leader.map(|(node, token)| (node, Token(0, token)));
            ElectionModel.step(state, &ElectionCall::Observe, Some(&ElectionReturn::Leader(leader)))
        };
        let first = observed(&ElectionState::default(), Some((1, 5))).unwrap();
        assert!(observed(&first, Some((1, 5))).is_some());
        assert_eq!(observed(&first, Some((2, 5))), None, "a token has a single holder");
        let over = observed(&first, None).unwrap();
        assert_eq!(observed(&over, Some((1, 5))), None);
        let second = observed(&over, Some((2, 8))).unwrap();
        assert_eq!(observed(&second, Some((1, 5))), None);
    }
}

//! The model of an election.

use serde::{Deserialize, Serialize};

use super::{Model, Token};

/// An election with one leader at a time. Record a leader's crash as an [`End`](ElectionCall::End) with an
/// unknown outcome, since it takes effect some time later.
#[derive(Clone, Copy, Debug, Default)]
pub struct Election;

/// An operation on an election.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ElectionCall {
    /// Campaigns, returning once the candidate is elected.
    Campaign {
        /// The candidate's id.
        candidate: u64,
    },
    /// Resigns or withdraws the candidacy.
    End {
        /// The candidate's id.
        candidate: u64,
    },
    /// Reads the current leader.
    Observe,
}

/// The result of an election operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ElectionReturn {
    /// The candidate was elected with this token.
    Elected(Token),
    /// The candidacy has ended.
    Done,
    /// The current leader and its token, if any.
    Leader(Option<(u64, Token)>),
}

/// The leader, its token once observed, and the largest token so far.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct ElectionState {
    leader: Option<(u64, Option<Token>)>,
    token: Token,
}

impl ElectionState {
    /// Applies the observation that `candidate` leads with `token`.
    fn observe(self, candidate: u64, token: Token) -> Option<Self> {
        let now = Self { leader: Some((candidate, Some(token))), token };
        match self.leader {
            Some((leader, known)) if leader == candidate => {
                known.map_or(token > self.token, |known| known == token).then_some(now)
            }
            Some(_) | None => None,
        }
    }
}

impl Model for Election {
    type State = ElectionState;
    type Call = ElectionCall;
    type Return = ElectionReturn;

    fn start(&self) -> ElectionState {
        ElectionState::default()
    }

    fn step(
        &mut self,
        state: &ElectionState,
        call: &ElectionCall,
        result: Option<&ElectionReturn>,
    ) -> Option<ElectionState> {
        let ElectionState { leader, token } = *state;
        match (*call, result) {
            (ElectionCall::Campaign { candidate }, Some(ElectionReturn::Elected(new))) => {
                let now = ElectionState { leader: Some((candidate, Some(*new))), token: *new };
                (leader.is_none() && *new > token).then_some(now)
            }
            (ElectionCall::Campaign { candidate }, None) => {
                Some(ElectionState { leader: leader.or(Some((candidate, None))), token })
            }
            (ElectionCall::End { candidate }, Some(ElectionReturn::Done) | None) => {
                Some(ElectionState { leader: leader.filter(|leader| leader.0 != candidate), token })
            }
            (ElectionCall::Observe, Some(ElectionReturn::Leader(None))) => leader.is_none().then_some(*state),
            (ElectionCall::Observe, Some(ElectionReturn::Leader(Some((candidate, token))))) => {
                state.observe(*candidate, *token)
            }
            (ElectionCall::Observe, None) => Some(*state),
            (ElectionCall::Campaign { .. } | ElectionCall::End { .. } | ElectionCall::Observe, Some(_)) => {
                None
            }
        }
    }
}

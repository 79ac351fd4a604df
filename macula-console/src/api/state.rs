//! Shared state.

pub use macula_http::state::{
    ChangeState, StateChanged, StateContent, StateEdit, StateField, StateObject, StatePlace,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Payload;

/// One line of `GET /v1/state/watch`: what is in one place, or what is different there. The first lines are what there is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StateLine {
    /// `lww`, `mv`, `counter` or `set`.
    pub kind: String,
    /// The names of the fields that lead there through maps.
    pub path: Vec<String>,
    /// What is different.
    #[serde(flatten)]
    pub news: StateNews,
}

/// What changed in one place of a shared object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
pub enum StateNews {
    /// The elements of a set that are different.
    Elements {
        /// They are in it now.
        added: Vec<Payload>,
        /// They were in it.
        removed: Vec<Payload>,
    },
    /// There is nothing any more.
    Gone {
        /// Always `true`.
        gone: bool,
    },
    /// What there is.
    Content(StateContent),
}

/// What a node holds of shared state: its own, and what it keeps for others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StateHeld {
    /// The number of objects.
    pub objects: usize,
    /// About what they take in memory, in bytes.
    pub bytes: usize,
}

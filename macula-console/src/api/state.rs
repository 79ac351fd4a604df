//! Shared state.

pub use macula_http::answer::INCOMPLETE_HEADER;
pub use macula_http::state::{
    ChangeState, StateChanged, StateContent, StateEdit, StateField, StateLocation, StateObject,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Payload;

/// One line of `GET /v1/state/watch`: a change to an object or a map field. The first lines report the
/// current content.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StateLine {
    /// `lww`, `mv`, `counter` or `set`.
    pub kind: String,
    /// Field names that lead to the value through nested maps.
    pub path: Vec<String>,
    /// The change.
    #[serde(flatten)]
    pub news: StateDelta,
}

/// A change to a shared object or a map field.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
#[schemars(rename = "StateNews")]
pub enum StateDelta {
    /// Elements of a set changed.
    Elements {
        /// The added elements.
        added: Vec<Payload>,
        /// The removed elements.
        removed: Vec<Payload>,
    },
    /// The value was deleted or has expired.
    Gone {
        /// Always `true`.
        gone: bool,
    },
    /// The new content.
    Content(StateContent),
}

/// Amount of shared state on a node, including replicas held for other nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StateHeld {
    /// The number of objects.
    pub objects: usize,
    /// Approximate memory use in bytes.
    pub bytes: usize,
}

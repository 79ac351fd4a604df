//! What clients send and get about shared state.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::payload::Payload;

/// What a request is about: an object, or what is in a field of a map. In a query, `path` is repeated for each field.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct StatePlace {
    /// The object's name.
    pub name: String,
    /// The names of the fields that lead through maps; none for the object itself.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub path: Vec<String>,
    /// `lww`, `mv`, `counter`, `set` or `map`. Needed only where there are several of them in one place.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
    /// Realm; the node's first one if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub realm: Option<String>,
}

/// One line of `GET /v1/state`, and the answer to `GET /v1/state/get`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StateObject {
    /// The object's name.
    pub name: String,
    /// `lww`, `mv`, `counter`, `set` or `map`.
    pub kind: String,
    /// The size of all values, elements and names of fields in it; in a list, of a large object, about what it takes in memory.
    pub bytes: usize,
    /// What is in it. A list leaves out what has more than 1,024 bytes.
    #[serde(flatten)]
    pub content: Option<StateContent>,
}

/// What is in an object, or in a field of a map.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
pub enum StateContent {
    /// The value of an `lww`.
    Value(Payload),
    /// The values of an `mv`, the newest first: several if they were written at the same time.
    Values {
        /// The values.
        values: Vec<Payload>,
    },
    /// The value of a `counter`.
    Count {
        /// The value.
        count: i64,
    },
    /// The elements of a `set`.
    Elements {
        /// The elements.
        elements: Vec<Payload>,
    },
    /// The fields of a `map`.
    Fields {
        /// The fields by name. Several have one name if things of different kinds were put there at the same time.
        fields: Vec<StateField>,
    },
}

/// A field of a map.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StateField {
    /// Its name.
    pub field: String,
    /// The kind of what is in it.
    pub kind: String,
    /// What is in it.
    #[serde(flatten)]
    pub content: StateContent,
}

/// Body of `POST /v1/state/change`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ChangeState {
    /// What is changed. If there is nothing yet, it is created.
    #[serde(flatten)]
    pub place: StatePlace,
    /// How it is changed.
    #[serde(flatten)]
    pub change: StateEdit,
    /// How many other nodes must have the change on their disks before the answer comes: 0 to 4.
    #[serde(default)]
    pub keepers: usize,
}

/// A change of shared state.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase", tag = "change")]
pub enum StateEdit {
    /// Writes an `lww` or an `mv`.
    Set {
        /// The value.
        #[serde(flatten)]
        value: Payload,
        /// After how many milliseconds there is no value any more. Only for an `lww` that is in no map.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        for_ms: Option<u64>,
    },
    /// Adds elements to a `set`.
    Add {
        /// The elements.
        elements: Vec<Payload>,
    },
    /// Removes elements from a `set`.
    Remove {
        /// The elements.
        elements: Vec<Payload>,
    },
    /// Counts a `counter` up, or down.
    Incr {
        /// By how much.
        by: i64,
    },
    /// Deletes an object, or a field with all that is in it.
    Delete,
}

/// Answer to `POST /v1/state/change`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct StateChanged {
    /// The kind of what was changed.
    pub kind: String,
    /// Whether there was nothing before.
    pub created: bool,
    /// How many elements were added that the set did not have, or removed that it had.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub elements: Option<usize>,
    /// The value of a `counter` after the change, as this node knows it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub count: Option<i64>,
}

//! JSON types for shared state.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::payload::Payload;

/// Identifies an object, or a field of a map. In a query, repeat `path` for each level.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "StatePlace")]
pub struct StateLocation {
    /// The object's name.
    pub name: String,
    /// Field names that lead through nested maps. Empty for the object itself.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub path: Vec<String>,
    /// `lww`, `mv`, `counter`, `set` or `map`. Required only if several kinds exist at this location.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
    /// Realm name. Defaults to the node's first realm.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub realm: Option<String>,
}

/// One line of `GET /v1/state`, and the response to `GET /v1/state/get`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StateObject {
    /// The object's name.
    pub name: String,
    /// `lww`, `mv`, `counter`, `set` or `map`.
    pub kind: String,
    /// Total size in bytes of the values, elements and field names. For a large object in a list, an estimate
    /// of its memory use.
    pub bytes: usize,
    /// The content. Lists omit content larger than 1,024 bytes.
    #[serde(flatten)]
    pub content: Option<StateContent>,
}

/// The content of an object or of a map field.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
pub enum StateContent {
    /// The value of an `lww` register.
    Value(Payload),
    /// The content of an `mv` register.
    Values {
        /// The values, newest first. Concurrent writes leave more than one.
        values: Vec<Payload>,
    },
    /// The content of a `counter`.
    Count {
        /// The current count.
        count: i64,
    },
    /// The content of a `set`.
    Elements {
        /// The set's elements.
        elements: Vec<Payload>,
    },
    /// The content of a `map`.
    Fields {
        /// The fields, ordered by name. A name repeats if values of different kinds were written to it
        /// concurrently.
        fields: Vec<StateField>,
    },
}

/// A field of a map.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StateField {
    /// The field's name.
    pub field: String,
    /// The kind of the field's value.
    pub kind: String,
    /// The field's value.
    #[serde(flatten)]
    pub content: StateContent,
}

/// Body of `POST /v1/state/change`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ChangeState {
    /// The object or field to change. It is created if it does not exist.
    #[serde(flatten)]
    pub place: StateLocation,
    /// The operation to apply.
    #[serde(flatten)]
    pub change: StateEdit,
    /// Number of other nodes, from 0 to 4, that must persist the change before the response is sent.
    #[serde(default)]
    pub keepers: usize,
}

/// An operation on shared state.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase", tag = "change")]
pub enum StateEdit {
    /// Writes an `lww` or `mv` register.
    Set {
        /// The new value.
        #[serde(flatten)]
        value: Payload,
        /// Time to live in milliseconds. Only supported for an `lww` register outside a map.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        for_ms: Option<u64>,
    },
    /// Adds elements to a `set`.
    Add {
        /// The elements to add.
        elements: Vec<Payload>,
    },
    /// Removes elements from a `set`.
    Remove {
        /// The elements to remove.
        elements: Vec<Payload>,
    },
    /// Increments or decrements a `counter`.
    Incr {
        /// The amount to add, which may be negative.
        by: i64,
    },
    /// Deletes an object, or a field and its contents.
    Delete,
}

/// Response to `POST /v1/state/change`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct StateChanged {
    /// The kind of the changed object or field.
    pub kind: String,
    /// Whether the change created the object or field.
    pub created: bool,
    /// Number of set elements that were actually added or removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub elements: Option<usize>,
    /// This node's value of a `counter` after the change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub count: Option<i64>,
}

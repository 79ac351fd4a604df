//! Shared state objects and the results of changing them.

use juniper::{GraphQLEnum, GraphQLObject, graphql_object};
use macula::state::Kind;
use macula_http::Payload;
use macula_http::state::{StateChanged, StateContent, StateField};

use super::content::Content;
use crate::http::graphql::context::Context;
use crate::http::graphql::scalars::{Long, Scalar};
use crate::http::state::{Change, Snapshot};

/// The data type of a shared state object.
#[derive(Clone, Copy, PartialEq, Eq, Hash, GraphQLEnum)]
pub(super) enum StateKind {
    /// A register in which the last write wins.
    Lww,
    /// A register that retains concurrent writes.
    Mv,
    Counter,
    Set,
    Map,
}

/// An operation on a shared state object.
#[derive(Clone, Copy, GraphQLEnum)]
pub(super) enum StateChange {
    /// Writes a register.
    Set,
    /// Adds an element to a set.
    Add,
    /// Removes an element from a set.
    Remove,
    /// Adds an integer, which may be negative, to a counter.
    Increment,
}

/// The result of changing a shared state object.
#[derive(GraphQLObject)]
#[graphql(scalar = Scalar)]
pub(super) struct StateChangeResult {
    /// Whether the change created the object.
    created: bool,
    /// The value of a counter after the change, as this gateway sees it.
    count: Option<Long>,
}

pub(super) struct State {
    name: String,
    is_complete: bool,
    value: StateValue,
}

enum StateValue {
    Lww(Content),
    Mv(Vec<Content>),
    Counter(i64),
    Set(Vec<Content>),
    Map(Vec<State>),
}

impl StateKind {
    /// Returns the kind's name in the HTTP API.
    pub(super) fn parameter(self) -> String {
        let kind = match self {
            Self::Lww => Kind::Lww,
            Self::Mv => Kind::Mv,
            Self::Counter => Kind::Counter,
            Self::Set => Kind::Set,
            Self::Map => Kind::Map,
        };
        kind.to_string()
    }
}

impl From<StateChange> for Change {
    fn from(change: StateChange) -> Self {
        match change {
            StateChange::Set => Self::Set,
            StateChange::Add => Self::Add,
            StateChange::Remove => Self::Remove,
            StateChange::Increment => Self::Incr,
        }
    }
}

impl From<StateChanged> for StateChangeResult {
    fn from(changed: StateChanged) -> Self {
        Self { created: changed.created, count: changed.count.map(Long::from) }
    }
}

impl State {
    pub(super) fn of(Snapshot { object, is_complete }: Snapshot) -> Option<Self> {
        Some(Self::new(object.name, object.content?, is_complete))
    }

    fn new(name: String, content: StateContent, is_complete: bool) -> Self {
        let field = |StateField { field, content, .. }| Self::new(field, content, is_complete);
        let value = match content {
            StateContent::Value(value) => StateValue::Lww(decode(&value)),
            StateContent::Values { values } => StateValue::Mv(values.iter().map(decode).collect()),
            StateContent::Count { count } => StateValue::Counter(count),
            StateContent::Elements { elements } => StateValue::Set(elements.iter().map(decode).collect()),
            StateContent::Fields { fields } => StateValue::Map(fields.into_iter().map(field).collect()),
        };
        Self { name, is_complete, value }
    }
}

fn decode(payload: &Payload) -> Content {
    let (bytes, _) = payload.to_bytes().expect("the node has encoded this payload itself");
    Content::of_bytes(bytes)
}

/// A shared state object, or a field of a map.
#[graphql_object(context = Context, scalar = Scalar)]
impl State {
    fn name(&self, context: &Context) -> &str {
        context.budget.text(&self.name)
    }

    fn kind(&self) -> StateKind {
        match self.value {
            StateValue::Lww(_) => StateKind::Lww,
            StateValue::Mv(_) => StateKind::Mv,
            StateValue::Counter(_) => StateKind::Counter,
            StateValue::Set(_) => StateKind::Set,
            StateValue::Map(_) => StateKind::Map,
        }
    }

    /// False if changes may be missing because some replicas are unreachable.
    fn complete(&self) -> bool {
        self.is_complete
    }

    /// The newest value of a register.
    fn value(&self) -> Option<&Content> {
        match &self.value {
            StateValue::Lww(value) => Some(value),
            StateValue::Mv(values) => values.first(),
            _ => None,
        }
    }

    /// The concurrent values of an `MV` register, newest first.
    fn values(&self, context: &Context) -> Option<&[Content]> {
        let StateValue::Mv(values) = &self.value else { return None };
        Some(context.budget.list("values", values))
    }

    /// The value of a counter.
    fn count(&self) -> Option<Long> {
        let StateValue::Counter(count) = self.value else { return None };
        Some(count.into())
    }

    /// The elements of a set.
    fn elements(&self, context: &Context) -> Option<&[Content]> {
        let StateValue::Set(elements) = &self.value else { return None };
        Some(context.budget.list("elements", elements))
    }

    /// The fields of a map, sorted by name.
    #[allow(clippy::use_self, reason = "the macro copies the type into another `impl`")]
    fn fields(&self, context: &Context) -> Option<&[State]> {
        let StateValue::Map(fields) = &self.value else { return None };
        Some(context.budget.list("fields", fields))
    }
}

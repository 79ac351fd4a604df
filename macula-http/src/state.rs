//! Handler logic for reading and changing shared state.
//!
//! Objects of different kinds can share a name. A request without a kind refers to whichever object exists,
//! so every kind is opened.

use std::time::Duration;

use axum::Json;
use bytes::Bytes;
use macula::state::{DEPTH_MAX, Edit, EditError, FIELD_BYTES_MAX, Kind, ObjectId, Shared, StateError, View};
use macula::tasks::TaskSet;
use macula::{Error, Name, Node, Realm, State};
use macula_proto::erase::boxed;

use crate::answer::Replicated;
use crate::failure::{ErrorCode, Failure};
use crate::input::Input;
use crate::openapi::Operation;
use crate::payload::Payload;
use crate::received::Received;

mod documents;

pub use crate::failure::UNCONFIRMED_HINT;
pub use documents::{
    ChangeState, StateChanged, StateContent, StateEdit, StateField, StateLocation, StateObject,
};

/// Maximum number of other replicas that a change can wait for.
const REPLICAS_MAX: usize = 4;

/// Parses a realm name, or returns the node's first realm if `name` is `None`.
///
/// # Errors
/// The name is invalid.
pub fn realm(node: &Node, name: Option<&str>) -> Result<Realm, Failure> {
    match name {
        Some(name) => name.parse().map_err(|error| Error::Realm(error).into()),
        None => Ok(node.realm()),
    }
}

/// Reads an object, or a field of a map.
///
/// # Errors
/// The target does not exist or is ambiguous.
pub async fn get(node: &Node, location: StateLocation) -> Result<StateObject, Failure> {
    Ok(read(node, location).await?.answer.0)
}

/// Like [`get`], but also reports whether the result may be incomplete.
///
/// # Errors
/// See [`get`].
pub async fn read(node: &Node, location: StateLocation) -> Result<Replicated<Json<StateObject>>, Failure> {
    let target = Target::find(node, &location, &Kind::ALL).await?;
    let is_complete = target.shared.is_complete();
    let view = target.shared.view_in(&target.fields);
    let bytes = size(&view);
    // The value may have expired since the lookup.
    let content = target.exists.then_some(view).and_then(content);
    let content = content.ok_or_else(|| match is_complete {
        true => missing(&location),
        false => missing(&location).hint(Some(UNCONFIRMED_HINT)),
    })?;
    let name = location.name;
    let kind = target.kind().to_string();
    Ok(Replicated { answer: Json(StateObject { name, kind, bytes, content: Some(content) }), is_complete })
}

/// Changes an object or a field of a map, creating it if necessary.
///
/// # Errors
/// The target has a different kind, or the change cannot be stored.
pub async fn change(node: &Node, params: ChangeState) -> Result<StateChanged, Failure> {
    let ChangeState { place: location, change, keepers: replicas } = params;
    let update = match change {
        StateEdit::Set { value, for_ms } => StateUpdate::Write { value: bytes(&value)?, for_ms },
        StateEdit::Add { elements } => StateUpdate::Add(all_bytes(&elements)?),
        StateEdit::Remove { elements } => StateUpdate::Remove(all_bytes(&elements)?),
        StateEdit::Incr { by } => StateUpdate::Increment(by),
        StateEdit::Delete => return delete(node, &location, replicas).await,
    };
    apply(node, &location, update, replicas).await
}

/// A change to shared state whose values are already decoded.
#[derive(Clone, Debug)]
pub enum StateUpdate {
    /// Writes an `lww` or `mv` register.
    Write {
        /// The new value.
        value: Bytes,
        /// Time to live in milliseconds. Only supported for an `lww` register outside a map.
        for_ms: Option<u64>,
    },
    /// Adds elements to a set.
    Add(Vec<Bytes>),
    /// Removes elements from a set.
    Remove(Vec<Bytes>),
    /// Adds an amount, which may be negative, to a counter.
    Increment(i64),
}

/// Applies `update` to an object or map field, and waits for `replicas` other nodes to persist it.
///
/// # Errors
/// See [`change`].
pub async fn apply(
    node: &Node,
    location: &StateLocation,
    update: StateUpdate,
    replicas: usize,
) -> Result<StateChanged, Failure> {
    let (kinds, edit): (&[Kind], _) = match update {
        StateUpdate::Write { value, for_ms: None } => (&[Kind::Lww, Kind::Mv], Edit::Write(value)),
        StateUpdate::Write { value, for_ms: Some(millis) } => {
            if !location.path.is_empty() {
                return Err(Failure::invalid("a value in a field of a map cannot expire by itself"));
            }
            (&[Kind::Lww], Edit::WriteFor(value, Duration::from_millis(millis)))
        }
        StateUpdate::Add(elements) => (&[Kind::Set], Edit::Insert(elements)),
        StateUpdate::Remove(elements) => (&[Kind::Set], Edit::Remove(elements)),
        StateUpdate::Increment(by) => (&[Kind::Counter], Edit::Count(by)),
    };
    self::edit(node, location, kinds, edit, replicas).await
}

/// Applies `edit` to an object or map field whose kind is one of `kinds`, and waits for `replicas` other
/// nodes to persist it.
///
/// # Errors
/// See [`change`].
pub async fn edit(
    node: &Node,
    location: &StateLocation,
    kinds: &[Kind],
    edit: Edit,
    replicas: usize,
) -> Result<StateChanged, Failure> {
    check_replicas(replicas)?;
    let target = Target::find(node, location, kinds).await?;
    let elements = target.affected(&edit);
    target.edit(edit, replicas).await?;
    let counter = (target.kind() == Kind::Counter).then(|| target.shared.view_in(&target.fields));
    let count = if let Some(View::Counter(count)) = counter { Some(count) } else { None };
    Ok(StateChanged { kind: target.kind().to_string(), created: !target.exists, elements, count })
}

fn check_replicas(replicas: usize) -> Result<(), Failure> {
    if replicas > REPLICAS_MAX {
        return Err(Failure::invalid(format!("a change can wait for at most {REPLICAS_MAX} other replicas")));
    }
    Ok(())
}

/// Deletes an object, or a field and its contents.
///
/// # Errors
/// The target does not exist or is ambiguous.
pub async fn delete(node: &Node, location: &StateLocation, replicas: usize) -> Result<StateChanged, Failure> {
    check_replicas(replicas)?;
    location.check()?;
    let target = match location.path.split_last() {
        None => {
            let target = Target::find(node, location, &Kind::ALL).await?;
            if !target.exists {
                return Err(missing(location));
            }
            target.shared.clone().on_replicas(replicas).delete().await?;
            target
        }
        // A field name can hold values of several kinds, and removing the field removes them all.
        Some((field, path)) => {
            let map = StateLocation { path: path.to_vec(), kind: None, ..location.clone() };
            let map = Target::find(node, &map, &[Kind::Map]).await?;
            let existing = kinds_in(&map.shared, &map.fields, field);
            let chosen = requested_kind(location)?;
            if existing.is_empty() || chosen.is_some_and(|kind| !existing.contains(&kind)) {
                return Err(missing(location));
            }
            if chosen.is_some() && existing.len() > 1 {
                let message = format!(
                    "cannot delete only one kind of `{field}`, which is {}",
                    listing(&existing, " and ")
                );
                return Err(Failure::new(ErrorCode::Conflict, message).hint(Some("leave out the kind")));
            }
            map.edit(Edit::RemoveFields(vec![field.clone()]), replicas).await?;
            map
        }
    };
    Ok(StateChanged { kind: target.kind().to_string(), created: false, elements: None, count: None })
}

impl StateLocation {
    /// Checks the name and the path against their limits, and returns the name.
    ///
    /// # Errors
    /// No object or field can have this location.
    pub fn check(&self) -> Result<Name, Failure> {
        let refused = |error| Failure::from(Error::State(StateError::Edit(error)));
        if self.path.len() > DEPTH_MAX {
            return Err(refused(EditError::TooDeep));
        }
        if let Some(bytes) = self.path.iter().map(String::len).find(|bytes| *bytes > FIELD_BYTES_MAX) {
            return Err(refused(EditError::TooLong {
                what: "the name of a field",
                bytes,
                bytes_max: FIELD_BYTES_MAX,
            }));
        }
        Ok(self.name.parse().and_then(Name::for_object).map_err(Error::Name)?)
    }
}

/// Parsed by hand because [`Query`](crate::input::Query) does not support the repeated `path` parameter.
impl Input for StateLocation {
    async fn read(request: &mut Received) -> Result<Self, Failure> {
        let mut location = Self::default();
        for (what, value) in request.query::<Vec<(String, String)>>()? {
            match &*what {
                "name" => location.name = value,
                "kind" => location.kind = Some(value),
                "realm" => location.realm = Some(value),
                "path" => location.path.push(value),
                _ => {}
            }
        }
        Ok(location)
    }

    fn describe(operation: &mut Operation<'_>) {
        operation.takes_query::<Self>();
    }
}

fn missing(location: &StateLocation) -> Failure {
    let what = match location.path.last() {
        None => format!("there is no shared state `{}`", location.name),
        Some(field) => format!("there is no field `{field}` in `{}`", location.name),
    };
    Failure::not_found(what).hint(Some("`macula_ctl state list` lists the existing objects"))
}

/// An opened object, and the path to a field within it.
struct Target {
    shared: Shared,
    fields: Vec<(String, Kind)>,
    exists: bool,
}

impl Target {
    /// Resolves a location to an object or map field whose kind is one of `kinds`. If it does not exist and
    /// the request specifies no kind, the first of `kinds` is used.
    async fn find(node: &Node, location: &StateLocation, kinds: &[Kind]) -> Result<Self, Failure> {
        let chosen = requested_kind(location)?;
        let mut objects = objects(node, location).await?;
        // Every path element before the last must be a map.
        let choose_at = |depth: usize, name: &str, existing: &[Kind]| {
            if depth == location.path.len() {
                choose(name, existing, kinds, chosen)
            } else {
                choose(name, existing, &[Kind::Map], None)
            }
        };
        let existing: Vec<_> =
            objects.iter().filter(|one| one.exists(&[])).map(|one| one.id().kind).collect();
        let (kind, mut exists) = choose_at(0, &location.name, &existing)?;
        let at = objects.iter().position(|one| one.id().kind == kind).expect("all kinds were opened");
        let shared = objects.swap_remove(at);
        let mut fields = Vec::new();
        for (depth, field) in location.path.iter().enumerate() {
            let existing = kinds_in(&shared, &fields, field);
            let (kind, field_exists) = choose_at(depth + 1, field, &existing)?;
            exists = field_exists;
            fields.push((field.clone(), kind));
        }
        Ok(Self { shared, fields, exists })
    }

    fn kind(&self) -> Kind {
        self.fields.last().map_or(self.shared.id().kind, |(_, kind)| *kind)
    }

    /// Returns the number of set elements that `edit` would actually add or remove.
    fn affected(&self, edit: &Edit) -> Option<usize> {
        let has = |element: &&Bytes| self.shared.contains(&self.fields, element);
        match edit {
            Edit::Insert(elements) => Some(elements.iter().filter(|element| !has(element)).count()),
            Edit::Remove(elements) => Some(elements.iter().filter(has).count()),
            _ => None,
        }
    }

    async fn edit(&self, edit: Edit, replicas: usize) -> Result<(), Error> {
        let into = |edit, (field, kind): &(String, Kind)| Edit::Field(field.clone(), *kind, Box::new(edit));
        let edit = self.fields.iter().rev().fold(edit, into);
        self.shared.clone().on_replicas(replicas).edit(edit).await
    }
}

/// Parses the kind that the request specifies, if any.
///
/// # Errors
/// The kind is unknown.
pub fn requested_kind(location: &StateLocation) -> Result<Option<Kind>, Failure> {
    location.kind.as_deref().map(str::parse).transpose().map_err(Failure::invalid)
}

/// Opens the objects with the requested name, one for each kind.
///
/// # Errors
/// The name or realm is invalid, or an object cannot be opened.
pub async fn objects(node: &Node, location: &StateLocation) -> Result<Vec<Shared>, Failure> {
    let state: State = node.state_in(realm(node, location.realm.as_deref())?);
    let name = location.check()?;
    let mut opening = TaskSet::default();
    for kind in Kind::ALL {
        opening.spawn(boxed(state.open(ObjectId { name: name.clone(), kind })));
    }
    Ok(opening.join_all().await.into_iter().collect::<Result<_, _>>()?)
}

fn kinds_in(shared: &Shared, fields: &[(String, Kind)], field: &str) -> Vec<Kind> {
    let exists = |kind: &Kind| shared.exists(&[fields, &[(field.to_owned(), *kind)]].concat());
    Kind::ALL.into_iter().filter(exists).collect()
}

/// Selects the kind to operate on, given the existing, allowed and requested kinds. Also returns whether a
/// value of the selected kind already exists.
fn choose(
    name: &str,
    existing: &[Kind],
    possible: &[Kind],
    chosen: Option<Kind>,
) -> Result<(Kind, bool), Failure> {
    if let Some(kind) = chosen {
        return match possible.contains(&kind) {
            true => Ok((kind, existing.contains(&kind))),
            false => Err(Failure::invalid(format!("this operation needs {}", listing(possible, " or ")))),
        };
    }
    let fitting: Vec<Kind> = existing.iter().copied().filter(|kind| possible.contains(kind)).collect();
    match (&*fitting, existing) {
        ([kind], _) => Ok((*kind, true)),
        ([], []) => Ok((possible[0], false)),
        ([], _) => {
            let message =
                format!("`{name}` is {}, not {}", listing(existing, " and "), listing(possible, " or "));
            Err(Failure::new(ErrorCode::Conflict, message).hint(Some("choose another name")))
        }
        (several, _) => Err(Failure::invalid(format!("`{name}` is {}", listing(several, " and ")))
            .hint(Some("select one with --kind"))),
    }
}

/// Formats kinds for an error message, such as "a counter and a set".
fn listing(kinds: &[Kind], between: &str) -> String {
    let named = |kind: &Kind| match kind {
        Kind::Lww | Kind::Mv => format!("a register ({kind})"),
        _ => format!("a {kind}"),
    };
    kinds.iter().map(named).collect::<Vec<_>>().join(between)
}

fn bytes(payload: &Payload) -> Result<Bytes, Failure> {
    payload.to_bytes().map(|(bytes, _)| bytes).map_err(Failure::invalid)
}

fn all_bytes(payloads: &[Payload]) -> Result<Vec<Bytes>, Failure> {
    payloads.iter().map(bytes).collect()
}

/// Represents a stored value as text, or as base64 if it is not UTF-8.
pub fn to_payload(bytes: &Bytes) -> Payload {
    Payload::show(bytes, "")
}

/// Converts a view to its JSON form. Returns `None` for a register without a value.
pub fn content(view: View) -> Option<StateContent> {
    Some(match view {
        View::Lww(value) => StateContent::Value(to_payload(&value?)),
        View::Mv(values) => StateContent::Values { values: values.iter().map(to_payload).collect() },
        View::Counter(count) => StateContent::Count { count },
        View::Set(elements) => StateContent::Elements { elements: elements.iter().map(to_payload).collect() },
        View::Map(fields) => {
            let field = |((field, kind), view): ((String, Kind), View)| {
                Some(StateField { field, kind: kind.to_string(), content: content(view)? })
            };
            StateContent::Fields { fields: fields.into_iter().filter_map(field).collect() }
        }
        _ => return None,
    })
}

/// Returns the total size in bytes of the values, elements and field names in a view.
pub fn size(view: &View) -> usize {
    match view {
        View::Lww(value) => value.as_ref().map_or(0, Bytes::len),
        View::Mv(values) => values.iter().map(Bytes::len).sum(),
        View::Set(elements) => elements.iter().map(Bytes::len).sum(),
        View::Map(fields) => fields.iter().map(|((field, _), view)| field.len() + size(view)).sum(),
        _ => size_of::<i64>(),
    }
}

#[deprecated(since = "0.2.0", note = "renamed to `StateLocation`")]
#[doc(hidden)]
pub type StatePlace = StateLocation;

#[deprecated(since = "0.2.0", note = "renamed to `requested_kind`")]
#[doc(hidden)]
pub fn chosen(location: &StateLocation) -> Result<Option<Kind>, Failure> {
    requested_kind(location)
}

#[deprecated(since = "0.2.0", note = "renamed to `to_payload`")]
#[doc(hidden)]
pub fn shown(bytes: &Bytes) -> Payload {
    to_payload(bytes)
}

#[cfg(test)]
#[path = "state_test.rs"]
mod tests;

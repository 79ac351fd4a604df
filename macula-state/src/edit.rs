//! Operations on shared objects, and views of their content.
//!
//! A map stores all its fields in one flat set of rows, however deeply they are nested. The key of a row is
//! the path to its value:
//!
//! ```text
//!   map    "lamps" set    "hall"         an element of a set in a field
//!   map    "owner" lww                   a register in a field
//! ```
//!
//! Removing a field removes only the updates that the node has observed. Concurrent updates survive and keep
//! the field alive. For a counter, a concurrent increment preserves the incrementing node's entire total.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::UnixMillis;

use super::actor::{Actor, Dot};
use super::codec::{Encode as _, Reader};
use super::context::CausalContext;
use super::counter::{OutOfRange, clamp};
use super::generation::Generation;
use super::rows::Rows;
use super::rows_delta::{RowChange, RowsDelta};
use super::stamp::Stamp;
use crate::content::{Content, DeltaPayload, Kind, horizon};
use crate::limits::{DEPTH_MAX, ELEMENT_BYTES_MAX, FIELD_BYTES_MAX, VALUE_BYTES_MAX};
use crate::row::{Key, Leaf, Row};

/// Maximum number of concurrent values in a register. The oldest values are dropped when this limit or
/// `VALUES_BYTES_MAX` is exceeded.
const VALUES_MAX: usize = 16;
const VALUES_BYTES_MAX: usize = 4 * VALUE_BYTES_MAX;

/// Maximum number of actors in an object. Inactive actors are pruned after a few months.
const ACTORS_MAX: usize = 16_384;

/// An operation on a shared object.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Edit {
    /// Writes a register.
    Write(Bytes),
    /// Writes an [`Lww`](Kind::Lww) register with a value that expires after the given duration.
    WriteFor(Bytes, Duration),
    /// Removes a register's value.
    Clear,
    /// Adds to a counter. Negative amounts decrement it.
    Count(i64),
    /// Adds elements to a set.
    Insert(Vec<Bytes>),
    /// Removes elements from a set.
    Remove(Vec<Bytes>),
    /// Applies an edit to a field of a map, creating the field if necessary.
    Field(String, Kind, Box<Self>),
    /// Removes the fields with these names from a map, regardless of their kind.
    RemoveFields(Vec<String>),
}

impl Edit {
    /// Returns whether the edit can add data to the object.
    pub(super) fn adds(&self) -> bool {
        match self {
            Self::Write(_) | Self::WriteFor(..) | Self::Insert(_) => true,
            Self::Clear | Self::Count(_) | Self::Remove(_) | Self::RemoveFields(_) => false,
            Self::Field(_, _, edit) => edit.adds(),
        }
    }

    /// Returns whether the edit records its actor in the object.
    fn records_actor(&self) -> bool {
        match self {
            Self::Write(_) | Self::WriteFor(..) | Self::Insert(_) | Self::Count(_) => true,
            Self::Clear | Self::Remove(_) | Self::RemoveFields(_) => false,
            Self::Field(_, _, edit) => edit.records_actor(),
        }
    }

    /// Returns the approximate number of bytes that the edit adds.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Write(value) | Self::WriteFor(value, _) => value.len(),
            Self::Insert(elements) => elements.iter().map(|element| element.len() + 200).sum(),
            Self::Clear | Self::Count(_) | Self::Remove(_) | Self::RemoveFields(_) => 0,
            Self::Field(_, _, edit) => edit.bytes(),
        }
    }
}

/// The reason why an [`Edit`] was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EditError {
    /// The edit does not apply to this kind of object.
    #[error("this operation is not supported on an object of kind {0}")]
    Kind(Kind),
    /// A value, element or field name exceeds its size limit.
    #[error("{what} has {bytes} bytes: at most {bytes_max} are allowed")]
    TooLong {
        /// A description of the oversized item.
        what: &'static str,
        /// Its size in bytes.
        bytes: usize,
        /// The limit in bytes.
        bytes_max: usize,
    },
    /// Maps are nested more than [`DEPTH_MAX`] levels deep.
    #[error("maps can be nested at most {DEPTH_MAX} levels deep")]
    TooDeep,
    /// The node has reached its memory limit for shared state.
    #[error(
        "shared state has reached its memory limit of {bytes_max} bytes on this node: delete objects or raise `state.memory_max`"
    )]
    Full {
        /// The limit in bytes.
        bytes_max: usize,
    },
    /// Too many nodes, counting each restart separately, have modified the object in recent months.
    #[error("too many writers: this object was modified by {ACTORS_MAX} nodes or restarts in recent months")]
    Crowded,
    /// The counter would overflow an `i64`.
    #[error("the counter would leave the range from {} to {}", i64::MIN, i64::MAX)]
    OutOfRange,
}

impl From<OutOfRange> for EditError {
    fn from(OutOfRange: OutOfRange) -> Self {
        Self::OutOfRange
    }
}

/// A snapshot of an object's content.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum View {
    /// The value of a last-writer-wins register, if it has one.
    Lww(Option<Bytes>),
    /// The concurrent values of a multi-value register, newest first.
    Mv(Vec<Bytes>),
    /// A counter's value.
    Counter(i64),
    /// The elements of a set.
    Set(BTreeSet<Bytes>),
    /// The fields of a map. A name appears once per kind if nodes have used it with different kinds.
    Map(BTreeMap<(String, Kind), Self>),
}

fn check(what: &'static str, bytes: usize, bytes_max: usize) -> Result<(), EditError> {
    if bytes > bytes_max { Err(EditError::TooLong { what, bytes, bytes_max }) } else { Ok(()) }
}

/// Applies an edit. Returns the delta and the keys of the modified rows.
pub(super) fn apply(
    content: &mut Content,
    kind: Kind,
    now: UnixMillis,
    actor: Actor,
    edit: Edit,
) -> Result<(DeltaPayload, Vec<Key>), EditError> {
    match (content, edit) {
        // Sealed values carry their own proof and stamp, so they are only written through `Replica::put`.
        (_, _) if kind == Kind::Sealed => Err(EditError::Kind(kind)),
        (Content::Register(register), edit) => {
            let (value, lifetime) = match edit {
                Edit::Write(value) => (Some(value), None),
                Edit::WriteFor(value, lifetime) => (Some(value), Some(lifetime)),
                Edit::Clear => (None, None),
                _ => return Err(EditError::Kind(kind)),
            };
            check("the value", value.as_ref().map_or(0, Bytes::len), VALUE_BYTES_MAX)?;
            Ok((DeltaPayload::Register(register.write(now, actor, value, lifetime)), Vec::new()))
        }
        (Content::Counter(counter), Edit::Count(by)) => {
            let actor = current_actor(now, actor, counter.settled());
            check_room(counter.actors(), counter.count_of(&actor))?;
            Ok((DeltaPayload::Counter(counter.add(actor, by)?), Vec::new()))
        }
        (Content::Rows(rows), edit) => {
            let actor = current_actor(now, actor, rows.settled());
            if edit.records_actor() {
                check_room(rows.context().actors(), rows.context().last(&actor))?;
            }
            let mut editor = Editor { rows, now, actor, changes: BTreeMap::new(), changed: Vec::new() };
            editor.apply(kind, Vec::new(), 0, edit)?;
            Ok((DeltaPayload::Rows(RowsDelta::Changed(editor.changes)), editor.changed))
        }
        (Content::Counter(_), _) => Err(EditError::Kind(kind)),
    }
}

/// Returns the actor for a new update. Its generation is the current one, or the one after `settled` if that
/// is later.
fn current_actor(now: UnixMillis, run: Actor, settled: Generation) -> Actor {
    run.within(Generation::at(now).max(settled.next()))
}

/// Rejects a new actor if the object has reached the actor limit.
const fn check_room(actors: usize, changes: u64) -> Result<(), EditError> {
    if actors >= ACTORS_MAX && changes == 0 { Err(EditError::Crowded) } else { Ok(()) }
}

struct Editor<'a> {
    rows: &'a mut Rows,
    now: UnixMillis,
    actor: Actor,
    /// The delta built so far.
    changes: BTreeMap<Key, RowChange>,
    /// Keys of the modified rows.
    changed: Vec<Key>,
}

impl Editor<'_> {
    /// Applies an edit to the value at `path`. On error, the rows are left unchanged.
    fn apply(&mut self, kind: Kind, path: Vec<u8>, depth: usize, edit: Edit) -> Result<(), EditError> {
        match (kind, edit) {
            (Kind::Lww | Kind::Mv, Edit::Write(value)) => {
                check("the value", value.len(), VALUE_BYTES_MAX)?;
                self.write(path.into(), &value);
            }
            (Kind::Lww | Kind::Mv, Edit::Clear) => self.remove(path.into()),
            (Kind::Counter, Edit::Count(by)) => {
                let key = path.into();
                let change = self.rows.count_change(self.actor, &key, by)?;
                self.change(key, change);
            }
            (Kind::Set, Edit::Insert(elements)) => {
                for element in &elements {
                    check("an element", element.len(), ELEMENT_BYTES_MAX)?;
                }
                for element in elements {
                    let key = append_segment(&path, &element).into();
                    let change = self.rows.put_change(self.actor, &key, Leaf::Present);
                    self.change(key, change);
                }
            }
            (Kind::Set, Edit::Remove(elements)) => {
                elements.iter().for_each(|element| self.remove(append_segment(&path, element).into()));
            }
            (Kind::Map, Edit::Field(field, kind, edit)) => {
                check("the name of a field", field.len(), FIELD_BYTES_MAX)?;
                if depth >= DEPTH_MAX {
                    return Err(EditError::TooDeep);
                }
                self.apply(kind, field_path(&path, &field, kind), depth + 1, *edit)?;
            }
            (Kind::Map, Edit::RemoveFields(fields)) => {
                for field in fields {
                    let path = append_segment(&path, field.as_bytes());
                    let keys: Vec<Key> = self.rows.under(&path).map(|(key, _)| key.clone()).collect();
                    keys.into_iter().for_each(|key| self.remove(key));
                }
            }
            (kind, _) => return Err(EditError::Kind(kind)),
        }
        Ok(())
    }

    fn write(&mut self, key: Key, value: &Bytes) {
        let stamps = self.rows.get(&key).into_iter().flat_map(|row| values(row).map(|(stamp, _)| *stamp));
        // Ignore stamps from the future. This write replaces those values anyway, and inheriting such a stamp
        // would make it win over concurrent writes that happen later.
        let stamps = stamps.filter(|stamp| !stamp.is_ahead(horizon(Kind::Map, self.now)));
        let stamp = Stamp::next(self.now, self.actor, stamps.max().unwrap_or_default());
        let value = Leaf::value(stamp, Bytes::copy_from_slice(value));
        let change = self.rows.put_change(self.actor, &key, value);
        self.change(key, change);
    }

    fn remove(&mut self, key: Key) {
        if let Some(change) = self.rows.remove_change(self.actor, &key) {
            self.change(key, change);
        }
    }

    fn change(&mut self, key: Key, change: RowChange) {
        self.rows.change(&key, &change, &mut self.changed);
        self.changes.entry(key).or_default().add(&change);
    }
}

/// Appends a length-prefixed set element or field name to a path.
fn append_segment(path: &[u8], element: &[u8]) -> Vec<u8> {
    let mut key = Vec::with_capacity(path.len() + element.len() + 4);
    key.extend(path);
    (element.len() as u64).encode(&mut key);
    key.extend(element);
    key
}

fn field_path(path: &[u8], field: &str, kind: Kind) -> Vec<u8> {
    let mut key = append_segment(path, field.as_bytes());
    key.push(kind as u8);
    key
}

fn values(row: &Row) -> impl Iterator<Item = (&Stamp, &Bytes)> {
    row.0.iter().filter_map(|(_, leaf)| match leaf {
        Leaf::Value(value) => Some((&value.stamp, &value.bytes)),
        Leaf::Present | Leaf::Count(_) => None,
    })
}

/// Drops the oldest concurrent values from rows that exceed the limits. Returns the delta of that removal.
pub(super) fn shed(rows: &mut Rows, changed: &[Key]) -> Option<RowsDelta> {
    let mut shed = BTreeMap::new();
    for key in changed {
        let old = rows.get(key).map(excess_dots).unwrap_or_default();
        if let Some(at) = old.iter().map(|dot| dot.actor.generation()).max() {
            let change = RowChange { row: Row::default(), gone: CausalContext::removed(at, old.into_iter()) };
            rows.change(key, &change, &mut Vec::new());
            shed.insert(key.clone(), change);
        }
    }
    (!shed.is_empty()).then_some(RowsDelta::Changed(shed))
}

fn excess_dots(row: &Row) -> Vec<Dot> {
    if row.0.len() < 2 {
        return Vec::new();
    }
    let mut values: Vec<_> = row.0.iter().filter_map(stamped).collect();
    values.sort_unstable_by(|one, other| other.cmp(one));
    let mut count = 0;
    let mut bytes = 0;
    let fits = |(_, _, length): &&(Stamp, Dot, usize)| {
        count += 1;
        bytes += length;
        count <= VALUES_MAX && bytes <= VALUES_BYTES_MAX
    };
    let retained = values.iter().take_while(fits).count();
    values.drain(retained..).map(|(_, dot, _)| dot).collect()
}

fn stamped((dot, leaf): &(Dot, Leaf)) -> Option<(Stamp, Dot, usize)> {
    match leaf {
        Leaf::Value(value) => Some((value.stamp, *dot, value.bytes.len())),
        Leaf::Present | Leaf::Count(_) => None,
    }
}

/// Returns the content of an object, or of the map field at `path`.
pub(crate) fn view(content: &Content, kind: Kind, path: &[(String, Kind)], now: UnixMillis) -> View {
    match content {
        Content::Register(register) => View::Lww(register.value(now).cloned()),
        Content::Counter(counter) => View::Counter(counter.value()),
        Content::Rows(rows) => {
            let kind = path.last().map_or(kind, |(_, kind)| *kind);
            view_at(rows, &encode_path(path), kind, path.len())
        }
    }
}

fn view_at(rows: &Rows, path: &[u8], kind: Kind, depth: usize) -> View {
    let newest_first = || {
        let mut all: Vec<_> = rows.get(path).into_iter().flat_map(values).collect();
        all.sort_unstable_by(|one, other| other.cmp(one));
        all.into_iter().map(|(_, value)| value.clone())
    };
    match kind {
        Kind::Lww | Kind::Sealed => View::Lww(newest_first().next()),
        Kind::Mv => View::Mv(newest_first().take(VALUES_MAX).collect()),
        Kind::Counter => View::Counter(rows.get(path).map_or(0, |row| clamp(row.counted()))),
        Kind::Set => {
            let element = |(key, _): (&Key, &Row)| Reader(key.slice(path.len()..)).part().ok();
            View::Set(rows.under(path).filter_map(element).collect())
        }
        Kind::Map => {
            let fields = if depth < DEPTH_MAX { fields(rows, path) } else { Vec::new() };
            let view = |(field, kind): (String, Kind)| {
                let view = view_at(rows, &field_path(path, &field, kind), kind, depth + 1);
                ((field, kind), view)
            };
            View::Map(fields.into_iter().map(view).collect())
        }
    }
}

/// Returns the non-empty fields of the map at `path`.
fn fields(rows: &Rows, path: &[u8]) -> Vec<(String, Kind)> {
    let mut fields = Vec::new();
    let mut next = Bound::Included(path.to_vec());
    loop {
        let row = rows.after(next.as_ref().map(Vec::as_slice)).next();
        let Some((key, _)) = row.filter(|(key, _)| key.starts_with(path)) else { return fields };
        next = match field_of(key.slice(path.len()..)) {
            Some((field, kind)) => {
                let mut path = field_path(path, &field, kind);
                fields.push((field, kind));
                // Skip the remaining rows of this field.
                *path.last_mut().expect("path ends with the kind") += 1;
                Bound::Included(path)
            }
            None => Bound::Excluded(key.to_vec()),
        };
    }
}

fn field_of(key: Key) -> Option<(String, Kind)> {
    let mut from = Reader(key);
    let field = from.part().ok()?;
    let kind = Kind::of(from.byte().ok()?).ok()?;
    Some((std::str::from_utf8(&field).ok()?.to_owned(), kind))
}

/// Returns whether the set at `path` contains `element`, using a single lookup.
pub(super) fn contains(rows: &Rows, path: &[(String, Kind)], element: &[u8]) -> bool {
    rows.get(&append_segment(&encode_path(path), element)).is_some()
}

/// Returns whether `path` is empty or leads to a non-empty field.
pub(super) fn exists(content: &Content, path: &[(String, Kind)]) -> bool {
    match content {
        Content::Rows(rows) if !path.is_empty() => rows.under(&encode_path(path)).next().is_some(),
        Content::Register(_) | Content::Counter(_) | Content::Rows(_) => path.is_empty(),
    }
}

fn encode_path(path: &[(String, Kind)]) -> Vec<u8> {
    path.iter().fold(Vec::new(), |path, (field, kind)| field_path(&path, field, *kind))
}

#[cfg(test)]
#[path = "edit_test.rs"]
mod tests;

//! What applications do with shared objects, and what they read of them.
//!
//! The fields of a map are rows of one set of rows, however deep they are nested: the key of a row is the way to it.
//!
//! ```text
//!   map    "lamps" set    "hall"         an element of a set in a field
//!   map    "owner" lww                   a register in a field
//! ```
//!
//! Whoever removes a field removes what they have seen of it. What others do in it at the same time stays, and so does the field: an
//! element that they add, a value that they write, and all that they have ever counted in it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::UnixMillis;

use super::actor::{Actor, Dot};
use super::codec::{Encode as _, Reader};
use super::context::Context;
use super::counter::{OutOfRange, clamp};
use super::generation::Generation;
use super::object::{Content, Kind, Part};
use super::part::{RowChange, RowsPart};
use super::rows::{Key, Leaf, Row, Rows};
use super::stamp::Stamp;
use super::wall_clock::horizon;

/// Longest value, in bytes.
pub const VALUE_BYTES_MAX: usize = 64 * 1024;

/// Longest element of a set, in bytes.
pub const ELEMENT_BYTES_MAX: usize = 4 * 1024;

/// Longest name of a field of a map, in bytes.
pub const FIELD_BYTES_MAX: usize = 255;

/// How deep maps may be nested.
pub const DEPTH_MAX: usize = 8;

/// Longest key of a row: fields with their kinds, and an element. Two more bytes tell how long each of them is.
pub(super) const KEY_BYTES_MAX: usize = DEPTH_MAX * (FIELD_BYTES_MAX + 3) + ELEMENT_BYTES_MAX + 2;

/// Most values that were written at the same time and are kept, and most bytes of them: of further ones, the oldest go.
const VALUES_MAX: usize = 16;
const VALUES_BYTES_MAX: usize = 4 * VALUE_BYTES_MAX;

/// Most runs of nodes that may leave their names in an object. They are given up after some months.
const ACTORS_MAX: usize = 16_384;

/// A change to an object.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Edit {
    /// Writes a register.
    Write(Bytes),
    /// Writes a register of the kind [`Lww`](Kind::Lww); the value is over after this time.
    WriteFor(Bytes, Duration),
    /// Leaves a register without a value.
    Clear,
    /// Counts up, or down.
    Count(i64),
    /// Adds elements to a set.
    Insert(Vec<Bytes>),
    /// Removes elements from a set.
    Remove(Vec<Bytes>),
    /// Changes what is in a field of a map, which is created if need be.
    Field(String, Kind, Box<Self>),
    /// Removes fields from a map, of whatever kind.
    RemoveFields(Vec<String>),
}

impl Edit {
    /// Whether there may be more afterwards.
    pub(super) fn adds(&self) -> bool {
        match self {
            Self::Write(_) | Self::WriteFor(..) | Self::Insert(_) => true,
            Self::Clear | Self::Count(_) | Self::Remove(_) | Self::RemoveFields(_) => false,
            Self::Field(_, _, edit) => edit.adds(),
        }
    }

    /// Whether it leaves the name of who made it.
    fn is_signed(&self) -> bool {
        match self {
            Self::Write(_) | Self::WriteFor(..) | Self::Insert(_) | Self::Count(_) => true,
            Self::Clear | Self::Remove(_) | Self::RemoveFields(_) => false,
            Self::Field(_, _, edit) => edit.is_signed(),
        }
    }

    /// About how many bytes it adds.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Write(value) | Self::WriteFor(value, _) => value.len(),
            Self::Insert(elements) => elements.iter().map(|element| element.len() + 200).sum(),
            Self::Clear | Self::Count(_) | Self::Remove(_) | Self::RemoveFields(_) => 0,
            Self::Field(_, _, edit) => edit.bytes(),
        }
    }
}

/// Why an object cannot be changed so.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EditError {
    /// The change is one for another kind of object.
    #[error("a {0} cannot be changed that way")]
    Kind(Kind),
    /// Too many bytes.
    #[error("{what} has {bytes} bytes: at most {bytes_max} are allowed")]
    TooLong {
        /// What has them.
        what: &'static str,
        /// Its size in bytes.
        bytes: usize,
        /// The limit in bytes.
        bytes_max: usize,
    },
    /// Maps in maps in maps.
    #[error("maps can be nested {DEPTH_MAX} deep at most")]
    TooDeep,
    /// This node has no room for more.
    #[error(
        "the shared state of this node takes {bytes_max} bytes of memory, its limit: delete some, or raise `state.memory_max`"
    )]
    Full {
        /// The limit in bytes.
        bytes_max: usize,
    },
    /// Too many nodes, or too many runs of them, have changed the object in the last months.
    #[error("{ACTORS_MAX} runs of nodes have changed this object in the last months: no further one can")]
    Crowded,
    /// A counter has the values of an `i64`.
    #[error("the counter would leave the range from {} to {}", i64::MIN, i64::MAX)]
    OutOfRange,
}

impl From<OutOfRange> for EditError {
    fn from(OutOfRange: OutOfRange) -> Self {
        Self::OutOfRange
    }
}

/// What is in an object.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum View {
    /// The value of a register that the last write left.
    Lww(Option<Bytes>),
    /// The values that were written last, several if that was at the same time; the newest first.
    Mv(Vec<Bytes>),
    /// A counter's value.
    Counter(i64),
    /// The elements of a set.
    Set(BTreeSet<Bytes>),
    /// What is in a map's fields. Where two nodes put different kinds into a field at the same time, it has both.
    Map(BTreeMap<(String, Kind), Self>),
}

fn check(what: &'static str, bytes: usize, bytes_max: usize) -> Result<(), EditError> {
    if bytes > bytes_max { Err(EditError::TooLong { what, bytes, bytes_max }) } else { Ok(()) }
}

/// Changes an object. Returns what others have to know, and which rows are different.
pub(super) fn apply(
    content: &mut Content,
    kind: Kind,
    now: UnixMillis,
    actor: Actor,
    edit: Edit,
) -> Result<(Part, Vec<Key>), EditError> {
    match (content, edit) {
        // Its values come with their proofs, and are put there as they are.
        (_, _) if kind == Kind::Sealed => Err(EditError::Kind(kind)),
        (Content::Register(register), edit) => {
            let (value, lifetime) = match edit {
                Edit::Write(value) => (Some(value), None),
                Edit::WriteFor(value, lifetime) => (Some(value), Some(lifetime)),
                Edit::Clear => (None, None),
                _ => return Err(EditError::Kind(kind)),
            };
            check("the value", value.as_ref().map_or(0, Bytes::len), VALUE_BYTES_MAX)?;
            Ok((Part::Register(register.write(now, actor, value, lifetime)), Vec::new()))
        }
        (Content::Counter(counter), Edit::Count(by)) => {
            let actor = name(now, actor, counter.settled());
            check_room(counter.actors(), counter.count_of(&actor))?;
            Ok((Part::Counter(counter.add(actor, by)?), Vec::new()))
        }
        (Content::Rows(rows), edit) => {
            let actor = name(now, actor, rows.settled());
            if edit.is_signed() {
                check_room(rows.context().actors(), rows.context().last(&actor))?;
            }
            let mut editor = Editor { rows, now, actor, changes: BTreeMap::new(), changed: Vec::new() };
            editor.apply(kind, Vec::new(), 0, edit)?;
            Ok((Part::Rows(RowsPart::Changed(editor.changes)), editor.changed))
        }
        (Content::Counter(_), _) => Err(EditError::Kind(kind)),
    }
}

/// The name of a run in an object now. It is never one that others have given up already.
fn name(now: UnixMillis, run: Actor, settled: Generation) -> Actor {
    run.within(Generation::at(now).max(settled.next()))
}

/// Refuses a run that has changed nothing yet if there are too many others.
const fn check_room(actors: usize, changes: u64) -> Result<(), EditError> {
    if actors >= ACTORS_MAX && changes == 0 { Err(EditError::Crowded) } else { Ok(()) }
}

struct Editor<'a> {
    rows: &'a mut Rows,
    now: UnixMillis,
    actor: Actor,
    /// What others have to know.
    changes: BTreeMap<Key, RowChange>,
    /// Which rows are different.
    changed: Vec<Key>,
}

impl Editor<'_> {
    /// Changes the value of this kind that `way` leads to. If that fails, nothing has changed.
    fn apply(&mut self, kind: Kind, way: Vec<u8>, depth: usize, edit: Edit) -> Result<(), EditError> {
        match (kind, edit) {
            (Kind::Lww | Kind::Mv, Edit::Write(value)) => {
                check("the value", value.len(), VALUE_BYTES_MAX)?;
                self.write(way.into(), &value);
            }
            (Kind::Lww | Kind::Mv, Edit::Clear) => self.remove(way.into()),
            (Kind::Counter, Edit::Count(by)) => {
                let key = way.into();
                let change = self.rows.counting(self.actor, &key, by)?;
                self.change(key, change);
            }
            (Kind::Set, Edit::Insert(elements)) => {
                for element in &elements {
                    check("an element", element.len(), ELEMENT_BYTES_MAX)?;
                }
                for element in elements {
                    let key = with(&way, &element).into();
                    let change = self.rows.putting(self.actor, &key, Leaf::Present);
                    self.change(key, change);
                }
            }
            (Kind::Set, Edit::Remove(elements)) => {
                elements.iter().for_each(|element| self.remove(with(&way, element).into()));
            }
            (Kind::Map, Edit::Field(field, kind, edit)) => {
                check("the name of a field", field.len(), FIELD_BYTES_MAX)?;
                if depth >= DEPTH_MAX {
                    return Err(EditError::TooDeep);
                }
                self.apply(kind, way_to(&way, &field, kind), depth + 1, *edit)?;
            }
            (Kind::Map, Edit::RemoveFields(fields)) => {
                for field in fields {
                    let way = with(&way, field.as_bytes());
                    let keys: Vec<Key> = self.rows.under(&way).map(|(key, _)| key.clone()).collect();
                    keys.into_iter().for_each(|key| self.remove(key));
                }
            }
            (kind, _) => return Err(EditError::Kind(kind)),
        }
        Ok(())
    }

    fn write(&mut self, key: Key, value: &Bytes) {
        let stamps = self.rows.get(&key).into_iter().flat_map(|row| values(row).map(|(stamp, _)| *stamp));
        // The write replaces these values in any case. Inheriting a wrong time would only make it beat later concurrent writes.
        let stamps = stamps.filter(|stamp| !stamp.is_ahead(horizon(Kind::Map, self.now)));
        let stamp = Stamp::next(self.now, self.actor, stamps.max().unwrap_or_default());
        let value = Leaf::value(stamp, Bytes::copy_from_slice(value));
        let change = self.rows.putting(self.actor, &key, value);
        self.change(key, change);
    }

    fn remove(&mut self, key: Key) {
        if let Some(change) = self.rows.removing(self.actor, &key) {
            self.change(key, change);
        }
    }

    fn change(&mut self, key: Key, change: RowChange) {
        self.rows.change(&key, &change, &mut self.changed);
        self.changes.entry(key).or_default().add(&change);
    }
}

/// The key of an element, or the way to all that is in a field.
fn with(way: &[u8], element: &[u8]) -> Vec<u8> {
    let mut key = Vec::with_capacity(way.len() + element.len() + 4);
    key.extend(way);
    (element.len() as u64).encode(&mut key);
    key.extend(element);
    key
}

fn way_to(way: &[u8], field: &str, kind: Kind) -> Vec<u8> {
    let mut key = with(way, field.as_bytes());
    key.push(kind as u8);
    key
}

fn values(row: &Row) -> impl Iterator<Item = (&Stamp, &Bytes)> {
    row.0.iter().filter_map(|(_, leaf)| match leaf {
        Leaf::Value(value) => Some((&value.stamp, &value.bytes)),
        Leaf::Present | Leaf::Count(_) => None,
    })
}

/// Gives up the oldest of too many values that were written to a row at the same time. Returns what others have to know.
pub(super) fn shed(rows: &mut Rows, changed: &[Key]) -> Option<RowsPart> {
    let mut shed = BTreeMap::new();
    for key in changed {
        let old = rows.get(key).map(superfluous).unwrap_or_default();
        if let Some(at) = old.iter().map(|dot| dot.actor.generation()).max() {
            let change = RowChange { row: Row::default(), gone: Context::removed(at, old.into_iter()) };
            rows.change(key, &change, &mut Vec::new());
            shed.insert(key.clone(), change);
        }
    }
    (!shed.is_empty()).then_some(RowsPart::Changed(shed))
}

fn superfluous(row: &Row) -> Vec<Dot> {
    if row.0.len() < 2 {
        return Vec::new();
    }
    let mut values: Vec<_> = row.0.iter().filter_map(stamped).collect();
    values.sort_unstable_by(|one, other| other.cmp(one));
    let mut count = 0;
    let mut bytes = 0;
    let fits = |(_, _, length): &&(Stamp, Dot, usize)| {
        (count, bytes) = (count + 1, bytes + length);
        count <= VALUES_MAX && bytes <= VALUES_BYTES_MAX
    };
    let kept = values.iter().take_while(fits).count();
    values.drain(kept..).map(|(_, dot, _)| dot).collect()
}

fn stamped((dot, leaf): &(Dot, Leaf)) -> Option<(Stamp, Dot, usize)> {
    match leaf {
        Leaf::Value(value) => Some((value.stamp, *dot, value.bytes.len())),
        Leaf::Present | Leaf::Count(_) => None,
    }
}

/// What is in an object, or at the end of a way through the fields of a map.
pub(crate) fn view(content: &Content, kind: Kind, way: &[(String, Kind)], now: UnixMillis) -> View {
    match content {
        Content::Register(register) => View::Lww(register.value(now).cloned()),
        Content::Counter(counter) => View::Counter(counter.value()),
        Content::Rows(rows) => {
            let kind = way.last().map_or(kind, |(_, kind)| *kind);
            view_at(rows, &through(way), kind, way.len())
        }
    }
}

fn view_at(rows: &Rows, way: &[u8], kind: Kind, depth: usize) -> View {
    let newest_first = || {
        let mut all: Vec<_> = rows.get(way).into_iter().flat_map(values).collect();
        all.sort_unstable_by(|one, other| other.cmp(one));
        all.into_iter().map(|(_, value)| value.clone())
    };
    match kind {
        Kind::Lww | Kind::Sealed => View::Lww(newest_first().next()),
        Kind::Mv => View::Mv(newest_first().take(VALUES_MAX).collect()),
        Kind::Counter => View::Counter(rows.get(way).map_or(0, |row| clamp(row.counted()))),
        Kind::Set => {
            let element = |(key, _): (&Key, &Row)| Reader(key.slice(way.len()..)).part().ok();
            View::Set(rows.under(way).filter_map(element).collect())
        }
        Kind::Map => {
            let fields = if depth < DEPTH_MAX { fields(rows, way) } else { Vec::new() };
            let view = |(field, kind): (String, Kind)| {
                let view = view_at(rows, &way_to(way, &field, kind), kind, depth + 1);
                ((field, kind), view)
            };
            View::Map(fields.into_iter().map(view).collect())
        }
    }
}

/// The fields of a map that have something in them.
fn fields(rows: &Rows, way: &[u8]) -> Vec<(String, Kind)> {
    let mut fields = Vec::new();
    let mut next = Bound::Included(way.to_vec());
    loop {
        let row = rows.after(next.as_ref().map(Vec::as_slice)).next();
        let Some((key, _)) = row.filter(|(key, _)| key.starts_with(way)) else { return fields };
        next = match field_of(key.slice(way.len()..)) {
            Some((field, kind)) => {
                let mut way = way_to(way, &field, kind);
                fields.push((field, kind));
                // Behind all that is in the field.
                *way.last_mut().expect("it ends with the kind") += 1;
                Bound::Included(way)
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

/// Whether the set at the end of a way has an element, without looking at the others.
pub(super) fn contains(rows: &Rows, way: &[(String, Kind)], element: &[u8]) -> bool {
    rows.get(&with(&through(way), element)).is_some()
}

/// Whether there is anything at the end of a way.
pub(super) fn exists(content: &Content, way: &[(String, Kind)]) -> bool {
    match content {
        Content::Rows(rows) if !way.is_empty() => rows.under(&through(way)).next().is_some(),
        Content::Register(_) | Content::Counter(_) | Content::Rows(_) => way.is_empty(),
    }
}

fn through(way: &[(String, Kind)]) -> Vec<u8> {
    way.iter().fold(Vec::new(), |way, (field, kind)| way_to(&way, field, *kind))
}

#[cfg(test)]
#[path = "edit_test.rs"]
mod tests;

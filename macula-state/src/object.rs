//! Shared objects and their deltas.
//!
//! ```text
//!   Edit ──▶ Object::edit ──▶ Delta ──▶ Object::join at every other replica
//! ```

use std::fmt;
use std::time::Duration;

use macula_proto::limits::is_long_name;
use macula_proto::{Name, UnixMillis};

use super::actor::{Actor, mix};
use super::codec::{Decode, DecodeError, Encode, Reader};
use super::counter::Counter;
use super::edit::{Edit, EditError};
use super::register::Register;
use super::rows_delta::RowsDelta;
use super::stamp::Stamp;
use crate::content::{Content, DeltaPayload, Kind};
use crate::row::Key;
use crate::shard::Shard;

/// Identifies an object within a realm.
///
/// The kind is part of the id, so two nodes that concurrently create objects with the same name never
/// conflict.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ObjectId {
    /// The object's name.
    pub name: Name,
    /// The object's CRDT type.
    pub kind: Kind,
}

impl fmt::Display for ObjectId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} `{}`", self.kind, self.name)
    }
}

impl ObjectId {
    /// Returns the object's shard, which depends only on its name.
    pub(crate) fn shard(&self) -> Shard {
        Shard::of(&self.name)
    }
}

/// A replica of an object.
#[derive(Clone, Debug)]
pub(crate) struct Object {
    /// Stamp of the last deletion. Deltas from an earlier epoch are ignored, so a deletion wins over
    /// concurrent updates.
    epoch: Stamp,
    content: Content,
}

/// A delta: either recent updates to an object, or its full state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Delta {
    pub(crate) epoch: Stamp,
    pub(crate) part: DeltaPayload,
}

/// The effect of joining a delta.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Joined {
    pub(crate) is_changed: bool,
    /// Whether the object entered a new epoch, which discarded its previous content.
    pub(crate) is_new: bool,
    /// Keys of the modified rows.
    pub(crate) rows: Vec<Key>,
}

impl Object {
    pub(crate) fn new(kind: Kind) -> Self {
        Self { epoch: Stamp::default(), content: Content::empty(kind) }
    }

    /// Reassembles an object that was loaded from the disk.
    pub(crate) const fn restore(epoch: Stamp, content: Content) -> Self {
        Self { epoch, content }
    }

    pub(crate) const fn epoch(&self) -> &Stamp {
        &self.epoch
    }

    pub(crate) const fn content(&self) -> &Content {
        &self.content
    }

    /// Returns the stamp of a register's value.
    pub(crate) const fn stamp(&self) -> Option<&Stamp> {
        match &self.content {
            Content::Register(register) => Some(register.stamp()),
            Content::Counter(_) | Content::Rows(_) => None,
        }
    }

    pub(crate) const fn content_mut(&mut self) -> &mut Content {
        &mut self.content
    }

    /// Returns a 64-bit hash that is equal for replicas with the same state.
    pub(crate) fn digest(&self) -> u64 {
        mix(self.epoch.digest()) ^ self.content.digest()
    }

    /// Returns the approximate size in memory.
    pub(crate) fn bytes(&self) -> usize {
        size_of::<Self>()
            + match &self.content {
                Content::Register(register) => register.bytes(),
                Content::Counter(counter) => counter.bytes(),
                Content::Rows(rows) => rows.bytes(),
            }
    }

    /// Returns the node that is charged for the object apart from its rows, or `None` if it was never modified.
    pub(crate) fn author(&self) -> Option<u64> {
        let of_content = match &self.content {
            Content::Register(register) => register.stamp().author(),
            Content::Counter(counter) => counter.author(),
            Content::Rows(rows) => rows.context().author(),
        };
        of_content.or_else(|| self.epoch.author())
    }

    /// Estimates by how many bytes a delta would grow the object. The result is negative if it would shrink.
    pub(crate) fn growth(&self, change: &Delta) -> i64 {
        if change.epoch < self.epoch {
            return 0;
        }
        let difference = |theirs: usize, own: usize| theirs as i64 - own as i64;
        match (&self.content, &change.part) {
            (Content::Register(own), DeltaPayload::Register(theirs)) if theirs.stamp() > own.stamp() => {
                difference(theirs.bytes(), own.bytes())
            }
            (Content::Counter(_), DeltaPayload::Counter(theirs)) => difference(theirs.bytes(), 0),
            (Content::Rows(own), DeltaPayload::Rows(theirs)) if change.epoch == self.epoch => {
                own.growth(theirs)
            }
            (Content::Rows(own), DeltaPayload::Rows(theirs)) => difference(theirs.bytes(), own.bytes()),
            // The delta is outdated or of the wrong kind.
            _ => 0,
        }
    }

    /// Returns the length of a register's value, which the next write frees.
    pub(crate) fn value_bytes(&self) -> usize {
        match &self.content {
            Content::Register(register) => register.raw().map_or(0, bytes::Bytes::len),
            Content::Counter(_) | Content::Rows(_) => 0,
        }
    }

    /// Returns whether the object is unmodified since it was created or last deleted.
    pub(crate) fn is_untouched(&self) -> bool {
        match &self.content {
            Content::Register(register) => register.stamp().is_none(),
            Content::Counter(counter) => counter.actors() == 0,
            Content::Rows(rows) => rows.context().is_empty() && rows.is_empty(),
        }
    }

    /// Returns how long the object has been empty, or `None` if it is not.
    ///
    /// The time is measured from its deletion, its value's expiry, or the end of the generation in which its
    /// last element or field was removed.
    pub(crate) fn expired_for(&self, now: UnixMillis) -> Option<Duration> {
        match &self.content {
            Content::Register(register) if !self.is_untouched() => register.expired_for(now),
            Content::Rows(rows) if rows.is_empty() && !rows.context().is_empty() => {
                rows.context().touched()?.expired_for(now)
            }
            _ => self.is_untouched().then(|| self.epoch.age(now)),
        }
    }

    /// Returns the time by which every value ever written to a register will have expired, if known. From
    /// then on, no tombstone is needed to keep an older value from being resurrected.
    pub(crate) fn gone_by(&self) -> Option<UnixMillis> {
        match &self.content {
            Content::Register(register) if self.epoch.is_none() => register.gone_by(),
            _ => None,
        }
    }

    /// Clears a register whose timestamp is in the future if the timestamp of `change` is not. The local
    /// value was then written with a wrong clock, and no other replica has accepted it.
    pub(crate) fn discard_future_value(&mut self, now: UnixMillis, change: &Delta) {
        if let (Content::Register(own), DeltaPayload::Register(other)) = (&mut self.content, &change.part)
            && self.epoch == change.epoch
            && own.stamp().is_ahead(now)
            && !other.stamp().is_ahead(now)
            && !other.stamp().is_none()
        {
            *own = Register::default();
        }
    }

    /// Frees the bytes of an expired value, without affecting the digest. Returns whether anything was freed.
    pub(crate) fn trim(&mut self, now: UnixMillis) -> bool {
        if let Content::Register(register) = &mut self.content { register.trim(now) } else { false }
    }

    /// Returns a number that grows with each insertion or counter update that the given run of a node makes
    /// to this object.
    pub(crate) fn last_of(&self, run: &Actor) -> u64 {
        match &self.content {
            Content::Register(_) => 0,
            Content::Counter(counter) => counter.count_of(run),
            Content::Rows(rows) => rows.context().count(run),
        }
    }

    /// Applies an edit as `actor`, and returns the delta and its local effect.
    pub(crate) fn edit(
        &mut self,
        kind: Kind,
        now: UnixMillis,
        actor: Actor,
        edit: Edit,
    ) -> Result<(Delta, Joined), EditError> {
        let (part, rows) = super::edit::apply(&mut self.content, kind, now, actor, edit)?;
        Ok((Delta { epoch: self.epoch, part }, Joined { is_changed: true, is_new: false, rows }))
    }

    /// Deletes the content by starting a new epoch.
    pub(crate) fn delete(&mut self, kind: Kind, now: UnixMillis, actor: Actor) -> Delta {
        self.epoch = Stamp::next(now, actor, self.epoch);
        self.content = Content::empty(kind);
        self.whole()
    }

    /// Joins a delta into this replica.
    pub(crate) fn join(&mut self, kind: Kind, change: &Delta) -> Result<Joined, DecodeError> {
        let fits = matches!(
            (&self.content, &change.part),
            (Content::Register(_), DeltaPayload::Register(_))
                | (Content::Counter(_), DeltaPayload::Counter(_))
                | (Content::Rows(_), DeltaPayload::Rows(_))
        );
        if !fits {
            return Err(DecodeError("delta does not match the object's kind"));
        }
        if change.epoch < self.epoch {
            return Ok(Joined::default());
        }
        let is_new = change.epoch > self.epoch;
        if is_new {
            *self = Self { epoch: change.epoch, content: Content::empty(kind) };
        }
        let mut joined = Joined { is_changed: is_new, is_new, rows: Vec::new() };
        match (&mut self.content, &change.part) {
            (Content::Register(own), DeltaPayload::Register(theirs)) => joined.is_changed |= own.join(theirs),
            (Content::Counter(own), DeltaPayload::Counter(theirs)) => joined.is_changed |= own.join(theirs),
            (Content::Rows(own), DeltaPayload::Rows(theirs)) => {
                let (rows, has_changed) = own.join(theirs);
                joined.rows = rows;
                joined.is_changed |= has_changed;
            }
            _ => {}
        }
        Ok(joined)
    }

    /// Returns the full state as a delta.
    pub(crate) fn whole(&self) -> Delta {
        let part = match &self.content {
            Content::Register(register) => DeltaPayload::Register(register.clone()),
            Content::Counter(counter) => DeltaPayload::Counter(counter.clone()),
            Content::Rows(rows) => DeltaPayload::Rows(rows.whole()),
        };
        Delta { epoch: self.epoch, part }
    }
}

impl Delta {
    /// Returns the delta that writes a sealed register.
    pub(crate) fn of_register(register: Register) -> Self {
        Self { epoch: Stamp::default(), part: DeltaPayload::Register(register) }
    }

    pub(crate) const fn register(&self) -> Option<&Register> {
        if let DeltaPayload::Register(register) = &self.part { Some(register) } else { None }
    }

    /// Coalesces another delta of the same object into this one. Returns `false` if that is not possible.
    pub(crate) fn add(&mut self, other: &Self) -> bool {
        if self.epoch != other.epoch {
            if other.epoch > self.epoch {
                *self = other.clone();
            }
            return true;
        }
        match (&mut self.part, &other.part) {
            (DeltaPayload::Register(own), DeltaPayload::Register(other)) => {
                own.join(other);
                true
            }
            (DeltaPayload::Counter(own), DeltaPayload::Counter(other)) => {
                own.merge(other);
                true
            }
            (DeltaPayload::Rows(own), DeltaPayload::Rows(other)) => own.add(other),
            _ => false,
        }
    }

    /// Splits a delta with several rows into chunks of at most about 256 KiB.
    pub(crate) fn split(self) -> Vec<Self> {
        let Self { epoch, part } = self;
        match part {
            DeltaPayload::Rows(rows) => {
                rows.split().into_iter().map(|rows| Self { epoch, part: DeltaPayload::Rows(rows) }).collect()
            }
            DeltaPayload::Register(_) | DeltaPayload::Counter(_) => vec![Self { epoch, part }],
        }
    }

    /// Returns an upper bound on the encoded size.
    pub(crate) fn bytes(&self) -> usize {
        32 + match &self.part {
            DeltaPayload::Register(register) => register.bytes(),
            DeltaPayload::Counter(counter) => counter.bytes(),
            DeltaPayload::Rows(rows) => rows.bytes(),
        }
    }

    /// Returns whether `author` would be charged for a part of the delta.
    pub(crate) fn has_author(&self, author: u64) -> bool {
        let first = match &self.part {
            DeltaPayload::Register(register) => register.stamp().author(),
            DeltaPayload::Counter(counter) => counter.author(),
            DeltaPayload::Rows(RowsDelta::Changed(rows)) => {
                return rows.values().any(|change| change.row.author() == author);
            }
            DeltaPayload::Rows(RowsDelta::Range { rows, .. }) if !rows.is_empty() => {
                return rows.values().any(|row| row.author() == author);
            }
            DeltaPayload::Rows(RowsDelta::Range { context, .. } | RowsDelta::Seen(context)) => {
                context.author()
            }
        };
        first.or_else(|| self.epoch.author()) == Some(author)
    }

    /// Returns whether the delta only removes data.
    pub(crate) fn removes(&self, now: UnixMillis) -> bool {
        match &self.part {
            DeltaPayload::Register(register) => register.is_cleared(now),
            DeltaPayload::Counter(counter) => counter.actors() == 0,
            DeltaPayload::Rows(RowsDelta::Changed(rows)) => {
                rows.values().all(|change| change.row.0.is_empty())
            }
            DeltaPayload::Rows(RowsDelta::Range { rows, .. }) => rows.is_empty(),
            DeltaPayload::Rows(RowsDelta::Seen(_)) => false,
        }
    }

    /// Joins the delta into an empty object.
    pub(crate) fn to_object(&self, kind: Kind) -> Result<Object, DecodeError> {
        let mut object = Object::new(kind);
        object.join(kind, self)?;
        Ok(object)
    }
}

impl Encode for ObjectId {
    fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.kind as u8);
        (self.name.as_str().len() as u64).encode(out);
        out.extend(self.name.as_str().as_bytes());
    }
}

impl Decode for ObjectId {
    fn decode(from: &mut Reader) -> Result<Self, DecodeError> {
        let kind = Kind::of(from.byte()?)?;
        let name = bytes::Bytes::decode(from)?;
        let name = std::str::from_utf8(&name).ok().and_then(|name| name.parse().ok());
        Ok(Self { kind, name: name.ok_or(DecodeError("invalid object name"))? })
    }
}

impl Encode for Delta {
    fn encode(&self, out: &mut Vec<u8>) {
        self.epoch.encode(out);
        match &self.part {
            DeltaPayload::Register(register) => {
                out.push(0);
                register.encode(out);
            }
            DeltaPayload::Counter(counter) => {
                out.push(1);
                counter.encode(out);
            }
            DeltaPayload::Rows(rows) => {
                out.push(2);
                rows.encode(out);
            }
        }
    }
}

impl Decode for Delta {
    fn decode(from: &mut Reader) -> Result<Self, DecodeError> {
        let epoch = Stamp::decode(from)?;
        let part = match from.byte()? {
            0 => DeltaPayload::Register(Register::decode(from)?),
            1 => DeltaPayload::Counter(Counter::decode(from)?),
            2 => DeltaPayload::Rows(RowsDelta::decode(from)?),
            _ => return Err(DecodeError("unknown delta type")),
        };
        Ok(Self { epoch, part })
    }
}

pub(super) fn has_long_name(id: &ObjectId) -> bool {
    is_long_name(id.name.as_str())
}

#[cfg(test)]
#[path = "object_test.rs"]
mod tests;

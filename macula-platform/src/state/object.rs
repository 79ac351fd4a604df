//! One shared object: what it is, how it changes, how two replicas of it become one.
//!
//! ```text
//!   Edit ──▶ Object::edit ──▶ Change ──▶ Object::join at every other replica
//! ```

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use macula_proto::{Name, UnixMillis};

use super::actor::{Actor, mix};
use super::codec::{Decode, Encode, Garbage, Reader};
use super::counter::Counter;
use super::edit::{Edit, EditError};
use super::keepers::Shard;
use super::part::RowsPart;
use super::register::Register;
use super::rows::{Key, Rows};
use super::stamp::Stamp;

/// What an object is, which says how changes that are made at the same time come together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
#[repr(u8)]
pub enum Kind {
    /// A register of which the last write wins.
    Lww = 1,
    /// A register that keeps all values that were written at the same time.
    Mv = 2,
    /// A counter that goes up and down.
    Counter = 3,
    /// A set of byte strings. What is added while it is removed elsewhere stays.
    Set = 4,
    /// Named values of these kinds, and maps within maps.
    Map = 5,
    /// A register of which each value proves by whom and when it was written. Applications cannot open it.
    Sealed = 6,
}

impl Kind {
    /// All kinds that applications use.
    pub const ALL: [Self; 5] = [Self::Lww, Self::Mv, Self::Counter, Self::Set, Self::Map];

    /// As it is written.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Lww => "lww",
            Self::Mv => "mv",
            Self::Counter => "counter",
            Self::Set => "set",
            Self::Map => "map",
            Self::Sealed => "sealed",
        }
    }

    pub(crate) fn of(number: u8) -> Result<Self, Garbage> {
        let kind = Self::ALL.into_iter().chain([Self::Sealed]).find(|kind| *kind as u8 == number);
        kind.ok_or(Garbage("an object of an unknown kind"))
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// No kind of object is called so.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is no kind of shared state: use lww, mv, counter, set or map")]
pub struct KindError(String);

impl FromStr for Kind {
    type Err = KindError;

    fn from_str(text: &str) -> Result<Self, KindError> {
        Self::ALL.into_iter().find(|kind| kind.as_str() == text).ok_or_else(|| KindError(text.into()))
    }
}

/// Names an object of a realm. Objects of different kinds may share a name: so two nodes that create one at the same time always agree.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ObjectId {
    /// Its name.
    pub name: Name,
    /// What it is.
    pub kind: Kind,
}

impl fmt::Display for ObjectId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} `{}`", self.kind, self.name)
    }
}

impl ObjectId {
    /// Decides which nodes keep it: all kinds of a name are at the same ones.
    pub(crate) fn shard(&self) -> Shard {
        Shard::of(&self.name)
    }
}

/// A replica of an object.
#[derive(Clone, Debug)]
pub(crate) struct Object {
    /// When it was last deleted. What was changed by those who did not know of that is gone with it.
    life: Stamp,
    content: Content,
}

#[derive(Clone, Debug)]
pub(crate) enum Content {
    Register(Register),
    Counter(Counter),
    Rows(Rows),
}

/// What replicas tell each other: something that was changed, or all that there is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Change {
    pub(crate) life: Stamp,
    pub(crate) part: Part,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    Register(Register),
    Counter(Counter),
    Rows(RowsPart),
}

/// What joining a change did.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Joined {
    pub(crate) is_changed: bool,
    /// It began a new life, so nothing of what was there counts any more.
    pub(crate) is_new: bool,
    /// The rows that are different.
    pub(crate) rows: Vec<Key>,
}

impl Content {
    pub(super) fn empty(kind: Kind) -> Self {
        match kind {
            Kind::Lww | Kind::Sealed => Self::Register(Register::default()),
            Kind::Counter => Self::Counter(Counter::default()),
            Kind::Mv | Kind::Set | Kind::Map => Self::Rows(Rows::default()),
        }
    }

    fn digest(&self) -> u64 {
        match self {
            Self::Register(register) => register.digest(),
            Self::Counter(counter) => counter.digest(),
            Self::Rows(rows) => rows.digest(),
        }
    }
}

impl Object {
    pub(crate) fn new(kind: Kind) -> Self {
        Self { life: Stamp::default(), content: Content::empty(kind) }
    }

    /// What was on a disk.
    pub(crate) const fn restore(life: Stamp, content: Content) -> Self {
        Self { life, content }
    }

    pub(crate) const fn life(&self) -> &Stamp {
        &self.life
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

    /// Equal for replicas that have the same, and else different, but for one case in 2⁶⁴.
    pub(crate) fn digest(&self) -> u64 {
        mix(self.life.digest()) ^ self.content.digest()
    }

    /// About what it takes in memory.
    pub(crate) fn bytes(&self) -> usize {
        size_of::<Self>()
            + match &self.content {
                Content::Register(register) => register.bytes(),
                Content::Counter(counter) => counter.bytes(),
                Content::Rows(rows) => rows.bytes(),
            }
    }

    /// About how many bytes more it takes after a change; less than 0 if it takes less.
    pub(crate) fn growth(&self, change: &Change) -> i64 {
        if change.life < self.life {
            return 0;
        }
        let difference = |theirs: usize, own: usize| theirs as i64 - own as i64;
        match (&self.content, &change.part) {
            (Content::Register(own), Part::Register(theirs)) if theirs.stamp() > own.stamp() => {
                difference(theirs.bytes(), own.bytes())
            }
            (Content::Counter(_), Part::Counter(theirs)) => difference(theirs.bytes(), 0),
            (Content::Rows(own), Part::Rows(theirs)) if change.life == self.life => own.growth(theirs),
            (Content::Rows(own), Part::Rows(theirs)) => difference(theirs.bytes(), own.bytes()),
            // Nothing changes.
            _ => 0,
        }
    }

    /// How long the value of a register is, which the next one takes the place of.
    pub(crate) fn value_bytes(&self) -> usize {
        match &self.content {
            Content::Register(register) => register.raw().map_or(0, bytes::Bytes::len),
            Content::Counter(_) | Content::Rows(_) => 0,
        }
    }

    /// Whether nothing was done with it since it was deleted, or ever.
    pub(crate) fn is_untouched(&self) -> bool {
        match &self.content {
            Content::Register(register) => register.stamp().is_none(),
            Content::Counter(counter) => counter.actors() == 0,
            Content::Rows(rows) => rows.context().is_empty() && rows.is_empty(),
        }
    }

    /// For how long there has been nothing in it: since it was deleted, since its value is over, or since the end of the generation in which
    /// the last element or field was removed. `None` if that is not so.
    pub(crate) fn over_for(&self, now: UnixMillis) -> Option<Duration> {
        match &self.content {
            Content::Register(register) if !self.is_untouched() => register.over_for(now),
            Content::Rows(rows) if rows.is_empty() && !rows.context().is_empty() => {
                rows.context().touched()?.over_for(now)
            }
            _ => self.is_untouched().then(|| self.life.age(now)),
        }
    }

    /// When all is over that was ever written to a register, as far as it knows: then nothing older can come back.
    pub(crate) fn gone_by(&self) -> Option<UnixMillis> {
        match &self.content {
            Content::Register(register) if self.life.is_none() => register.gone_by(),
            _ => None,
        }
    }

    /// Empties a register that was written in the future if another replica has one that was not: then a clock was wrong here, and nobody
    /// else has taken in what it wrote.
    pub(crate) fn give_way(&mut self, now: UnixMillis, change: &Change) {
        if let (Content::Register(own), Part::Register(other)) = (&mut self.content, &change.part)
            && self.life == change.life
            && own.stamp().is_ahead(now)
            && !other.stamp().is_ahead(now)
            && !other.stamp().is_none()
        {
            *own = Register::default();
        }
    }

    /// Drops the bytes of a value whose time is over. Other replicas need not do the same. Returns whether there were any.
    pub(crate) fn trim(&mut self, now: UnixMillis) -> bool {
        if let Content::Register(register) = &mut self.content { register.trim(now) } else { false }
    }

    /// How much it has of what a run has put there or counted. That grows with each such change.
    pub(crate) fn last_of(&self, run: &Actor) -> u64 {
        match &self.content {
            Content::Register(_) => 0,
            Content::Counter(counter) => counter.count_of(run),
            Content::Rows(rows) => rows.context().count(run),
        }
    }

    /// Changes it as `actor`, and returns what others have to know.
    pub(crate) fn edit(
        &mut self,
        kind: Kind,
        now: UnixMillis,
        actor: Actor,
        edit: Edit,
    ) -> Result<(Change, Joined), EditError> {
        let (part, rows) = super::edit::apply(&mut self.content, kind, now, actor, edit)?;
        Ok((Change { life: self.life, part }, Joined { is_changed: true, is_new: false, rows }))
    }

    /// Deletes it: it begins anew, and empty.
    pub(crate) fn delete(&mut self, kind: Kind, now: UnixMillis, actor: Actor) -> Change {
        self.life = Stamp::next(now, actor, self.life);
        self.content = Content::empty(kind);
        self.whole()
    }

    /// Takes over what another replica knows.
    pub(crate) fn join(&mut self, kind: Kind, change: &Change) -> Result<Joined, Garbage> {
        let fits = matches!(
            (&self.content, &change.part),
            (Content::Register(_), Part::Register(_))
                | (Content::Counter(_), Part::Counter(_))
                | (Content::Rows(_), Part::Rows(_))
        );
        if !fits {
            return Err(Garbage("a change of another kind than its object"));
        }
        if change.life < self.life {
            return Ok(Joined::default());
        }
        let is_new = change.life > self.life;
        if is_new {
            *self = Self { life: change.life, content: Content::empty(kind) };
        }
        let mut joined = Joined { is_changed: is_new, is_new, rows: Vec::new() };
        match (&mut self.content, &change.part) {
            (Content::Register(own), Part::Register(theirs)) => joined.is_changed |= own.join(theirs),
            (Content::Counter(own), Part::Counter(theirs)) => joined.is_changed |= own.join(theirs),
            (Content::Rows(own), Part::Rows(theirs)) => {
                let (rows, is_news) = own.join(theirs);
                joined.rows = rows;
                joined.is_changed |= is_news;
            }
            _ => {}
        }
        Ok(joined)
    }

    /// All that there is.
    pub(crate) fn whole(&self) -> Change {
        let part = match &self.content {
            Content::Register(register) => Part::Register(register.clone()),
            Content::Counter(counter) => Part::Counter(counter.clone()),
            Content::Rows(rows) => Part::Rows(rows.whole()),
        };
        Change { life: self.life, part }
    }
}

impl Change {
    /// Adds another change of the same object, so that both travel as one. `false` if these cannot be put together.
    pub(crate) fn add(&mut self, other: &Self) -> bool {
        if self.life != other.life {
            if other.life > self.life {
                *self = other.clone();
            }
            return true;
        }
        match (&mut self.part, &other.part) {
            (Part::Register(own), Part::Register(other)) => {
                own.join(other);
                true
            }
            (Part::Counter(own), Part::Counter(other)) => {
                own.merge(other);
                true
            }
            (Part::Rows(own), Part::Rows(other)) => own.add(other),
            _ => false,
        }
    }

    /// The same in pieces of at most about 256 KiB, as far as there are several rows.
    pub(crate) fn split(self) -> Vec<Self> {
        let Self { life, part } = self;
        match part {
            Part::Rows(rows) => {
                rows.split().into_iter().map(|rows| Self { life, part: Part::Rows(rows) }).collect()
            }
            Part::Register(_) | Part::Counter(_) => vec![Self { life, part }],
        }
    }

    /// At most what it takes on the wire.
    pub(crate) fn bytes(&self) -> usize {
        32 + match &self.part {
            Part::Register(register) => register.bytes(),
            Part::Counter(counter) => counter.bytes(),
            Part::Rows(rows) => rows.bytes(),
        }
    }

    /// Whether it says only that something is gone.
    pub(crate) fn removes(&self, now: UnixMillis) -> bool {
        match &self.part {
            Part::Register(register) => register.is_cleared(now),
            Part::Counter(counter) => counter.actors() == 0,
            Part::Rows(RowsPart::Changed(rows)) => rows.values().all(|change| change.row.0.is_empty()),
            Part::Rows(RowsPart::Range { rows, .. }) => rows.is_empty(),
            Part::Rows(RowsPart::Seen(_)) => false,
        }
    }

    /// An object which has this and nothing else.
    pub(crate) fn to_object(&self, kind: Kind) -> Result<Object, Garbage> {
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
    fn decode(from: &mut Reader) -> Result<Self, Garbage> {
        let kind = Kind::of(from.byte()?)?;
        let name = bytes::Bytes::decode(from)?;
        let name = std::str::from_utf8(&name).ok().and_then(|name| name.parse().ok());
        Ok(Self { kind, name: name.ok_or(Garbage("a name that is none"))? })
    }
}

impl Encode for Change {
    fn encode(&self, out: &mut Vec<u8>) {
        self.life.encode(out);
        match &self.part {
            Part::Register(register) => {
                out.push(0);
                register.encode(out);
            }
            Part::Counter(counter) => {
                out.push(1);
                counter.encode(out);
            }
            Part::Rows(rows) => {
                out.push(2);
                rows.encode(out);
            }
        }
    }
}

impl Decode for Change {
    fn decode(from: &mut Reader) -> Result<Self, Garbage> {
        let life = Stamp::decode(from)?;
        let part = match from.byte()? {
            0 => Part::Register(Register::decode(from)?),
            1 => Part::Counter(Counter::decode(from)?),
            2 => Part::Rows(RowsPart::decode(from)?),
            _ => return Err(Garbage("a change of an unknown kind")),
        };
        Ok(Self { life, part })
    }
}

#[cfg(test)]
#[path = "object_test.rs"]
mod tests;

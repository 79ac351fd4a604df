//! What nodes tell each other about shared state. All of it travels on one lane, in order.

use bytes::Bytes;
use macula_proto::limits::PAYLOAD_BYTES_MAX;
use macula_proto::{Frame, FrameKind, ProtoError, Realm};

use super::buckets::{BUCKETS, Buckets};
use super::codec::{Decode, Encode, Garbage, Reader};
use super::context::Context;
use super::find::{Found, Search};
use super::keepers::{SHARDS, Shard};
use super::object::{Change, Content, Kind, Object, ObjectId, Part};
use super::rows::Key;
use super::stamp::Stamp;

/// Most entries of a list in a message.
pub(crate) const LIST_MAX: usize = 16_384;

/// Lists of names that wait together are sent as one up to this length: names may have 255 bytes.
const TOGETHER_MAX: usize = 2_048;

/// Larger objects are pulled.
const WHOLE_BYTES_MAX: usize = 64 << 10;

/// In how many parts a shard is compared.
pub(crate) const PARTS: usize = 64;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Message {
    /// Something changed. A keeper passes it on to the others, unless it `is_passed_on` to them already.
    Changed { id: ObjectId, change: Change, is_passed_on: bool },
    /// All that the sender has of an object. Whoever has more sends that back, if it `is_question`.
    Whole { id: ObjectId, change: Change, is_question: bool },
    /// The receiver shall say when all that came before is on its disk.
    Save(u64),
    /// It is.
    Saved(u64),
    /// The sender has opened these objects, of which it has this.
    Follow(Vec<(ObjectId, u64)>),
    /// It has closed them.
    Unfollow(Vec<ObjectId>),
    /// The answer to [`Follow`](Self::Follow), behind whatever the sender has of these objects.
    Followed(Vec<(ObjectId, Standing)>),
    /// There was no room for all changes that the receiver should have got: it shall ask again.
    Missed,
    /// The sender is handing its objects over, and cannot be a successor. It is encoded as a [`Told`](Self::Told) without shards, which
    /// version 0.1 ignores.
    Leaving,
    /// Digests of shards that both nodes keep.
    Sums(Vec<(Shard, u64)>),
    /// Digests of the parts of a shard that is different: of the objects of which the tags begin with the same six bits.
    Parts { shard: Shard, sums: Box<[u64; PARTS]> },
    /// What the sender has in some parts of a shard, with a bit for each: objects by tag, with their digests, from one tag up to another one.
    List { shard: Shard, parts: u64, tags: (u64, u64), objects: Vec<(u64, u64)> },
    /// The receiver shall send these objects.
    Want { shard: Shard, tags: Vec<u64> },
    /// The end of a comparison, behind what the receiver did not have: whether that was all of it, and whether the sender has all there is.
    Told { shards: Vec<Shard>, is_all: bool, is_complete: bool },
    /// What the sender has of a large object, which is compared by bucket.
    Summary { id: ObjectId, life: Stamp, context: Context, digests: Box<[u64; BUCKETS]>, is_question: bool },
    /// The receiver shall send the rows of these buckets that come behind a key.
    Pull { id: ObjectId, number: u64, buckets: Buckets, after: Option<Key> },
    /// Its answer, with the same number.
    Rows { id: ObjectId, number: u64, change: Change },
    /// The receiver shall look for objects.
    Find { question: u64, search: Search },
    /// Its answer.
    Found { question: u64, found: Found },
}

/// What a keeper says of an object that somebody follows there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Standing {
    /// It has all that there is.
    pub(crate) is_complete: bool,
    /// It had just what the other node has.
    pub(crate) is_same: bool,
}

impl Message {
    /// Returns the message that carries an object, or the summary of a large one.
    pub(crate) fn of_object(id: &ObjectId, object: &Object, is_question: bool) -> Self {
        match object.content() {
            Content::Rows(rows) if rows.bytes() > WHOLE_BYTES_MAX => Self::Summary {
                id: id.clone(),
                life: *object.life(),
                context: rows.context().clone(),
                digests: Box::new(*rows.digests()),
                is_question,
            },
            _ => Self::Whole { id: id.clone(), change: object.whole(), is_question },
        }
    }

    pub(crate) fn to_frame(&self, realm: &Realm) -> Result<Frame, ProtoError> {
        let mut payload = Vec::new();
        Bytes::from(realm.to_wire()).encode(&mut payload);
        self.encode(&mut payload);
        Frame::new(FrameKind::STATE, &(), payload.into())
    }

    /// The object that it is about, if it is about one.
    pub(crate) const fn object(&self) -> Option<&ObjectId> {
        match self {
            Self::Changed { id, .. }
            | Self::Whole { id, .. }
            | Self::Summary { id, .. }
            | Self::Pull { id, .. }
            | Self::Rows { id, .. } => Some(id),
            _ => None,
        }
    }

    /// Whether only nodes that keep the same objects have that to say.
    pub(crate) const fn is_among_keepers(&self) -> bool {
        matches!(
            self,
            Self::Sums(_) | Self::Parts { .. } | Self::List { .. } | Self::Want { .. } | Self::Told { .. }
        )
    }

    /// The value of a sealed register that it brings.
    pub(crate) fn sealed_value(&self) -> Option<&Bytes> {
        let (Self::Changed { id, change, .. }
        | Self::Whole { id, change, .. }
        | Self::Rows { id, change, .. }) = self
        else {
            return None;
        };
        match &change.part {
            Part::Register(register) if id.kind == Kind::Sealed => register.raw(),
            _ => None,
        }
    }

    /// Adds another list of names of the same kind, so that both travel as one. Gives back what cannot be added.
    pub(crate) fn add(&mut self, other: Self) -> Option<Self> {
        let fits = |own: usize, more: usize| own + more <= TOGETHER_MAX;
        match (self, other) {
            (Self::Follow(own), Self::Follow(more)) if fits(own.len(), more.len()) => own.extend(more),
            (Self::Unfollow(own), Self::Unfollow(more)) if fits(own.len(), more.len()) => own.extend(more),
            (Self::Followed(own), Self::Followed(more)) if fits(own.len(), more.len()) => own.extend(more),
            (_, other) => return Some(other),
        }
        None
    }

    /// Whether it may take long to answer.
    pub(crate) const fn is_costly(&self) -> bool {
        match self {
            Self::Whole { .. }
            | Self::Follow(_)
            | Self::Sums(_)
            | Self::Parts { .. }
            | Self::List { .. }
            | Self::Want { .. }
            | Self::Summary { .. }
            | Self::Pull { .. }
            | Self::Rows { .. }
            | Self::Find { .. } => true,
            Self::Changed { .. }
            | Self::Save(_)
            | Self::Saved(_)
            | Self::Unfollow(_)
            | Self::Followed(_)
            | Self::Missed
            | Self::Leaving
            | Self::Told { .. }
            | Self::Found { .. } => false,
        }
    }

    /// The realm, and what is to be read with [`Decode`].
    pub(crate) fn realm_of(frame: &Frame) -> Result<(Realm, Bytes), Garbage> {
        let mut from = Reader(frame.payload().clone());
        let realm = Bytes::decode(&mut from)?;
        let realm = std::str::from_utf8(&realm).ok().and_then(|realm| Realm::from_wire(realm).ok());
        Ok((realm.ok_or(Garbage("a realm that is none"))?, from.0))
    }

    /// About what it takes on the wire.
    pub(crate) fn bytes(&self) -> usize {
        let name = |id: &ObjectId| 8 + id.name.as_str().len();
        16 + match self {
            Self::Changed { change, .. } | Self::Whole { change, .. } | Self::Rows { change, .. } => {
                64 + change.bytes()
            }
            Self::Follow(objects) => objects.iter().map(|(id, _)| 10 + name(id)).sum(),
            Self::Unfollow(ids) => ids.iter().map(name).sum(),
            Self::Followed(objects) => objects.iter().map(|(id, _)| 1 + name(id)).sum(),
            Self::Parts { .. } => 8 * PARTS,
            Self::Sums(sums) => sums.len() * 9,
            Self::List { objects, .. } => objects.len() * 16,
            Self::Want { tags, .. } => tags.len() * 8,
            Self::Summary { context, .. } => 8 * BUCKETS + 64 + context.bytes(),
            Self::Found { found, .. } => {
                let content = |change: &Option<Change>| change.as_ref().map_or(0, Change::bytes);
                found.objects.iter().map(|object| name(&object.id) + 10 + content(&object.content)).sum()
            }
            Self::Save(_)
            | Self::Saved(_)
            | Self::Missed
            | Self::Leaving
            | Self::Told { .. }
            | Self::Pull { .. }
            | Self::Find { .. } => 64,
        }
    }
}

/// Largest change that fits a message, with room for the rest.
pub(crate) const CHANGE_BYTES_MAX: usize = PAYLOAD_BYTES_MAX - 64 * 1024;

/// The first byte of each message.
mod kind {
    pub(super) const CHANGED: u8 = 0;
    pub(super) const WHOLE: u8 = 1;
    pub(super) const SAVE: u8 = 2;
    pub(super) const SAVED: u8 = 3;
    pub(super) const FOLLOW: u8 = 4;
    pub(super) const UNFOLLOW: u8 = 5;
    pub(super) const FOLLOWED: u8 = 6;
    pub(super) const SUMS: u8 = 7;
    pub(super) const TOLD: u8 = 8;
    pub(super) const LIST: u8 = 9;
    pub(super) const WANT: u8 = 10;
    pub(super) const SUMMARY: u8 = 11;
    pub(super) const PULL: u8 = 12;
    pub(super) const FIND: u8 = 13;
    pub(super) const FOUND: u8 = 14;
    pub(super) const MISSED: u8 = 15;
    pub(super) const PARTS: u8 = 16;
    pub(super) const ROWS: u8 = 17;
}

impl Encode for Message {
    fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Changed { id, change, is_passed_on } => {
                put(out, kind::CHANGED, &[id, is_passed_on, change]);
            }
            Self::Whole { id, change, is_question } => put(out, kind::WHOLE, &[id, is_question, change]),
            Self::Save(number) => put(out, kind::SAVE, &[number]),
            Self::Saved(number) => put(out, kind::SAVED, &[number]),
            Self::Follow(objects) => put(out, kind::FOLLOW, &[objects]),
            Self::Unfollow(ids) => put(out, kind::UNFOLLOW, &[ids]),
            Self::Followed(objects) => put(out, kind::FOLLOWED, &[objects]),
            Self::Missed => put(out, kind::MISSED, &[]),
            Self::Leaving => put(out, kind::TOLD, &[&false, &false, &Vec::<Shard>::new()]),
            Self::Sums(sums) => put(out, kind::SUMS, &[sums]),
            Self::Parts { shard, sums } => put(out, kind::PARTS, &[shard, &Digests(sums.clone())]),
            Self::List { shard, parts, tags: (first, last), objects } => {
                put(out, kind::LIST, &[shard, parts, first, last, objects]);
            }
            Self::Told { shards, is_all, is_complete } => {
                put(out, kind::TOLD, &[is_all, is_complete, shards]);
            }
            Self::Want { shard, tags } => put(out, kind::WANT, &[shard, tags]),
            Self::Summary { id, life, context, digests, is_question } => {
                put(out, kind::SUMMARY, &[id, is_question, life, &Digests(digests.clone()), context]);
            }
            Self::Pull { id, number, buckets, after } => put(out, kind::PULL, &[id, number, buckets, after]),
            Self::Rows { id, number, change } => put(out, kind::ROWS, &[id, number, change]),
            Self::Find { question, search } => put(out, kind::FIND, &[question, search]),
            Self::Found { question, found } => put(out, kind::FOUND, &[question, found]),
        }
    }
}

fn put(out: &mut Vec<u8>, kind: u8, fields: &[&dyn Encode]) {
    out.push(kind);
    fields.iter().for_each(|field| field.encode(out));
}

impl Decode for Message {
    fn decode(from: &mut Reader) -> Result<Self, Garbage> {
        Ok(match from.byte()? {
            kind::CHANGED => {
                let id = ObjectId::decode(from)?;
                let is_passed_on = bool::decode(from)?;
                Self::Changed { id, is_passed_on, change: Change::decode(from)? }
            }
            kind::WHOLE => {
                let id = ObjectId::decode(from)?;
                let is_question = bool::decode(from)?;
                Self::Whole { id, is_question, change: Change::decode(from)? }
            }
            kind::SAVE => Self::Save(u64::decode(from)?),
            kind::SAVED => Self::Saved(u64::decode(from)?),
            kind::FOLLOW => Self::Follow(list(from, 4)?),
            kind::UNFOLLOW => Self::Unfollow(list(from, 3)?),
            kind::FOLLOWED => Self::Followed(list(from, 4)?),
            kind::MISSED => Self::Missed,
            kind::SUMS => Self::Sums(list(from, 2)?),
            kind::PARTS => {
                let shard = Shard::decode(from)?;
                Self::Parts { shard, sums: Digests::decode(from)?.0 }
            }
            kind::TOLD => {
                let is_all = bool::decode(from)?;
                let is_complete = bool::decode(from)?;
                let shards: Vec<Shard> = list(from, 1)?;
                if shards.is_empty() && !is_all && !is_complete {
                    Self::Leaving
                } else {
                    Self::Told { is_all, is_complete, shards }
                }
            }
            kind::LIST => {
                let shard = Shard::decode(from)?;
                let parts = u64::decode(from)?;
                let tags = (u64::decode(from)?, u64::decode(from)?);
                Self::List { shard, parts, tags, objects: list(from, 2)? }
            }
            kind::WANT => Self::Want { shard: Shard::decode(from)?, tags: list(from, 1)? },
            kind::SUMMARY => {
                let id = ObjectId::decode(from)?;
                let is_question = bool::decode(from)?;
                let life = Stamp::decode(from)?;
                let Digests(digests) = Digests::decode(from)?;
                Self::Summary { id, life, context: Context::decode(from)?, digests, is_question }
            }
            kind::PULL => {
                let id = ObjectId::decode(from)?;
                let number = u64::decode(from)?;
                Self::Pull { id, number, buckets: Buckets::decode(from)?, after: Option::decode(from)? }
            }
            kind::ROWS => {
                let id = ObjectId::decode(from)?;
                let number = u64::decode(from)?;
                Self::Rows { id, number, change: Change::decode(from)? }
            }
            kind::FIND => Self::Find { question: u64::decode(from)?, search: Search::decode(from)? },
            kind::FOUND => Self::Found { question: u64::decode(from)?, found: Found::decode(from)? },
            _ => return Err(Garbage("a message of an unknown kind")),
        })
    }
}

fn list<T: Decode>(from: &mut Reader, least: usize) -> Result<Vec<T>, Garbage> {
    let length = from.length(least)?;
    if length > LIST_MAX {
        return Err(Garbage("a list that is too long"));
    }
    (0..length).map(|_| T::decode(from)).collect()
}

struct Digests<const N: usize>(Box<[u64; N]>);

impl<const N: usize> Encode for Digests<N> {
    fn encode(&self, out: &mut Vec<u8>) {
        self.0.iter().for_each(|digest| out.extend(digest.to_be_bytes()));
    }
}

impl<const N: usize> Decode for Digests<N> {
    fn decode(from: &mut Reader) -> Result<Self, Garbage> {
        let mut digests = Box::new([0; N]);
        for digest in digests.iter_mut() {
            *digest = from.fixed()?;
        }
        Ok(Self(digests))
    }
}

impl Encode for Standing {
    fn encode(&self, out: &mut Vec<u8>) {
        out.push(u8::from(self.is_complete) | u8::from(self.is_same) << 1);
    }
}

impl Decode for Standing {
    fn decode(from: &mut Reader) -> Result<Self, Garbage> {
        match from.byte()? {
            bits @ 0..4 => Ok(Self { is_complete: bits & 1 == 1, is_same: bits >> 1 == 1 }),
            _ => Err(Garbage("neither yes nor no, twice")),
        }
    }
}

impl Encode for Shard {
    fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.0);
    }
}

impl Decode for Shard {
    fn decode(from: &mut Reader) -> Result<Self, Garbage> {
        let shard = from.byte()?;
        if usize::from(shard) < SHARDS { Ok(Self(shard)) } else { Err(Garbage("a shard that is none")) }
    }
}

impl<A: Encode, B: Encode> Encode for (A, B) {
    fn encode(&self, out: &mut Vec<u8>) {
        self.0.encode(out);
        self.1.encode(out);
    }
}

impl<A: Decode, B: Decode> Decode for (A, B) {
    fn decode(from: &mut Reader) -> Result<Self, Garbage> {
        Ok((A::decode(from)?, B::decode(from)?))
    }
}

#[cfg(test)]
#[path = "message_test.rs"]
mod tests;

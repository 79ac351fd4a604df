//! Messages of the shared state protocol. All messages to a peer are sent in order on a single transport
//! lane.

use bytes::Bytes;
use macula_proto::limits::PAYLOAD_BYTES_MAX;
use macula_proto::{Frame, FrameKind, ProtoError, Realm, UnixMillis};

use super::buckets::{BUCKETS, Buckets};
use super::codec::{Decode, DecodeError, Encode, Reader};
use super::context::CausalContext;
use super::object::{Delta, Object, ObjectId};
use super::search::{Search, SearchPage, SearchScope};
use super::selection::Selection;
use super::stamp::Stamp;
use crate::content::{Content, DeltaPayload, Kind};
use crate::object::has_long_name;
use crate::register::Register;
use crate::row::Key;
use crate::shard::{PARTS, SHARDS, Shard};

/// Maximum number of entries in any list of a message.
pub(crate) const LIST_MAX: usize = 16_384;

/// Maximum length of a coalesced list of object ids, whose names can take 255 bytes each. Only the first one
/// may be longer.
const COALESCED_IDS_MAX: usize = 2_048;

/// Maximum size of a set or map that is sent in one message. Larger ones are pulled in chunks.
const WHOLE_BYTES_MAX: usize = 64 << 10;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Message {
    /// A delta. The receiver forwards it to the other replicas unless `is_forwarded` is set.
    Changed { id: ObjectId, change: Delta, is_forwarded: bool },
    /// The sender's full state of an object. If `wants_reply` is set and the receiver has updates that the
    /// sender lacks, the receiver replies with its own state.
    Whole { id: ObjectId, change: Delta, wants_reply: bool },
    /// A delta for a spare node or a watcher, which caches the object. The sender also sends it to the replicas.
    Keep { id: ObjectId, change: Delta },
    /// Requests an acknowledgement once all earlier messages have been persisted.
    Save(u64),
    /// Allows the receiver to acknowledge a [`Save`](Self::Save) that follows immediately before it has synced
    /// its disk. This is encoded as an [`Unfollow`](Self::Unfollow) without objects, which older releases ignore.
    SkipSync,
    /// Acknowledges the [`Save`](Self::Save) with this number.
    Saved(u64),
    /// Subscribes to objects, giving the sender's digest of each.
    Follow(Vec<(ObjectId, u64)>),
    /// Cancels subscriptions.
    Unfollow(Vec<ObjectId>),
    /// The reply to [`Follow`](Self::Follow), sent after any state that the follower lacks.
    Followed(Vec<(ObjectId, FollowStatus)>),
    /// Deltas for the receiver were dropped, so it must resynchronize.
    Missed,
    /// The sender is departing and cannot be a successor. This is encoded as a
    /// [`CompareDone`](Self::CompareDone) without shards, which version 0.1 ignores.
    Leaving,
    /// Starts a comparison with the digests of shards that both nodes replicate.
    Sums(Vec<(Shard, u64)>),
    /// The partition digests of a shard whose digests did not match. An object's partition is given by the
    /// top six bits of its tag, which is the hash of its id.
    Parts { shard: Shard, sums: Box<[u64; PARTS]> },
    /// The tags (id hashes) and digests of the sender's objects. Covers only the partitions in the bit mask
    /// `parts` and the tags in the inclusive range `tags`.
    List { shard: Shard, parts: u64, tags: (u64, u64), objects: Vec<(u64, u64)> },
    /// Requests objects by their tags (id hashes).
    Want { shard: Shard, tags: Vec<u64> },
    /// Ends a comparison. `is_all` means that all differing objects were sent, and `is_complete` that the
    /// sender's copy of the shards is complete.
    CompareDone { shards: Vec<Shard>, is_all: bool, is_complete: bool },
    /// The causal context and bucket digests of a large object.
    Summary {
        id: ObjectId,
        epoch: Stamp,
        context: CausalContext,
        digests: Box<[u64; BUCKETS]>,
        wants_reply: bool,
    },
    /// Requests the next chunk of a large object: the rows in `buckets` whose keys sort after `after`.
    Pull { id: ObjectId, number: u64, buckets: Buckets, after: Option<Key> },
    /// The reply to the [`Pull`](Self::Pull) with the same number.
    Rows { id: ObjectId, number: u64, change: Delta },
    /// Requests a page of search results.
    Find { request: u64, search: Search },
    /// The reply to [`Find`](Self::Find).
    SearchPage { request: u64, found: SearchPage },
    /// Asks in which shards a search would find nothing. The search's own shard is ignored.
    Survey { request: u64, search: Search },
    /// The reply to [`Survey`](Self::Survey), with a bit for each shard that is complete and has no match.
    Surveyed { request: u64, empty: u64 },
    /// Replaces the sender's watch. This is encoded as a [`Find`](Self::Find) with the number [`WATCH_REQUEST`], which
    /// older releases answer with an empty page.
    Watch { number: u64, selection: Selection },
    /// The reply to [`Watch`](Self::Watch), with the sender's time, and registers with their sizes. Only its last part has the
    /// request's number, and the others have 0.
    Watched { number: u64, unix: UnixMillis, offered: Vec<(ObjectId, u64)> },
}

/// A request number that no search has.
pub(crate) const WATCH_REQUEST: u64 = 0;

/// A replica's status for an object, in its reply to a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FollowStatus {
    /// Whether the replica's copy of the shard is complete.
    pub(crate) is_complete: bool,
    /// Whether its digest matched the follower's.
    pub(crate) is_same: bool,
}

impl Message {
    /// Returns the message that carries an object, or the summary of a large one.
    pub(crate) fn of_object(id: &ObjectId, object: &Object, wants_reply: bool) -> Self {
        match object.content() {
            Content::Rows(rows) if rows.bytes() > WHOLE_BYTES_MAX => Self::Summary {
                id: id.clone(),
                epoch: *object.epoch(),
                context: rows.context().clone(),
                digests: Box::new(*rows.digests()),
                wants_reply,
            },
            _ => Self::Whole { id: id.clone(), change: object.whole(), wants_reply },
        }
    }

    pub(crate) fn to_frame(&self, realm: &Realm) -> Result<Frame, ProtoError> {
        let mut payload = Vec::new();
        Bytes::from(realm.to_wire()).encode(&mut payload);
        self.encode(&mut payload);
        Frame::new(FrameKind::STATE, &(), payload.into())
    }

    /// Returns the object that the message refers to, if it refers to exactly one.
    pub(crate) const fn object(&self) -> Option<&ObjectId> {
        match self {
            Self::Changed { id, .. }
            | Self::Whole { id, .. }
            | Self::Keep { id, .. }
            | Self::Summary { id, .. }
            | Self::Pull { id, .. }
            | Self::Rows { id, .. } => Some(id),
            _ => None,
        }
    }

    /// Returns whether this is an anti-entropy message, which only replicas may send.
    pub(crate) const fn is_anti_entropy(&self) -> bool {
        matches!(
            self,
            Self::Sums(_)
                | Self::Parts { .. }
                | Self::List { .. }
                | Self::Want { .. }
                | Self::CompareDone { .. }
        )
    }

    /// Returns the sealed value that the message carries, if any.
    pub(crate) fn sealed_value(&self) -> Option<&Bytes> {
        self.sealed_register()?.1.raw()
    }

    pub(crate) fn sealed_register(&self) -> Option<(&ObjectId, &Register)> {
        let (Self::Changed { id, change, .. }
        | Self::Whole { id, change, .. }
        | Self::Keep { id, change }
        | Self::Rows { id, change, .. }) = self
        else {
            return None;
        };
        match &change.part {
            DeltaPayload::Register(register) if id.kind == Kind::Sealed => Some((id, register)),
            _ => None,
        }
    }

    /// Appends the object list of `other` to this message. Returns `other` if they cannot be coalesced.
    pub(crate) fn add(&mut self, other: Self) -> Option<Self> {
        let has_long_names = match &other {
            Self::Follow(more) => more.iter().any(|(id, _)| has_long_name(id)),
            Self::Unfollow(more) => more.iter().any(has_long_name),
            Self::Followed(more) => more.iter().any(|(id, _)| has_long_name(id)),
            _ => false,
        };
        let fits = |own: usize, more: usize| !has_long_names && own + more <= COALESCED_IDS_MAX;
        match (self, other) {
            (Self::Follow(own), Self::Follow(more)) if fits(own.len(), more.len()) => own.extend(more),
            (Self::Unfollow(own), Self::Unfollow(more)) if fits(own.len(), more.len()) => own.extend(more),
            (Self::Followed(own), Self::Followed(more)) if fits(own.len(), more.len()) => own.extend(more),
            (_, other) => return Some(other),
        }
        None
    }

    /// Returns whether handling the message may be slow.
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
            | Self::Survey { .. }
            | Self::Watch { .. }
            | Self::Watched { .. }
            | Self::Find { .. } => true,
            Self::Changed { .. }
            | Self::Keep { .. }
            | Self::Save(_)
            | Self::SkipSync
            | Self::Saved(_)
            | Self::Unfollow(_)
            | Self::Followed(_)
            | Self::Missed
            | Self::Leaving
            | Self::CompareDone { .. }
            | Self::Surveyed { .. }
            | Self::SearchPage { .. } => false,
        }
    }

    /// Splits a frame into its realm and the encoded message.
    pub(crate) fn realm_of(frame: &Frame) -> Result<(Realm, Bytes), DecodeError> {
        let mut from = Reader(frame.payload().clone());
        let realm = Bytes::decode(&mut from)?;
        let realm = std::str::from_utf8(&realm).ok().and_then(|realm| Realm::from_wire(realm).ok());
        Ok((realm.ok_or(DecodeError("invalid realm"))?, from.0))
    }

    /// Returns the approximate encoded size.
    pub(crate) fn bytes(&self) -> usize {
        let name = |id: &ObjectId| 8 + id.name.as_str().len();
        16 + match self {
            Self::Changed { change, .. }
            | Self::Whole { change, .. }
            | Self::Keep { change, .. }
            | Self::Rows { change, .. } => 64 + change.bytes(),
            Self::Watch { selection, .. } => selection.to_text().len(),
            Self::Follow(objects) | Self::Watched { offered: objects, .. } => {
                objects.iter().map(|(id, _)| 10 + name(id)).sum()
            }
            Self::Unfollow(ids) => ids.iter().map(name).sum(),
            Self::Followed(objects) => objects.iter().map(|(id, _)| 1 + name(id)).sum(),
            Self::Parts { .. } => 8 * PARTS,
            Self::Sums(sums) => sums.len() * 9,
            Self::List { objects, .. } => objects.len() * 16,
            Self::Want { tags, .. } => tags.len() * 8,
            Self::Summary { context, .. } => 8 * BUCKETS + 64 + context.bytes(),
            Self::SearchPage { found, .. } => {
                let content = |change: &Option<Delta>| change.as_ref().map_or(0, Delta::bytes);
                found.objects.iter().map(|object| name(&object.id) + 10 + content(&object.content)).sum()
            }
            Self::Save(_)
            | Self::SkipSync
            | Self::Saved(_)
            | Self::Missed
            | Self::Leaving
            | Self::CompareDone { .. }
            | Self::Pull { .. }
            | Self::Survey { .. }
            | Self::Surveyed { .. }
            | Self::Find { .. } => 64,
        }
    }
}

/// Maximum size of a delta, leaving space for the rest of its message.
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
    pub(super) const COMPARE_DONE: u8 = 8;
    pub(super) const LIST: u8 = 9;
    pub(super) const WANT: u8 = 10;
    pub(super) const SUMMARY: u8 = 11;
    pub(super) const PULL: u8 = 12;
    pub(super) const FIND: u8 = 13;
    pub(super) const FOUND: u8 = 14;
    pub(super) const MISSED: u8 = 15;
    pub(super) const PARTS: u8 = 16;
    pub(super) const ROWS: u8 = 17;
    pub(super) const KEEP: u8 = 18;
    pub(super) const SURVEY: u8 = 19;
    pub(super) const SURVEYED: u8 = 20;
    pub(super) const WATCHED: u8 = 21;
}

impl Encode for Message {
    fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Changed { id, change, is_forwarded } => {
                put(out, kind::CHANGED, &[id, is_forwarded, change]);
            }
            Self::Whole { id, change, wants_reply } => put(out, kind::WHOLE, &[id, wants_reply, change]),
            Self::Keep { id, change } => put(out, kind::KEEP, &[id, change]),
            Self::Save(number) => put(out, kind::SAVE, &[number]),
            Self::SkipSync => put(out, kind::UNFOLLOW, &[&Vec::<ObjectId>::new()]),
            Self::Saved(number) => put(out, kind::SAVED, &[number]),
            Self::Follow(objects) => put(out, kind::FOLLOW, &[objects]),
            Self::Unfollow(ids) => put(out, kind::UNFOLLOW, &[ids]),
            Self::Followed(objects) => put(out, kind::FOLLOWED, &[objects]),
            Self::Missed => put(out, kind::MISSED, &[]),
            Self::Leaving => put(out, kind::COMPARE_DONE, &[&false, &false, &Vec::<Shard>::new()]),
            Self::Sums(sums) => put(out, kind::SUMS, &[sums]),
            Self::Parts { shard, sums } => put(out, kind::PARTS, &[shard, &Digests(sums.clone())]),
            Self::List { shard, parts, tags: (first, last), objects } => {
                put(out, kind::LIST, &[shard, parts, first, last, objects]);
            }
            Self::CompareDone { shards, is_all, is_complete } => {
                put(out, kind::COMPARE_DONE, &[is_all, is_complete, shards]);
            }
            Self::Want { shard, tags } => put(out, kind::WANT, &[shard, tags]),
            Self::Summary { id, epoch, context, digests, wants_reply } => {
                put(out, kind::SUMMARY, &[id, wants_reply, epoch, &Digests(digests.clone()), context]);
            }
            Self::Pull { id, number, buckets, after } => put(out, kind::PULL, &[id, number, buckets, after]),
            Self::Rows { id, number, change } => put(out, kind::ROWS, &[id, number, change]),
            Self::Find { request, search } => put(out, kind::FIND, &[request, search]),
            Self::SearchPage { request, found } => put(out, kind::FOUND, &[request, found]),
            Self::Survey { request, search } => put(out, kind::SURVEY, &[request, search]),
            Self::Surveyed { request, empty } => put(out, kind::SURVEYED, &[request, empty]),
            Self::Watch { number, selection } => {
                let search = Search {
                    shard: Shard(0),
                    prefix: selection.to_text(),
                    after: None,
                    content_max: *number as usize,
                    scope: SearchScope::Open,
                };
                put(out, kind::FIND, &[&WATCH_REQUEST, &search]);
            }
            Self::Watched { number, unix, offered } => put(out, kind::WATCHED, &[number, &unix.0, offered]),
        }
    }
}

fn put(out: &mut Vec<u8>, kind: u8, fields: &[&dyn Encode]) {
    out.push(kind);
    fields.iter().for_each(|field| field.encode(out));
}

impl Decode for Message {
    fn decode(from: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match from.byte()? {
            kind::CHANGED => {
                let id = ObjectId::decode(from)?;
                let is_forwarded = bool::decode(from)?;
                Self::Changed { id, is_forwarded, change: Delta::decode(from)? }
            }
            kind::WHOLE => {
                let id = ObjectId::decode(from)?;
                let wants_reply = bool::decode(from)?;
                Self::Whole { id, wants_reply, change: Delta::decode(from)? }
            }
            kind::KEEP => Self::Keep { id: ObjectId::decode(from)?, change: Delta::decode(from)? },
            kind::SAVE => Self::Save(u64::decode(from)?),
            kind::SAVED => Self::Saved(u64::decode(from)?),
            kind::FOLLOW => Self::Follow(list(from, 4)?),
            kind::UNFOLLOW => match list(from, 3)? {
                ids if ids.is_empty() => Self::SkipSync,
                ids => Self::Unfollow(ids),
            },
            kind::FOLLOWED => Self::Followed(list(from, 4)?),
            kind::MISSED => Self::Missed,
            kind::SUMS => Self::Sums(list(from, 2)?),
            kind::PARTS => {
                let shard = Shard::decode(from)?;
                Self::Parts { shard, sums: Digests::decode(from)?.0 }
            }
            kind::COMPARE_DONE => {
                let is_all = bool::decode(from)?;
                let is_complete = bool::decode(from)?;
                let shards: Vec<Shard> = list(from, 1)?;
                if shards.is_empty() && !is_all && !is_complete {
                    Self::Leaving
                } else {
                    Self::CompareDone { is_all, is_complete, shards }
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
                let wants_reply = bool::decode(from)?;
                let epoch = Stamp::decode(from)?;
                let Digests(digests) = Digests::decode(from)?;
                Self::Summary { id, epoch, context: CausalContext::decode(from)?, digests, wants_reply }
            }
            kind::PULL => {
                let id = ObjectId::decode(from)?;
                let number = u64::decode(from)?;
                Self::Pull { id, number, buckets: Buckets::decode(from)?, after: Option::decode(from)? }
            }
            kind::ROWS => {
                let id = ObjectId::decode(from)?;
                let number = u64::decode(from)?;
                Self::Rows { id, number, change: Delta::decode(from)? }
            }
            kind::FIND => match (u64::decode(from)?, Search::decode(from)?) {
                (WATCH_REQUEST, Search { prefix, content_max, .. }) if prefix.starts_with(' ') => {
                    Self::Watch { number: content_max as u64, selection: Selection::from_text(&prefix)? }
                }
                (request, search) => Self::Find { request, search },
            },
            kind::WATCHED => {
                let number = u64::decode(from)?;
                Self::Watched { number, unix: UnixMillis(u64::decode(from)?), offered: list(from, 4)? }
            }
            kind::FOUND => Self::SearchPage { request: u64::decode(from)?, found: SearchPage::decode(from)? },
            kind::SURVEY => Self::Survey { request: u64::decode(from)?, search: Search::decode(from)? },
            kind::SURVEYED => Self::Surveyed { request: u64::decode(from)?, empty: u64::decode(from)? },
            _ => return Err(DecodeError("unknown message type")),
        })
    }
}

fn list<T: Decode>(from: &mut Reader, least: usize) -> Result<Vec<T>, DecodeError> {
    let length = from.length(least)?;
    if length > LIST_MAX {
        return Err(DecodeError("list too long"));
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
    fn decode(from: &mut Reader) -> Result<Self, DecodeError> {
        let mut digests = Box::new([0; N]);
        for digest in digests.iter_mut() {
            *digest = from.fixed()?;
        }
        Ok(Self(digests))
    }
}

impl Encode for FollowStatus {
    fn encode(&self, out: &mut Vec<u8>) {
        out.push(u8::from(self.is_complete) | u8::from(self.is_same) << 1);
    }
}

impl Decode for FollowStatus {
    fn decode(from: &mut Reader) -> Result<Self, DecodeError> {
        match from.byte()? {
            bits @ 0..4 => Ok(Self { is_complete: bits & 1 == 1, is_same: bits >> 1 == 1 }),
            _ => Err(DecodeError("invalid follow status")),
        }
    }
}

impl Encode for Shard {
    fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.0);
    }
}

impl Decode for Shard {
    fn decode(from: &mut Reader) -> Result<Self, DecodeError> {
        let shard = from.byte()?;
        if usize::from(shard) < SHARDS { Ok(Self(shard)) } else { Err(DecodeError("shard out of range")) }
    }
}

impl<A: Encode, B: Encode> Encode for (A, B) {
    fn encode(&self, out: &mut Vec<u8>) {
        self.0.encode(out);
        self.1.encode(out);
    }
}

impl<A: Decode, B: Decode> Decode for (A, B) {
    fn decode(from: &mut Reader) -> Result<Self, DecodeError> {
        Ok((A::decode(from)?, B::decode(from)?))
    }
}

#[cfg(test)]
#[path = "message_test.rs"]
mod tests;

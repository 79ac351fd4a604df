//! Which objects there are in a realm, with what is in them if that is wanted: each shard is asked for at a node that has all of it.

use bytes::Bytes;
use macula_proto::NodeId;

use super::codec::{Decode, Encode, Garbage, Reader};
use super::holdings::Holding;
use super::keepers::Shard;
use super::message::CHANGE_BYTES_MAX;
use super::object::{Change, Content, Kind, Object, ObjectId};
use super::replica::Replica;

/// Most objects in an answer.
const FOUND_MAX: usize = 4_096;

/// Which objects are looked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Which {
    /// Those that applications open.
    Open = 0,
    Sealed = 1,
    /// Sealed ones, also if their time is over.
    SealedAndOver = 2,
    /// Those that applications open, also if they were deleted or have no value any more.
    OpenAndOver = 3,
}

impl Which {
    /// The same, with what is over.
    pub(crate) const fn with_over(self) -> Self {
        match self {
            Self::Open | Self::OpenAndOver => Self::OpenAndOver,
            Self::Sealed | Self::SealedAndOver => Self::SealedAndOver,
        }
    }

    const fn is_sealed(self) -> bool {
        matches!(self, Self::Sealed | Self::SealedAndOver)
    }
}

/// What is looked for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Search {
    pub(crate) shard: Shard,
    /// How names begin.
    pub(crate) prefix: String,
    /// The last one that was found before.
    pub(crate) after: Option<ObjectId>,
    /// What is in the objects is wanted as well where it takes at most so many bytes of memory.
    pub(crate) content_max: usize,
    pub(crate) which: Which,
}

/// An object that was found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Listed {
    pub(crate) id: ObjectId,
    /// See [`ObjectInfo`](super::ObjectInfo).
    pub(crate) bytes: usize,
    pub(crate) content: Option<Change>,
}

/// One page of an answer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Found {
    pub(crate) objects: Vec<Listed>,
    /// There are more behind the last one.
    pub(crate) has_more: bool,
    /// Whoever answers has all there is in the shard.
    pub(crate) is_complete: bool,
}

impl Search {
    pub(crate) fn is_for(&self, id: &ObjectId) -> bool {
        let is_sealed = id.kind == Kind::Sealed;
        id.shard() == self.shard
            && is_sealed == self.which.is_sealed()
            && id.name.as_str().starts_with(&self.prefix)
    }
}

impl Replica {
    /// Whom to ask about a shard, this node itself if it has all of it.
    pub(crate) fn finders(&self, shard: Shard) -> Vec<NodeId> {
        if self.is_complete(shard) {
            return vec![self.me];
        }
        let home = self.home(shard, 0);
        let others = self.keepers.others(shard).iter().copied().filter(|node| Some(*node) != home);
        home.into_iter().chain(others).chain([self.me]).collect()
    }

    /// What there is here. A node that may lack something also tells what it knows to be gone: another one may not have heard of that.
    pub(crate) fn search(&self, search: &Search) -> Found {
        let is_complete = self.is_complete(search.shard);
        let is_over = |holding: &Holding| holding.object.over_for(self.now.unix).is_some();
        let is_there = |(id, holding): &(&ObjectId, &Holding)| {
            let is_wanted = match search.which {
                Which::Open | Which::Sealed => !is_over(holding) || !is_complete && holding.digest() != 0,
                Which::SealedAndOver | Which::OpenAndOver => holding.digest() != 0,
            };
            search.is_for(id) && is_wanted
        };
        let mut found = Found { is_complete, ..Found::default() };
        let content_max = search.content_max.min(CHANGE_BYTES_MAX / 2);
        let mut told = 0;
        for (id, holding) in self.holdings.behind(search.shard, search.after.as_ref()).filter(is_there) {
            let bytes = holding.object.bytes();
            let is_short = bytes <= if is_over(holding) { CHANGE_BYTES_MAX / 2 } else { content_max };
            told += id.name.as_str().len() + if is_short { bytes } else { 0 };
            if found.objects.len() >= FOUND_MAX || told > CHANGE_BYTES_MAX / 2 && !found.objects.is_empty() {
                found.has_more = true;
                break;
            }
            let content = is_short.then(|| holding.object.whole());
            found.objects.push(Listed { id: id.clone(), bytes: self.size(&holding.object), content });
        }
        found
    }

    /// How long a value is; of other objects, about what they take in memory.
    fn size(&self, object: &Object) -> usize {
        match object.content() {
            Content::Register(register) => register.value(self.now.unix).map_or(0, Bytes::len),
            Content::Counter(_) | Content::Rows(_) => object.bytes(),
        }
    }

    /// The same for another node; `None` if the answer would not fit into what waits for it.
    pub(crate) fn search_for(&mut self, node: NodeId, search: &Search) -> Option<Found> {
        let now = self.now.clock;
        let peer = self.peer(node);
        peer.heard = now;
        (!peer.outbox.is_overfull()).then(|| self.search(search))
    }
}

impl Encode for Search {
    fn encode(&self, out: &mut Vec<u8>) {
        self.shard.encode(out);
        (self.content_max as u64).encode(out);
        out.push(self.which as u8);
        Bytes::copy_from_slice(self.prefix.as_bytes()).encode(out);
        self.after.encode(out);
    }
}

impl Decode for Search {
    fn decode(from: &mut Reader) -> Result<Self, Garbage> {
        let shard = Shard::decode(from)?;
        let content_max = decode_size(from)?;
        let which = match from.byte()? {
            0 => Which::Open,
            1 => Which::Sealed,
            2 => Which::SealedAndOver,
            3 => Which::OpenAndOver,
            _ => return Err(Garbage("a search for unknown objects")),
        };
        let prefix = String::from_utf8(Bytes::decode(from)?.into());
        let prefix = prefix.map_err(|_| Garbage("a beginning of names that is no text"))?;
        Ok(Self { shard, prefix, after: Option::decode(from)?, content_max, which })
    }
}

/// More than there can be is as much as there can be.
fn decode_size(from: &mut Reader) -> Result<usize, Garbage> {
    Ok(u64::decode(from)?.try_into().unwrap_or(usize::MAX))
}

impl Encode for Listed {
    fn encode(&self, out: &mut Vec<u8>) {
        self.id.encode(out);
        (self.bytes as u64).encode(out);
        self.content.encode(out);
    }
}

impl Decode for Listed {
    fn decode(from: &mut Reader) -> Result<Self, Garbage> {
        let id = ObjectId::decode(from)?;
        let bytes = decode_size(from)?;
        Ok(Self { id, bytes, content: Option::decode(from)? })
    }
}

impl Encode for Found {
    fn encode(&self, out: &mut Vec<u8>) {
        self.is_complete.encode(out);
        self.has_more.encode(out);
        self.objects.encode(out);
    }
}

impl Decode for Found {
    fn decode(from: &mut Reader) -> Result<Self, Garbage> {
        let is_complete = bool::decode(from)?;
        let has_more = bool::decode(from)?;
        let length = from.length(4)?.min(FOUND_MAX + 1);
        let objects = (0..length).map(|_| Decode::decode(from)).collect::<Result<_, _>>()?;
        Ok(Self { objects, has_more, is_complete })
    }
}

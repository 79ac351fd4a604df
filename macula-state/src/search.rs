//! Searches a shard for objects by name prefix, optionally returning their content.

use bytes::Bytes;

use super::codec::{Decode, DecodeError, Encode, Reader};
use super::object::{Delta, ObjectId};
use crate::content::Kind;
use crate::shard::Shard;

/// Maximum number of objects in one page of results.
pub(crate) const PAGE_OBJECTS_MAX: usize = 4_096;

/// The class of objects that a search returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SearchScope {
    /// Application objects.
    Open = 0,
    Sealed = 1,
    /// Sealed values, including expired ones.
    SealedWithExpired = 2,
    /// Application objects, including deleted and expired ones.
    OpenWithExpired = 3,
}

impl SearchScope {
    /// Returns the same scope, extended to deleted and expired objects.
    pub(crate) const fn with_expired(self) -> Self {
        match self {
            Self::Open | Self::OpenWithExpired => Self::OpenWithExpired,
            Self::Sealed | Self::SealedWithExpired => Self::SealedWithExpired,
        }
    }

    const fn is_sealed(self) -> bool {
        matches!(self, Self::Sealed | Self::SealedWithExpired)
    }
}

/// A request for one page of a shard's objects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Search {
    pub(crate) shard: Shard,
    /// Prefix that object names must have.
    pub(crate) prefix: String,
    /// The last object of the previous page.
    pub(crate) after: Option<ObjectId>,
    /// Content is included for objects that take at most this many bytes of memory.
    pub(crate) content_max: usize,
    pub(crate) scope: SearchScope,
}

/// One search result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SearchEntry {
    pub(crate) id: ObjectId,
    /// See [`ObjectInfo`](super::ObjectInfo).
    pub(crate) bytes: usize,
    pub(crate) content: Option<Delta>,
}

/// One page of search results.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SearchPage {
    pub(crate) objects: Vec<SearchEntry>,
    /// Whether another page follows.
    pub(crate) has_more: bool,
    /// Whether the responder's copy of the shard is complete.
    pub(crate) is_complete: bool,
}

impl Search {
    pub(crate) fn is_for(&self, id: &ObjectId) -> bool {
        let is_sealed = id.kind == Kind::Sealed;
        id.shard() == self.shard
            && is_sealed == self.scope.is_sealed()
            && id.name.as_str().starts_with(&self.prefix)
    }
}

impl Encode for Search {
    fn encode(&self, out: &mut Vec<u8>) {
        self.shard.encode(out);
        (self.content_max as u64).encode(out);
        out.push(self.scope as u8);
        Bytes::copy_from_slice(self.prefix.as_bytes()).encode(out);
        self.after.encode(out);
    }
}

impl Decode for Search {
    fn decode(from: &mut Reader) -> Result<Self, DecodeError> {
        let shard = Shard::decode(from)?;
        let content_max = decode_size(from)?;
        let scope = match from.byte()? {
            0 => SearchScope::Open,
            1 => SearchScope::Sealed,
            2 => SearchScope::SealedWithExpired,
            3 => SearchScope::OpenWithExpired,
            _ => return Err(DecodeError("unknown search scope")),
        };
        let prefix = String::from_utf8(Bytes::decode(from)?.into());
        let prefix = prefix.map_err(|_| DecodeError("name prefix is not UTF-8"))?;
        Ok(Self { shard, prefix, after: Option::decode(from)?, content_max, scope })
    }
}

/// Decodes a size, saturating at `usize::MAX`.
fn decode_size(from: &mut Reader) -> Result<usize, DecodeError> {
    Ok(u64::decode(from)?.try_into().unwrap_or(usize::MAX))
}

impl Encode for SearchEntry {
    fn encode(&self, out: &mut Vec<u8>) {
        self.id.encode(out);
        (self.bytes as u64).encode(out);
        self.content.encode(out);
    }
}

impl Decode for SearchEntry {
    fn decode(from: &mut Reader) -> Result<Self, DecodeError> {
        let id = ObjectId::decode(from)?;
        let bytes = decode_size(from)?;
        Ok(Self { id, bytes, content: Option::decode(from)? })
    }
}

impl Encode for SearchPage {
    fn encode(&self, out: &mut Vec<u8>) {
        self.is_complete.encode(out);
        self.has_more.encode(out);
        self.objects.encode(out);
    }
}

impl Decode for SearchPage {
    fn decode(from: &mut Reader) -> Result<Self, DecodeError> {
        let is_complete = bool::decode(from)?;
        let has_more = bool::decode(from)?;
        let length = from.length(4)?.min(PAGE_OBJECTS_MAX + 1);
        let objects = (0..length).map(|_| Decode::decode(from)).collect::<Result<_, _>>()?;
        Ok(Self { objects, has_more, is_complete })
    }
}

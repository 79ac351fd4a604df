//! The changes that the state machine hands to the store.

use bytes::Bytes;
use macula_proto::Realm;

use crate::codec::Encode as _;
use crate::object::ObjectId;
use crate::row::Key;
use crate::stamp::Stamp;

#[derive(Debug)]
pub(crate) struct Head {
    pub(crate) epoch: Stamp,
    pub(crate) content: Bytes,
}

/// The pending changes of one object.
#[derive(Debug)]
pub(crate) struct Saved {
    pub(crate) id: ObjectId,
    /// Sequence number of the oldest unsaved change.
    pub(crate) since: SaveNumber,
    /// Whether all stored rows of the object are deleted first.
    pub(crate) is_new: bool,
    /// `None` if the object was removed.
    pub(crate) head: Option<Head>,
    /// Changed rows, with `None` for deleted ones.
    pub(crate) rows: Vec<(Key, Option<Bytes>)>,
}

impl Saved {
    /// Returns the approximate size in bytes.
    pub(crate) fn bytes(&self) -> usize {
        let row = |(key, row): &(Key, Option<Bytes>)| key.len() + row.as_ref().map_or(0, Bytes::len);
        let head = self.head.as_ref().map_or(0, |head| head.content.len());
        64 + head + self.rows.iter().map(row).sum::<usize>()
    }
}

pub(super) fn prefix(realm: &Realm) -> Vec<u8> {
    Bytes::copy_from_slice(realm.as_str().as_bytes()).to_bytes().into()
}

/// Sequence number of a change within this process, starting at 1.
pub(crate) type SaveNumber = u64;

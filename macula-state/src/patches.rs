//! Changes to stored objects, coalesced by object, in the form in which they are journalled and committed.

use std::collections::BTreeMap;

use bytes::Bytes;
use macula_proto::Realm;
use macula_proto::sort::CollectTree as _;

use super::codec::{Decode, DecodeError, Encode, Reader};
use crate::row::Key;
use crate::saved::{Head, Saved, prefix};

/// The patch of each object, by its key in the database.
#[derive(Debug, Default)]
pub(super) struct Patches(pub(super) BTreeMap<Bytes, Patch>);

/// A change to one stored object.
#[derive(Clone, Debug, Default)]
pub(super) struct Patch {
    /// Whether all stored rows are deleted first.
    pub(super) is_new: bool,
    /// `None` if the object was removed.
    pub(super) head: Option<Bytes>,
    /// Changed rows, with `None` for deleted ones.
    pub(super) rows: BTreeMap<Key, Option<Bytes>>,
}

impl Patches {
    pub(super) fn of(changes: &[(Realm, Vec<Saved>)]) -> Self {
        let mut patches = Self::default();
        for (realm, saved) in changes {
            let realm = prefix(realm);
            for Saved { id, is_new, head, rows, .. } in saved {
                let mut key = realm.clone();
                id.encode(&mut key);
                let join = |Head { epoch, content }: &Head| [&epoch.to_bytes()[..], content].concat().into();
                let head = head.as_ref().map(join);
                patches
                    .add(key.into(), Patch { is_new: *is_new, head, rows: rows.iter().cloned().collect() });
            }
        }
        patches
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Applies `later` on top of these patches.
    pub(super) fn extend(&mut self, later: Self) {
        later.0.into_iter().for_each(|(key, patch)| self.add(key, patch));
    }

    fn add(&mut self, key: Bytes, later: Patch) {
        let patch = self.0.entry(key).or_default();
        if later.is_new {
            *patch = later;
        } else {
            patch.head = later.head;
            patch.rows.extend(later.rows);
        }
    }
}

impl Patch {
    /// Returns the rows that result from the `stored` ones.
    pub(super) fn apply_to(&self, stored: Vec<(Key, Bytes)>) -> Vec<(Key, Bytes)> {
        let mut rows: BTreeMap<_, _> = stored.into_iter().filter(|_| !self.is_new).collect_tree();
        for (key, row) in &self.rows {
            match row {
                Some(row) => rows.insert(key.clone(), row.clone()),
                None => rows.remove(key),
            };
        }
        rows.into_iter().collect()
    }
}

impl Encode for Patches {
    fn encode(&self, out: &mut Vec<u8>) {
        for (key, Patch { is_new, head, rows }) in &self.0 {
            key.encode(out);
            is_new.encode(out);
            head.encode(out);
            (rows.len() as u64).encode(out);
            for (key, row) in rows {
                key.encode(out);
                row.encode(out);
            }
        }
    }
}

impl Decode for Patches {
    fn decode(from: &mut Reader) -> Result<Self, DecodeError> {
        let mut patches = Self::default();
        while !from.is_empty() {
            let key = Bytes::decode(from)?;
            let is_new = bool::decode(from)?;
            let head = Option::decode(from)?;
            let rows = (0..from.length(2)?).map(|_| Decode::decode(from)).collect::<Result<_, _>>()?;
            patches.add(key, Patch { is_new, head, rows });
        }
        Ok(patches)
    }
}

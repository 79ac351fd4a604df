//! The units in which objects are assigned to replicas.

use macula_proto::Name;

use crate::actor::mix;

/// Number of partitions into which anti-entropy divides a shard.
pub(crate) const PARTS: usize = 64;

/// One of the hash partitions of a realm's objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Shard(pub(crate) u8);

impl Shard {
    /// Returns the shard of all objects with this name, regardless of their kind.
    pub(crate) fn of(name: &Name) -> Self {
        let hash = name.as_str().bytes().fold(0, |hash, byte| mix(hash ^ u64::from(byte)));
        Self((hash >> 58) as u8)
    }

    pub(crate) fn all() -> impl Iterator<Item = Self> {
        (0..SHARDS as u8).map(Self)
    }

    pub(crate) const fn index(self) -> usize {
        self.0 as usize
    }

    /// Returns the shard's bit in a mask of shards.
    pub(crate) const fn bit(self) -> u64 {
        1 << self.0
    }
}

pub(crate) const SHARDS: usize = 64;

//! Actors and dots. An actor identifies the author of an update, and a dot identifies the update itself.

use std::collections::BTreeSet;

use macula_proto::NodeId;

use super::codec::{Decode, DecodeError, Encode, Reader};
use super::generation::Generation;
use crate::generation::{NAMES, NODES};

/// The author of an update: one run of a node (from start to shutdown) within one [`Generation`].
///
/// A node picks a new random actor at each start, so it never reuses a [`Dot`], even if its disk was restored
/// from a backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Actor {
    /// The first eight bytes of the node's id.
    pub(crate) node: u64,
    /// A random run id in the upper 48 bits, and the generation in the lower 16.
    pub(crate) run: u64,
}

impl Actor {
    /// Creates an actor from a node id and the lower 48 bits of `run`.
    pub(crate) fn new(node: &NodeId, run: u64) -> Self {
        let (first, _) = node.as_bytes().split_first_chunk().expect("node ids are 32 bytes long");
        Self { node: u64::from_be_bytes(*first), run: run << 16 }
    }

    /// Returns the pseudo-actor that aggregates all actors up to and including generation `until`.
    pub(crate) const fn all(until: Generation) -> Self {
        Self { node: 0, run: until.0 as u64 }
    }

    pub(crate) const fn is_all(&self) -> bool {
        self.node == 0 && self.run >> 16 == 0
    }

    /// Returns the actor of the same node and run for `generation`.
    #[must_use]
    pub(crate) const fn within(self, generation: Generation) -> Self {
        Self { node: self.node, run: (self.run >> 16) << 16 | generation.0 as u64 }
    }

    pub(crate) const fn generation(&self) -> Generation {
        Generation(self.run as u16)
    }

    /// Returns whether both actors belong to the same run, ignoring their generations.
    pub(crate) const fn is_run(&self, other: &Self) -> bool {
        self.node == other.node && self.run >> 16 == other.run >> 16
    }
}

/// The unique id of one update to an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Dot {
    pub(crate) actor: Actor,
    /// The actor's sequence number. It starts at 1 and has no gaps on the actor's own node.
    pub(crate) number: u64,
}

impl Dot {
    /// Returns a hash that is identical on all nodes. The digest of a set of dots is the sum of these hashes.
    pub(crate) const fn digest(&self) -> u64 {
        mix(mix(mix(self.actor.node) ^ self.actor.run) ^ self.number)
    }
}

/// The finalizer of splitmix64 (Steele, Lea and Flood, OOPSLA 2014).
pub(crate) const fn mix(value: u64) -> u64 {
    let value = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

impl Encode for Actor {
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend(self.node.to_be_bytes());
        out.extend(self.run.to_be_bytes());
    }
}

impl Decode for Actor {
    fn decode(from: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self { node: from.fixed()?, run: from.fixed()? })
    }
}

impl Encode for Dot {
    fn encode(&self, out: &mut Vec<u8>) {
        self.actor.encode(out);
        self.number.encode(out);
    }
}

impl Decode for Dot {
    fn decode(from: &mut Reader) -> Result<Self, DecodeError> {
        let actor = Actor::decode(from)?;
        let number = u64::decode(from)?;
        let is_valid = (1..u64::MAX).contains(&number);
        if is_valid {
            Ok(Self { actor, number })
        } else {
            Err(DecodeError("dot sequence number out of range"))
        }
    }
}

impl Generation {
    /// Returns the latest causally stable generation given an object's actors, or the default if there is
    /// none.
    pub(crate) fn settled(actors: impl Iterator<Item = Actor>) -> Self {
        let mut runs: Vec<_> = actors.map(|actor| (actor.generation(), actor)).collect();
        runs.sort_unstable();
        runs.dedup();
        let mut nodes = BTreeSet::new();
        let by_node = runs.iter().rev().filter(|(_, actor)| nodes.insert(actor.node)).nth(NODES - 1);
        let by_name = runs.iter().rev().nth(NAMES - 1);
        let latest = by_node.max(by_name).map_or(0, |(generation, _)| generation.0);
        Self(latest.saturating_sub(2))
    }
}

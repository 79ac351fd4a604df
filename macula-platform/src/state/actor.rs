//! Who changes shared state, and how its changes are told apart.

use macula_proto::NodeId;

use super::codec::{Decode, Encode, Garbage, Reader};
use super::generation::Generation;

/// One run of one node, under the name that it has in one [`Generation`].
///
/// A node draws a new one at each start. So if its disk is an old copy, it still never uses a [`Dot`] twice.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Actor {
    /// The first eight bytes of the node's id.
    pub(crate) node: u64,
    /// Drawn at the start of the process, but for the last 16 bits: they are the generation.
    pub(crate) run: u64,
}

impl Actor {
    /// A run of a node, of which the last 48 bits count.
    pub(crate) fn new(node: &NodeId, run: u64) -> Self {
        let (first, _) = node.as_bytes().split_first_chunk().expect("an id has 32 bytes");
        Self { node: u64::from_be_bytes(*first), run: run << 16 }
    }

    /// All actors of a generation and of earlier ones together.
    pub(crate) const fn all(until: Generation) -> Self {
        Self { node: 0, run: until.0 as u64 }
    }

    pub(crate) const fn is_all(&self) -> bool {
        self.node == 0 && self.run >> 16 == 0
    }

    /// The same run in a generation.
    #[must_use]
    pub(crate) const fn within(self, generation: Generation) -> Self {
        Self { node: self.node, run: (self.run >> 16) << 16 | generation.0 as u64 }
    }

    pub(crate) const fn generation(&self) -> Generation {
        Generation(self.run as u16)
    }

    /// Whether both are one run, perhaps in different generations.
    pub(crate) const fn is_run(&self, other: &Self) -> bool {
        self.node == other.node && self.run >> 16 == other.run >> 16
    }
}

/// One change to one object, in all the world.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Dot {
    pub(crate) actor: Actor,
    /// From 1, without gaps in what the actor itself has.
    pub(crate) number: u64,
}

impl Dot {
    /// Spreads dots evenly over all numbers, the same at all nodes. A sum of these says which dots there are.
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
    fn decode(from: &mut Reader) -> Result<Self, Garbage> {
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
    fn decode(from: &mut Reader) -> Result<Self, Garbage> {
        let actor = Actor::decode(from)?;
        let number = u64::decode(from)?;
        let is_one = (1..u64::MAX).contains(&number);
        if is_one { Ok(Self { actor, number }) } else { Err(Garbage("a dot without a number")) }
    }
}

//! Hash buckets of row keys. Replicas compare one digest per bucket to find the rows that differ.

use std::borrow::Borrow;

use super::codec::{Decode, DecodeError, Encode, Reader};

/// Number of buckets. A set of 100,000 elements has about 400 in each.
pub(crate) const BUCKETS: usize = 256;

/// Returns the bucket of a key, which is identical on all nodes.
pub(crate) fn bucket_of(key: &[u8]) -> usize {
    crc32fast::hash(key) as usize % BUCKETS
}

/// A bit set of buckets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Buckets([u64; BUCKETS / 64]);

impl Buckets {
    pub(crate) const ALL: Self = Self([u64::MAX; BUCKETS / 64]);

    /// Returns the buckets whose digests differ.
    pub(crate) fn that_differ(one: impl Borrow<[u64; BUCKETS]>, other: impl Borrow<[u64; BUCKETS]>) -> Self {
        let one = one.borrow();
        let other = other.borrow();
        let mut buckets = Self([0; BUCKETS / 64]);
        for at in (0..BUCKETS).filter(|at| one[*at] != other[*at]) {
            buckets.0[at / 64] |= 1 << (at % 64);
        }
        buckets
    }

    pub(crate) const fn has(&self, bucket: usize) -> bool {
        self.0[bucket / 64] >> (bucket % 64) & 1 == 1
    }
}

impl Encode for Buckets {
    fn encode(&self, out: &mut Vec<u8>) {
        self.0.iter().for_each(|word| out.extend(word.to_be_bytes()));
    }
}

impl Decode for Buckets {
    fn decode(from: &mut Reader) -> Result<Self, DecodeError> {
        let mut words = [0; BUCKETS / 64];
        for word in &mut words {
            *word = from.fixed()?;
        }
        Ok(Self(words))
    }
}

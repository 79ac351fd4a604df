//! Stores the encoded registers of one shard in a single buffer, which avoids several allocations for each.
//!
//! ```text
//!   record:  length of the register │ position of the name │ length of the name │ register │ name, unless the register contains it
//! ```

use std::collections::BTreeMap;

const HEADER_BYTES: usize = 6;

#[derive(Debug, Default)]
pub(crate) struct PackedRegisters {
    records: Vec<u8>,
    /// The position of each record, by the hash of its name.
    positions: BTreeMap<u64, u32>,
    /// Size of the records that have been removed.
    garbage_bytes: usize,
}

/// A name with its encoded register.
pub(crate) struct Record<'a> {
    pub(crate) name: &'a [u8],
    pub(crate) register: &'a [u8],
    bytes: usize,
}

impl PackedRegisters {
    /// Returns the size of all records.
    pub(crate) const fn bytes(&self) -> usize {
        self.records.len() - self.garbage_bytes
    }

    /// Adds a register. Returns `None` if it is too large, or another one has the same `hash`.
    pub(crate) fn insert(&mut self, hash: u64, name: &[u8], register: &[u8]) -> Option<()> {
        let position =
            u32::try_from(self.records.len()).ok().filter(|_| !self.positions.contains_key(&hash))?;
        let found = register.windows(name.len()).position(|it| it == name);
        let mut record = Vec::new();
        for number in [register.len(), found.unwrap_or(register.len()), name.len()] {
            record.extend(u16::try_from(number).ok()?.to_le_bytes());
        }
        record.extend(register);
        record.extend(if found.is_some() { &[] } else { name });
        if self.records.capacity() - self.records.len() < record.len() {
            self.records.reserve_exact(record.len().max(self.records.len() / 8));
        }
        self.records.extend(record);
        self.positions.insert(hash, position);
        Some(())
    }

    pub(crate) fn remove(&mut self, hash: u64, name: &[u8]) -> Option<Vec<u8>> {
        let record = Some(self.record_at(*self.positions.get(&hash)?)).filter(|it| it.name == name)?;
        let register = record.register.to_vec();
        self.garbage_bytes += record.bytes;
        self.positions.remove(&hash);
        if self.garbage_bytes > self.bytes() / 4 {
            let mut compacted = Self { records: Vec::with_capacity(self.bytes()), ..Self::default() };
            for (hash, position) in &self.positions {
                compacted.positions.insert(*hash, compacted.records.len() as u32);
                compacted
                    .records
                    .extend(&self.records[*position as usize..][..self.record_at(*position).bytes]);
            }
            *self = compacted;
        }
        Some(register)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Record<'_>> {
        self.positions.values().map(|position| self.record_at(*position))
    }

    fn record_at(&self, position: u32) -> Record<'_> {
        let (header, body) = self.records[position as usize..].split_at(HEADER_BYTES);
        let [length, name_at, name_length] =
            [0, 2, 4].map(|at| usize::from(u16::from_le_bytes([header[at], header[at + 1]])));
        let bytes = HEADER_BYTES + length.max(name_at + name_length);
        Record { name: &body[name_at..][..name_length], register: &body[..length], bytes }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn behaves_like_a_map(steps in prop::collection::vec((0..12_u8, prop::option::of(prop::collection::vec(0..12_u8, 0..20))), 0..80)) {
            let mut packed = PackedRegisters::default();
            let mut model = BTreeMap::new();
            for (name, register) in steps {
                prop_assert_eq!(packed.remove(name.into(), &[name + 1]), None);
                prop_assert_eq!(packed.remove(name.into(), &[name]), model.remove(&name));
                if let Some(register) = register {
                    packed.insert(name.into(), &[name], &register).unwrap();
                    model.insert(name, register);
                }
                prop_assert_eq!(&BTreeMap::from_iter(packed.iter().map(|it| (it.name[0], it.register.to_vec()))), &model);
            }
        }
    }
}

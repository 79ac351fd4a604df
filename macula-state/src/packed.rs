//! Stores the encoded registers of one shard in pages, which avoids several allocations for each.
//!
//! ```text
//!   record:  hash │ length of the register │ position of the name │ length of the name │ register │ name, unless the register contains it
//! ```
//!
//! Each page has the records of one range of hashes, and is split when it is full. All pages have the same size, because a buffer
//! that keeps growing leaves about twice its size behind in the allocator's size classes.

const HEADER_BYTES: usize = 10;

/// Capacity of a page, unless its records are too large to be split.
const PAGE_BYTES: usize = 4 << 10;

#[derive(Debug, Default)]
pub(crate) struct PackedRegisters {
    /// Sorted by `first_hash`. The first page also has any lower hashes.
    pages: Vec<Page>,
    bytes: usize,
}

#[derive(Debug)]
struct Page {
    first_hash: u32,
    records: Vec<u8>,
}

/// A name with its encoded register.
pub(crate) struct Record<'a> {
    pub(crate) name: &'a [u8],
    pub(crate) register: &'a [u8],
    hash: u32,
    position: usize,
    encoded: &'a [u8],
}

impl PackedRegisters {
    /// Returns the size of all records.
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds a register under the `hash` of its name. Returns `None` if it is too large, or the name has one already.
    pub(crate) fn insert(&mut self, hash: u32, name: &[u8], register: &[u8]) -> Option<()> {
        let found = register.windows(name.len()).position(|it| it == name);
        let mut record = hash.to_le_bytes().to_vec();
        for number in [register.len(), found.unwrap_or(register.len()), name.len()] {
            record.extend(u16::try_from(number).ok()?.to_le_bytes());
        }
        record.extend(register);
        record.extend(if found.is_some() { &[] } else { name });

        if self.pages.is_empty() {
            self.pages.push(Page::new(0));
        }
        let index = self.page_of(hash);
        let page = &mut self.pages[index];
        if page.find(hash, name).is_some() {
            return None;
        }
        if page.records.len() + record.len() > PAGE_BYTES
            && let Some(upper) = page.split_off()
        {
            self.pages.insert(index + 1, upper);
        }
        let index = self.page_of(hash);
        self.pages[index].records.extend(&record);
        self.bytes += record.len();
        Some(())
    }

    pub(crate) fn remove(&mut self, hash: u32, name: &[u8]) -> Option<Vec<u8>> {
        let index = self.page_of(hash);
        let page = self.pages.get_mut(index)?;
        let record = page.find(hash, name)?;
        let register = record.register.to_vec();
        let range = record.position..record.position + record.encoded.len();
        self.bytes -= range.len();
        page.records.drain(range);
        if page.records.is_empty() {
            self.pages.remove(index);
        }
        Some(register)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Record<'_>> {
        self.pages.iter().flat_map(Page::iter)
    }

    fn page_of(&self, hash: u32) -> usize {
        self.pages.get(1..).map_or(0, |later| later.partition_point(|page| page.first_hash <= hash))
    }
}

impl Page {
    fn new(first_hash: u32) -> Self {
        Self { first_hash, records: Vec::with_capacity(PAGE_BYTES) }
    }

    fn find(&self, hash: u32, name: &[u8]) -> Option<Record<'_>> {
        self.iter().find(|record| record.hash == hash && record.name == name)
    }

    /// Moves the records with the higher half of the hashes to a new page. Returns `None` if all have the same hash.
    fn split_off(&mut self) -> Option<Self> {
        let mut hashes = Vec::from_iter(self.iter().map(|record| record.hash));
        hashes.sort_unstable();
        hashes.dedup();
        let mut lower = Self::new(self.first_hash);
        let mut upper = Self::new(*hashes.get((hashes.len() / 2).max(1))?);
        for record in self.iter() {
            let page = if record.hash < upper.first_hash { &mut lower } else { &mut upper };
            page.records.extend(record.encoded);
        }
        *self = lower;
        Some(upper)
    }

    fn iter(&self) -> impl Iterator<Item = Record<'_>> {
        std::iter::successors(self.record_at(0), |record| {
            self.record_at(record.position + record.encoded.len())
        })
    }

    fn record_at(&self, position: usize) -> Option<Record<'_>> {
        let rest = &self.records[position..];
        let (header, body) = rest.split_first_chunk::<HEADER_BYTES>()?;
        let [length, name_at, name_length] =
            [4, 6, 8].map(|at| usize::from(u16::from_le_bytes([header[at], header[at + 1]])));
        Some(Record {
            name: &body[name_at..][..name_length],
            register: &body[..length],
            hash: u32::from_le_bytes(*header.first_chunk()?),
            position,
            encoded: &rest[..HEADER_BYTES + length.max(name_at + name_length)],
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn behaves_like_a_map(steps in prop::collection::vec((0..24_u8, prop::option::of((0..24_u8, 0..3_000_usize))), 0..120)) {
            let mut packed = PackedRegisters::default();
            let mut model = BTreeMap::new();
            for (name, register) in steps {
                let hash = u32::from(name / 2);
                prop_assert_eq!(packed.remove(hash, &[name, 0]), None);
                prop_assert_eq!(packed.remove(hash, &[name]), model.remove(&name));
                if let Some((byte, length)) = register {
                    packed.insert(hash, &[name], &vec![byte; length]).unwrap();
                    prop_assert_eq!(packed.insert(hash, &[name], &[]), None);
                    model.insert(name, vec![byte; length]);
                }
                prop_assert_eq!(&BTreeMap::from_iter(packed.iter().map(|it| (it.name[0], it.register.to_vec()))), &model);
                prop_assert_eq!(packed.bytes(), packed.iter().map(|it| it.encoded.len()).sum::<usize>());
            }
        }
    }

    #[test]
    fn pages_keep_their_size_and_are_more_than_half_full() {
        let mut packed = PackedRegisters::default();
        for number in 0..5_000 {
            packed.insert(crate::actor::mix(number) as u32, &number.to_le_bytes(), &[0xff; 130]).unwrap();
        }
        assert!(packed.pages.iter().all(|page| page.records.capacity() == PAGE_BYTES));
        assert!(packed.pages.len() * PAGE_BYTES < 2 * packed.bytes());
    }
}

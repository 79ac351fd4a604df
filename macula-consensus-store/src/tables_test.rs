//! Tests of reads during a checkpoint.

use redb::Builder;
use redb::backends::InMemoryBackend;

use super::*;
use crate::Write;

const GROUP: GroupId = GroupId(7);

/// Starts a checkpoint of 20 entries of 100 bytes each, and then applies `later`.
fn freezing(later: Vec<Write>) -> (Tables, Memtable) {
    let tables =
        Tables::new(Builder::new().create_with_backend(InMemoryBackend::new()).unwrap(), Path::new(""));
    tables.put(&Memtable::default(), None).unwrap();
    let entries = (0..20).map(|index| Write::Append(index, vec![0; 100].into())).collect();
    tables.take(std::iter::once((GROUP, entries)));
    let frozen = tables.freeze();
    tables.take(std::iter::once((GROUP, later)));
    (tables, frozen)
}

#[test]
fn purge_during_a_checkpoint_is_visible() {
    let key = LogKey { group: GROUP, log: RAFT_LOG };
    let (tables, frozen) = freezing(vec![Write::Purge(14)]);
    assert_eq!(tables.bounds(key).unwrap(), Some((15, 19)));
    tables.flush(&frozen, None).unwrap();
    assert_eq!(tables.bounds(key).unwrap(), Some((15, 19)));
}

#[test]
fn page_has_no_gap_after_entries_are_replaced() {
    let key = LogKey { group: GROUP, log: RAFT_LOG };
    let shorter = [3, 4, 5].map(|index| Write::Append(index, Bytes::from_static(b"short")));
    let (tables, frozen) = freezing(shorter.into());
    let page = |from| -> Vec<u64> {
        tables.entries(key, from..20, 250).unwrap().into_iter().map(|(index, _)| index).collect()
    };
    assert_eq!(page(3), [3, 4, 5, 6, 7]);
    assert_eq!(page(2), [2, 3, 4, 5, 6]);
    tables.flush(&frozen, None).unwrap();
    assert_eq!(page(3), [3, 4, 5, 6, 7]);
}

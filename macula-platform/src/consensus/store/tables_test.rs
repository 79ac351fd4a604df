//! What is read while a checkpoint is under way.

use redb::backends::InMemoryBackend;

use super::*;
use crate::consensus::store::Write;

const GROUP: GroupId = GroupId(7);

/// Entries 0 to 19 of 100 bytes are on their way to the tables.
fn freezing(later: Vec<Write>) -> (Tables, Memtable) {
    let tables = Tables::new(Builder::new().create_with_backend(InMemoryBackend::new()).unwrap());
    tables.put(&Memtable::default(), None).unwrap();
    let entries = (0..20).map(|index| Write::Append(index, vec![0; 100].into())).collect();
    tables.take(std::iter::once((GROUP, entries)));
    let frozen = tables.freeze();
    tables.take(std::iter::once((GROUP, later)));
    (tables, frozen)
}

#[test]
fn a_log_begins_where_it_was_purged_while_older_entries_go_to_the_disk() {
    let place = Place { group: GROUP, log: RAFT_LOG };
    let (tables, frozen) = freezing(vec![Write::Purge(14)]);
    assert_eq!(tables.bounds(place).unwrap(), Some((15, 19)));
    tables.settle(&frozen, None).unwrap();
    assert_eq!(tables.bounds(place).unwrap(), Some((15, 19)));
}

#[test]
fn a_page_has_no_gap_where_entries_were_replaced_by_shorter_ones() {
    let place = Place { group: GROUP, log: RAFT_LOG };
    let shorter = [3, 4, 5].map(|index| Write::Append(index, Bytes::from_static(b"short")));
    let (tables, frozen) = freezing(shorter.into());
    let page = |from| -> Vec<u64> {
        tables.entries(place, from..20, 250).unwrap().into_iter().map(|(index, _)| index).collect()
    };
    assert_eq!(page(3), [3, 4, 5, 6, 7]);
    assert_eq!(page(2), [2, 3, 4, 5, 6]);
    tables.settle(&frozen, None).unwrap();
    assert_eq!(page(3), [3, 4, 5, 6, 7]);
}

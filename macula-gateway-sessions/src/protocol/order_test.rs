use proptest::prelude::*;

use super::*;

/// Merges two copies. The hundreds of a key are its publisher.
fn merge(own: &[u64], sender: &[u64]) -> Vec<u64> {
    let all = sender.iter().filter(|key| !own.contains(key)).chain(own);
    let keys: Vec<_> = all.map(|&key| OrderKey { key, source: key / 100, run: 0, number: key }).collect();
    merge_order(&keys, sender).into_iter().map(|at| keys[at].key).collect()
}

#[test]
fn messages_are_reordered_only_within_their_source() {
    assert_eq!(merge(&[11, 102, 12, 3, 101], &[]), [3, 101, 11, 12, 102]);
}

#[test]
fn each_side_fills_the_holes_of_the_other() {
    let whole = [500, 400, 300, 200, 100];
    assert_eq!(merge(&[400, 200], &whole), whole);
    assert_eq!(merge(&whole, &[400, 200]), whole);
}

#[test]
fn a_publisher_s_runs_are_not_interleaved() {
    let keys =
        [(7, 5), (3, 1), (7, 6), (3, 2)].map(|(run, number)| OrderKey { key: 0, source: 0, run, number });
    assert_eq!(merge_order(&keys, &[]), [0, 2, 1, 3]);
}

proptest! {
    #[test]
    fn each_publisher_s_order_is_restored(messages in prop::collection::vec((0..3_u64, 0..3_u8), 0..100)) {
        let without = |holder: u8| -> Vec<u64> {
            let held = messages.iter().zip(0..).filter(|((_, absent), _)| *absent != holder);
            held.map(|((publisher, _), number)| 100 * publisher + number).collect()
        };
        let mut merged = merge(&without(0), &without(1));
        let mut all = without(3);
        merged.sort_by_key(|key| key / 100);
        all.sort_unstable();
        prop_assert_eq!(merged, all);
    }
}

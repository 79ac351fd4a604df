//! Stable sorting of short lists. All callers share one instance of the algorithm, which otherwise adds tens of kilobytes each.

use std::cmp::Ordering;

/// Sorts like [`slice::sort_by`].
pub fn by<T>(items: &mut [T], compare: impl Fn(&T, &T) -> Ordering) {
    let places = sorted_places(items.len(), &|a, b| compare(&items[a], &items[b]));
    permute(items, places);
}

/// Sorts like [`slice::sort_by_cached_key`].
pub fn by_key<T, K: Ord>(items: &mut [T], key: impl Fn(&T) -> K) {
    let keys: Vec<K> = items.iter().map(key).collect();
    permute(items, sorted_places(keys.len(), &|a, b| keys[a].cmp(&keys[b])));
}

/// Builds a `BTreeMap` or `BTreeSet` without the sort that [`Iterator::collect`] instantiates for each caller.
pub trait CollectTree: Iterator + Sized {
    /// Inserts the items into a new collection.
    fn collect_tree<C: Default + Extend<Self::Item>>(self) -> C {
        let mut tree = C::default();
        tree.extend(self);
        tree
    }
}

impl<I: Iterator> CollectTree for I {}

fn permute<T>(items: &mut [T], mut places: Vec<usize>) {
    for index in 0..items.len() {
        while places[index] != index {
            let place = places[index];
            items.swap(index, place);
            places.swap(index, place);
        }
    }
}

/// Returns the new index of each item.
fn sorted_places(count: usize, compare: &dyn Fn(usize, usize) -> Ordering) -> Vec<usize> {
    let mut order: Vec<usize> = (0..count).collect();
    order.sort_by(|a, b| compare(*a, *b));
    let mut places = vec![0; count];
    for (place, index) in order.into_iter().enumerate() {
        places[index] = place;
    }
    places
}

#[cfg(test)]
mod tests {
    #[test]
    fn result_is_that_of_the_standard_sort() {
        for count in 0..40 {
            let mut items: Vec<(u32, u32)> = (0..count).map(|n| (n * 37 % 11, n)).collect();
            let mut expected = items.clone();
            expected.sort_by_key(|item| item.0);
            super::by_key(&mut items, |item| item.0);
            assert_eq!(items, expected);
        }
    }
}

//! An ordered map that stores a single entry without allocating.

use std::borrow::Borrow;
use std::collections::{BTreeMap, btree_map};
use std::iter::Chain;
use std::{mem, option};

/// An ordered map for collections that usually have one entry.
///
/// A [`BTreeMap`] allocates room for eleven entries along with its first. This map stores the first entry
/// inline, and becomes a `BTreeMap` with the second.
#[derive(Clone, Debug)]
pub struct SmallMap<K, V>(Entries<K, V>);

#[derive(Clone, Debug)]
enum Entries<K, V> {
    One(K, V),
    /// Any other number of entries, including none.
    Tree(BTreeMap<K, V>),
}

/// An iterator over the inline entry or those of the tree.
type Iter<T, Tree> = Chain<option::IntoIter<T>, Tree>;

fn inline<T, Tree: Iterator<Item = T> + Default>(item: T) -> Iter<T, Tree> {
    Some(item).into_iter().chain(Tree::default())
}

fn in_tree<T, Tree: Iterator<Item = T>>(items: Tree) -> Iter<T, Tree> {
    None.into_iter().chain(items)
}

impl<K, V> SmallMap<K, V> {
    /// Creates an empty map.
    pub const fn new() -> Self {
        Self(Entries::Tree(BTreeMap::new()))
    }

    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        match &self.0 {
            Entries::One(..) => 1,
            Entries::Tree(tree) => tree.len(),
        }
    }

    /// Returns whether the map has no entries.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the entries, sorted by key.
    pub fn iter(&self) -> Iter<(&K, &V), btree_map::Iter<'_, K, V>> {
        match &self.0 {
            Entries::One(key, value) => inline((key, value)),
            Entries::Tree(tree) => in_tree(tree.iter()),
        }
    }

    /// Returns the keys in ascending order.
    pub fn keys(&self) -> Iter<&K, btree_map::Keys<'_, K, V>> {
        match &self.0 {
            Entries::One(key, _) => inline(key),
            Entries::Tree(tree) => in_tree(tree.keys()),
        }
    }

    /// Returns the values, sorted by key.
    pub fn values(&self) -> Iter<&V, btree_map::Values<'_, K, V>> {
        match &self.0 {
            Entries::One(_, value) => inline(value),
            Entries::Tree(tree) => in_tree(tree.values()),
        }
    }

    /// Returns mutable references to the values, sorted by key.
    pub fn values_mut(&mut self) -> Iter<&mut V, btree_map::ValuesMut<'_, K, V>> {
        match &mut self.0 {
            Entries::One(_, value) => inline(value),
            Entries::Tree(tree) => in_tree(tree.values_mut()),
        }
    }

    /// Consumes the map and returns its values, sorted by key.
    pub fn into_values(self) -> Iter<V, btree_map::IntoValues<K, V>> {
        match self.0 {
            Entries::One(_, value) => inline(value),
            Entries::Tree(tree) => in_tree(tree.into_values()),
        }
    }
}

impl<K: Ord, V> SmallMap<K, V> {
    /// Returns the value of `key`.
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        match &self.0 {
            Entries::One(known, value) => (K::borrow(known) == key).then_some(value),
            Entries::Tree(tree) => tree.get(key),
        }
    }

    /// Returns a mutable reference to the value of `key`.
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        match &mut self.0 {
            Entries::One(known, value) => (*known == *key).then_some(value),
            Entries::Tree(tree) => tree.get_mut(key),
        }
    }

    /// Returns whether the map has an entry for `key`.
    pub fn contains_key(&self, key: &K) -> bool {
        self.get::<K>(key).is_some()
    }

    /// Inserts a value, and returns the one that it replaces.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        match &mut self.0 {
            Entries::One(known, old) if *known == key => return Some(mem::replace(old, value)),
            Entries::Tree(tree) if !tree.is_empty() => return tree.insert(key, value),
            _ => {}
        }
        self.0 = match mem::take(self).0 {
            Entries::One(first_key, first_value) => {
                Entries::Tree(BTreeMap::from([(first_key, first_value), (key, value)]))
            }
            Entries::Tree(_) => Entries::One(key, value),
        };
        None
    }

    /// Removes the entry for `key`, and returns its value.
    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        match &mut self.0 {
            Entries::One(known, _) if K::borrow(known) == key => {}
            Entries::One(..) => return None,
            Entries::Tree(tree) => return tree.remove(key),
        }
        mem::take(self).into_values().next()
    }
}

impl<K, V> Default for SmallMap<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn behaves_like_a_btree_map(changes in prop::collection::vec((0..3_u8, any::<Option<u16>>()), 0..32)) {
            let mut map = SmallMap::<u8, u16>::new();
            let mut model = BTreeMap::<u8, u16>::new();
            for (key, value) in changes {
                assert_eq!(map.get(&key), model.get(&key));
                assert_eq!(map.get_mut(&key), model.get_mut(&key));
                match value {
                    Some(value) => assert_eq!(map.insert(key, value), model.insert(key, value)),
                    None => assert_eq!(map.remove(&key), model.remove(&key)),
                }
                assert_eq!(map.len(), model.len());
                assert!(map.iter().eq(model.iter()));
                assert!(map.keys().eq(model.keys()));
                assert!(map.values().eq(model.values()));
                assert!(map.values_mut().eq(model.values_mut()));
            }
            assert!(map.into_values().eq(model.into_values()));
        }
    }

    #[test]
    fn a_single_entry_needs_no_allocation() {
        let mut map = SmallMap::<u8, u16>::new();
        let allocations = allocation_counter::measure(|| {
            map.insert(1, 10);
            map.insert(1, 11);
        });
        assert_eq!(allocations.count_total, 0);
        assert_eq!(map.get(&1), Some(&11));
    }
}

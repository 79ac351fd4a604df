//! A box for state that most clients never use.

use std::collections::{BTreeMap, VecDeque};
use std::ops::{Deref, DerefMut};

/// A value that takes only a pointer's worth of memory until it is first borrowed mutably.
///
/// Use [`allocated`](Self::allocated) for changes that have no effect on an empty value, such as removals.
#[derive(Debug)]
pub struct LazyBox<T>(Option<Box<T>>);

/// A type with a shared instance of its default value.
pub trait Empty: Default + 'static {
    const EMPTY: &'static Self;
}

impl<T> LazyBox<T> {
    pub const fn new() -> Self {
        Self(None)
    }

    /// Returns the value, unless it has never been changed.
    pub fn allocated(&mut self) -> Option<&mut T> {
        self.0.as_deref_mut()
    }
}

impl<T> Default for LazyBox<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T: Empty> Deref for LazyBox<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_deref().unwrap_or(T::EMPTY)
    }
}

impl<T: Empty> DerefMut for LazyBox<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.0.get_or_insert_default()
    }
}

impl<T: 'static> Empty for VecDeque<T> {
    const EMPTY: &'static Self = &Self::new();
}

impl<K: 'static, V: 'static> Empty for BTreeMap<K, V> {
    const EMPTY: &'static Self = &Self::new();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_change_allocates() {
        let mut queue = LazyBox::<VecDeque<u8>>::new();
        assert!(queue.is_empty());
        assert!(queue.allocated().is_none());
        queue.push_back(7);
        assert_eq!(queue.front(), Some(&7));
        assert!(queue.allocated().is_some());
    }
}

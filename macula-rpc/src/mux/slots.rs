//! A slab with generational keys.

/// Values keyed by a slot index and a generation. A reused slot gets a new number, so a late message for its
/// previous value matches nothing.
#[derive(Debug)]
pub(super) struct Slots<T> {
    slots: Vec<Slot<T>>,
    free: Vec<u32>,
    /// Generation of the most recently issued number.
    generation: u32,
}

#[derive(Debug)]
struct Slot<T> {
    number: u64,
    value: Option<T>,
}

impl<T> Slots<T> {
    /// Creates an empty slab. Different initial generations make it unlikely that two slabs issue the same
    /// numbers.
    pub(super) const fn new(generation: u32) -> Self {
        Self { slots: Vec::new(), free: Vec::new(), generation }
    }

    /// Inserts a value and returns its number, or `None` if `max` slots are occupied.
    pub(super) fn insert(&mut self, value: T, max: usize) -> Option<u64> {
        let index = match self.free.pop() {
            Some(index) => index,
            None if self.slots.len() < max => {
                self.slots.push(Slot { number: 0, value: None });
                u32::try_from(self.slots.len() - 1).ok()?
            }
            None => return None,
        };
        self.generation = self.generation.wrapping_add(1);
        let number = u64::from(self.generation) << 32 | u64::from(index);
        self.slots[index as usize] = Slot { number, value: Some(value) };
        Some(number)
    }

    pub(super) fn get_mut(&mut self, number: u64) -> Option<&mut T> {
        let slot = self.slots.get_mut((number & u64::from(u32::MAX)) as usize)?;
        slot.value.as_mut().filter(|_| slot.number == number)
    }

    pub(super) fn remove(&mut self, number: u64) -> Option<T> {
        let index = (number & u64::from(u32::MAX)) as u32;
        let slot = self.slots.get_mut(index as usize)?;
        if slot.number != number {
            return None;
        }
        let value = slot.value.take()?;
        self.free.push(index);
        Some(value)
    }

    pub(super) fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// Iterates over the values and their numbers.
    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (u64, &mut T)> {
        self.slots.iter_mut().filter_map(|slot| Some((slot.number, slot.value.as_mut()?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_number_matches_nothing() {
        let mut slots = Slots::new(u32::MAX);
        let first = slots.insert("a", 2).unwrap();
        assert_eq!(slots.remove(first), Some("a"));
        let second = slots.insert("b", 2).unwrap();
        assert_ne!(first, second);
        assert_eq!(slots.get_mut(second), Some(&mut "b"));
        for stale in [first, 7, u64::MAX] {
            assert_eq!(slots.get_mut(stale), None);
            assert_eq!(slots.remove(stale), None);
        }
    }

    #[test]
    fn insert_fails_at_capacity() {
        let mut slots = Slots::new(0);
        let numbers: Vec<u64> = (0..3).map_while(|n| slots.insert(n, 2)).collect();
        assert_eq!(numbers.len(), 2);
        assert_eq!(slots.len(), 2);
        assert!(numbers.iter().all(|number| slots.remove(*number).is_some()));
        assert!(slots.len() == 0 && slots.insert(9, 2).is_some());
    }
}

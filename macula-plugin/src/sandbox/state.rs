//! A guest's key-value state, whose changes take effect only if their handler succeeds.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::Fault;

/// Maximum total size of the entries.
pub(super) const BYTES_MAX: usize = 256 << 10;

/// Size that each entry counts in addition to its key and value.
const ENTRY_OVERHEAD_BYTES: usize = 16;

#[derive(Clone, Debug, Default)]
pub(crate) struct GuestState {
    values: BTreeMap<Bytes, Bytes>,
    bytes: usize,
    /// The values that the running handler has replaced.
    undo: BTreeMap<Bytes, Option<Bytes>>,
    /// The values, as last saved, of the keys that have changed since.
    saved: BTreeMap<Bytes, Option<Bytes>>,
}

/// The new value of a key, or `None` if it was removed.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct StateChange {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) key: Bytes,
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub(crate) value: Option<Bytes>,
}

impl GuestState {
    /// Rejects an entry that can never fit, before it is copied.
    pub(super) fn check_entry_size(key_bytes: u32, value_bytes: u32) -> Result<(), Fault> {
        if key_bytes.saturating_add(value_bytes) as usize > BYTES_MAX { Err(Fault::State) } else { Ok(()) }
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&[u8]> {
        self.values.get(key).map(Bytes::as_ref)
    }

    /// Stores a value. After an error, the handler must be rolled back.
    pub(super) fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), Fault> {
        let previous = self.replace(&key, Some(value));
        track(&mut self.undo, &self.values, key, previous);
        if self.bytes > BYTES_MAX { Err(Fault::State) } else { Ok(()) }
    }

    pub(super) fn remove(&mut self, key: &[u8]) {
        if let Some(key) = self.values.get_key_value(key).map(|(key, _)| key.clone()) {
            let previous = self.replace(&key, None);
            track(&mut self.undo, &self.values, key, previous);
        }
    }

    pub(super) fn commit(&mut self) {
        while let Some((key, previous)) = self.undo.pop_first() {
            track(&mut self.saved, &self.values, key, previous);
        }
    }

    pub(super) fn roll_back(&mut self) {
        while let Some((key, previous)) = self.undo.pop_first() {
            self.replace(&key, previous);
        }
    }

    pub(crate) fn has_unsaved_changes(&self) -> bool {
        !self.saved.is_empty()
    }

    /// Returns the changes since the last call.
    pub(crate) fn take_changes(&mut self) -> Vec<StateChange> {
        let keys = std::mem::take(&mut self.saved).into_keys();
        keys.map(|key| StateChange { value: self.values.get(&key).cloned(), key }).collect()
    }

    /// Returns the changes that turn an empty state into this one.
    pub(crate) fn snapshot(&self) -> Vec<StateChange> {
        self.values
            .iter()
            .map(|(key, value)| StateChange { key: key.clone(), value: Some(value.clone()) })
            .collect()
    }

    /// Applies changes that have been saved earlier.
    pub(crate) fn restore(&mut self, changes: &[StateChange]) {
        for change in changes {
            // Copies, since a slice would keep its whole record in memory.
            self.replace(
                &Bytes::copy_from_slice(&change.key),
                change.value.as_deref().map(Bytes::copy_from_slice),
            );
        }
    }

    fn replace(&mut self, key: &Bytes, value: Option<Bytes>) -> Option<Bytes> {
        let size =
            |value: Option<&Bytes>| value.map_or(0, |value| ENTRY_OVERHEAD_BYTES + key.len() + value.len());
        self.bytes += size(value.as_ref());
        let previous = match value {
            Some(value) => self.values.insert(key.clone(), value),
            None => self.values.remove(key),
        };
        self.bytes -= size(previous.as_ref());
        previous
    }
}

/// Records the original value of a changed key. A key that has its original value again is forgotten, which bounds
/// `originals` by the sizes of the old and the new state.
fn track(
    originals: &mut BTreeMap<Bytes, Option<Bytes>>,
    values: &BTreeMap<Bytes, Bytes>,
    key: Bytes,
    previous: Option<Bytes>,
) {
    let original = originals.remove(&key).unwrap_or(previous);
    if original.as_ref() != values.get(&key) {
        originals.insert(key, original);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn saved_changes_reproduce_the_committed_state(
            handlers in prop::collection::vec(
                (prop::collection::vec((0..4_u8, prop::option::of(0..3_u8)), 0..6), any::<bool>(), any::<bool>()),
                0..20,
            ),
        ) {
            let mut state = GuestState::default();
            let mut replica = GuestState::default();
            let mut model = BTreeMap::new();
            for (writes, succeeds, is_saved) in handlers {
                let mut changed = model.clone();
                for (key, value) in writes {
                    let key = Bytes::from(vec![key]);
                    match value.map(|value| Bytes::from(vec![value; value.into()])) {
                        Some(value) => {
                            state.put(key.clone(), value.clone()).unwrap();
                            changed.insert(key, value);
                        }
                        None => {
                            state.remove(&key);
                            changed.remove(&key);
                        }
                    }
                }
                if succeeds {
                    state.commit();
                    model = changed;
                } else {
                    state.roll_back();
                }
                prop_assert_eq!(&state.values, &model);
                prop_assert_eq!(state.has_unsaved_changes(), replica.values != model);
                if is_saved {
                    replica.restore(&state.take_changes());
                    prop_assert_eq!(&replica.values, &model);
                    prop_assert_eq!(replica.bytes, state.bytes);
                }
            }
        }
    }
}

//! The plugin's key-value state, which outlasts its instances.
//!
//! Changes take effect only if the handler succeeds. The plugin traps if it exceeds the node's limit on the
//! size of the state, or if it changes the state in `on_start` or `on_validate`.

use crate::abi::{self, Table};

/// Returns the value of `key`.
pub fn get(key: impl AsRef<[u8]>) -> Option<Vec<u8>> {
    abi::get(Table::State, key.as_ref())
}

/// Stores `value` under `key`.
pub fn set(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
    abi::put(Table::State, key.as_ref(), value.as_ref());
}

/// Removes `key`, if it exists.
pub fn remove(key: impl AsRef<[u8]>) {
    abi::remove(key.as_ref());
}

//! Limits the size of a response while it is being produced.
//!
//! Aliases can repeat a large payload hundreds of times. Resolvers therefore pass every list and variable-length
//! value through the budget. Once it is exhausted they return empty values, so that the execution ends quickly,
//! and the response is replaced by an error.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use macula_http::Failure;

/// The size limit of one response or subscription event.
pub(super) struct Budget {
    bytes_max: usize,
    spent: AtomicUsize,
    /// See [`Cost::object_bytes`](super::cost::Cost::object_bytes).
    object_bytes: HashMap<String, usize>,
}

impl Budget {
    pub(super) const fn new(bytes_max: usize, object_bytes: HashMap<String, usize>) -> Self {
        Self { bytes_max, spent: AtomicUsize::new(0), object_bytes }
    }

    /// Charges `bytes`, and returns whether they fit.
    pub(super) fn spend(&self, bytes: usize) -> bool {
        !self.is_exhausted() && self.spent.fetch_add(bytes, Relaxed) + bytes <= self.bytes_max
    }

    /// Returns `text` if it fits, and otherwise an empty string.
    pub(super) fn text<'t>(&self, text: &'t str) -> &'t str {
        if !self.is_exhausted() && self.spend(escaped_len(text)) { text } else { "" }
    }

    /// Returns the `items` of the list field `field` if their fixed-size parts fit, and otherwise an empty list.
    pub(super) fn list<'l, T>(&self, field: &str, items: &'l [T]) -> &'l [T] {
        let item_bytes = self.object_bytes.get(field).copied().unwrap_or(0);
        if self.spend(items.len() * item_bytes) { items } else { &[] }
    }

    /// Fails if the response was too large, and resets the budget for the next one.
    pub(super) fn finish(&self) -> Result<(), Failure> {
        if self.spent.swap(0, Relaxed) <= self.bytes_max {
            return Ok(());
        }
        Err(too_large(self.bytes_max))
    }

    fn is_exhausted(&self) -> bool {
        self.spent.load(Relaxed) > self.bytes_max
    }
}

pub(super) fn too_large(bytes_max: usize) -> Failure {
    Failure::invalid(format!("the response exceeds the limit of {bytes_max} bytes"))
        .hint(Some("select fewer fields, or request a smaller page with `first`"))
}

/// Returns the length of `text` in a JSON string.
fn escaped_len(text: &str) -> usize {
    let escaped = |byte: u8| match byte {
        b'"' | b'\\' | b'\n' | b'\r' | b'\t' => 2,
        ..b' ' => 6,
        _ => 1,
    };
    text.bytes().map(escaped).sum()
}

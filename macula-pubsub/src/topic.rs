//! Topic patterns and message filters.

pub(crate) mod filter;
pub(crate) mod pattern;
pub(crate) mod trie;

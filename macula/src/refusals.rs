//! Moved to `macula-trust`.

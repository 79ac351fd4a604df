//! Limits on the parts of an object.

/// Maximum nesting depth of maps.
pub const DEPTH_MAX: usize = 8;

/// Maximum size of a set element, in bytes.
pub const ELEMENT_BYTES_MAX: usize = 4 * 1024;

/// Maximum length of a map field's name, in bytes.
pub const FIELD_BYTES_MAX: usize = 255;

/// Maximum size of a row key: the field names with their kinds, then an element. Each has a length prefix of
/// up to two bytes.
pub(super) const KEY_BYTES_MAX: usize = DEPTH_MAX * (FIELD_BYTES_MAX + 3) + ELEMENT_BYTES_MAX + 2;

/// Maximum size of a value, in bytes.
pub const VALUE_BYTES_MAX: usize = 64 * 1024;

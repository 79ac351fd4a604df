//! Formatting of counts and lists in messages.

/// Maximum number of items that a list shows by name.
const LISTED_MAX: usize = 3;

/// Formats a number with the singular or plural of its noun, as in `1 voter` and `3 voters`.
pub fn count(number: impl TryInto<u64>, singular: &str, plural: &str) -> String {
    let number = number.try_into().unwrap_or(u64::MAX);
    format!("{number} {}", if number == 1 { singular } else { plural })
}

/// Joins the first few items with commas and counts the rest, as in `a, b, c and 2 more`.
pub(crate) fn list(items: &[impl AsRef<str>]) -> String {
    let shown = items.iter().take(LISTED_MAX).map(AsRef::as_ref);
    let mut list = shown.collect::<Vec<_>>().join(", ");
    if items.len() > LISTED_MAX {
        list.push_str(&format!(" and {} more", items.len() - LISTED_MAX));
    }
    list
}

//! Suggestions for mistyped names.

/// Returns the candidate that is most similar to `given`, if it is close enough to suggest.
///
/// A dotted name also matches if its last segment is that of exactly one candidate, which catches a key in
/// the wrong section. For a key without a section, `node` takes precedence.
pub(crate) fn nearest<'a>(given: &str, candidates: impl Iterator<Item = &'a str> + Clone) -> Option<&'a str> {
    let close = candidates
        .clone()
        .map(|candidate| (edit_distance(given, candidate), candidate))
        .min()
        .filter(|(edits, candidate)| *edits <= edits_allowed(candidate));
    let leaf = |key: &str| key.rsplit('.').next().map(String::from);
    close.map(|(_, candidate)| candidate).or_else(|| {
        let mut same_leaf = candidates.filter(|candidate| leaf(candidate) == leaf(given));
        let of_node = same_leaf.clone().find(|candidate| candidate.strip_prefix("node.") == Some(given));
        of_node.or_else(|| same_leaf.next().filter(|_| same_leaf.next().is_none()))
    })
}

/// Allows one edit per three bytes of the last segment, with a minimum of one and a maximum of two.
fn edits_allowed(candidate: &str) -> usize {
    let leaf_bytes = candidate.rsplit('.').next().map_or(0, str::len);
    (leaf_bytes / 3).clamp(1, 2)
}

/// Returns the optimal string alignment distance: Levenshtein, with a transposition counted as one edit.
///
/// Returns `usize::MAX` if either string is longer than 128 bytes.
fn edit_distance(a: &str, b: &str) -> usize {
    // The algorithm is quadratic, and no key is nearly this long.
    const BYTES_MAX: usize = 128;
    if a.len() > BYTES_MAX || b.len() > BYTES_MAX {
        return usize::MAX;
    }
    strsim::osa_distance(a, b)
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEYS: [&str; 5] = ["node.id", "node.name", "quic.idle_timeout", "routing.k", "log.level"];

    #[test]
    fn typos_and_wrong_sections_get_suggestions() {
        for (given, suggestion) in [
            ("node.nmae", Some("node.name")),
            ("quic.idle_timout", Some("quic.idle_timeout")),
            ("quick.idle_timeout", Some("quic.idle_timeout")),
            ("transport.idle_timeout", Some("quic.idle_timeout")),
            ("loglevel", Some("log.level")),
            ("level", Some("log.level")),
            ("node.port", None),
            ("something.else", None),
            ("", None),
        ] {
            assert_eq!(nearest(given, KEYS.into_iter()), suggestion, "{given}");
        }
    }

    #[test]
    fn transposition_counts_as_one_edit() {
        assert_eq!(edit_distance("", "abc"), 3);
        assert_eq!(edit_distance("same", "same"), 0);
        assert_eq!(edit_distance("nmae", "name"), 1);
        assert_eq!(edit_distance("kitten", "sitting"), 3);
        assert_eq!(edit_distance(&"x".repeat(1_000), "x"), usize::MAX);
    }
}

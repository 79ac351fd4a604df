//! Similarity of topic and procedure names, used to suggest the intended name after a typo.

/// Largest distance at which two names count as similar.
const DISTANCE_MAX: u32 = 10;

/// Cost of a segment that is present in only one of the names.
const GAP_COST: u32 = 10;

/// Cost of two unrelated segments in the same position.
const MISMATCH_COST: u32 = 2 * GAP_COST;

/// Maximum length of a segment that is checked for typos.
const TYPO_SEGMENT_BYTES_MAX: usize = 24;

/// Returns the cost of changing `pattern` so that it matches `name`, or `None` if they are not similar.
pub(super) fn distance(pattern: &str, name: &str) -> Option<u32> {
    let expected: Vec<&str> = pattern.split('.').collect();
    let actual: Vec<&str> = name.split('.').collect();
    let is_wildcard = |segment: &&str| matches!(*segment, "*" | "#");
    let is_shared =
        |segment: &&str| actual.iter().any(|other| segment_distance(segment, other) < MISMATCH_COST);
    let mut literals = expected.iter().filter(|segment| !is_wildcard(segment)).peekable();
    let has_common = literals.peek().is_none() || literals.any(is_shared);
    let whole = if normalize(pattern) == normalize(name) { 1 } else { MISMATCH_COST };
    let distance = if has_common { alignment_cost(&expected, &actual).min(whole) } else { whole };
    (distance <= DISTANCE_MAX).then_some(distance)
}

/// Returns the cost of the cheapest alignment of the segments, in which `#` matches any number of them.
fn alignment_cost(expected: &[&str], actual: &[&str]) -> u32 {
    // A `#` absorbs extra segments for free, so almost any name would be similar if the pattern's other
    // segments were cheap to omit. In such a pattern, an omitted segment costs as much as a mismatch.
    let missing_cost = if expected.contains(&"#") { MISMATCH_COST } else { GAP_COST };
    let mut costs: Vec<u32> = (0..=actual.len() as u32).map(|segments| segments * GAP_COST).collect();
    for segment in expected {
        let matches_many = *segment == "#";
        let (missing_cost, extra_cost) = if matches_many { (0, 0) } else { (missing_cost, GAP_COST) };
        let mut next = vec![costs[0] + missing_cost];
        for (index, other) in actual.iter().enumerate() {
            let replaced = costs[index] + if matches_many { 0 } else { segment_distance(segment, other) };
            next.push(replaced.min(costs[index + 1] + missing_cost).min(next[index] + extra_cost));
        }
        costs = next;
    }
    costs.last().copied().unwrap_or(MISMATCH_COST)
}

fn segment_distance(expected: &str, actual: &str) -> u32 {
    if expected == actual || expected == "*" {
        return 0;
    }
    if normalize(expected) == normalize(actual) {
        return 1;
    }
    let (shorter, longer) =
        if expected.len() < actual.len() { (expected, actual) } else { (actual, expected) };
    if shorter.len() >= 3 && longer.starts_with(shorter) {
        return 3;
    }
    // Allow one typo per three letters, up to two. As an exception, `ad` is similar to `add`.
    let is_short = shorter.len() == 2 && longer.len() == 3;
    let typos_max = if is_short { 1 } else { (shorter.len() / 3).min(2) };
    if longer.len() > TYPO_SEGMENT_BYTES_MAX || longer.len() - shorter.len() > typos_max {
        return MISMATCH_COST;
    }
    match strsim::osa_distance(expected, actual) {
        typos if typos <= typos_max => 2 + typos as u32,
        _ => MISMATCH_COST,
    }
}

/// Removes punctuation and converts to lower case.
fn normalize(text: &str) -> String {
    text.chars().filter(char::is_ascii_alphanumeric).map(|c| c.to_ascii_lowercase()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn easily_confused_names_are_similar() {
        for (pattern, name) in [
            ("home.kitchen.temp", "home.kitchen.temperature"),
            ("home.kitchen.temperature", "home.kitchen.temp"),
            ("home.kitchen.temp", "home.kichen.temp"),
            ("home.kitchen.temp", "Home.Kitchen.Temp"),
            ("home.kitchen.temp", "home-kitchen-temp"),
            ("home.kitchen.temp", "home.temp"),
            ("home.kitchen.temp", "be.home.kitchen.temp"),
            ("home.*", "home.kitchen.temp"),
            ("home.*", "home"),
            ("*", "home.kitchen"),
            ("home.kitchn.#", "home.kitchen.temp.celsius"),
            ("math.add", "math.ad"),
        ] {
            assert!(distance(pattern, name).is_some_and(|distance| distance > 0), "{pattern} and {name}");
        }
    }

    #[test]
    fn unrelated_names_are_not_similar() {
        for (pattern, name) in [
            ("home.kitchen.temp", "home.kitchen.light"),
            ("home.kitchen.temp", "home.cellar.humidity"),
            ("shop.#", "home.kitchen"),
            ("home.attic.#", "home.kitchen.temp"),
            ("a", "b"),
            ("shop.orders", "home.kitchen"),
        ] {
            assert_eq!(distance(pattern, name), None, "{pattern} and {name}");
        }
    }

    #[test]
    fn matching_pattern_has_distance_zero() {
        for (pattern, name) in
            [("a.b", "a.b"), ("a.*", "a.b"), ("a.#", "a"), ("#", "a.b.c"), ("a.#.d", "a.b.c.d")]
        {
            assert_eq!(distance(pattern, name), Some(0), "{pattern} and {name}");
        }
        assert!(
            distance("home.kitchen.temp", "home.kitchen.tmp") < distance("home.kitchen.temp", "home.temp")
        );
    }
}

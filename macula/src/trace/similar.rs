//! How far a pattern is from a name: whether somebody may have meant the other one.

use crate::config::edits;

/// At a larger distance nobody confuses them.
const DISTANCE_MAX: u32 = 10;

/// What a segment costs that only one of them has.
const SEGMENT: u32 = 10;

/// What two segments cost that have nothing to do with each other.
const OTHER: u32 = 2 * SEGMENT;

/// Mistyped letters are looked for in segments of at most so many bytes.
const MISTYPED_BYTES_MAX: usize = 24;

/// How much would have to change for `pattern` to match `name`; `None` if they have little in common.
pub(super) fn distance(pattern: &str, name: &str) -> Option<u32> {
    let wanted: Vec<&str> = pattern.split('.').collect();
    let given: Vec<&str> = name.split('.').collect();
    let is_wildcard = |segment: &&str| matches!(*segment, "*" | "#");
    let is_shared = |segment: &&str| given.iter().any(|other| apart(segment, other) < OTHER);
    let mut literals = wanted.iter().filter(|segment| !is_wildcard(segment)).peekable();
    let has_common = literals.peek().is_none() || literals.any(is_shared);
    let whole = if letters(pattern) == letters(name) { 1 } else { OTHER };
    let distance = if has_common { aligned(&wanted, &given).min(whole) } else { whole };
    (distance <= DISTANCE_MAX).then_some(distance)
}

/// The cheapest way to lay the segments side by side, as letters are when edits are counted.
fn aligned(wanted: &[&str], given: &[&str]) -> u32 {
    // What a `#` stands for is known by the segments beside it: these must be there.
    let unmet = if wanted.contains(&"#") { OTHER } else { SEGMENT };
    let mut costs: Vec<u32> = (0..=given.len() as u32).map(|segments| segments * SEGMENT).collect();
    for segment in wanted {
        let is_many = *segment == "#";
        let (unmet, further) = if is_many { (0, 0) } else { (unmet, SEGMENT) };
        let mut next = vec![costs[0] + unmet];
        for (at, other) in given.iter().enumerate() {
            let replaced = costs[at] + if is_many { 0 } else { apart(segment, other) };
            let best = replaced.min(costs[at + 1] + unmet).min(next[at] + further);
            next.push(best);
        }
        costs = next;
    }
    costs.last().copied().unwrap_or(OTHER)
}

/// How far two segments are from each other.
fn apart(wanted: &str, given: &str) -> u32 {
    let (shorter, longer) = if wanted.len() < given.len() { (wanted, given) } else { (given, wanted) };
    if wanted == given || wanted == "*" {
        return 0;
    }
    if letters(wanted) == letters(given) {
        return 1;
    }
    if shorter.len() >= 3 && longer.starts_with(shorter) {
        return 3;
    }
    // Of a short segment, one letter may be missing or too many.
    let is_short = shorter.len() == 2 && longer.len() == 3;
    let mistyped_max = if is_short { 1 } else { (shorter.len() / 3).min(2) };
    if longer.len() > MISTYPED_BYTES_MAX || longer.len() - shorter.len() > mistyped_max {
        return OTHER;
    }
    match edits(wanted, given) {
        mistyped if mistyped <= mistyped_max => 2 + mistyped as u32,
        _ => OTHER,
    }
}

/// What is left without dots, dashes and capitals.
fn letters(text: &str) -> String {
    text.chars().filter(char::is_ascii_alphanumeric).map(|c| c.to_ascii_lowercase()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_that_people_confuse_are_near() {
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
    fn others_are_not() {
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
    fn what_matches_is_nearest() {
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

//! Operations on patterns in canonical spelling, which several layers share.

use std::collections::BTreeSet;

/// The wildcard for a first segment that does not start with `$` (MQTT 5, section 4.7.2).
pub const PLUS: &str = "+";

/// The canonical spelling of `$`.
pub const DOLLAR: &str = "-_24";

/// Maximum number of steps for one intersection. Only patterns with many `#` come near it.
const STEPS_MAX: usize = 10_000;

/// Returns whether `pattern` matches the topic `name`.
pub fn matches(pattern: &str, name: &str) -> bool {
    let mut segments = pattern.split('.');
    let mut levels = name.split('.');
    // The segments after the latest `#`, and the levels that it has not consumed.
    let mut backtrack = None;
    loop {
        let segment = segments.next();
        if segment == Some("#") {
            backtrack = Some((segments.clone(), levels.clone()));
            continue;
        }
        match (segment, levels.next(), &mut backtrack) {
            (segment, None, _) => return segment.is_none(),
            (Some(segment), Some(level), _) if segment == "*" || segment == level => {}
            (_, _, None) => return false,
            (_, _, Some((rest, unconsumed))) => {
                unconsumed.next();
                segments = rest.clone();
                levels = unconsumed.clone();
            }
        }
    }
}

/// Returns patterns that together match exactly the names that both `one` and `other` match. Returns `None` if
/// that takes more than 10,000 steps.
pub fn intersection(one: &str, other: &str) -> Option<BTreeSet<String>> {
    let one: Vec<&str> = one.split('.').collect();
    let other: Vec<&str> = other.split('.').collect();
    let mut search = Search { prefix: Vec::new(), found: BTreeSet::new(), steps: 0 };
    search.visit(&one, &other);
    (search.steps <= STEPS_MAX).then_some(search.found)
}

/// Returns whether [`PLUS`] matches a first segment.
pub fn matches_plus(segment: &str) -> bool {
    !segment.starts_with(DOLLAR)
}

struct Search<'a> {
    /// A pattern for the segments that both patterns have consumed.
    prefix: Vec<&'a str>,
    found: BTreeSet<String>,
    steps: usize,
}

impl<'a> Search<'a> {
    /// Intersects the remaining segments of both patterns.
    fn visit(&mut self, one: &[&'a str], other: &[&'a str]) {
        self.steps += 1;
        if self.steps > STEPS_MAX {
            return;
        }
        match (one.first().copied(), other.first().copied()) {
            (None, None) => _ = self.found.insert(self.prefix.join(".")),
            (Some("#"), Some("#")) => {
                // Both consume any number of segments, until either of them ends.
                self.append("#", &one[1..], other);
                self.append("#", one, &other[1..]);
            }
            (Some("#"), next) => {
                self.visit(&one[1..], other);
                if let Some(next) = next {
                    self.append(next, one, &other[1..]);
                }
            }
            (_, Some("#")) => self.visit(other, one),
            (Some("*"), Some(segment)) | (Some(segment), Some("*")) => {
                self.append(segment, &one[1..], &other[1..]);
            }
            (Some(PLUS), Some(segment)) | (Some(segment), Some(PLUS)) if matches_plus(segment) => {
                self.append(segment, &one[1..], &other[1..]);
            }
            (Some(left), Some(right)) if left == right => self.append(left, &one[1..], &other[1..]),
            _ => {}
        }
    }

    fn append(&mut self, segment: &'a str, one: &[&'a str], other: &[&'a str]) {
        self.prefix.push(segment);
        self.visit(one, other);
        self.prefix.pop();
    }
}

//! Pattern matching for policies, and the check that a set of rules covers another pattern.
//!
//! A pattern matches too many names to test individually, but a few representatives decide coverage. Replace
//! each wildcard in the pattern with segments that appear in no rule. A rule that matches the resulting name
//! must have wildcards in those positions, so it also matches every other name of the same *shape*. Shapes
//! differ only in the number of segments that each `#` expands to. [`uncovered`] enumerates them segment by
//! segment, merging shapes that the rules cannot distinguish.
//!
//! A pattern may start with [`PLUS`]. A leading `*` or `#` is therefore represented by a segment that starts with
//! `$`, which the fewest rules match, and a leading `+` by itself.

use macula_proto::limits::NAME_SEGMENTS_MAX;
pub(super) use macula_proto::patterns::PLUS;
use macula_proto::patterns::matches_plus;

/// Maximum number of prefixes that a search visits. A pattern that needs more is treated as not covered, which takes
/// many `#` in the pattern and rules that tell their expansions apart.
const STEPS_MAX: usize = 100_000;

/// A pattern from a policy, compiled for matching.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Rule {
    pub(super) pattern: String,
    /// Line number in the policy file.
    pub(super) line: usize,
    segments: Box<[Segment]>,
    /// Positions directly before a `#`.
    many: Positions,
    /// Positions followed only by `#`, from which any suffix matches.
    endless: Positions,
}

/// A set of matcher states. Bit n is set if the first n segments of the pattern have been consumed.
type Positions = u64;

#[derive(Clone, Debug, PartialEq, Eq)]
enum Segment {
    Literal(Box<str>),
    Plus,
    One,
    Many,
}

impl Segment {
    fn of(text: &str) -> Self {
        match text {
            PLUS => Self::Plus,
            "*" => Self::One,
            "#" => Self::Many,
            literal => Self::Literal(literal.into()),
        }
    }
}

impl Rule {
    pub(super) fn new(pattern: String, line: usize) -> Self {
        let segments: Box<[_]> = pattern.split('.').map(Segment::of).collect();
        let is_many = |at: &usize| segments[*at] == Segment::Many;
        let is_endless = |at: &usize| (*at..segments.len()).all(|at| is_many(&at));
        let positions = |are: &dyn Fn(&usize) -> bool| {
            (0..segments.len()).filter(are).fold(0, |positions, at| positions | (1 << at))
        };
        let many = positions(&is_many);
        let endless = positions(&is_endless);
        Self { pattern, line, segments, many, endless }
    }

    pub(super) fn matches(&self, name: &Name<'_>) -> bool {
        let mut at = self.start();
        for segment in name.segments() {
            at = self.step(at, Some(segment));
            if at == 0 {
                return false;
            }
        }
        self.is_at_end(at)
    }

    fn start(&self) -> Positions {
        self.skip_many(1)
    }

    /// Advances the states by one segment. `None` stands for a segment that appears in no rule.
    fn step(&self, at: Positions, segment: Option<&str>) -> Positions {
        let mut next = 0;
        let mut left = at;
        while left != 0 {
            let position = left.trailing_zeros() as usize;
            left &= left - 1;
            next |= match self.segments.get(position) {
                Some(Segment::Literal(literal)) if segment == Some(&**literal) => 2 << position,
                Some(Segment::Plus) if segment.is_some_and(matches_plus) => 2 << position,
                Some(Segment::One) => 2 << position,
                Some(Segment::Many) => 1 << position,
                Some(Segment::Literal(_) | Segment::Plus) | None => 0,
            };
        }
        self.skip_many(next)
    }

    /// Adds the state after each `#`, since `#` can match zero segments.
    fn skip_many(&self, mut at: Positions) -> Positions {
        loop {
            let further = at | ((at & self.many) << 1);
            if further == at {
                return at;
            }
            at = further;
        }
    }

    fn is_at_end(&self, at: Positions) -> bool {
        at & (1 << self.segments.len()) != 0
    }
}

/// A name that is split into segments once and then matched against many rules.
pub(super) struct Name<'n> {
    segments: [&'n str; NAME_SEGMENTS_MAX],
    len: usize,
}

impl<'n> Name<'n> {
    /// Splits `text` into segments. Returns `None` if it has too many.
    pub(super) fn of(text: &'n str) -> Option<Self> {
        let mut name = Self { segments: [""; NAME_SEGMENTS_MAX], len: 0 };
        for segment in text.split('.') {
            *name.segments.get_mut(name.len)? = segment;
            name.len += 1;
        }
        Some(name)
    }

    fn segments(&self) -> impl Iterator<Item = &'n str> {
        self.segments[..self.len].iter().copied()
    }
}

/// Returns a counterexample if `rules` do not cover `wanted`: a pattern without `#` that describes names
/// matched by `wanted` but by no rule. Returns `None` if the rules cover all of `wanted`.
pub(super) fn uncovered(rules: &[&Rule], wanted: &str) -> Option<String> {
    Search { rules, wanted: wanted.split('.').collect(), segments_max: NAME_SEGMENTS_MAX, steps: 0 }.run()
}

struct Search<'a> {
    rules: &'a [&'a Rule],
    wanted: Vec<&'a str>,
    /// Maximum number of segments in a name.
    segments_max: usize,
    /// Number of prefixes visited so far.
    steps: usize,
}

/// The leading segments of a candidate name, with the matcher states that they lead to.
#[derive(Clone)]
struct Prefix {
    /// Number of consumed segments of the wanted pattern.
    at: usize,
    /// The rules that still match, by index, with their states.
    live: Vec<(usize, Positions)>,
    /// For each segment of the prefix, the index of the segment in the wanted pattern that produced it.
    taken: [u8; NAME_SEGMENTS_MAX],
}

impl Search<'_> {
    fn run(&mut self) -> Option<String> {
        let live = self.rules.iter().enumerate().map(|(number, rule)| (number, rule.start())).collect();
        let mut prefixes = Vec::new();
        self.enter(Prefix { at: 0, live, taken: [0; NAME_SEGMENTS_MAX] }, 0, &mut prefixes);
        for len in 0..=self.segments_max {
            let mut next = Vec::new();
            for prefix in &prefixes {
                self.steps += 1;
                let is_complete = prefix.at == self.wanted.len();
                if self.steps > STEPS_MAX
                    || prefix.live.is_empty()
                    || (is_complete && len > 0 && !self.is_matched(prefix))
                {
                    return Some(self.shape(prefix, len));
                }
                if !is_complete && len < self.segments_max {
                    self.advance(prefix, len, &mut next);
                }
            }
            next.sort_unstable_by(|one: &Prefix, other| (one.at, &one.live).cmp(&(other.at, &other.live)));
            next.dedup_by(|one, other| (one.at, &one.live) == (other.at, &other.live));
            prefixes = next;
        }
        None
    }

    /// Extends a prefix of `len` segments by one segment.
    fn advance(&self, prefix: &Prefix, len: usize, next: &mut Vec<Prefix>) {
        let wanted = self.wanted[prefix.at];
        let segment = Some(wanted).filter(|wanted| !is_wildcard(wanted));
        let step = |(number, at): &(usize, Positions)| {
            let at = self.rules[*number].step(*at, segment);
            (at != 0).then_some((*number, at))
        };
        let live: Vec<_> = prefix.live.iter().filter_map(step).collect();
        if live.iter().any(|(number, at)| self.rules[*number].endless & at != 0) {
            return;
        }
        let mut taken = prefix.taken;
        taken[len] = u8::try_from(prefix.at).unwrap_or(u8::MAX);
        let at = if wanted == "#" { prefix.at } else { prefix.at + 1 };
        self.enter(Prefix { at, live, taken }, len + 1, next);
    }

    /// Queues a prefix, and its variants in which a following `#` matches zero segments. Skips any that could
    /// only be completed to a name with too many segments.
    fn enter(&self, mut prefix: Prefix, len: usize, prefixes: &mut Vec<Prefix>) {
        loop {
            let behind = self.wanted[prefix.at..].iter().filter(|segment| **segment != "#").count();
            if len + behind <= self.segments_max {
                prefixes.push(prefix.clone());
            }
            if self.wanted.get(prefix.at) != Some(&"#") {
                return;
            }
            prefix.at += 1;
        }
    }

    fn is_matched(&self, prefix: &Prefix) -> bool {
        prefix.live.iter().any(|(number, at)| self.rules[*number].is_at_end(*at))
    }

    /// Completes a prefix with the rest of the wanted pattern, omitting every `#`.
    fn shape(&self, prefix: &Prefix, len: usize) -> String {
        let taken = prefix.taken[..len].iter().map(|at| self.wanted[usize::from(*at)]);
        let taken = taken.map(|segment| if is_wildcard(segment) { "*" } else { segment });
        let left = self.wanted[prefix.at..].iter().copied().filter(|segment| *segment != "#");
        let shape = taken.chain(left).collect::<Vec<_>>().join(".");
        // A name has at least one segment.
        if shape.is_empty() { "*".into() } else { shape }
    }
}

fn is_wildcard(segment: &str) -> bool {
    matches!(segment, "*" | "#")
}

#[cfg(test)]
#[path = "cover_test.rs"]
mod tests;

//! Patterns of a policy: which names they match, and whether together they match all that another pattern does.
//!
//! The second question is about infinitely many names, but a few of them decide it. A wildcard may stand for a segment
//! that no rule spells out. A rule that matches such a name has a wildcard there as well, so it also matches every
//! other name of that shape. What remains is the number of segments that each `#` stands for. Names have at most 16
//! segments, so there are at most 24,310 shapes. [`uncovered`] walks through them segment by segment, and merges those
//! that the rules cannot tell apart.

use macula_proto::limits::NAME_SEGMENTS_MAX;
use macula_pubsub::Pattern;

/// A pattern that a policy allows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Rule {
    pub(super) pattern: Pattern,
    /// Where it stands in the file.
    pub(super) line: usize,
    segments: Box<[Segment]>,
    /// The positions before a `#`.
    many: Positions,
    /// Those from which it matches whatever follows: only `#` is left.
    endless: Positions,
}

/// Bit n: the first n segments of a pattern are used up. A pattern has at most 16.
type Positions = u32;

#[derive(Clone, Debug, PartialEq, Eq)]
enum Segment {
    Literal(Box<str>),
    One,
    Many,
}

impl Segment {
    fn of(text: &str) -> Self {
        match text {
            "*" => Self::One,
            "#" => Self::Many,
            literal => Self::Literal(literal.into()),
        }
    }
}

impl Rule {
    pub(super) fn new(pattern: Pattern, line: usize) -> Self {
        let segments: Box<[_]> = pattern.as_str().split('.').map(Segment::of).collect();
        let is_many = |at: &usize| segments[*at] == Segment::Many;
        let is_endless = |at: &usize| (*at..segments.len()).all(|at| is_many(&at));
        let positions = |are: &dyn Fn(&usize) -> bool| {
            (0..segments.len()).filter(are).fold(0, |positions, at| positions | (1 << at))
        };
        let many = positions(&is_many);
        let endless = positions(&is_endless);
        Self { pattern, line, segments, many, endless }
    }

    /// Whether it matches this name.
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

    /// Where one more segment leads to; `None` is one that no rule spells out.
    fn step(&self, at: Positions, segment: Option<&str>) -> Positions {
        let mut next = 0;
        let mut left = at;
        while left != 0 {
            let position = left.trailing_zeros() as usize;
            left &= left - 1;
            next |= match self.segments.get(position) {
                Some(Segment::Literal(literal)) if segment == Some(&**literal) => 2 << position,
                Some(Segment::One) => 2 << position,
                Some(Segment::Many) => 1 << position,
                Some(Segment::Literal(_)) | None => 0,
            };
        }
        self.skip_many(next)
    }

    /// A `#` may stand for nothing: what is before it is also behind it.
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

/// A name, cut into its segments once for all rules.
pub(super) struct Name<'n> {
    segments: [&'n str; NAME_SEGMENTS_MAX],
    len: usize,
}

impl<'n> Name<'n> {
    /// `None` if it has more segments than any name.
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

/// Names that the pattern `wanted` matches and no rule does, as a pattern without `#`; `None` if the rules match all of them.
pub(super) fn uncovered(rules: &[&Rule], wanted: &str) -> Option<String> {
    Search { rules, wanted: wanted.split('.').collect(), segments_max: NAME_SEGMENTS_MAX, steps: 0 }.run()
}

struct Search<'a> {
    rules: &'a [&'a Rule],
    wanted: Vec<&'a str>,
    /// The most segments that a name has.
    segments_max: usize,
    /// The work so far, in walks.
    steps: usize,
}

/// The beginning of a shape.
#[derive(Clone)]
struct Walk {
    /// How many segments of the wanted pattern are used up.
    at: usize,
    /// The rules that match so far, and how much of them is used up.
    live: Vec<(usize, Positions)>,
    /// Its segments, by their places in the wanted pattern.
    taken: [u8; NAME_SEGMENTS_MAX],
}

impl Search<'_> {
    fn run(&mut self) -> Option<String> {
        let live = self.rules.iter().enumerate().map(|(number, rule)| (number, rule.start())).collect();
        let mut walks = Vec::new();
        self.enter(Walk { at: 0, live, taken: [0; NAME_SEGMENTS_MAX] }, 0, &mut walks);
        for len in 0..=self.segments_max {
            let mut next = Vec::new();
            for walk in &walks {
                self.steps += 1;
                let is_over = walk.at == self.wanted.len();
                if walk.live.is_empty() || (is_over && len > 0 && !self.is_matched(walk)) {
                    return Some(self.shape(walk, len));
                }
                if !is_over && len < self.segments_max {
                    self.advance(walk, len, &mut next);
                }
            }
            next.sort_unstable_by(|one: &Walk, other| (one.at, &one.live).cmp(&(other.at, &other.live)));
            next.dedup_by(|one, other| (one.at, &one.live) == (other.at, &other.live));
            walks = next;
        }
        None
    }

    /// Adds one more segment to a shape of `len`.
    fn advance(&self, walk: &Walk, len: usize, next: &mut Vec<Walk>) {
        let wanted = self.wanted[walk.at];
        let segment = Some(wanted).filter(|wanted| !is_wildcard(wanted));
        let step = |(number, at): &(usize, Positions)| {
            let at = self.rules[*number].step(*at, segment);
            (at != 0).then_some((*number, at))
        };
        let live: Vec<_> = walk.live.iter().filter_map(step).collect();
        if live.iter().any(|(number, at)| self.rules[*number].endless & at != 0) {
            return;
        }
        let mut taken = walk.taken;
        taken[len] = u8::try_from(walk.at).unwrap_or(u8::MAX);
        let at = if wanted == "#" { walk.at } else { walk.at + 1 };
        self.enter(Walk { at, live, taken }, len + 1, next);
    }

    /// Adds a walk, and those behind each `#` that stands for nothing, unless they end in names that are too long.
    fn enter(&self, mut walk: Walk, len: usize, walks: &mut Vec<Walk>) {
        loop {
            let behind = self.wanted[walk.at..].iter().filter(|segment| **segment != "#").count();
            if len + behind <= self.segments_max {
                walks.push(walk.clone());
            }
            if self.wanted.get(walk.at) != Some(&"#") {
                return;
            }
            walk.at += 1;
        }
    }

    fn is_matched(&self, walk: &Walk) -> bool {
        walk.live.iter().any(|(number, at)| self.rules[*number].is_at_end(*at))
    }

    /// A shape in full: what is left of the wanted pattern follows, with nothing in the place of a `#`.
    fn shape(&self, walk: &Walk, len: usize) -> String {
        let taken = walk.taken[..len].iter().map(|at| self.wanted[usize::from(*at)]);
        let taken = taken.map(|segment| if is_wildcard(segment) { "*" } else { segment });
        let left = self.wanted[walk.at..].iter().copied().filter(|segment| *segment != "#");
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

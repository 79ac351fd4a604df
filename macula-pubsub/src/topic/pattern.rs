//! Topic patterns with wildcards.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use macula_proto::Name;
use macula_proto::limits::{NAME_BYTES_MAX, NAME_SEGMENTS_MAX};

/// A pattern that matches one or more topics.
///
/// Each segment is either a [`Name`] segment or a wildcard: `*` matches exactly one segment, and `#` matches
/// zero or more. Wildcards may appear at any position, but only as whole segments.
///
/// ```
/// use macula_pubsub::Pattern;
///
/// let kitchens: Pattern = "be.*.kitchen.#".parse()?;
/// assert!(kitchens.matches(&"be.cortexiq.kitchen".parse().unwrap()));
/// assert!(kitchens.matches(&"be.cortexiq.kitchen.oven.on".parse().unwrap()));
/// assert!(!kitchens.matches(&"be.kitchen".parse().unwrap()));
/// # Ok::<(), macula_pubsub::PatternError>(())
/// ```
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Pattern(Arc<str>);

/// A pattern is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PatternError {
    /// Empty, or longer than [`NAME_BYTES_MAX`].
    #[error("a pattern must be 1 to {NAME_BYTES_MAX} bytes long, not {0}")]
    Length(usize),
    /// More than [`NAME_SEGMENTS_MAX`] segments.
    #[error("`{pattern}` has {segments} segments: at most {NAME_SEGMENTS_MAX} are allowed")]
    Segments {
        /// The pattern as given.
        pattern: String,
        /// The number of segments.
        segments: usize,
    },
    /// Two dots in a row, or a dot at an end.
    #[error("`{0}` has an empty segment (a dot at an end, or two in a row)")]
    EmptySegment(String),
    /// The pattern contains an invalid character.
    #[error(
        "`{}` contains {found:?}: a segment consists of A-Z, a-z, 0-9, `_` and `-`, or is `*` or `#`",
        pattern.escape_debug()
    )]
    Character {
        /// The pattern as given.
        pattern: String,
        /// The offending character.
        found: char,
    },
    /// A wildcard beside other characters in one segment, as in `a*`.
    #[error("`{pattern}`: `*` and `#` must be whole segments, unlike `{segment}`")]
    PartialWildcard {
        /// The pattern as given.
        pattern: String,
        /// The offending segment.
        segment: String,
    },
}

/// One segment of a pattern.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Segment<'a> {
    /// A literal segment.
    Literal(&'a str),
    /// `*`: any one segment.
    One,
    /// `#`: any number of segments.
    Many,
}

impl Pattern {
    /// Returns the pattern as a string.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns whether the pattern matches `topic`.
    pub fn matches(&self, topic: &Name) -> bool {
        self.matches_text(topic.as_str())
    }

    pub(crate) fn matches_text(&self, topic: &str) -> bool {
        macula_proto::patterns::matches(&self.0, topic)
    }

    /// Returns whether the pattern has no wildcards.
    pub fn is_exact(&self) -> bool {
        self.segments().all(|segment| matches!(segment, Segment::Literal(_)))
    }

    /// Returns up to `depth` leading literal segments, or an empty string if the pattern starts with a
    /// wildcard.
    ///
    /// ```
    /// let pattern: macula_pubsub::Pattern = "a.b.*.d".parse()?;
    /// assert_eq!(pattern.literal_prefix(4), "a.b");
    /// assert_eq!(pattern.literal_prefix(1), "a");
    /// # Ok::<(), macula_pubsub::PatternError>(())
    /// ```
    pub fn literal_prefix(&self, depth: usize) -> &str {
        let literals = self.segments().take(depth).map_while(|segment| match segment {
            Segment::Literal(literal) => Some(literal.len()),
            Segment::One | Segment::Many => None,
        });
        // Each literal but the first is preceded by a dot.
        let end = literals.fold(0, |end, len| end + len + usize::from(end > 0));
        &self.0[..end]
    }

    pub(crate) fn segments(&self) -> impl Iterator<Item = Segment<'_>> {
        self.0.split('.').map(|segment| match segment {
            "*" => Segment::One,
            "#" => Segment::Many,
            literal => Segment::Literal(literal),
        })
    }
}

impl From<&Name> for Pattern {
    /// Returns the pattern that matches only `topic`.
    fn from(topic: &Name) -> Self {
        Self(topic.as_str().into())
    }
}

impl FromStr for Pattern {
    type Err = PatternError;

    fn from_str(pattern: &str) -> Result<Self, PatternError> {
        if pattern.is_empty() || pattern.len() > NAME_BYTES_MAX {
            return Err(PatternError::Length(pattern.len()));
        }
        let allowed = |c: char| Name::allows(c) || matches!(c, '.' | '*' | '#');
        if let Some(found) = pattern.chars().find(|c| !allowed(*c)) {
            return Err(PatternError::Character { pattern: pattern.into(), found });
        }
        if pattern.split('.').any(str::is_empty) {
            return Err(PatternError::EmptySegment(pattern.into()));
        }
        let partial = |segment: &&str| segment.len() > 1 && segment.contains(['*', '#']);
        if let Some(segment) = pattern.split('.').find(partial) {
            return Err(PatternError::PartialWildcard { pattern: pattern.into(), segment: segment.into() });
        }
        let segments = pattern.split('.').count();
        if segments > NAME_SEGMENTS_MAX {
            return Err(PatternError::Segments { pattern: pattern.into(), segments });
        }
        Ok(Self(pattern.into()))
    }
}

macula_proto::try_from_text!(Pattern);
macula_proto::serde_as_text!(Pattern);

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Pattern({})", self.0)
    }
}

#[cfg(test)]
#[path = "pattern_test.rs"]
pub(crate) mod tests;

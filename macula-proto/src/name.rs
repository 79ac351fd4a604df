//! Names of topics and procedures.

use std::borrow::Borrow;
use std::fmt;
use std::ops::Deref;
use std::str::FromStr;
use std::sync::Arc;

use crate::limits::{
    BASE_NAME_BYTES_MAX, BASE_NAME_SEGMENTS_MAX, NAME_BYTES_MAX, NAME_SEGMENTS_MAX, is_long_name,
};

/// A case-sensitive topic or procedure name of 1–5,120 bytes, with at most 48 dot-separated segments of
/// `[A-Za-z0-9_-]`.
///
/// ```
/// use macula_proto::Name;
/// let name: Name = "be.cortexiq.home.kitchen".parse()?;
/// assert_eq!(name.segments().count(), 4);
/// # Ok::<(), macula_proto::NameError>(())
/// ```
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Name(Arc<str>);

/// An error from parsing a name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NameError {
    /// Empty, or longer than [`NAME_BYTES_MAX`].
    #[error("invalid name length: {0} bytes (expected 1 to {NAME_BYTES_MAX})")]
    Length(usize),
    /// More than [`NAME_SEGMENTS_MAX`] segments.
    #[error("`{name}` has {segments} segments: at most {NAME_SEGMENTS_MAX} are allowed")]
    Segments {
        /// The name as given.
        name: String,
        /// The number of segments.
        segments: usize,
    },
    /// The name has consecutive dots, or starts or ends with a dot.
    #[error("`{0}` has an empty segment (a dot at an end, or two in a row)")]
    EmptySegment(String),
    /// The name contains an invalid character.
    #[error("`{}` contains {found:?}: a segment is made of A-Z, a-z, 0-9, `_` and `-`", name.escape_debug())]
    Character {
        /// The name as given.
        name: String,
        /// The offending character.
        found: char,
    },
    /// The name is valid for a topic, but too long for a replicated object. See [`Name::for_object`].
    #[error(
        "the name of a lock, election, log or shared object is limited to {BASE_NAME_BYTES_MAX} bytes and \
         {BASE_NAME_SEGMENTS_MAX} segments"
    )]
    TooLongForObject,
}

impl Name {
    /// Returns the name as a string.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the segments from left to right.
    pub fn segments(&self) -> std::str::Split<'_, char> {
        self.0.split('.')
    }

    /// Checks that this name may be used for a lock, an election, a log or a shared object. Every release
    /// replicates these objects, so their names must be valid in every release.
    ///
    /// # Errors
    /// [`NameError::TooLongForObject`] if the name exceeds [`BASE_NAME_BYTES_MAX`] or [`BASE_NAME_SEGMENTS_MAX`].
    pub fn for_object(self) -> Result<Self, NameError> {
        if is_long_name(&self.0) { Err(NameError::TooLongForObject) } else { Ok(self) }
    }

    /// Returns whether `c` is valid in a segment.
    pub fn allows(c: char) -> bool {
        c.is_ascii_alphanumeric() || matches!(c, '_' | '-')
    }
}

impl FromStr for Name {
    type Err = NameError;

    fn from_str(name: &str) -> Result<Self, NameError> {
        if name.is_empty() || name.len() > NAME_BYTES_MAX {
            return Err(NameError::Length(name.len()));
        }
        let mut segments = 1;
        let mut has_empty_segment = false;
        let mut previous = '.';
        for found in name.chars() {
            if found == '.' {
                segments += 1;
                has_empty_segment |= previous == '.';
            } else if !Self::allows(found) {
                return Err(NameError::Character { name: name.into(), found });
            }
            previous = found;
        }
        if has_empty_segment || previous == '.' {
            return Err(NameError::EmptySegment(name.into()));
        }
        if segments > NAME_SEGMENTS_MAX {
            return Err(NameError::Segments { name: name.into(), segments });
        }
        Ok(Self(name.into()))
    }
}

crate::try_from_text!(Name);
#[cfg(feature = "serde")]
crate::serde_as_text!(Name);

impl Deref for Name {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl Borrow<str> for Name {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Name({})", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_input_reports_the_violated_rule() {
        assert_eq!("".parse::<Name>(), Err(NameError::Length(0)));
        assert_eq!("a".repeat(5_121).parse::<Name>(), Err(NameError::Length(5_121)));
        for bad in [".", "a.", ".a", "a..b"] {
            assert_eq!(bad.parse::<Name>(), Err(NameError::EmptySegment(bad.into())), "{bad}");
        }
        for (bad, found) in [("a.*", '*'), ("a b", ' '), ("é", 'é'), ("a\0", '\0')] {
            assert_eq!(bad.parse::<Name>(), Err(NameError::Character { name: bad.into(), found }), "{bad}");
        }
        let deep = vec!["s"; 49].join(".");
        assert_eq!(deep.parse::<Name>(), Err(NameError::Segments { name: deep.clone(), segments: 49 }));
    }

    #[test]
    fn the_limits_themselves_are_allowed() {
        assert!(vec!["s"; 48].join(".").parse::<Name>().is_ok());
        assert!("a".repeat(5_120).parse::<Name>().is_ok());
        assert!("Ab-9_".parse::<Name>().is_ok());
    }

    #[test]
    fn object_names_are_valid_in_every_release() {
        let check = |name: String| name.parse::<Name>().unwrap().for_object().map(drop);
        assert_eq!(check("a".repeat(255)), Ok(()));
        assert_eq!(check(["s"; 16].join(".")), Ok(()));
        assert_eq!(check("a".repeat(256)), Err(NameError::TooLongForObject));
        assert_eq!(check(["s"; 17].join(".")), Err(NameError::TooLongForObject));
    }
}

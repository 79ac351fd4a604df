//! The `name=value` tags in `node.tags`.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use macula_membership::TAGS_BYTES_MAX;

/// Maximum length of a tag's name.
const NAME_BYTES_MAX: usize = 64;

/// A label that a node publishes to all members, such as `zone=eu-west`.
///
/// ```
/// use macula_config::Tag;
///
/// let tag: Tag = "zone=eu-west".parse()?;
/// assert_eq!((tag.name.as_str(), tag.value.as_str()), ("zone", "eu-west"));
/// assert!("no value".parse::<Tag>().is_err());
/// # Ok::<(), macula_config::TagError>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tag {
    /// The name: 1 to 64 ASCII letters, digits, `_`, `-` or dots.
    pub name: String,
    /// The value, which has no commas, control characters or surrounding whitespace.
    pub value: String,
}

/// An error from parsing a [`Tag`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TagError {
    /// The text contains no `=`.
    #[error("`{0}` has no `=`")]
    NoValue(String),
    /// The name is empty or too long.
    #[error("the name of `{tag}` has {bytes} bytes")]
    NameLength {
        /// The tag as given.
        tag: String,
        /// The length of the name in bytes.
        bytes: usize,
    },
    /// The name contains a character other than letters, digits, `_`, `-` and dots.
    #[error("{found:?} is not allowed in the name of `{tag}`")]
    NameCharacter {
        /// The tag as given.
        tag: String,
        /// The first invalid character.
        found: char,
    },
    /// The value contains a control character or a comma, which separates tags.
    #[error("{found:?} is not allowed in the value of `{name}`")]
    ValueCharacter {
        /// The name of the tag.
        name: String,
        /// The first invalid character.
        found: char,
    },
    /// The value begins or ends with white space.
    #[error("the value of `{0}` begins or ends with white space")]
    ValueSpace(String),
}

impl FromStr for Tag {
    type Err = TagError;

    fn from_str(text: &str) -> Result<Self, TagError> {
        let (name, value) = text.split_once('=').ok_or_else(|| TagError::NoValue(text.into()))?;
        if !(1..=NAME_BYTES_MAX).contains(&name.len()) {
            return Err(TagError::NameLength { tag: text.into(), bytes: name.len() });
        }
        let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.');
        if let Some(found) = name.chars().find(|c| !allowed(*c)) {
            return Err(TagError::NameCharacter { tag: text.into(), found });
        }
        if let Some(found) = value.chars().find(|c| *c == ',' || c.is_control()) {
            return Err(TagError::ValueCharacter { name: name.into(), found });
        }
        if value.trim() != value {
            return Err(TagError::ValueSpace(name.into()));
        }
        Ok(Self { name: name.into(), value: value.into() })
    }
}

impl fmt::Display for Tag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.name, self.value)
    }
}

pub(crate) fn have_distinct_names(tags: &[Tag]) -> bool {
    tags.iter().map(|tag| &tag.name).collect::<BTreeSet<_>>().len() == tags.len()
}

/// Returns whether the tags are small enough for the membership protocol.
pub(crate) fn fit_size_limit(tags: &[Tag]) -> bool {
    tags.iter().map(|tag| tag.name.len() + tag.value.len()).sum::<usize>() <= TAGS_BYTES_MAX
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Config;

    #[test]
    fn valid_tags_round_trip() {
        for good in ["zone=eu", "a.b-c_d=", "k==v=", "city=São Paulo", &format!("{}=v", "n".repeat(64))] {
            assert_eq!(good.parse::<Tag>().map(|tag| tag.to_string()), Ok(good.into()));
        }
    }

    #[test]
    fn invalid_tags_report_the_violated_rule() {
        for (bad, rule) in [
            ("zone", "`zone` has no `=`"),
            ("=eu", "the name of `=eu` has 0 bytes"),
            ("my zone=eu", "' ' is not allowed in the name of `my zone=eu`"),
            ("zone=a,b", "',' is not allowed in the value of `zone`"),
            ("zone=a\nb", "'\\n' is not allowed in the value of `zone`"),
            ("zone= a", "the value of `zone` begins or ends with white space"),
        ] {
            assert_eq!(bad.parse::<Tag>().unwrap_err().to_string(), rule);
        }
        let long = format!("{}=v", "n".repeat(65)).parse::<Tag>();
        assert!(matches!(long, Err(TagError::NameLength { bytes: 65, .. })), "{long:?}");
    }

    fn set(tags: &[String]) -> Result<usize, String> {
        let mut config = Config::default();
        let set = config.set("node.tags", tags.to_vec()).map_err(|error| error.to_string());
        set.map(|_| config.node.tags.len())
    }

    #[test]
    fn limits_match_membership() {
        let of_bytes = |bytes: usize| vec![format!("k={}", "v".repeat(bytes - 1))];
        assert_eq!(set(&of_bytes(512)), Ok(1));
        let error = set(&of_bytes(513)).unwrap_err();
        assert!(error.ends_with("names and values must have at most 512 bytes in total"), "{error}");
        let many = |count: usize| (0..count).map(|n| format!("t{n}=v")).collect::<Vec<_>>();
        assert_eq!(set(&many(32)), Ok(32));
        let error = set(&many(33)).unwrap_err();
        assert!(error.contains("a list of 0 to 32") && error.ends_with("there are 33"), "{error}");
    }

    #[test]
    fn duplicate_name_is_rejected() {
        let error = set(&["zone=a".into(), "role=b".into(), "zone=c".into()]).unwrap_err();
        assert!(error.ends_with("no name may be given twice"), "{error}");
    }
}

//! Content-based message filters.

use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::str::FromStr;
use std::sync::Arc;

use crate::{Headers, Payload};

mod expression;
mod json;
mod number;
mod parse;

use expression::Expression;

/// Maximum length of a filter, in bytes.
pub const FILTER_BYTES_MAX: usize = 512;

/// Maximum nesting depth of parentheses and negations.
pub const FILTER_DEPTH_MAX: usize = 16;

/// Maximum number of tests in a filter.
pub const FILTER_TESTS_MAX: usize = 32;

/// A condition on a message's headers and on fields of its JSON content.
///
/// ```text
///   filter  = all, { "||", all }
///   all     = one, { "&&", one }
///   one     = "!", one | "(", filter, ")" | test
///   test    = field, [ ( "==" | "!=" | "<" | "<=" | ">" | ">=" | "^=" ), literal ]
///   field   = "header.", name | "json.", name, { ".", name }
///   name    = letters, digits, "_" and "-" | text
///   literal = text | number | "true" | "false" | "null"
///   text    = "…", where \" and \\ stand for " and \
/// ```
///
/// - `header.NAME` is the first header with that name. It is a string, but is parsed when compared with a
///   number or a boolean.
/// - `json.a.b` is field `b` of field `a` in the content, which is parsed as JSON regardless of its content
///   type. Array elements are indexed from `0`. If a field occurs twice, the last one is used.
/// - Numbers are compared exactly, as decimals of any length: `0.10` equals `0.1`, and 9007199254740993
///   differs from 9007199254740992.
/// - `^=` tests for a string prefix. `<`, `<=`, `>` and `>=` compare numbers numerically and strings
///   bytewise.
/// - A comparison with a missing field or one of another type is false. `!=` is the negation of `==`.
/// - A field on its own is true if it exists. A JSON field must also be neither `false` nor `null`.
///
/// A filter is limited to [`FILTER_BYTES_MAX`] bytes, [`FILTER_TESTS_MAX`] tests and a nesting depth of
/// [`FILTER_DEPTH_MAX`]. Evaluation parses the content at most once, and stores only the compared fields.
///
/// ```
/// use macula_pubsub::{Filter, Payload};
///
/// let large: Filter = r#"header.kind == "order" && json.amount > 10"#.parse()?;
/// assert!(large.accepts(&Payload::new(r#"{"amount": 12.5}"#).header("kind", "order")));
/// assert!(!large.accepts(&Payload::new(r#"{"amount": 2}"#).header("kind", "order")));
/// let wrong = "header.kind = 3".parse::<Filter>().unwrap_err();
/// assert_eq!(wrong.to_string(), "character 13: `=` is not a comparison: use == != < <= > >= or ^=");
/// # Ok::<(), macula_pubsub::FilterError>(())
/// ```
#[derive(Clone)]
pub struct Filter(Arc<Parsed>);

struct Parsed {
    text: Box<str>,
    expression: Expression,
    /// The JSON fields that the expression refers to by index.
    paths: Vec<json::Path>,
}

/// A filter is invalid. Positions are in characters, counted from 1.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FilterError {
    /// The filter is empty or too long.
    #[error("a filter has 1 to {FILTER_BYTES_MAX} bytes, not {0}")]
    Length(usize),
    /// The filter contains an unexpected token.
    #[error("character {at}: expected {expected}, found `{found}`")]
    Unexpected {
        /// The position, in characters from 1.
        at: usize,
        /// Description of the valid tokens.
        expected: &'static str,
        /// The token that was found.
        found: String,
    },
    /// The filter ends unexpectedly.
    #[error("character {at}: expected {expected}, but the filter ends")]
    Ends {
        /// The position of the end.
        at: usize,
        /// Description of the valid tokens.
        expected: &'static str,
    },
    /// An operator is invalid.
    #[error("character {at}: `{found}` is not a comparison: use == != < <= > >= or ^=")]
    Comparison {
        /// The position, in characters from 1.
        at: usize,
        /// The invalid operator.
        found: String,
    },
    /// A field is invalid.
    #[error("character {at}: `{found}` is not a field: begin with `header.` or `json.`")]
    Field {
        /// The position, in characters from 1.
        at: usize,
        /// The invalid field.
        found: String,
    },
    /// A header name contains an unquoted dot.
    #[error("character {at}: a header name that contains dots must be quoted")]
    HeaderName {
        /// The position of the dot.
        at: usize,
    },
    /// A string is unterminated or contains an invalid escape.
    #[error("character {at}: a string must end with a quote, and supports only \\\" and \\\\ as escapes")]
    Text {
        /// The position, in characters from 1.
        at: usize,
    },
    /// A number is invalid or out of range.
    #[error("character {at}: `{found}` is not a valid JSON number, or is too large")]
    Number {
        /// The position of the number.
        at: usize,
        /// The invalid number.
        found: String,
    },
    /// An operator does not support the type of its literal.
    #[error("character {at}: {rule}")]
    Incomparable {
        /// The position of the literal.
        at: usize,
        /// Description of the supported types.
        rule: &'static str,
    },
    /// The filter is nested too deeply.
    #[error("character {at}: parentheses and negations nest at most {FILTER_DEPTH_MAX} deep")]
    Depth {
        /// The position at which the limit is exceeded.
        at: usize,
    },
    /// Too many tests.
    #[error("character {at}: the filter exceeds the limit of {FILTER_TESTS_MAX} tests")]
    Tests {
        /// The position of the first test over the limit.
        at: usize,
    },
}

impl Filter {
    /// Returns the filter's source text.
    pub fn as_str(&self) -> &str {
        &self.0.text
    }

    /// Returns whether `payload` passes the filter.
    pub fn accepts(&self, payload: &Payload) -> bool {
        self.accepts_parts(&payload.headers, &payload.bytes)
    }

    fn accepts_parts(&self, headers: &Headers, content: &[u8]) -> bool {
        let mut fields = expression::Fields::new(headers, content, &self.0.paths);
        self.0.expression.holds(&mut fields)
    }
}

impl FromStr for Filter {
    type Err = FilterError;

    fn from_str(text: &str) -> Result<Self, FilterError> {
        if text.is_empty() || text.len() > FILTER_BYTES_MAX {
            return Err(FilterError::Length(text.len()));
        }
        let (expression, paths) = parse::parse(text)?;
        Ok(Self(Arc::new(Parsed { text: text.into(), expression, paths })))
    }
}

impl PartialEq for Filter {
    fn eq(&self, other: &Self) -> bool {
        self.as_str() == other.as_str()
    }
}

impl Eq for Filter {}

impl PartialOrd for Filter {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Filter {
    fn cmp(&self, other: &Self) -> Ordering {
        self.as_str().cmp(other.as_str())
    }
}

impl Hash for Filter {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.as_str().hash(state);
    }
}

impl fmt::Display for Filter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl fmt::Debug for Filter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Filter({})", self.as_str())
    }
}

#[cfg(test)]
#[path = "filter_test.rs"]
pub(crate) mod tests;

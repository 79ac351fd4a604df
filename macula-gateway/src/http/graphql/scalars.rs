//! The custom scalars `JSON` and `Long`, and the representation of all scalar values.

use std::fmt;
use std::sync::Arc;

use juniper::{
    DefaultScalarValue, GraphQLScalar, ParseScalarResult, ParseScalarValue, ScalarToken, ScalarValue,
};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::value::{RawValue, to_raw_value};

/// Largest integer that a float represents exactly.
const EXACT_FLOAT_MAX: f64 = 9_007_199_254_740_991.0;

/// A scalar value. Unlike juniper's default, it can hold a JSON document.
#[derive(Clone, Debug, PartialEq, ScalarValue, Serialize)]
#[serde(untagged)]
pub(super) enum Scalar {
    #[value(to_float, to_int)]
    Int(i32),
    #[value(to_float)]
    Float(f64),
    #[value(as_str, to_string)]
    String(String),
    #[value(to_bool)]
    Boolean(bool),
    Json(Json),
}

/// Any JSON value. To send an object or an array, use a variable.
#[derive(Clone, Debug, GraphQLScalar)]
#[graphql(name = "JSON", scalar = Scalar)]
pub(super) struct Json(Arc<RawValue>);

/// A 64-bit integer. It is returned as a decimal string, and accepted as a string or a number.
#[derive(Clone, Copy, Debug, GraphQLScalar)]
#[graphql(scalar = Scalar, to_output_with = Self::decimal)]
pub(super) struct Long(i128);

impl Json {
    pub(super) fn new(json: Box<RawValue>) -> Self {
        Self(json.into())
    }

    pub(super) fn as_str(&self) -> &str {
        self.0.get()
    }

    /// Keeps the digits of an integer literal, because juniper parses only 32 bits.
    fn parse_token(token: ScalarToken<'_>) -> ParseScalarResult<Scalar> {
        match token {
            ScalarToken::Int(digits) => RawValue::from_string(digits.to_owned())
                .map(|json| Scalar::Json(Self::new(json)))
                .or_else(|_| <i32 as ParseScalarValue<Scalar>>::from_str(token)),
            ScalarToken::Float(_) => <f64 as ParseScalarValue<Scalar>>::from_str(token),
            ScalarToken::String(_) => <String as ParseScalarValue<Scalar>>::from_str(token),
        }
    }

    fn to_output(&self) -> Scalar {
        Scalar::Json(self.clone())
    }

    fn from_input(value: &Scalar) -> Result<Self, String> {
        match value {
            Scalar::Json(json) => Ok(json.clone()),
            literal => to_raw_value(literal).map(Self::new).map_err(|error| error.to_string()),
        }
    }
}

impl PartialEq for Json {
    fn eq(&self, other: &Self) -> bool {
        self.as_str() == other.as_str()
    }
}

impl Serialize for Json {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(serializer)
    }
}

impl Long {
    /// Returns the value, or `None` if it is out of range.
    pub(super) fn to_u64(self) -> Option<u64> {
        self.0.try_into().ok()
    }

    /// Treats an integer literal as a string, because juniper parses only 32 bits.
    fn parse_token(token: ScalarToken<'_>) -> ParseScalarResult<Scalar> {
        match token {
            ScalarToken::Int(digits) => Ok(Scalar::String(digits.to_owned())),
            other => <String as ParseScalarValue<Scalar>>::from_str(other),
        }
    }

    fn decimal(&self) -> String {
        self.0.to_string()
    }

    fn from_input(value: &Scalar) -> Result<Self, String> {
        let number = match value {
            Scalar::Int(number) => Some(i128::from(*number)),
            // juniper parses a variable beyond 32 bits as a float.
            Scalar::Float(number) if number.fract() == 0.0 && number.abs() <= EXACT_FLOAT_MAX => {
                Some(*number as i128)
            }
            Scalar::String(text) => text.parse().ok(),
            _ => None,
        };
        number.map(Self).ok_or_else(|| "expected an integer, or a string with a decimal integer".to_owned())
    }
}

impl From<u64> for Long {
    fn from(number: u64) -> Self {
        Self(number.into())
    }
}

impl From<i64> for Long {
    fn from(number: i64) -> Self {
        Self(number.into())
    }
}

/// Converts a count to GraphQL's 32-bit `Int`, saturating.
pub(super) fn int(count: impl TryInto<i32>) -> i32 {
    count.try_into().unwrap_or(i32::MAX)
}

impl<'de> Deserialize<'de> for Scalar {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        DefaultScalarValue::deserialize(deserializer).map(ScalarValue::into_another)
    }
}

impl fmt::Display for Scalar {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Int(value) => value.fmt(f),
            Self::Float(value) => value.fmt(f),
            Self::String(value) => value.fmt(f),
            Self::Boolean(value) => value.fmt(f),
            Self::Json(value) => value.as_str().fmt(f),
        }
    }
}

impl From<i32> for Scalar {
    fn from(value: i32) -> Self {
        Self::Int(value)
    }
}

impl From<f64> for Scalar {
    fn from(value: f64) -> Self {
        Self::Float(value)
    }
}

impl From<String> for Scalar {
    fn from(value: String) -> Self {
        Self::String(value)
    }
}

impl From<bool> for Scalar {
    fn from(value: bool) -> Self {
        Self::Boolean(value)
    }
}

impl TryFrom<Scalar> for String {
    type Error = Scalar;

    fn try_from(value: Scalar) -> Result<Self, Scalar> {
        match value {
            Scalar::String(text) => Ok(text),
            other => Err(other),
        }
    }
}

//! Arbitrary-precision decimal comparison, so that identifiers above 2^53 differ and `0.10` equals `0.1`.

use std::cmp::Ordering;

/// A decimal number: 0.digits × 10^magnitude.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Number {
    /// Always `false` for zero.
    is_negative: bool,
    magnitude: i64,
    /// Significant digits, without leading or trailing zeros. Empty for zero.
    digits: Box<[u8]>,
}

impl Number {
    /// Parses a JSON number. Returns `None` if it is malformed or outside the range of `f64`.
    pub(super) fn parse(text: &str) -> Option<Self> {
        serde_json::from_str::<f64>(text).ok()?;
        let text = text.trim();
        let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
        let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        let whole = whole.trim_start_matches('-');
        let written = [whole, fraction].concat();
        let significant = written.trim_start_matches('0');
        let digits = significant.trim_end_matches('0').as_bytes();
        if digits.is_empty() {
            return Some(Self { is_negative: false, magnitude: 0, digits: Box::default() });
        }
        // An overflowing exponent must be negative, or the range check above would have failed.
        let exponent = exponent.parse().unwrap_or(i64::MIN / 2);
        let zeros = written.len() - significant.len();
        let point = i64::try_from(whole.len()).ok()? - i64::try_from(zeros).ok()?;
        Some(Self { is_negative: text.starts_with('-'), magnitude: exponent + point, digits: digits.into() })
    }

    fn sign(&self) -> i8 {
        match (self.digits.is_empty(), self.is_negative) {
            (true, _) => 0,
            (false, true) => -1,
            (false, false) => 1,
        }
    }
}

impl Ord for Number {
    fn cmp(&self, other: &Self) -> Ordering {
        let size = (self.magnitude, &self.digits).cmp(&(other.magnitude, &other.digits));
        self.sign().cmp(&other.sign()).then(if self.is_negative { size.reverse() } else { size })
    }
}

impl PartialOrd for Number {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn number(text: &str) -> Number {
        Number::parse(text).unwrap_or_else(|| panic!("{text}"))
    }

    #[test]
    fn numbers_of_any_length_are_ordered() {
        let ascending = [
            "-1e300",
            "-9007199254740993",
            "-9007199254740992",
            "-3.5",
            "-0.001",
            "0",
            "1e-99999999999999999999",
            "1e-400",
            "0.1",
            "0.10000000000000000000001",
            "0.15",
            "2",
            "10",
            "9007199254740992",
            "9007199254740993",
            "9007199254740993.5",
            "123456789012345678901234567890",
            "123456789012345678901234567891",
            "1e300",
        ]
        .map(number);
        assert!(ascending.is_sorted_by(|a, b| a < b), "{ascending:?}");
    }

    #[test]
    fn equivalent_notations_are_equal() {
        for (a, b) in [("0.10", "0.1"), ("1e2", "100"), ("1.5E+3", "1500.0"), ("-0.0", "0"), ("12e-1", "1.2")]
        {
            assert_eq!(number(a), number(b));
        }
        for text in ["", "+1", "01", ".5", "1.", "1e", "1e999", "NaN", "0x1", "1,5", "null"] {
            assert_eq!(Number::parse(text), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn floats_keep_their_order(a in -1e9..1e9, b in -1e9..1e9) {
            let a: f64 = a;
            let b: f64 = b;
            prop_assert_eq!(number(&a.to_string()).partial_cmp(&number(&b.to_string())), a.partial_cmp(&b));
        }
    }
}

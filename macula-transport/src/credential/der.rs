//! As much of DER (X.690) as it takes to tell what a document is, and to read dates and names out of it.

use std::fmt;

pub(crate) const BOOLEAN: u8 = 0x01;
pub(crate) const INTEGER: u8 = 0x02;
pub(crate) const BIT_STRING: u8 = 0x03;
pub(crate) const OCTET_STRING: u8 = 0x04;
#[cfg(feature = "aws-lc-rs")]
pub(crate) const NULL: u8 = 0x05;
pub(crate) const OID: u8 = 0x06;
pub(crate) const SEQUENCE: u8 = 0x30;
pub(crate) const UTC_TIME: u8 = 0x17;
pub(crate) const GENERALIZED_TIME: u8 = 0x18;
/// The first optional field of a structure.
pub(crate) const FIELD_0: u8 = 0xa0;
/// The fourth one.
pub(crate) const FIELD_3: u8 = 0xa3;

/// One element.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Element<'a> {
    pub(crate) tag: u8,
    pub(crate) content: &'a [u8],
    /// With tag and length.
    pub(crate) whole: &'a [u8],
}

/// Splits one element off; returns it and what follows.
pub(crate) fn split(der: &[u8]) -> Option<(Element<'_>, &[u8])> {
    let (&tag, rest) = der.split_first()?;
    let (&first, rest) = rest.split_first()?;
    let (len, rest) = match first {
        0..=0x7f => (usize::from(first), rest),
        0x81..=0x84 => {
            let (len, rest) = rest.split_at_checked(usize::from(first & 0x0f))?;
            (len.iter().fold(0, |sum, byte| sum << 8 | usize::from(*byte)), rest)
        }
        _ => return None,
    };
    let (content, rest) = rest.split_at_checked(len)?;
    Some((Element { tag, content, whole: &der[..der.len() - rest.len()] }, rest))
}

/// The elements in a row, up to the first that is none.
pub(crate) fn elements(mut der: &[u8]) -> impl Iterator<Item = Element<'_>> {
    std::iter::from_fn(move || {
        let (element, rest) = split(der)?;
        der = rest;
        Some(element)
    })
}

/// Writes an element whose content is given in parts, less than 64 KiB in all.
#[cfg(feature = "aws-lc-rs")]
pub(crate) fn write(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    let [.., high, low] = content.len().to_be_bytes();
    let head: &[u8] = match (high, low) {
        (0, 0..=0x7f) => &[tag, low],
        (0, _) => &[tag, 0x81, low],
        _ => &[tag, 0x82, high, low],
    };
    [head, &content].concat()
}

/// The first common name (OID 2.5.4.3) of a name, given without its outer SEQUENCE (RFC 5280 §4.1.2.4):
/// `SET { SEQUENCE { OID, string } }` repeated.
pub(crate) fn common_name(name: &[u8]) -> Option<&[u8]> {
    const COMMON_NAME: &[u8] = &[0x55, 0x04, 0x03];
    let attributes = elements(name).filter_map(|set| elements(set.content).next());
    attributes.into_iter().find_map(|attribute| {
        let mut parts = elements(attribute.content);
        let is_it = parts.next()?.content == COMMON_NAME;
        is_it.then(|| parts.next().map(|text| text.content)).flatten()
    })
}

/// A point in time, as certificates and revocation lists have it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Date {
    year: u64,
    /// From 1.
    month: u64,
    day: u64,
    /// Of the day.
    second: u64,
}

impl Date {
    /// A UTCTime or GeneralizedTime (RFC 5280 §4.1.2.5).
    pub(crate) fn read(time: Element<'_>) -> Option<Self> {
        let digits = time.content.strip_suffix(b"Z")?;
        if !digits.iter().all(u8::is_ascii_digit) {
            return None;
        }
        let number = |digits: &[u8]| digits.iter().fold(0, |sum, digit| sum * 10 + u64::from(digit - b'0'));
        let (year, rest) = match (time.tag, digits.len()) {
            (UTC_TIME, 12) => {
                let year = number(&digits[..2]);
                (if year < 50 { 2000 + year } else { 1900 + year }, &digits[2..])
            }
            (GENERALIZED_TIME, 14) => (number(&digits[..4]), &digits[4..]),
            _ => return None,
        };
        let part = |n: usize| number(&rest[2 * n..2 * n + 2]);
        let second = part(2) * 3_600 + part(3) * 60 + part(4);
        ((1..=12).contains(&part(0)) && part(1) >= 1).then(|| Self {
            year,
            month: part(0),
            day: part(1),
            second,
        })
    }

    /// Seconds since 1970; 0 for what was before.
    pub(crate) fn unix_seconds(self) -> u64 {
        const BEFORE_MONTH: [u64; 12] = [0, 31, 59, 90, 120, 151, 181, 212, 243, 273, 304, 334];
        let leap_days_before = |year: u64| year / 4 - year / 100 + year / 400;
        let is_leap =
            self.year.is_multiple_of(4) && !self.year.is_multiple_of(100) || self.year.is_multiple_of(400);
        let Some(years) = self.year.checked_sub(1970) else { return 0 };
        let days = years * 365 + leap_days_before(self.year - 1) - leap_days_before(1969)
            + BEFORE_MONTH[(self.month - 1) as usize]
            + u64::from(is_leap && self.month > 2)
            + self.day
            - 1;
        days * 86_400 + self.second
    }
}

impl fmt::Display for Date {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hour = self.second / 3_600;
        let minute = self.second / 60 % 60;
        write!(f, "{:04}-{:02}-{:02} {hour:02}:{minute:02} UTC", self.year, self.month, self.day)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn date(tag: u8, text: &str) -> Option<Date> {
        Date::read(Element { tag, content: text.as_bytes(), whole: &[] })
    }

    #[test]
    fn dates_are_read_in_both_forms() {
        for (tag, text, shown, seconds) in [
            (UTC_TIME, "700101000000Z", "1970-01-01 00:00 UTC", 0),
            (UTC_TIME, "691231235959Z", "1969-12-31 23:59 UTC", 0),
            (UTC_TIME, "000229120000Z", "2000-02-29 12:00 UTC", 951_825_600),
            (UTC_TIME, "260301000001Z", "2026-03-01 00:00 UTC", 1_772_323_201),
            (GENERALIZED_TIME, "21000301000000Z", "2100-03-01 00:00 UTC", 4_107_542_400),
            (GENERALIZED_TIME, "40960101000000Z", "4096-01-01 00:00 UTC", 67_090_118_400),
        ] {
            let date = date(tag, text).unwrap();
            assert_eq!((date.to_string().as_str(), date.unix_seconds()), (shown, seconds), "{text}");
        }
        for none in ["", "Z", "700101000000", "701301000000Z", "7001010000+0Z"] {
            assert_eq!(date(UTC_TIME, none), None, "{none}");
        }
    }

    #[test]
    fn other_attributes_before_the_common_name_are_skipped() {
        // O=x, CN=ab
        let subject = [
            &[0x31, 0x0a, 0x30, 0x08, 0x06, 0x03, 0x55, 0x04, 0x0a, 0x0c, 0x01, b'x'][..],
            &[0x31, 0x0b, 0x30, 0x09, 0x06, 0x03, 0x55, 0x04, 0x03, 0x0c, 0x02, b'a', b'b'],
        ]
        .concat();
        assert_eq!(common_name(&subject), Some(&b"ab"[..]));
    }

    proptest! {
        #[test]
        fn garbage_is_nothing_and_no_panic(bytes: Vec<u8>, tag in prop_oneof![Just(UTC_TIME), Just(GENERALIZED_TIME)]) {
            let _ = common_name(&bytes);
            let _ = elements(&bytes).count();
            let _ = Date::read(Element { tag, content: &bytes, whole: &bytes }).map(Date::unix_seconds);
        }

        #[test]
        fn digits_are_a_date_or_none(text in "[0-9]{14}Z") {
            let _ = date(GENERALIZED_TIME, &text).map(Date::unix_seconds);
        }
    }
}

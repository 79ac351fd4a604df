//! Parsing and formatting of durations and sizes, such as `1m30s`, `1.5h`, `8MB` and `64KiB`.

use std::time::Duration;

/// Example durations for error messages.
pub(crate) const DURATION_FORMS: &str = "as in 500ms, 1.5s or 1m30s";

/// Example sizes for error messages.
pub(crate) const SIZE_FORMS: &str = "as in 65536, 64KiB or 8MB";

/// The names of a unit, with the canonical one first, and its multiplier.
type Unit = (&'static [&'static str], u64);

/// Time units, in milliseconds.
static TIMES: [Unit; 6] = [
    (&["ms", "msec", "msecs", "millis", "millisecond", "milliseconds"], 1),
    (&["s", "sec", "secs", "second", "seconds"], 1_000),
    (&["m", "min", "mins", "minute", "minutes"], 60_000),
    (&["h", "hr", "hrs", "hour", "hours"], 3_600_000),
    (&["d", "day", "days"], 86_400_000),
    (&["w", "week", "weeks"], 604_800_000),
];

/// Size units, in bytes. A single letter is a power of 1024, as in `dd` and systemd.
static SIZES: [Unit; 9] = [
    (&["b", "byte", "bytes"], 1),
    (&["kb"], 1_000),
    (&["mb"], 1_000_000),
    (&["gb"], 1_000_000_000),
    (&["tb"], 1_000_000_000_000),
    (&["kib", "k"], 1 << 10),
    (&["mib", "m"], 1 << 20),
    (&["gib", "g"], 1 << 30),
    (&["tib", "t"], 1 << 40),
];

/// Parses a duration, rounded to milliseconds.
pub(crate) fn duration(text: &str) -> Option<Duration> {
    // `M` is rejected as ambiguous, because other tools use it for months.
    let is_unambiguous = |unit: &str| unit != "M";
    sum(text, &TIMES, is_unambiguous).map(Duration::from_millis)
}

/// Parses a size in bytes.
pub(crate) fn size(text: &str) -> Option<u64> {
    digits(text).or_else(|| sum(text, &SIZES, |_| true))
}

/// Parses an unsigned integer, allowing underscores between digits as TOML does.
pub(crate) fn digits(text: &str) -> Option<u64> {
    let groups: Vec<&str> = text.trim().split('_').collect();
    let is_number = |group: &&str| !group.is_empty() && group.bytes().all(|byte| byte.is_ascii_digit());
    groups.iter().all(is_number).then(|| groups.concat().parse().ok()).flatten()
}

/// Formats a duration in the largest unit, up to days, that represents it exactly.
pub(crate) fn show_duration(duration: Duration) -> String {
    let millis = duration.as_millis();
    let fits = |size: u64| millis >= u128::from(size) && millis.is_multiple_of(u128::from(size));
    let unit = TIMES[..5].iter().rev().find(|(_, size)| fits(*size)).unwrap_or(&TIMES[0]);
    format!("{}{}", millis / u128::from(unit.1), unit.0[0])
}

/// Sums a sequence of numbers with units. Returns `None` on a syntax error or overflow.
fn sum(text: &str, units: &[Unit], is_unambiguous: fn(&str) -> bool) -> Option<u64> {
    let mut rest = text.trim();
    let mut sum = 0_u64;
    loop {
        let (number, tail) = rest.split_at(rest.find(|c: char| !(c.is_ascii_digit() || c == '.'))?);
        let tail = tail.trim_start();
        let unit_bytes = tail.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(tail.len());
        let (unit, tail) = tail.split_at(unit_bytes);
        let is_match = |(names, _): &&Unit| names.iter().any(|name| name.eq_ignore_ascii_case(unit));
        let (_, size) = units.iter().find(is_match).filter(|_| is_unambiguous(unit))?;
        sum = sum.checked_add(multiply(number, *size)?)?;
        rest = tail.trim_start();
        if rest.is_empty() {
            return Some(sum);
        }
    }
}

/// Multiplies a decimal number by `size`, rounding to the nearest integer.
fn multiply(number: &str, size: u64) -> Option<u64> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if whole.is_empty() && fraction.is_empty() {
        return None;
    }
    let read = |digits: &str| if digits.is_empty() { Some(0) } else { digits.parse::<u128>().ok() };
    let scale = 10_u128.checked_pow(u32::try_from(fraction.len()).ok()?)?;
    let scaled = read(whole)?.checked_mul(scale)?.checked_add(read(fraction)?)?.checked_mul(size.into())?;
    u64::try_from(scaled.checked_add(scale / 2)? / scale).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn common_duration_formats_parse() {
        for (text, millis) in [
            ("500ms", 500),
            ("1.5s", 1_500),
            (".5s", 500),
            ("1m30s", 90_000),
            ("1h 30 min", 5_400_000),
            ("10sec", 10_000),
            ("2min", 120_000),
            ("5S", 5_000),
            (" 2 Hours ", 7_200_000),
            ("0.25h", 900_000),
            ("1.3333s", 1_333),
            ("2w", 1_209_600_000),
        ] {
            assert_eq!(duration(text), Some(Duration::from_millis(millis)), "{text}");
        }
        for text in [
            "",
            "s",
            "5",
            "1.5",
            "-1s",
            "+1s",
            "1,5s",
            "5M",
            "1h30",
            "1.2.3s",
            ".s",
            "1 year",
            "PT5S",
            "1:30",
            "99999999999999999999d",
            "18446744073709551615s",
            "0.000000000000000000000000000000000000000001s",
        ] {
            assert_eq!(duration(text), None, "{text}");
        }
    }

    #[test]
    fn common_size_formats_parse() {
        for (text, bytes) in [
            ("65536", 65_536),
            ("65_536", 65_536),
            ("8MB", 8_000_000),
            ("64KiB", 65_536),
            ("64 kib", 65_536),
            ("1.5GB", 1_500_000_000),
            ("512 bytes", 512),
            ("4K", 4_096),
            ("0", 0),
        ] {
            assert_eq!(size(text), Some(bytes), "{text}");
        }
        for text in ["", "-1", "1.5", "8 M B", "8MBit", "_1", "1__0", "8,000", "MB", "99999999TB"] {
            assert_eq!(size(text), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn formatted_duration_round_trips(millis in 0u64..1_000_000_000) {
            let shown = Duration::from_millis(millis);
            prop_assert_eq!(duration(&show_duration(shown)), Some(shown));
        }

        #[test]
        fn parsing_never_panics(text in "[0-9._a-zA-Zé ]{0,40}") {
            let _ = (duration(&text), size(&text));
        }
    }
}

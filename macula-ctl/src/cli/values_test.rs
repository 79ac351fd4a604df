use super::*;

#[test]
fn times_have_a_unit_or_are_seconds() {
    for (text, millis) in [
        ("500ms", 500),
        ("5", 5_000),
        ("1.5", 1_500),
        ("1.5s", 1_500),
        ("1m30s", 90_000),
        ("2m", 120_000),
        ("1h", 3_600_000),
    ] {
        assert_eq!(duration(text), Ok(Duration::from_millis(millis)), "{text}");
    }
    for text in ["0s", "0", "", "fast", "5 weeks", "25h", "-5", "99999999999999999999s"] {
        assert!(duration(text).is_err(), "{text}");
    }
    assert!(duration("soon").unwrap_err().contains("as in 500ms"));
    for zero in ["0", "0s", "0ms"] {
        assert_eq!(wait(zero), Ok(Duration::ZERO), "{zero}");
    }
    assert!(wait("0x").is_err());
}

#[test]
fn sizes_have_a_unit_or_are_bytes() {
    assert_eq!(size("8MB"), Ok(8_000_000));
    assert_eq!(size("65536"), Ok(65_536));
    assert!(size("large").unwrap_err().contains("as in 65536, 64KiB"));
    assert!(size_within(16, 1_024, "1MB").unwrap_err().contains("from 16 to 1024"));
}

#[test]
fn dash_arguments_round_trip_as_text() {
    let words = |line: &[&str]| {
        let escape_dashes = escape_dashes(line.iter().map(OsString::from));
        escape_dashes.into_iter().map(|word| word.into_string().unwrap()).collect::<Vec<_>>()
    };
    let typed = ["publish", "t", "-1e-5", "- milk", " -3", "-o", "json", "--ack", "-", "--", "-5"];
    let escape_dashes = words(&typed);
    assert_eq!(escape_dashes[2..6], [" -1e-5", " - milk", "  -3", "-o"]);
    assert_eq!(escape_dashes[6..], typed[6..]);
    for (escape_dashes, typed) in escape_dashes.iter().zip(typed) {
        assert_eq!(text(escape_dashes).unwrap(), typed);
    }
}

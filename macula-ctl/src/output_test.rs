use super::*;

#[test]
fn spans_and_durations() {
    assert_eq!([0, 1, 2].map(|n| count(n, "node")), ["0 nodes", "1 node", "2 nodes"]);
    assert_eq!([1, 2].map(|n| count(n, "copy")), ["1 copy", "2 copies"]);
    assert_eq!(count(2, "key"), "2 keys");
    assert_eq!([1, 60_000, 268_435_456].map(size), ["1 byte", "58 KiB", "256 MiB"]);
    assert_eq!(size(5_u64 << 30), "5120 MiB");
    assert_eq!(span(59), "59s");
    assert_eq!(span(61), "1m 1s");
    assert_eq!(span(3_700), "1h 1m");
    assert_eq!(span(90_000), "1d 1h");
    assert_eq!(time_of_day(1_700_000_000_999), "22:13:20Z");
    let days = [0, 951_782_400_000, 951_868_800_000, 1_700_000_000_999, 4_107_542_400_000].map(date);
    assert_eq!(days, ["1970-01-01", "2000-02-29", "2000-03-01", "2023-11-14", "2100-03-01"]);
    assert_eq!(micros(999), "999 µs");
    assert_eq!(micros(1_500), "1.5 ms");
    assert_eq!(micros(2_000_000), "2.0 s");
}

#[test]
fn control_characters_are_escaped() {
    assert_eq!(escape_controls("a\tb\nc é 🏠"), "a\tb\nc é 🏠");
    assert_eq!(escape_controls("\u{1b}[2J\r\u{7}\u{9b}"), "\\u{1b}[2J\\r\\u{7}\\u{9b}");
    assert_eq!(escape_controls("\u{202e}txt.exe"), "\\u{202e}txt.exe");
    assert_eq!(one_line("a\nb"), "a\\nb");
}

#[test]
fn long_lines_are_truncated() {
    assert_eq!(cut("é1234\n12345\n123456", 5), "é1234\n12345\n1234…");
}

#[test]
#[cfg(unix)]
fn advice_matches_the_error() {
    assert!(advice(&io::Error::from_raw_os_error(24)).contains("ulimit -n"), "EMFILE");
    assert!(advice(&io::Error::from_raw_os_error(28)).contains("free some space"), "ENOSPC");
}

#[test]
fn facts_are_aligned() {
    assert_eq!(facts(&[("a", "1".into()), ("long", "2".into())]), "a     1\nlong  2");
}

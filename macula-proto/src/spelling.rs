//! The spellings of topics and topic patterns.
//!
//! | spelling | example | use |
//! |---|---|---|
//! | canonical | `home.K-_c3-_bcche.*` | [`Name`], patterns, the wire and storage |
//! | readable | `home.Küche.*` | commands, APIs and files |
//! | MQTT | `home/Küche/+` | MQTT clients, and wherever the readable spelling is accepted |
//!
//! The canonical spelling escapes each byte that [`Name`] does not allow as `-_` and two hexadecimal digits,
//! and an empty MQTT level as `-_`.
//!
//! The library takes and returns only the canonical spelling:
//!
//! ```
//! use macula_proto::{Name, spelling};
//! let topic: Name = spelling::canonical("lamps/Living room").parse()?;
//! assert_eq!(spelling::readable(topic.as_str()), "lamps.Living room");
//! # Ok::<(), macula_proto::NameError>(())
//! ```

use std::borrow::Cow;

use crate::Name;

const ESCAPE: &str = "-_";

/// The spelling in which a command or an API reports topics to a subscriber.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Spelling {
    /// The result of [`readable`].
    Readable,
    /// The name with its escapes.
    Canonical,
}

impl Spelling {
    /// Returns the spelling for a subscriber that wrote `pattern`.
    ///
    /// A subscriber that writes escapes receives escapes, so that it can compare topics with its own names.
    pub fn for_pattern(pattern: &str) -> Self {
        let is_escaped = pattern.contains(ESCAPE) && canonical(pattern) == pattern;
        if is_escaped { Self::Canonical } else { Self::Readable }
    }

    /// Converts a canonical topic or pattern to this spelling.
    pub fn apply(self, name: &str) -> Cow<'_, str> {
        match self {
            Self::Readable => readable(name),
            Self::Canonical => Cow::Borrowed(name),
        }
    }
}

/// Converts a topic or pattern from any spelling to the canonical one. Text with a `/` is in MQTT spelling.
///
/// The result is not validated. Misplaced wildcards, control characters and empty segments between dots are
/// left unchanged, so that parsing it reports them.
///
/// ```
/// use macula_proto::spelling::canonical;
/// assert_eq!(canonical("home.Küche.*"), "home.K-_c3-_bcche.*");
/// assert_eq!(canonical("home/Küche/+"), "home.K-_c3-_bcche.*");
/// ```
pub fn canonical(text: &str) -> Cow<'_, str> {
    if text == "+" {
        return Cow::Borrowed("*");
    }
    let needs_escape = |c: char| !Name::allows(c) && !c.is_control() && !matches!(c, '.' | '*' | '#' | '+');
    if !text.contains(needs_escape) {
        return Cow::Borrowed(text);
    }
    let mut name = String::with_capacity(text.len());
    if text.contains('/') {
        for level in text.split('/') {
            match level {
                "+" => name.push('*'),
                _ if level.contains(|c: char| c.is_control() || c == '+' || c == '#') => {
                    // Stay one segment, or the invalid level `b.#` would become a valid pattern.
                    name.push_str(&level.replace('.', "-_2e"));
                }
                _ => push_level(level, &mut name),
            }
            name.push('.');
        }
        name.pop();
    } else {
        for c in text.chars() {
            if needs_escape(c) {
                c.encode_utf8(&mut [0; 4]).bytes().for_each(|byte| push_escaped(byte, &mut name));
            } else {
                name.push(c);
            }
        }
    }
    Cow::Owned(name)
}

/// Converts a canonical topic or pattern to text for people, which [`canonical`] converts back.
///
/// Uses the MQTT spelling if dots would be ambiguous, and keeps the escapes if that would be too.
///
/// ```
/// use macula_proto::spelling::readable;
/// assert_eq!(readable("home.K-_c3-_bcche"), "home.Küche");
/// assert_eq!(readable("spBv1-_2e0.plant"), "spBv1.0/plant");
/// ```
pub fn readable(name: &str) -> Cow<'_, str> {
    if !name.contains(ESCAPE) {
        return Cow::Borrowed(name);
    }
    let dotted = name.split('.').map(level).collect::<Vec<_>>().join(".");
    let spellings = [dotted, to_mqtt(name)];
    spellings.into_iter().find(|text| canonical(text) == name).map_or(Cow::Borrowed(name), Cow::Owned)
}

/// Converts a canonical topic or pattern to an MQTT topic name or filter.
pub fn to_mqtt(name: &str) -> String {
    let mut topic = String::with_capacity(name.len() + 1);
    for segment in name.split('.') {
        match segment {
            "*" => topic.push('+'),
            _ => topic.push_str(&level(segment)),
        }
        topic.push('/');
    }
    topic.pop();
    topic
}

/// Appends one MQTT level to `name` as one canonical segment, which never contains a dot or a wildcard.
pub fn push_level(level: &str, name: &mut String) {
    if level.is_empty() {
        return name.push_str(ESCAPE);
    }
    let bytes = level.as_bytes();
    for (at, &byte) in bytes.iter().enumerate() {
        if Name::allows(byte.into()) && !bytes[at..].starts_with(ESCAPE.as_bytes()) {
            name.push(byte.into());
        } else {
            push_escaped(byte, name);
        }
    }
}

/// Reverses [`push_level`]. Returns `segment` itself if no valid MQTT level escapes to it.
pub fn level(segment: &str) -> Cow<'_, str> {
    if !segment.contains(ESCAPE) {
        return Cow::Borrowed(segment);
    }
    unescape(segment).map_or(Cow::Borrowed(segment), Cow::Owned)
}

fn push_escaped(byte: u8, name: &mut String) {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    name.push_str(ESCAPE);
    name.extend([byte >> 4, byte & 0xF].map(|digit| char::from(DIGITS[usize::from(digit)])));
}

fn unescape(segment: &str) -> Option<String> {
    if segment == ESCAPE {
        return Some(String::new());
    }
    let mut level = Vec::with_capacity(segment.len());
    let mut rest = segment;
    while let Some(at) = rest.find(ESCAPE) {
        level.extend(rest[..at].bytes());
        level.push(u8::from_str_radix(rest.get(at + 2..at + 4)?, 16).ok()?);
        rest = &rest[at + 4..];
    }
    level.extend(rest.bytes());
    let level = String::from_utf8(level).ok()?;
    let mut again = String::with_capacity(segment.len());
    push_level(&level, &mut again);
    (again == segment && !level.contains(['/', '\0', '+', '#'])).then_some(level)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn all_spellings_name_the_same_topic() {
        for (name, text, mqtt) in [
            ("home.light", "home.light", "home/light"),
            ("lamps.Living-_20room.*.#", "lamps.Living room.*.#", "lamps/Living room/+/#"),
            ("spBv1-_2e0.-_c3-_a9t-_c3-_a9", "spBv1.0/été", "spBv1.0/été"),
            ("-_.a.-_", "/a/", "/a/"),
            ("a.-_2a", "a/*", "a/*"),
            ("*", "*", "+"),
            ("-_24SYS.broker", "$SYS.broker", "$SYS/broker"),
        ] {
            assert_eq!(readable(name), text);
            assert_eq!(to_mqtt(name), mqtt);
            for spelling in [name, text, mqtt] {
                assert_eq!(canonical(spelling), name);
            }
        }
    }

    #[test]
    fn ambiguous_and_unprintable_names_keep_their_escapes() {
        for name in ["v1-_2e0", "a.-_1b", "a.b-_0ac", "a.-_ff", "a.-_2f"] {
            assert_eq!(readable(name), name);
        }
    }

    #[test]
    fn only_an_escaped_pattern_receives_escaped_topics() {
        let topic = "home.K-_c3-_bcche";
        assert_eq!(Spelling::for_pattern("*.K-_c3-_bcche").apply(topic), topic);
        for pattern in ["#", "home.Küche", "home/+", "a-_b/#"] {
            assert_eq!(Spelling::for_pattern(pattern).apply(topic), "home.Küche", "{pattern}");
        }
    }

    #[test]
    fn a_misplaced_wildcard_does_not_become_a_segment() {
        assert_eq!(canonical("a/b.#"), "a.b-_2e#");
        assert_eq!(canonical("#.a/#"), "#-_2ea.#");
    }

    #[test]
    fn mistakes_remain_invalid() {
        for text in ["", "ü..b", "ü.", "a/b+", "a/+", "ü.#", "a/b\n", "ü\r"] {
            assert!(canonical(text).parse::<Name>().is_err(), "{text:?}");
        }
    }

    proptest! {
        #[test]
        fn readable_text_converts_back(levels in prop::collection::vec("[-_2ea.*+# /é\n]{0,6}", 1..5)) {
            let mut name = String::new();
            for level in &levels {
                push_level(level, &mut name);
                name.push('.');
            }
            name.pop();
            let text = readable(&name);
            prop_assert_eq!(canonical(&text), name.as_str());
            prop_assert!(!text.contains(char::is_control));
        }
    }
}

//! Fuzz targets for the types shared by all layers: frames, messages, keys, names, patterns and filters.

use std::fmt::{Debug, Display};
use std::str::FromStr;

use bytes::Bytes;
use macula::pubsub::{Filter, Group, Pattern, Payload, Trie};
use macula_proto::limits::{DECODED_BYTES_FREE, DECODED_BYTES_PER_BYTE, NAME_BYTES_MAX, NAME_SEGMENTS_MAX};
use macula_proto::{
    Contact, Domain, Ed25519Verifier, Frame, FrameDecoder, Key, Name, NodeId, PublicKey, Realm, SecretKey,
    decode, open, spelling, wire,
};
use macula_pubsub::FILTER_BYTES_MAX;

use crate::inputs::{Inputs, KEY, as_text, texts, vectors};
use crate::schema::{MESSAGES, seeded_message};
use crate::{Target, within};

pub(crate) const TARGETS: &[Target] = &[
    Target::new("frames", stream, || [vectors("framing"), vectors("transport")].concat()),
    Target::new("messages", message, messages),
    Target::new("keys", keys, || vectors("identity")),
    Target::new(
        "names",
        |input| as_text(input, names),
        || texts(&["home.hall", "acme", "home.*.#.b home.a.b", "#.a.# b.a", &KEY.node_id().to_string()]),
    ),
    Target::new(
        "spellings",
        |input| as_text(input, spellings),
        || texts(&["home.Küche.*", "spBv1.0/+//été/#", "a.-_2e.-_.-_0a.-_ff", "a-_b c"]),
    ),
    Target::new(
        "filters",
        |input| as_text(input, filter),
        || {
            texts(&[
                "json.a.b >= -1.5e3 && !(header.unit == \"C\" || json.on != true)\n{\"a\":{\"b\":2},\"on\":null}",
                "json.\"a b\".0 ^= \"x\\\"\" || header.count < 18446744073709551615\n{\"a b\":[\"x\\u0022\",1e400]}",
            ])
        },
    ),
];

/// Returns whether `text` parses as a `T`, and checks that the value round-trips through `Display`.
pub(crate) fn parses<T: FromStr<Err: Display> + Display + Debug + PartialEq>(text: &str) -> bool {
    let Ok(value) = text.parse::<T>().map_err(|error| error.to_string()) else { return false };
    assert_eq!(value.to_string().parse().ok(), Some(value));
    true
}

/// Checks that decoding does not depend on chunk boundaries, and that every frame round-trips.
fn stream(input: &[u8]) -> bool {
    let whole = frames(input, input.len().max(1));
    assert_eq!(frames(input, 1), whole, "byte by byte");
    assert_eq!(frames(input, 7), whole, "in chunks of seven");
    for frame in &whole.0 {
        let again = frames(&frame.to_bytes(), usize::MAX);
        assert_eq!((again.0.as_slice(), again.1.is_ok()), (std::slice::from_ref(frame), true));
        let _ = (frame.kind().name(), frame.kind().service(), frame.header::<wire::Hello>());
    }
    whole.1 == Ok(0)
}

/// Decodes `input` in chunks. Returns the frames, and either the number of trailing bytes or the error.
fn frames(input: &[u8], chunk_bytes: usize) -> (Vec<Frame>, Result<usize, String>) {
    let mut decoder = FrameDecoder::default();
    let mut frames = Vec::new();
    for chunk in input.chunks(chunk_bytes) {
        decoder.feed(Bytes::copy_from_slice(chunk));
        loop {
            match decoder.next_frame() {
                Ok(Some(frame)) => frames.push(frame),
                Ok(None) => break,
                Err(cause) => return (frames, Err(cause.to_string())),
            }
        }
    }
    (frames, Ok(decoder.pending_bytes()))
}

/// Decodes a message whose type is selected by the first byte. Checks that re-encoding is idempotent and that
/// memory stays within the limit.
fn message(input: &[u8]) -> bool {
    let Some((which, message)) = input.split_first() else { return false };
    let shape = &MESSAGES[usize::from(*which) % MESSAGES.len()];
    let message = Bytes::copy_from_slice(message);
    let bytes_max = DECODED_BYTES_PER_BYTE * message.len() + DECODED_BYTES_FREE;
    let Ok(once) = within(bytes_max, || (shape.reencode)(message)) else { return false };
    assert_eq!((shape.reencode_unlimited)(&once), once, "{}", shape.name);
    true
}

/// Generates two pseudo-random messages of each type.
fn messages() -> Inputs {
    let of_type = |(shape, which)| [0, 1].map(|seed| [vec![which], seeded_message(shape, seed)].concat());
    MESSAGES.iter().zip(0..=u8::MAX).flat_map(of_type).collect()
}

fn keys(input: &[u8]) -> bool {
    let bytes = Bytes::copy_from_slice(input);
    let contact = decode(bytes.clone()).ok().and_then(|contact| Contact::from_wire(Some(&contact)).ok());
    if let Some(contact) = &contact {
        assert_eq!(Contact::from_wire(Some(&contact.to_wire())).as_ref(), Ok(contact));
    }
    if let Ok(signed) = decode::<wire::Signed>(bytes) {
        let _ = open(&Ed25519Verifier, Domain::HELLO, Some(&signed));
    }
    let key = PublicKey::from_spki(input).inspect(|key| assert_eq!(key.to_spki(), input));
    let _ = (SecretKey::from_pkcs8(input), NodeId::try_from(input), Key::try_from(input));
    contact.is_some() || key.is_ok()
}

/// Parses each kind of name. For input of the form `PATTERN TOPIC`, also checks that the pattern and a trie
/// agree.
fn names(text: &str) -> bool {
    if let Ok(name) = text.parse::<Name>() {
        assert!(name.as_str() == text && text.len() <= NAME_BYTES_MAX, "{name}");
        assert!(name.segments().count() <= NAME_SEGMENTS_MAX, "{name}");
    }
    if let Ok(realm) = Realm::from_wire(text) {
        assert_eq!(Realm::from_wire(&realm.to_wire()), Ok(realm));
    }
    if let Some((pattern, topic)) = text.split_once(' ')
        && let (Ok(pattern), Ok(topic)) = (pattern.parse::<Pattern>(), topic.parse())
    {
        let mut trie = Trie::new();
        let mut found = 0;
        trie.insert(&pattern, (), ());
        trie.matching(&topic, |(), ()| found += 1);
        assert_eq!(found, usize::from(pattern.matches(&topic)));
    }
    [parses::<Name>, parses::<Realm>, parses::<NodeId>, parses::<Pattern>, parses::<Group>]
        .map(|parses| parses(text))
        .contains(&true)
}

/// Checks that any text round-trips as one MQTT level, and that a pattern round-trips through its readable
/// spelling.
fn spellings(text: &str) -> bool {
    let mut segment = String::new();
    spelling::push_level(text, &mut segment);
    assert!(!segment.contains(['.', '*', '#']), "{segment}");
    if !text.contains(['/', '\0', '+', '#']) {
        assert_eq!(spelling::level(&segment), text);
    }
    let canonical = spelling::canonical(text);
    if canonical.parse::<Pattern>().is_err() {
        return false;
    }
    let readable = spelling::readable(&canonical);
    assert!(!readable.contains(char::is_control), "{readable:?}");
    assert_eq!(spelling::canonical(&readable), canonical);
    true
}

/// Parses a filter from the first line, and checks that it and its negation disagree on a message built from
/// the remaining text.
fn filter(text: &str) -> bool {
    let (text, content) = text.split_once('\n').unwrap_or((text, ""));
    let Some(filter) = text.parse::<Filter>().ok().filter(|_| parses::<Filter>(text)) else { return false };
    assert!(filter.as_str().len() <= FILTER_BYTES_MAX);
    let content = Bytes::copy_from_slice(content.as_bytes());
    let payload = Payload::new(content.clone()).header("unit", content.clone()).header("count", content);
    if let Ok(negation) = format!("!({text})").parse::<Filter>() {
        assert_ne!(negation.accepts(&payload), filter.accepts(&payload));
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::inputs::cases;

    #[test]
    fn regression_cases_pass_for_every_message_type() {
        let cases = cases();
        assert!(cases.len() >= 10, "only {} cases", cases.len());
        for which in 0..u8::try_from(MESSAGES.len()).expect("the type index fits in one byte") {
            cases.iter().for_each(|case| _ = message(&[&[which][..], case].concat()));
        }
    }
}

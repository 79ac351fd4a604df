use macula_proto::{FrameDecoder, UnixMillis};

use super::super::edit::{View, view};
use super::*;
use crate::content::Kind;

/// Decodes the messages in `docs/vectors/state.txt`, with their realms.
fn vectors() -> Vec<(String, Message)> {
    let lines = include_str!("../../docs/vectors/state.txt").lines();
    let read = |hex: &str| {
        let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
        let bytes: Vec<u8> = (0..hex.len()).step_by(2).map(byte).collect();
        let mut decoder = FrameDecoder::default();
        decoder.feed(bytes.clone().into());
        let (realm, rest) = Message::realm_of(&decoder.next_frame().unwrap().unwrap()).unwrap();
        let message = Message::from_bytes(rest).unwrap();
        assert_eq!(message.to_frame(&realm).unwrap().to_bytes(), bytes, "encoding must be canonical");
        (realm.to_string(), message)
    };
    lines.filter_map(|line| line.split_once(" = ")).map(|(_, hex)| read(hex)).collect()
}

#[test]
fn test_vectors_decode_as_documented() {
    let vectors = vectors();
    let [(home, count), (acme, add), (_, Message::Save(7))] = &vectors[..] else { panic!("{vectors:?}") };
    assert_eq!((home.as_str(), acme.as_str()), ("default", "acme"));
    for (message, name, kind, forwarded, expected) in [
        (count, "visits", Kind::Counter, false, View::Counter(3)),
        (add, "present", Kind::Set, true, View::Set(["ada".into()].into())),
    ] {
        let Message::Changed { id, change, is_forwarded } = message else { panic!("{message:?}") };
        assert_eq!((id.name.as_str(), id.kind, *is_forwarded), (name, kind, forwarded));
        let object = change.to_object(kind).unwrap();
        assert_eq!(view(object.content(), kind, &[], UnixMillis(0)), expected);
    }
}

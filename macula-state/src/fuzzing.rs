//! Fuzzing entry points for the shared state decoders.

use bytes::Bytes;
use macula_proto::{Frame, UnixMillis};

use super::codec::{Decode as _, Encode as _, Reader};
use super::edit::view;
use super::message::Message;
use super::object::{Delta, Object};
use super::store::read_object;
use crate::content::Kind;

/// Decodes a frame as a shared state message, and returns whether it is valid.
///
/// # Panics
/// If the encoding is not canonical, or joining the message's delta is not idempotent.
pub fn state_message(frame: &Frame) -> bool {
    let Ok((_, bytes)) = Message::realm_of(frame) else { return false };
    let Ok(message) = Message::from_bytes(bytes.clone()) else { return false };
    assert_eq!(message.to_bytes(), bytes, "encoding must be canonical");
    if let Message::Changed { id, change, .. }
    | Message::Whole { id, change, .. }
    | Message::Keep { id, change }
    | Message::Rows { id, change, .. } = &message
        && let Ok(mut object) = change.to_object(id.kind)
    {
        check(&object, id.kind);
        assert_eq!(object.join(id.kind, change).map(|joined| joined.is_changed), Ok(false));
    }
    true
}

/// Decodes the length-prefixed id, head and rows of a stored object, and returns whether they are valid.
///
/// # Panics
/// If the decoded object cannot be viewed or does not survive an encoding round trip.
pub fn state_record(input: &[u8]) -> bool {
    let mut from = Reader(Bytes::copy_from_slice(input));
    let (Ok(id), Ok(head)) = (from.part(), from.part()) else { return false };
    let rows = std::iter::from_fn(|| Some((from.part().ok()?, from.part().ok()?))).collect();
    read_object(&id, &head, rows).inspect(|(id, object)| check(object, id.kind)).is_ok()
}

fn check(object: &Object, kind: Kind) {
    let _ = (view(object.content(), kind, &[], UnixMillis(1)), object.digest(), object.bytes());
    let whole = object.whole();
    if let Ok(sent) = Delta::from_bytes(whole.to_bytes()) {
        assert_eq!(sent, whole);
    }
}

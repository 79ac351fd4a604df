//! Reduces a stored value to what its message lacks, which is mostly the signature.

use bytes::Bytes;
use macula_proto::{decode, wire};
use prost::Message as _;

use super::large::digest_of;
use crate::message::Content;

/// Returns the attachment for the stored `value`, or `None` if that is not the value of `content`.
pub(crate) fn encode(content: &Content, value: &Bytes) -> Option<Bytes> {
    let mut signed = decode::<wire::KeptValue>(value.clone()).ok()?.value?;
    let wire::Retained { published_unix_ms, replaces, expires_unix_ms, gone_unix_ms, .. } =
        decode(signed.body).ok()?;
    let rest =
        wire::Retained { published_unix_ms, replaces, expires_unix_ms, gone_unix_ms, ..Default::default() };
    signed.body = rest.encode_to_vec().into();
    let attachment = Bytes::from(signed.encode_to_vec());
    (restore(content, attachment.clone())? == value).then_some(attachment)
}

/// Returns whether the stored `value` refers to a large payload with the size of that of `content`.
pub(crate) fn is_large_value_of(content: &Content, value: &Bytes) -> bool {
    digest_of(value).is_some_and(|digest| digest.bytes == content.payload.bytes.len())
}

/// Reverses [`encode`], without verifying the signature.
pub(crate) fn restore(content: &Content, attachment: Bytes) -> Option<Bytes> {
    let mut signed: wire::Signed = decode(attachment).ok()?;
    let body = wire::Retained {
        realm: content.realm.to_wire(),
        topic: content.topic.to_string(),
        epoch: content.epoch,
        sequence: content.retained_as,
        content_type: content.payload.content_type.to_string(),
        headers: content.payload.headers.to_wire(),
        payload: content.payload.bytes.clone(),
        ..decode(signed.body).ok()?
    };
    signed.body = body.encode_to_vec().into();
    Some(wire::KeptValue { value: Some(signed), record: None }.encode_to_vec().into())
}

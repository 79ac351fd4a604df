//! Encoding and decoding of the payloads of messages, calls and log entries.
//!
//! [`Json`], [`MsgPack`] and [`Protobuf`] wrap a value and set the content type. Strings and
//! bytes are sent unchanged.
//!
//! ```
//! use macula::payload::{FromPayload, IntoPayload};
//! use macula::Json;
//!
//! let (bytes, content_type) = Json([1, 2]).into_payload()?;
//! assert_eq!((bytes.as_ref(), content_type), (&b"[1,2]"[..], "application/json"));
//! let Json(numbers) = Json::<Vec<u32>>::from_payload(&bytes)?;
//! assert_eq!(numbers, [1, 2]);
//! # Ok::<(), macula::payload::CodecError>(())
//! ```

#[cfg(feature = "msgpack")]
mod msgpack;

use std::borrow::Cow;

use bytes::{Bytes, BytesMut};
use macula_pubsub::Message;
use macula_rpc::{Call, HandlerError, IntoRequestPayload, Reply};
use serde::Serialize;
use serde::de::DeserializeOwned;

pub use macula_rpc::Copied;

#[cfg(feature = "msgpack")]
pub use self::msgpack::MsgPack;

/// A value that can be sent: text, bytes, or a value wrapped in [`Json`], [`MsgPack`] or
/// [`Protobuf`]. Borrowed text and slices are copied. To avoid that for a large constant, use [`Bytes::from_static`].
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be used as a payload",
    note = "pass text or bytes, or wrap the value in `Json(…)`, `MsgPack(…)` or `Protobuf(…)`"
)]
pub trait IntoPayload {
    /// Returns the encoded bytes and their content type, which is empty if unspecified.
    ///
    /// # Errors
    /// [`CodecError`] if the value cannot be written in its format.
    fn into_payload(self) -> Result<(Bytes, &'static str), CodecError>;
}

/// A value that can be decoded from a payload: see [`Decode`].
pub trait FromPayload: Sized {
    /// Decodes the bytes, regardless of their content type.
    ///
    /// # Errors
    /// [`CodecError`] if the bytes are not in the format.
    fn from_payload(bytes: &Bytes) -> Result<Self, CodecError>;
}

/// A value that can be stored as a [candidate's value](crate::Election::campaign) or a [log
/// entry](crate::Log::append).
///
/// Anything that converts into [`Bytes`] is stored unchanged, and [`Json`], [`MsgPack`] and
/// [`Protobuf`] are encoded. No content type is stored, so readers choose the format with
/// [`Decode`].
///
/// A `&String`, a `&Vec<u8>`, a `&Bytes` and a byte array are [`Copied`]. The compiler infers `M`. A `&str` or a `&[u8]`
/// must be `'static`, so convert others with `to_owned`.
///
/// ```
/// use macula::payload::IntoEntry;
/// use macula::Json;
///
/// assert_eq!("10.0.0.7:9000".into_entry()?, "10.0.0.7:9000");
/// assert_eq!(Json(("chair", 4)).into_entry()?, r#"["chair",4]"#);
/// # Ok::<(), macula::payload::CodecError>(())
/// ```
// The blanket impl is for `Into<Bytes>`, because applications already implement and require that trait.
pub trait IntoEntry<M = ()> {
    /// Returns the encoded bytes.
    ///
    /// # Errors
    /// [`CodecError`] if the value cannot be written in its format.
    fn into_entry(self) -> Result<Bytes, CodecError>;
}

impl<T: Into<Bytes>> IntoEntry for T {
    fn into_entry(self) -> Result<Bytes, CodecError> {
        Ok(self.into())
    }
}

macro_rules! copied_entries {
    ($($type:ty),*) => {
        $(impl IntoEntry<Copied> for $type {
            fn into_entry(self) -> Result<Bytes, CodecError> {
                Ok(self.into_payload()?.0)
            }
        })*
    };
}

copied_entries!(&String, &Vec<u8>, &Bytes);

impl<const N: usize> IntoEntry<Copied> for &[u8; N] {
    fn into_entry(self) -> Result<Bytes, CodecError> {
        Ok(Bytes::copy_from_slice(self))
    }
}

impl<T: Serialize> IntoEntry for Json<T> {
    fn into_entry(self) -> Result<Bytes, CodecError> {
        Ok(self.into_payload()?.0)
    }
}

impl<T: prost::Message> IntoEntry for Protobuf<T> {
    fn into_entry(self) -> Result<Bytes, CodecError> {
        Ok(self.into_payload()?.0)
    }
}

/// An error from encoding or decoding a payload.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{format}: {cause}")]
pub struct CodecError {
    /// The name of the format.
    format: &'static str,
    /// The codec's error message.
    cause: String,
}

impl CodecError {
    pub(crate) fn new(format: &'static str, cause: impl ToString) -> Self {
        Self { format, cause: cause.to_string() }
    }
}

/// JSON (RFC 8259), `application/json`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Json<T>(pub T);

/// A protobuf message, `application/protobuf`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Protobuf<T>(pub T);

impl<T: Serialize> IntoPayload for Json<T> {
    fn into_payload(self) -> Result<(Bytes, &'static str), CodecError> {
        let bytes = serde_json::to_vec(&self.0).map_err(|cause| CodecError::new("JSON", cause))?;
        Ok((bytes.into(), "application/json"))
    }
}

impl<T: DeserializeOwned> FromPayload for Json<T> {
    fn from_payload(bytes: &Bytes) -> Result<Self, CodecError> {
        serde_json::from_slice(bytes).map(Self).map_err(|cause| CodecError::new("JSON", cause))
    }
}

impl<T: prost::Message> IntoPayload for Protobuf<T> {
    fn into_payload(self) -> Result<(Bytes, &'static str), CodecError> {
        Ok((self.0.encode_to_vec().into(), "application/protobuf"))
    }
}

impl<T: prost::Message + Default> FromPayload for Protobuf<T> {
    fn from_payload(bytes: &Bytes) -> Result<Self, CodecError> {
        T::decode(bytes.clone()).map(Self).map_err(|cause| CodecError::new("protobuf", cause))
    }
}

macro_rules! raw_payloads {
    ($($type:ty, $content_type:literal, $into:expr;)*) => {
        $(impl IntoPayload for $type {
            fn into_payload(self) -> Result<(Bytes, &'static str), CodecError> {
                let into: fn($type) -> Bytes = $into;
                Ok((into(self), $content_type))
            }
        })*
    };
}

raw_payloads! {
    Bytes, "", |bytes| bytes;
    Vec<u8>, "", Bytes::from;
    Box<[u8]>, "", Bytes::from;
    BytesMut, "", BytesMut::freeze;
    &Bytes, "", Bytes::clone;
    &[u8], "", Bytes::copy_from_slice;
    &Vec<u8>, "", |bytes| Bytes::copy_from_slice(bytes);
    String, "text/plain", Bytes::from;
    &str, "text/plain", |text| Bytes::copy_from_slice(text.as_bytes());
    &String, "text/plain", |text| Bytes::copy_from_slice(text.as_bytes());
    Cow<'_, str>, "text/plain", |text| text.into_owned().into();
    (), "", |()| Bytes::new();
}

impl<const N: usize> IntoPayload for &[u8; N] {
    fn into_payload(self) -> Result<(Bytes, &'static str), CodecError> {
        self.as_slice().into_payload()
    }
}

impl<const N: usize> IntoPayload for [u8; N] {
    fn into_payload(self) -> Result<(Bytes, &'static str), CodecError> {
        self.as_slice().into_payload()
    }
}

impl<T: Serialize> IntoRequestPayload for Json<T> {
    fn into_request_payload(self) -> Result<(Bytes, Option<&'static str>), String> {
        for_request(self.into_payload())
    }
}

impl<T: prost::Message> IntoRequestPayload for Protobuf<T> {
    fn into_request_payload(self) -> Result<(Bytes, Option<&'static str>), String> {
        for_request(self.into_payload())
    }
}

fn for_request(
    encoded: Result<(Bytes, &'static str), CodecError>,
) -> Result<(Bytes, Option<&'static str>), String> {
    encoded.map(|(bytes, content_type)| (bytes, Some(content_type))).map_err(|error| error.to_string())
}

/// Bytes with a custom content type.
impl IntoPayload for (Bytes, &'static str) {
    fn into_payload(self) -> Result<(Bytes, &'static str), CodecError> {
        Ok(self)
    }
}

impl FromPayload for Bytes {
    fn from_payload(bytes: &Bytes) -> Result<Self, CodecError> {
        Ok(bytes.clone())
    }
}

impl FromPayload for String {
    fn from_payload(bytes: &Bytes) -> Result<Self, CodecError> {
        Self::from_utf8(bytes.to_vec()).map_err(|cause| CodecError::new("text", cause))
    }
}

/// Reads the payload of a message, a call, a reply, a log entry or a candidate's value.
///
/// ```
/// use macula::{Decode, Json, Reply};
///
/// let reply = Reply::new("[1, 2]");
/// let Json(numbers) = reply.decode::<Json<Vec<u8>>>()?;
/// assert_eq!((numbers, reply.text()?), (vec![1, 2], "[1, 2]".to_owned()));
/// # Ok::<(), macula::payload::CodecError>(())
/// ```
pub trait Decode {
    /// Returns the payload's bytes.
    fn bytes(&self) -> &Bytes;

    /// Decodes the payload.
    ///
    /// # Errors
    /// [`CodecError`] if the bytes are not in the format.
    fn decode<P: FromPayload>(&self) -> Result<P, CodecError> {
        P::from_payload(self.bytes())
    }

    /// Decodes the payload as UTF-8 text.
    ///
    /// # Errors
    /// [`CodecError`] if it is not UTF-8.
    fn text(&self) -> Result<String, CodecError> {
        self.decode()
    }
}

impl Decode for Message {
    fn bytes(&self) -> &Bytes {
        &self.payload
    }
}

impl Decode for Call {
    fn bytes(&self) -> &Bytes {
        &self.payload
    }
}

impl Decode for Reply {
    fn bytes(&self) -> &Bytes {
        &self.payload
    }
}

/// Encodes a payload as a handler's reply.
///
/// # Errors
/// [`HandlerError`] if the payload cannot be encoded.
pub fn reply(payload: impl IntoPayload) -> Result<Reply, HandlerError> {
    let (bytes, content_type) = payload.into_payload()?;
    Ok(Reply::new(bytes).content_type(content_type))
}

#[cfg(test)]
#[path = "payload_test.rs"]
mod tests;

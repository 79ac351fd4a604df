//! MessagePack payloads.

use bytes::Bytes;
use macula_rpc::IntoRequestPayload;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::payload::{CodecError, FromPayload, IntoEntry, IntoPayload, for_request};

/// MessagePack with named fields, `application/msgpack`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MsgPack<T>(pub T);

impl<T: Serialize> IntoEntry for MsgPack<T> {
    fn into_entry(self) -> Result<Bytes, CodecError> {
        Ok(self.into_payload()?.0)
    }
}

impl<T: Serialize> IntoPayload for MsgPack<T> {
    fn into_payload(self) -> Result<(Bytes, &'static str), CodecError> {
        let bytes =
            rmp_serde::to_vec_named(&self.0).map_err(|cause| CodecError::new("MessagePack", cause))?;
        Ok((bytes.into(), "application/msgpack"))
    }
}

impl<T: Serialize> IntoRequestPayload for MsgPack<T> {
    fn into_request_payload(self) -> Result<(Bytes, Option<&'static str>), String> {
        for_request(self.into_payload())
    }
}

impl<T: DeserializeOwned> FromPayload for MsgPack<T> {
    fn from_payload(bytes: &Bytes) -> Result<Self, CodecError> {
        rmp_serde::from_slice(bytes).map(Self).map_err(|cause| CodecError::new("MessagePack", cause))
    }
}

//! References to payloads that are stored apart from their retained values.

use bytes::Bytes;
use macula_proto::{Name, UnixMillis, wire};
use sha2::{Digest, Sha256};

use crate::message::Content;

/// The hash and length by which a stored value refers to its large payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PayloadDigest {
    /// The SHA-256 hash of the payload.
    pub sha256: [u8; 32],
    /// The length of the payload.
    pub bytes: usize,
}

impl PayloadDigest {
    pub(super) fn of(payload: &[u8]) -> Self {
        Self { sha256: Sha256::digest(payload).into(), bytes: payload.len() }
    }

    pub(super) fn of_body(body: &wire::LargeRetained) -> Option<Self> {
        let sha256 = body.payload_sha256.as_ref().try_into().ok()?;
        Some(Self { sha256, bytes: usize::try_from(body.payload_bytes).ok()? })
    }
}

/// A verified value without its payload.
#[derive(Debug)]
pub(crate) struct LargeValue {
    pub(super) content: Content,
    /// The value as it is stored, which identifies the payload.
    pub(super) stored: Bytes,
    pub(super) bytes: usize,
    pub(super) until: Option<UnixMillis>,
}

impl LargeValue {
    pub(super) fn topic(&self) -> &Name {
        &self.content.topic
    }
}

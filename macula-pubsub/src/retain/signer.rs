//! Signs retained values that are already stored.

use std::sync::Arc;

use bytes::Bytes;
use macula_dht::Directory;
use macula_proto::{Domain, Gate, Name, Realm, Signer, UnixMillis, decode, seal, wire};
use macula_transport::Transport;
use prost::Message as _;

use super::digest::PayloadDigest;
use super::large::{large_body, seal_large};
use super::last_value::TIME_MAX;
use crate::pubsub::PubSub;

/// Signs stored values with this node's key. The caller must have verified or written them.
#[derive(Clone)]
pub struct StoredValueSigner {
    signer: Arc<dyn Signer>,
    gate: Arc<dyn Gate>,
}

macula_proto::opaque_debug!(StoredValueSigner);

impl<T: Transport, D: Directory> PubSub<T, D> {
    /// Returns the signer for a [`LastValues`](crate::LastValues) store, once [`with_trees`](Self::with_trees) has set a key.
    pub fn retained_signer(&self) -> Option<StoredValueSigner> {
        Some(StoredValueSigner { signer: self.inner.trees.signer()?, gate: self.inner.core.gate.clone() })
    }
}

impl StoredValueSigner {
    /// Returns a value with its signature, if this node has [left that out](crate::LastValues::signs_values).
    pub fn sign(&self, value: &Bytes) -> Option<Bytes> {
        let signed = decode::<wire::KeptValue>(value.clone()).ok()?.value?;
        (signed.signature.is_empty() && self.is_own(&signed)).then(|| self.encode(signed.body))
    }

    /// Reverses [`sign`](Self::sign), which always makes the same signature.
    pub fn unsign(&self, value: &Bytes) -> Option<Bytes> {
        let signed = decode::<wire::KeptValue>(value.clone()).ok()?.value.filter(|it| self.is_own(it))?;
        let value = Some(wire::Signed { signature: Bytes::new(), ..signed });
        Some(wire::KeptValue { value, record: None }.encode_to_vec().into())
    }

    /// Returns a value or tombstone as published by this node at the time `at`, with its expiry moved by `shift_ms`.
    pub fn reissue(
        &self,
        realm: &Realm,
        topic: &Name,
        value: &Bytes,
        at: UnixMillis,
        shift_ms: i64,
    ) -> Option<Bytes> {
        let kept: wire::KeptValue = decode(value.clone()).ok()?;
        let large = kept.record.as_ref().and_then(large_body);
        let encoded = large.as_ref().map(|it| &it.value).or(kept.value.as_ref().map(|it| &it.body))?;
        let mut body: wire::Retained = decode(encoded.clone()).ok()?;
        if !self.is_own(&kept.value.or(kept.record)?) {
            // The sequence number must not cover any of this node's messages.
            body.epoch = 0;
        }
        body.expires_unix_ms = match body.expires_unix_ms {
            never @ (0 | TIME_MAX) => never,
            cleared if cleared == body.published_unix_ms => at.0,
            until => {
                let until = until.saturating_add_signed(shift_ms).max(1);
                until + u64::from(until == at.0)
            }
        };
        body.published_unix_ms = at.0;
        body.gone_unix_ms = 0;
        let Some(large) = large else { return Some(self.encode(body.encode_to_vec().into())) };
        let digest = PayloadDigest::of_body(&large)?;
        Some(seal_large(&*self.signer, &*self.gate, realm, topic, body, digest).encode_to_vec().into())
    }

    fn is_own(&self, signed: &wire::Signed) -> bool {
        signed.public_key == self.signer.public_key().as_bytes()[..]
    }

    fn encode(&self, body: Bytes) -> Bytes {
        let value = Some(seal(&*self.signer, Domain::RETAINED, body));
        wire::KeptValue { value, record: None }.encode_to_vec().into()
    }
}

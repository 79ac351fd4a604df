//! Retained values whose payload exceeds [`STORED_PAYLOAD_BYTES_MAX`](crate::retain::keys::STORED_PAYLOAD_BYTES_MAX).
//!
//! The signed value holds the payload's hash and length, and the store keeps the payload beside it. A lookup
//! loads payloads up to [`LOADED_BYTES_MAX`], and defers the others until the subscriber is ready for them.
//!
//! Releases without large values must replicate such a value, and must stop serving the one that it replaces.
//! It is therefore encoded as a [`wire::LargeRetained`], which they read as a directory record that clears the
//! topic. That record has the same version and expiry as the value, so all replicas store the same register.

use std::sync::Arc;

use bytes::Bytes;
use macula_proto::{Domain, Gate, Name, NodeId, Realm, Signer, decode, seal, wire};
use prost::Message as _;

use super::digest::{LargeValue, PayloadDigest};
use crate::message::Content;
use crate::retain::keys::retained_at;
use crate::retain::last_value::{Claim, TIME_MAX};
use crate::{Message, Pattern, SubscriptionId};

/// Total size of the large payloads after which a subscriber's lookup defers the remaining ones.
pub(super) const LOADED_BYTES_MAX: usize = 4 << 20;

/// A retained value whose large payload has not been loaded yet. See [`PubSub::load_retained`](crate::PubSub::load_retained).
#[derive(Clone, Debug)]
pub struct DeferredValue {
    pub(super) value: Arc<LargeValue>,
    topic: Name,
    subscription: SubscriptionId,
    pattern: Pattern,
}

/// Result of [`PubSub::retained_deferring`](crate::PubSub::retained_deferring) and
/// [`PubSub::list_retained`](crate::PubSub::list_retained).
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct RetainedLookup {
    /// The values that have been loaded, sorted by topic.
    pub values: Vec<Message>,
    /// The remaining values, sorted by topic.
    pub deferred: Vec<DeferredValue>,
    /// Number of lookups that failed, timed out or were incomplete. If nonzero, values may be missing or
    /// stale.
    pub failed: usize,
}

impl DeferredValue {
    pub(super) fn new(value: Arc<LargeValue>, subscription: SubscriptionId, pattern: &Pattern) -> Self {
        Self { topic: value.topic().clone(), value, subscription, pattern: pattern.clone() }
    }

    /// Changes the topic under which the value is presented, also once it is loaded.
    pub fn rename(&mut self, topic: Name) {
        self.topic = topic;
    }

    /// Returns the topic on which the value was published.
    pub fn topic(&self) -> &Name {
        &self.topic
    }

    /// Returns the size of the payload.
    pub fn payload_bytes(&self) -> usize {
        self.value.bytes
    }

    /// Returns the value with its headers and other metadata, but with an empty payload.
    pub fn without_payload(&self) -> Message {
        self.message(self.value.content.clone())
    }

    pub(super) fn message(&self, content: Content) -> Message {
        let content = Content { topic: self.topic.clone(), ..content };
        Message { is_retained: true, ..content.to_message(self.subscription, &self.pattern) }
    }
}

/// Encodes and signs `value`, with `digest` in place of its payload.
pub(super) fn seal_large(
    signer: &dyn Signer,
    gate: &dyn Gate,
    realm: &Realm,
    topic: &Name,
    mut value: wire::Retained,
    digest: PayloadDigest,
) -> wire::KeptValue {
    value.payload = Bytes::new();
    // A placeholder without an expiry would count as expired, and be garbage-collected.
    if value.expires_unix_ms == 0 {
        value.expires_unix_ms = TIME_MAX;
    }
    let placeholder = wire::Retained {
        epoch: value.epoch,
        sequence: value.sequence,
        published_unix_ms: value.published_unix_ms,
        expires_unix_ms: value.expires_unix_ms,
        replaces: value.replaces.clone(),
        ..wire::Retained::default()
    };
    let key = retained_at(realm, topic);
    let body = wire::LargeRetained {
        key: Bytes::copy_from_slice(key.as_bytes()),
        placeholder: gate.seal(realm, &key, placeholder.encode_to_vec().into()),
        value: value.encode_to_vec().into(),
        payload_sha256: Bytes::copy_from_slice(&digest.sha256),
        payload_bytes: digest.bytes as u64,
    };
    wire::KeptValue { value: None, record: Some(seal(signer, Domain::RECORD, body.encode_to_vec().into())) }
}

/// Decodes the record of a stored value. Returns `None` if it is an ordinary directory record.
pub(super) fn large_body(signed: &wire::Signed) -> Option<wire::LargeRetained> {
    decode::<wire::LargeRetained>(signed.body.clone()).ok().filter(|body| !body.value.is_empty())
}

/// Returns the digest in a stored value, or `None` if the value contains its payload.
pub(super) fn digest_of(stored: &Bytes) -> Option<PayloadDigest> {
    let record = decode::<wire::KeptValue>(stored.clone()).ok()?.record?;
    PayloadDigest::of_body(&large_body(&record)?)
}

/// Builds the claim of a large value, whose encoded form is `stored`.
pub(super) fn open_large(
    realm: &Realm,
    topic: &Name,
    publisher: NodeId,
    body: &wire::LargeRetained,
    stored: &Bytes,
) -> Option<Claim> {
    let digest = PayloadDigest::of_body(body)?;
    let value: wire::Retained = decode(body.value.clone()).ok()?;
    let value =
        Some(value).filter(|value| value.topic == topic.as_str() && value.realm == realm.to_wire())?;
    let mut claim = Claim::of(realm, topic, publisher, value, 0).filter(Claim::is_timed)?;
    let content = claim.value.clone()?;
    let large =
        LargeValue { content, stored: stored.clone(), bytes: digest.bytes, until: claim.mark().until };
    claim.large = Some(Arc::new(large));
    Some(claim)
}

#[cfg(test)]
mod tests {
    use macula_proto::{AllowAll, Ed25519Verifier, SecretKey, UnixMillis};

    use super::*;
    use crate::retain::last_value::{Rank, open_record};
    use crate::{Payload, StoredValueReader};

    #[test]
    fn older_releases_read_a_large_value_as_no_value_with_the_same_version() {
        let key = SecretKey::from_seed([1; 32]);
        let content = Content {
            realm: Realm::default(),
            topic: "camera.door".parse().unwrap(),
            payload: Payload::new(vec![7; 300_000]),
            publisher: key.node_id(),
            epoch: 5,
            sequence: 2,
            retained_as: 0,
            outbox_position: Bytes::new(),
            published_at: None,
            time: None,
        };
        let Content { realm, topic, publisher, .. } = &content;
        let digest = PayloadDigest::of(&content.payload.bytes);
        let reader = StoredValueReader::new(Arc::new(AllowAll), Arc::new(Ed25519Verifier));
        for until in [None, Some(UnixMillis(9_000))] {
            let value = Rank::default().at(UnixMillis(1_000)).to_stored(&content, until, None);
            let kept = seal_large(&key, &AllowAll, realm, topic, value, digest);
            let stored = Bytes::from(kept.encode_to_vec());
            assert!(stored.len() < 512, "{} bytes", stored.len());
            assert_eq!(reader.payload_digest(&stored), Some(digest));

            // Older releases pass every `record` to this function.
            let released = open_record(realm, topic, *publisher, &kept.record.unwrap(), &AllowAll).unwrap();
            assert!(released.value.is_none());
            assert_eq!(reader.mark(realm, topic, &stored), Some(released.mark()));
            assert!(released.mark().until > Some(UnixMillis(1_000)), "the register must not look expired");

            assert_eq!(reader.mark(realm, &"camera.yard".parse().unwrap(), &stored), None);
            let mut forged = stored.to_vec();
            let at = forged.windows(32).position(|bytes| bytes == digest.sha256).unwrap();
            forged[at] ^= 1;
            assert_eq!(reader.mark(realm, topic, &forged.into()), None);
        }
    }
}

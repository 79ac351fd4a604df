//! Retained values whose payload exceeds [`STORED_PAYLOAD_BYTES_MAX`].
//!
//! The signed value holds the payload's hash and length, and the store keeps the payload beside it. A lookup
//! loads payloads up to [`LOADED_BYTES_MAX`], and defers the others until the subscriber is ready for them.
//!
//! Releases without large values must replicate such a value, and must stop serving the one that it replaces.
//! It is therefore encoded as a [`wire::LargeRetained`], which they read as a directory record that clears the
//! topic. That record has the same version and expiry as the value, so all replicas store the same register.

use std::sync::Arc;

use bytes::Bytes;
use macula_dht::{Directory, DirectoryError};
use macula_proto::{Action, Domain, Gate, Name, NodeId, Realm, Signer, UnixMillis, decode, seal, wire};
use macula_transport::Transport;
use prost::Message as _;
use sha2::{Digest as _, Sha256};

use crate::deliver::local::Subscriber;
use crate::message::Content;
use crate::pubsub::{Inner, PubSub};
use crate::retain::keys::retained_at;
use crate::retain::last_value::{Claim, TIME_MAX};
use crate::retain::values::Values;
use crate::{Message, Pattern, RetainError, STORED_PAYLOAD_BYTES_MAX, SubscriptionId};

/// Total size of the large payloads after which a subscriber's lookup defers the remaining ones.
pub(super) const LOADED_BYTES_MAX: usize = 4 << 20;

/// Maximum number of times that a lookup follows a value which is replaced while it is being loaded.
const REPLACEMENTS_MAX: usize = 4;

/// The hash and length by which a stored value refers to its large payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PayloadDigest {
    /// The SHA-256 hash of the payload.
    pub sha256: [u8; 32],
    /// The length of the payload.
    pub bytes: usize,
}

/// A retained value whose large payload has not been loaded yet. See [`PubSub::load_retained`].
#[derive(Clone, Debug)]
pub struct DeferredValue {
    value: Arc<LargeValue>,
    topic: Name,
    subscription: SubscriptionId,
    pattern: Pattern,
}

/// Result of [`PubSub::retained_deferring`] and [`PubSub::list_retained`].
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

/// A verified value without its payload.
#[derive(Debug)]
pub(crate) struct LargeValue {
    content: Content,
    /// The value as it is stored, which identifies the payload.
    pub(super) stored: Bytes,
    bytes: usize,
    until: Option<UnixMillis>,
}

impl LargeValue {
    pub(super) fn topic(&self) -> &Name {
        &self.content.topic
    }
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

    fn message(&self, content: Content) -> Message {
        let content = Content { topic: self.topic.clone(), ..content };
        Message { is_retained: true, ..content.to_message(self.subscription, &self.pattern) }
    }
}

impl PayloadDigest {
    pub(super) fn of(payload: &[u8]) -> Self {
        Self { sha256: Sha256::digest(payload).into(), bytes: payload.len() }
    }

    fn of_body(body: &wire::LargeRetained) -> Option<Self> {
        let sha256 = body.payload_sha256.as_ref().try_into().ok()?;
        Some(Self { sha256, bytes: usize::try_from(body.payload_bytes).ok()? })
    }
}

/// Encodes and signs `value`, with `digest` in place of its payload.
pub(super) fn seal_large(
    signer: &dyn Signer,
    gate: &dyn Gate,
    content: &Content,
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
    let key = retained_at(&content.realm, &content.topic);
    let body = wire::LargeRetained {
        key: Bytes::copy_from_slice(key.as_bytes()),
        placeholder: gate.seal(&content.realm, &key, placeholder.encode_to_vec().into()),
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

impl<T: Transport, D: Directory> PubSub<T, D> {
    /// Checks that a payload of `bytes` is not too large for the store, or for the space left in it.
    ///
    /// # Errors
    /// [`RetainError::TooLarge`] or [`RetainError::Refused`].
    pub fn check_retained_size(&self, realm: &Realm, topic: &Name, bytes: usize) -> Result<(), RetainError> {
        if bytes <= STORED_PAYLOAD_BYTES_MAX {
            return Ok(());
        }
        let shared = self.inner.shared.get().filter(|shared| shared.values.stores_large_payloads());
        let shared = shared.ok_or(RetainError::TooLarge(bytes))?;
        shared.values.check_room(shared.main_store(realm, topic), topic, bytes).map_err(RetainError::Refused)
    }

    /// Loads a deferred value. Returns `None` if it has since been replaced or cleared, or has expired. A
    /// replacement reaches the feed as a live message.
    ///
    /// # Errors
    /// [`DirectoryError::Unreachable`] if no reachable node has the payload.
    pub async fn load_retained(&self, deferred: &DeferredValue) -> Result<Option<Message>, DirectoryError> {
        Ok(self.inner.load_large(&deferred.value).await?.map(|content| deferred.message(content)))
    }
}

impl<T: Transport, D: Directory> Inner<T, D> {
    /// Loads the large values of a lookup, until their total size has reached `bytes_max`.
    pub(super) async fn load_up_to(&self, values: &mut Values, bytes_max: usize) {
        if values.large.is_empty() {
            return;
        }
        let mut bytes = 0;
        for value in std::mem::take(&mut values.large) {
            if bytes >= bytes_max {
                values.large.push(value);
                continue;
            }
            bytes += value.bytes;
            match self.load_latest(value).await {
                Ok(content) => values.contents.extend(content),
                Err(_) => values.failed += 1,
            }
        }
        values.contents.sort_unstable_by(|one, other| one.topic.cmp(&other.topic));
    }

    /// Passes deferred values to a subscriber, each when it has received the previous one.
    pub(super) async fn deliver_deferred(
        self: Arc<Self>,
        subscriber: Arc<Subscriber>,
        values: Vec<Arc<LargeValue>>,
    ) {
        for value in values {
            let is_open = subscriber.mailbox.wait_for_retained_room().await;
            let action = Action::Subscribe(subscriber.want.pattern.as_str());
            if !is_open || self.check(&subscriber.realm, action).is_err() {
                break;
            }
            match self.load_large(&value).await {
                Ok(content) => _ = subscriber.put_retained(content.as_slice()),
                Err(_) => subscriber.mailbox.count_lost(),
            }
        }
        subscriber.mailbox.end_deferral();
    }

    /// Loads a value, or its successor if it has just been replaced.
    async fn load_latest(&self, mut value: Arc<LargeValue>) -> Result<Option<Content>, DirectoryError> {
        let Some(shared) = self.shared.get() else { return Ok(None) };
        let realm = value.content.realm.clone();
        let topic = value.content.topic.clone();
        for _ in 0..=REPLACEMENTS_MAX {
            if let Some(content) = self.load_large(&value).await? {
                return Ok(Some(content));
            }
            let found = shared.read(&realm, &Pattern::from(&topic), true).await.values;
            let Some((_, claim)) = self.open_values(shared, &realm, found).await.pop() else {
                return Ok(None);
            };
            match claim.large {
                Some(successor) => value = successor,
                None => return Ok(claim.value),
            }
        }
        Err(self.unavailable(&topic))
    }

    /// Loads a value. Returns `None` if it is no longer current.
    async fn load_large(&self, value: &LargeValue) -> Result<Option<Content>, DirectoryError> {
        let Some(shared) = self.shared.get() else { return Ok(None) };
        if value.until.is_some_and(|until| until <= self.clock.unix()) {
            return Ok(None);
        }
        let Content { realm, topic, .. } = &value.content;
        if let Some(bytes) = shared.large_payload(realm, topic, &value.stored).await {
            let mut content = value.content.clone();
            content.payload.bytes = bytes;
            return Ok(Some(content));
        }
        let current = shared.read(realm, &Pattern::from(topic), true).await.values;
        let is_replaced = current.iter().any(|found| found.bytes != value.stored);
        if is_replaced { Ok(None) } else { Err(self.unavailable(topic)) }
    }

    fn unavailable(&self, topic: &Name) -> DirectoryError {
        self.metrics.retained_failures.inc();
        tracing::warn!(%topic, "no reachable node has the payload of a large retained value");
        DirectoryError::Unreachable { asked: 1, waited: self.config.lookup_timeout }
    }
}

#[cfg(test)]
mod tests {
    use macula_proto::{AllowAll, Ed25519Verifier, SecretKey};

    use super::*;
    use crate::retain::last_value::Rank;
    use crate::retain::legacy::open_record;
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
            let kept = seal_large(&key, &AllowAll, &content, value, digest);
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

//! [`LastValues`], the interface to a dedicated store for retained values.
//!
//! ```text
//!   publisher ── signs ──▶ StoredValue ──▶ LastValues ──▶ verified when stored or read
//! ```
//!
//! The publisher signs a value's topic, content, publication time and expiry. Nodes that store or forward it
//! can therefore neither modify it nor present an old value as new.

use std::collections::{BTreeMap, HashSet};
use std::future::Future;
use std::hash::{BuildHasher as _, RandomState};
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use macula_dht::DirectoryError;
use macula_proto::limits::NAME_BYTES_MAX;
use macula_proto::{
    Access, Action, Domain, Gate, Name, NodeId, PublicKey, Realm, Signature, SignedBytes, UnixMillis,
    Verifier, decode, wire,
};
use parking_lot::Mutex;

use super::digest::PayloadDigest;
use super::keys::STORED_PAYLOAD_BYTES_MAX;
use super::last_value::{ValueVersion, open_record};
use crate::message::{HEADERS_BYTES_MAX, MESSAGE_ID};
use crate::metrics::RefuseReason;
use crate::retain::large::{digest_of, large_body, open_large};
use crate::retain::last_value::Claim;

/// Maximum size of a [`StoredValue`] in bytes, including topic, headers and signature.
pub const STORED_VALUE_BYTES_MAX: usize =
    STORED_PAYLOAD_BYTES_MAX + HEADERS_BYTES_MAX + NAME_BYTES_MAX + 2 * 1024;

/// The future returned by the methods of [`LastValues`].
pub type StoreFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A store for the last value of each topic. Unlike values in the directory, these survive a restart of all
/// nodes.
///
/// Of two values for a topic, the one with the greater [`ValueVersion`] wins.
///
/// The values of a [scope](crate::Scope) are written and read under its [store realm](crate::Scope::store_realm). The
/// store passes those of exported and imported topics to and from the mesh.
pub trait LastValues: Send + Sync + 'static {
    /// Stores a value unless a newer one exists, and returns the number of nodes that now have it. Barring
    /// timeouts, the value reaches every node that a later read will query.
    ///
    /// # Errors
    /// [`DirectoryError::Refused`] means that the value was not stored. After any other error, it is stored
    /// locally and replicated later.
    fn keep<'a>(
        &'a self,
        realm: &'a Realm,
        topic: &'a Name,
        value: StoredValue,
    ) -> StoreFuture<'a, Result<usize, DirectoryError>>;

    /// Like [`keep`](Self::keep), for a value that a power cut in the next seconds may lose.
    ///
    /// # Errors
    /// As for [`keep`](Self::keep).
    fn keep_unsynced<'a>(
        &'a self,
        realm: &'a Realm,
        topic: &'a Name,
        value: StoredValue,
    ) -> StoreFuture<'a, Result<usize, DirectoryError>> {
        self.keep(realm, topic, value)
    }

    /// Returns whether a topic belongs to the scope of any known node.
    fn is_scoped(&self, _topic: &Name) -> bool {
        false
    }

    /// Returns whether the store takes this node's values without signatures, and [adds](crate::StoredValueSigner::sign) them
    /// before the values leave the node.
    fn signs_values(&self) -> bool {
        false
    }

    /// Returns a topic's value and the node that needs it, if the store has left it for the topic's message to carry. The
    /// caller must then call [`release_unsent`](Self::release_unsent).
    fn unsent(&self, _realm: &Realm, _topic: &Name) -> Option<(NodeId, Bytes)> {
        None
    }

    /// Lets the store send a topic's [unsent](Self::unsent) value to `peer` itself, unless it is the `sent` one.
    fn release_unsent(&self, _realm: &Realm, _topic: &Name, _peer: NodeId, _sent: Option<&Bytes>) {}

    /// Verifies and stores a value that a peer's message has carried.
    fn receive(&self, _from: NodeId, _realm: &Realm, _topic: &Name, _value: Bytes) {}

    /// Notes the unverified, large payload of a peer's retained message, which the store then need not fetch.
    fn offer_large(&self, _realm: &Realm, _topic: &Name, _payload: Bytes) {}

    /// Returns the time by which values are stamped and expire, if the store has a clock of its own.
    fn time(&self) -> Option<UnixMillis> {
        None
    }

    /// Returns whether the store implements [`keep_large`](Self::keep_large).
    fn stores_large_payloads(&self) -> bool {
        false
    }

    /// Checks whether [`keep_large`](Self::keep_large) may have room for a payload of `bytes`. Must not block.
    ///
    /// # Errors
    /// Returns the reason why the payload would be refused.
    fn check_room(&self, _realm: &Realm, _topic: &Name, _bytes: usize) -> Result<(), String> {
        Ok(())
    }

    /// Like [`keep`](Self::keep), for a value that holds only the [digest](StoredValueReader::payload_digest) of
    /// its `payload`. The store keeps the payload for as long as the value is current.
    ///
    /// # Errors
    /// As for [`keep`](Self::keep).
    fn keep_large<'a>(
        &'a self,
        _realm: &'a Realm,
        _topic: &'a Name,
        _value: StoredValue,
        _payload: Bytes,
    ) -> StoreFuture<'a, Result<usize, DirectoryError>> {
        Box::pin(async { Err(DirectoryError::Refused("the store does not support large payloads".into())) })
    }

    /// Returns the payload that matches the digest in an [encoded value](StoredValue::bytes), or `None` if it is
    /// not available.
    fn large_payload<'a>(
        &'a self,
        _realm: &'a Realm,
        _topic: &'a Name,
        _value: Bytes,
    ) -> StoreFuture<'a, Option<Bytes>> {
        Box::pin(async { None })
    }

    /// Returns a topic's value, even if it has expired.
    fn last<'a>(&'a self, realm: &'a Realm, topic: &'a Name) -> StoreFuture<'a, StoredValues>;

    /// Like [`last`](Self::last), for a publisher that prefers a failed query to waiting for a slow link.
    fn last_promptly<'a>(&'a self, realm: &'a Realm, topic: &'a Name) -> StoreFuture<'a, StoredValues> {
        self.last(realm, topic)
    }

    /// Returns whether a slow link currently makes [`last_promptly`](Self::last_promptly) fail.
    fn is_lagging(&self, _realm: &Realm) -> bool {
        false
    }

    /// Returns the values of all topics that start with `prefix`, including expired ones if `with_over` is
    /// set.
    fn find<'a>(
        &'a self,
        realm: &'a Realm,
        prefix: &'a str,
        with_over: bool,
    ) -> StoreFuture<'a, StoredValues>;

    /// Like [`find`](Self::find) with expired values, for topics that this node's scope imports or shares. The store
    /// should hold these in advance, and not wait for a slow link.
    fn find_held<'a>(&'a self, realm: &'a Realm, prefix: &'a str) -> StoreFuture<'a, StoredValues> {
        self.find(realm, prefix, true)
    }

    /// Returns whether the mesh has members that only support retained values in the directory.
    fn has_older_members(&self) -> bool;

    /// Returns the persistent directory records stored on this node, as signed by their announcers.
    fn directory_records(&self) -> StoreFuture<'_, Vec<wire::Signed>>;

    /// Returns whether a timestamp is too far ahead of this node's clock to be accepted. On this node, a
    /// value with such a timestamp is replaced by one with a plausible timestamp, even though that has a
    /// lower version.
    fn is_ahead(&self, _at: UnixMillis) -> bool {
        false
    }

    /// Returns whether any other node that stores this topic's value is currently reachable.
    fn has_other_replicas(&self, _realm: &Realm, _topic: &Name) -> bool {
        true
    }

    /// Returns whether the nodes that normally store a realm's values are out of reach, so that the result of
    /// any query may be incomplete.
    fn is_cut_off(&self, _realm: &Realm) -> bool {
        false
    }

    /// Reports that a local reader or subscriber has received a topic's value of about `bytes`. The store
    /// may cache it. Must not block.
    fn mark_used(&self, _realm: &Realm, _topic: &Name, _bytes: usize) {}

    /// Sets whether any member still depends on the directory records of departed publishers. If none does,
    /// the directory may drop those records after a few days.
    fn rely_on_directory(&self, _is_so: bool) {}
}

/// A topic's last value, as stored in [`LastValues`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredValue {
    /// The encoded and signed value, at most [`STORED_VALUE_BYTES_MAX`] bytes.
    pub bytes: Bytes,
    /// The version contained in `bytes`.
    pub mark: ValueVersion,
}

/// Result of a query to [`LastValues`].
#[derive(Clone, Debug, Default)]
pub struct StoredValues {
    /// One value per topic, in arbitrary order.
    pub values: Vec<FoundValue>,
    /// Number of incomplete queries. If nonzero, values may be missing or stale.
    pub failed: usize,
}

/// A value returned by [`LastValues`].
#[derive(Clone, Debug)]
pub struct FoundValue {
    /// The value's topic.
    pub topic: Name,
    /// The [encoded value](StoredValue::bytes).
    pub bytes: Bytes,
    /// Whether this node already verified the signature when it stored the value.
    pub is_proven: bool,
}

/// Decodes stored values and verifies that an authorized publisher signed them. Clones share a cache of
/// verified signatures.
#[derive(Clone)]
pub struct StoredValueReader {
    gate: Arc<dyn Gate>,
    verifier: Arc<dyn Verifier>,
    cache: Arc<Mutex<VerificationCache>>,
    /// Randomly keyed, so that an attacker cannot craft a collision with a verified value.
    hashes: RandomState,
}

macula_proto::opaque_debug!(StoredValueReader);

/// Cache of verification results. Verifying takes 50 µs, and a value may arrive from several nodes.
#[derive(Default)]
struct VerificationCache {
    /// Hashes of values with valid signatures.
    values: HashSet<u64>,
    signers: BTreeMap<[u8; 32], (PublicKey, NodeId)>,
}

/// Number of signatures verified per batch.
const VERIFY_BATCH_SIZE: usize = 512;

/// Number of entries at which the cache is cleared.
const CACHED_VALUES_MAX: usize = 250_000;
const CACHED_SIGNERS_MAX: usize = 10_000;

impl VerificationCache {
    fn add_values(&mut self, values: impl IntoIterator<Item = u64>) {
        if self.values.len() >= CACHED_VALUES_MAX {
            self.values.clear();
        }
        self.values.extend(values);
    }

    fn add_signer(&mut self, key: [u8; 32], signer: (PublicKey, NodeId)) {
        if self.signers.len() >= CACHED_SIGNERS_MAX {
            self.signers.clear();
        }
        self.signers.insert(key, signer);
    }
}

impl StoredValueReader {
    /// Creates a reader that authorizes publishers with `gate`.
    pub fn new(gate: Arc<dyn Gate>, verifier: Arc<dyn Verifier>) -> Self {
        Self { gate, verifier, cache: Arc::default(), hashes: RandomState::new() }
    }

    /// Verifies a value and returns its version. Returns `None` if it belongs to another topic or is not
    /// signed by an authorized publisher.
    pub fn mark(&self, realm: &Realm, topic: &Name, value: &Bytes) -> Option<ValueVersion> {
        Some(self.claim(realm, topic, value, false).ok()?.mark())
    }

    /// Returns the time by which this value and all its predecessors will have expired, if the value
    /// specifies such a time. The value can be deleted after that.
    pub fn gone_by(&self, value: &Bytes) -> Option<UnixMillis> {
        let signed = decode::<wire::KeptValue>(value.clone()).ok()?.value?;
        let body: wire::Retained = decode(signed.body).ok()?;
        (body.gone_unix_ms > 0).then_some(UnixMillis(body.gone_unix_ms))
    }

    /// Returns the node that a value names as its publisher. Does not verify the value.
    pub fn publisher(&self, value: &Bytes) -> Option<NodeId> {
        self.signer(&decode(value.clone()).ok()?)
    }

    /// Returns the id of the message that has set a value. Does not verify the value.
    pub fn message_id(&self, value: &Bytes) -> Option<Bytes> {
        let signed = decode::<wire::KeptValue>(value.clone()).ok()?.value?;
        let body: wire::Retained = decode(signed.body).ok()?;
        body.headers.into_iter().find(|header| header.name == MESSAGE_ID).map(|header| header.value)
    }

    /// Returns the digest of a value's payload if that is stored separately. Does not verify the value.
    pub fn payload_digest(&self, value: &Bytes) -> Option<PayloadDigest> {
        digest_of(value)
    }

    /// Verifies signatures in batches, to speed up later calls to [`mark`](Self::mark). If a batch fails,
    /// `mark` verifies its values individually.
    pub fn prove(&self, values: &[&Bytes]) {
        for some in values.chunks(VERIFY_BATCH_SIZE) {
            let hashes: Vec<_> = some.iter().map(|value| self.hashes.hash_one(&value[..])).collect();
            let is_new: Vec<_> = {
                let cache = self.cache.lock();
                hashes.iter().map(|hash| !cache.values.contains(hash)).collect()
            };
            let new = some.iter().zip(&is_new).filter(|(_, is_new)| **is_new);
            let stored: Vec<_> =
                new.map(|(value, _)| decode::<wire::KeptValue>((*value).clone()).ok()).collect();
            let signed: Option<Vec<_>> = stored.iter().map(|stored| self.signed(stored.as_ref()?)).collect();
            if signed.is_some_and(|signed| !signed.is_empty() && self.verifier.verify_all(&signed)) {
                self.cache.lock().add_values(hashes);
            }
        }
    }

    fn signed<'a>(&self, stored: &'a wire::KeptValue) -> Option<SignedBytes<'a>> {
        let (domain, signed) = match (&stored.value, &stored.record) {
            (Some(value), None) => (Domain::RETAINED, value),
            (None, Some(record)) => (Domain::RECORD, record),
            _ => return None,
        };
        let (key, _) = self.key_of(signed)?;
        let signature = Signature::from_bytes(signed.signature.as_ref().try_into().ok()?);
        Some(SignedBytes { key, domain, bytes: &signed.body, signature })
    }

    /// Returns the claimed signer's public key and node id.
    fn key_of(&self, signed: &wire::Signed) -> Option<(PublicKey, NodeId)> {
        let key: [u8; 32] = signed.public_key.as_ref().try_into().ok()?;
        if let Some(cache) = self.cache.lock().signers.get(&key) {
            return Some(*cache);
        }
        let public = PublicKey::from_bytes(&key).ok()?;
        let signer = (public, public.node_id());
        self.cache.lock().add_signer(key, signer);
        Some(signer)
    }

    pub(crate) fn claim(
        &self,
        realm: &Realm,
        topic: &Name,
        value: &Bytes,
        is_proven: bool,
    ) -> Result<Claim, RefuseReason> {
        let claim = self.unauthorized_claim(realm, topic, value, is_proven)?;
        let access = Access { peer: claim.publisher, realm, action: Action::Publish(topic) };
        self.gate.check(access).map(|()| claim).map_err(|_| RefuseReason::Forbidden)
    }

    /// Like [`claim`](Self::claim), even if the publisher has lost its right.
    pub(super) fn unauthorized_claim(
        &self,
        realm: &Realm,
        topic: &Name,
        value: &Bytes,
        is_proven: bool,
    ) -> Result<Claim, RefuseReason> {
        let value = Some(value).filter(|value| value.len() <= STORED_VALUE_BYTES_MAX);
        let value = value.ok_or(RefuseReason::Malformed)?;
        let stored: wire::KeptValue = decode(value.clone()).map_err(|_| RefuseReason::Malformed)?;
        let publisher = if is_proven { self.signer(&stored) } else { self.verified_signer(&stored, value) };
        let claim = match (publisher, &stored.value, &stored.record) {
            (Some(by), Some(signed), None) => open_value(realm, topic, by, signed),
            (Some(by), None, Some(signed)) => match large_body(signed) {
                Some(body) => open_large(realm, topic, by, &body, value),
                None => open_record(realm, topic, by, signed, &*self.gate),
            },
            _ => None,
        };
        claim.ok_or(RefuseReason::Malformed)
    }

    /// Returns the claimed signer of a value, without verifying it.
    fn signer(&self, stored: &wire::KeptValue) -> Option<NodeId> {
        let (_, signer) = self.key_of(stored.value.as_ref().or(stored.record.as_ref())?)?;
        Some(signer)
    }

    /// Verifies the signature of a value and returns its signer.
    fn verified_signer(&self, stored: &wire::KeptValue, value: &Bytes) -> Option<NodeId> {
        let hash = self.hashes.hash_one(&value[..]);
        if !self.cache.lock().values.contains(&hash) {
            let SignedBytes { key, domain, bytes, signature } = self.signed(stored)?;
            if !self.verifier.verify(&key, domain, bytes, &signature) {
                return None;
            }
            self.cache.lock().add_values([hash]);
        }
        self.signer(stored)
    }
}

fn open_value(realm: &Realm, topic: &Name, publisher: NodeId, signed: &wire::Signed) -> Option<Claim> {
    let body: wire::Retained = decode(signed.body.clone()).ok()?;
    let is_of_topic = body.topic == topic.as_str() && body.realm == realm.to_wire();
    let body = Some(body).filter(|body| is_of_topic && body.payload.len() <= STORED_PAYLOAD_BYTES_MAX)?;
    Claim::of(realm, topic, publisher, body, 0).filter(Claim::is_timed)
}

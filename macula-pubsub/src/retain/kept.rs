//! Retained values in a store of their own, where a program has one: [`LastValues`].
//!
//! ```text
//!   publisher ── signs ──▶ KeptValue ──▶ LastValues ──▶ opened by whoever takes it in, or shows it
//! ```
//!
//! A value says itself what it is, when it was published and until when it counts, and its publisher signs all of that. So whoever keeps
//! it or passes it on can neither change it nor show an old one as if it were new.

use std::collections::{BTreeMap, HashSet};
use std::future::Future;
use std::hash::{BuildHasher as _, RandomState};
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use macula_dht::DirectoryError;
use macula_proto::{
    Access, Action, Domain, Gate, Name, NodeId, PublicKey, Realm, Signature, SignedBytes, UnixMillis,
    Verifier, decode, wire,
};
use parking_lot::Mutex;

use crate::message::HEADERS_BYTES_MAX;
use crate::metrics::RefuseReason;
use crate::retain::last_value::Claim;
use crate::retain::older::open_record;

/// Largest content of a retained message that [`LastValues`] keep, in bytes.
pub const KEPT_BYTES_MAX: usize = 64 * 1024;

/// Largest [`KeptValue`], in bytes: with topic, headers and signature.
pub const KEPT_VALUE_BYTES_MAX: usize = KEPT_BYTES_MAX + HEADERS_BYTES_MAX + 2 * 1024;

/// What [`LastValues`] answer, once they can.
pub type Keeping<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Where the last value of each topic is kept, other than in the directory: it outlives its publisher, and the restart of every node.
///
/// Of two values of a topic, the one with the greater [`KeptMark`] stays.
pub trait LastValues: Send + Sync + 'static {
    /// Keeps a value, unless a later one is there. Returns how many nodes have it. These are all that are asked for it, unless one does not
    /// answer in time.
    ///
    /// # Errors
    /// [`DirectoryError::Refused`]: it is not kept. With others, this node has it, and the others get it later.
    fn keep<'a>(
        &'a self,
        realm: &'a Realm,
        topic: &'a Name,
        value: KeptValue,
    ) -> Keeping<'a, Result<usize, DirectoryError>>;

    /// The value of a topic, also if its time is over.
    fn last<'a>(&'a self, realm: &'a Realm, topic: &'a Name) -> Keeping<'a, KeptFound>;

    /// The values of all topics that begin so; those of which the time is over only if `with_over`.
    fn find<'a>(&'a self, realm: &'a Realm, prefix: &'a str, with_over: bool) -> Keeping<'a, KeptFound>;

    /// Whether members are around that know of retained values in the directory alone.
    fn has_older_members(&self) -> bool;

    /// The lasting records that this node holds for the directory, as their announcers signed them.
    fn directory_records(&self) -> Keeping<'_, Vec<wire::Signed>>;

    /// Returns whether a value with this time lies too far in the future to be accepted, by this node's clock. If so, a value with a
    /// correct time replaces it here, although its mark is lower.
    fn is_ahead(&self, _at: UnixMillis) -> bool {
        false
    }

    /// Returns whether any other node that stores this topic's value is currently reachable.
    fn has_other_replicas(&self, _realm: &Realm, _topic: &Name) -> bool {
        true
    }

    /// Is told whether somebody relies on the records of publishers that are gone: if not, the directory may drop them after some days.
    fn rely_on_directory(&self, _is_so: bool) {}
}

/// A topic's last value, as [`LastValues`] keep it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeptValue {
    /// The value with its proof, at most [`KEPT_VALUE_BYTES_MAX`].
    pub bytes: Bytes,
    /// What it says of itself.
    pub mark: KeptMark,
}

/// What decides which value of a topic is the last one. The value itself says so: see [`KeptReader::mark`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeptMark {
    /// When it was published, by its publisher's clock, and later than all that the publisher knew of.
    pub at: UnixMillis,
    /// Who published it.
    pub publisher: NodeId,
    /// Tells the values of a publisher apart. It grows while the publisher runs.
    pub number: u64,
    /// From then on the topic has no value.
    pub until: Option<UnixMillis>,
}

/// What [`LastValues`] found.
#[derive(Clone, Debug, Default)]
pub struct KeptFound {
    /// One for each topic, in any order.
    pub values: Vec<FoundValue>,
    /// How many questions had no full answer: there may be more values, or newer ones.
    pub failed: usize,
}

/// A value that was found.
#[derive(Clone, Debug)]
pub struct FoundValue {
    /// Of which topic.
    pub topic: Name,
    /// As it was [kept](KeptValue::bytes).
    pub bytes: Bytes,
    /// Whether this node has checked its signature before, when it took the value in.
    pub is_proven: bool,
}

/// Opens values, and checks that they are signed by somebody who may publish them. Clones check each value once for all of them.
#[derive(Clone)]
pub struct KeptReader {
    gate: Arc<dyn Gate>,
    verifier: Arc<dyn Verifier>,
    known: Arc<Mutex<Known>>,
    /// Hashes with a secret key: nobody can make a value that passes for another one.
    hashes: RandomState,
}

/// What need not be worked out again. A signature takes 50 µs, and a value may come from several nodes.
#[derive(Default)]
struct Known {
    /// Hashes of values with good signatures.
    values: HashSet<u64>,
    signers: BTreeMap<[u8; 32], (PublicKey, NodeId)>,
}

/// So many signatures are checked together.
const PROVEN_TOGETHER: usize = 512;

/// Past this, they are forgotten.
const KNOWN_VALUES_MAX: usize = 250_000;
const KNOWN_SIGNERS_MAX: usize = 10_000;

impl Known {
    fn add_values(&mut self, values: impl IntoIterator<Item = u64>) {
        if self.values.len() >= KNOWN_VALUES_MAX {
            self.values.clear();
        }
        self.values.extend(values);
    }

    fn add_signer(&mut self, key: [u8; 32], signer: (PublicKey, NodeId)) {
        if self.signers.len() >= KNOWN_SIGNERS_MAX {
            self.signers.clear();
        }
        self.signers.insert(key, signer);
    }
}

impl KeptReader {
    /// One that asks this gate.
    pub fn new(gate: Arc<dyn Gate>, verifier: Arc<dyn Verifier>) -> Self {
        Self { gate, verifier, known: Arc::default(), hashes: RandomState::new() }
    }

    /// What a value says of itself, for whoever takes it in; `None` if it is none of this topic, or not signed by somebody who may publish
    /// there.
    pub fn mark(&self, realm: &Realm, topic: &Name, value: &Bytes) -> Option<KeptMark> {
        Some(self.claim(realm, topic, value, false).ok()?.mark())
    }

    /// When a value is over, with all that was ever kept on its topic before; `None` if it does not say so. Then nobody needs to remember it.
    pub fn gone_by(&self, value: &Bytes) -> Option<UnixMillis> {
        let signed = decode::<wire::KeptValue>(value.clone()).ok()?.value?;
        let said: wire::Retained = decode(signed.body).ok()?;
        (said.gone_unix_ms > 0).then_some(UnixMillis(said.gone_unix_ms))
    }

    /// Checks the signatures of many values together, so that [`mark`](Self::mark) need not. If one of a batch is bad, that batch is left to it.
    pub fn prove(&self, values: &[&Bytes]) {
        for some in values.chunks(PROVEN_TOGETHER) {
            let hashes: Vec<_> = some.iter().map(|value| self.hashes.hash_one(&value[..])).collect();
            let is_new: Vec<_> = {
                let known = self.known.lock();
                hashes.iter().map(|hash| !known.values.contains(hash)).collect()
            };
            let new = some.iter().zip(&is_new).filter(|(_, is_new)| **is_new);
            let kept: Vec<_> =
                new.map(|(value, _)| decode::<wire::KeptValue>((*value).clone()).ok()).collect();
            let signed: Option<Vec<_>> = kept.iter().map(|kept| self.signed(kept.as_ref()?)).collect();
            if signed.is_some_and(|signed| !signed.is_empty() && self.verifier.verify_all(&signed)) {
                self.known.lock().add_values(hashes);
            }
        }
    }

    fn signed<'a>(&self, kept: &'a wire::KeptValue) -> Option<SignedBytes<'a>> {
        let (domain, signed) = match (&kept.value, &kept.record) {
            (Some(value), None) => (Domain::RETAINED, value),
            (None, Some(record)) => (Domain::RECORD, record),
            _ => return None,
        };
        let (key, _) = self.key_of(signed)?;
        let signature = Signature::from_bytes(signed.signature.as_ref().try_into().ok()?);
        Some(SignedBytes { key, domain, bytes: &signed.body, signature })
    }

    /// The key that something is said to be signed with, and whose it is.
    fn key_of(&self, signed: &wire::Signed) -> Option<(PublicKey, NodeId)> {
        let key: [u8; 32] = signed.public_key.as_ref().try_into().ok()?;
        if let Some(known) = self.known.lock().signers.get(&key) {
            return Some(*known);
        }
        let public = PublicKey::from_bytes(&key).ok()?;
        let signer = (public, public.node_id());
        self.known.lock().add_signer(key, signer);
        Some(signer)
    }

    pub(crate) fn claim(
        &self,
        realm: &Realm,
        topic: &Name,
        value: &Bytes,
        is_proven: bool,
    ) -> Result<Claim, RefuseReason> {
        let value = Some(value).filter(|value| value.len() <= KEPT_VALUE_BYTES_MAX);
        let value = value.ok_or(RefuseReason::Malformed)?;
        let kept: wire::KeptValue = decode(value.clone()).map_err(|_| RefuseReason::Malformed)?;
        let publisher = if is_proven { self.signer(&kept) } else { self.proven_signer(&kept, value) };
        let claim = match (publisher, &kept.value, &kept.record) {
            (Some(by), Some(signed), None) => open_value(realm, topic, by, signed),
            (Some(by), None, Some(signed)) => open_record(realm, topic, by, signed, &*self.gate),
            _ => None,
        };
        let claim = claim.ok_or(RefuseReason::Malformed)?;
        let access = Access { peer: claim.publisher, realm, action: Action::Publish(topic) };
        self.gate.check(access).map(|()| claim).map_err(|_| RefuseReason::Forbidden)
    }

    /// Who is said to have signed a value.
    fn signer(&self, kept: &wire::KeptValue) -> Option<NodeId> {
        let (_, signer) = self.key_of(kept.value.as_ref().or(kept.record.as_ref())?)?;
        Some(signer)
    }

    /// Who has signed it.
    fn proven_signer(&self, kept: &wire::KeptValue, value: &Bytes) -> Option<NodeId> {
        let hash = self.hashes.hash_one(&value[..]);
        if !self.known.lock().values.contains(&hash) {
            let SignedBytes { key, domain, bytes, signature } = self.signed(kept)?;
            if !self.verifier.verify(&key, domain, bytes, &signature) {
                return None;
            }
            self.known.lock().add_values([hash]);
        }
        self.signer(kept)
    }
}

fn open_value(realm: &Realm, topic: &Name, publisher: NodeId, signed: &wire::Signed) -> Option<Claim> {
    let said: wire::Retained = decode(signed.body.clone()).ok()?;
    let is_of_topic = said.topic == topic.as_str() && said.realm == realm.to_wire();
    let said = Some(said).filter(|said| is_of_topic && said.payload.len() <= KEPT_BYTES_MAX)?;
    Claim::of(realm, topic, publisher, said, 0).filter(Claim::is_timed)
}

//! Sealed registers, whose values carry a proof of their author and time.
//!
//! ```text
//!   signed, timestamped value ──▶ replica ── verified by Proofs ──▶ stored under the signed timestamp
//! ```
//!
//! A node that stores or forwards a value can neither alter it nor replay an old one as new. The values are
//! opaque to this module. Applications cannot open these objects, and listings omit them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::{Name, NodeId, Realm, UnixMillis};
use macula_transport::Transport;
use tokio::task::yield_now;
use tokio::time::timeout;

use super::actor::Actor;
use super::message::Message;
use super::object::{Delta, Object, ObjectId};
use super::register::Register;
use super::replica::Replica;
use super::search::SearchScope;
use super::service::{RealmState, SharedState};
use super::stamp::Stamp;
use super::write_acks::WriteId;
use crate::blob_store::BlobRef;
use crate::content::{Content, DeltaPayload, Kind, horizon};
use crate::error::{Result, StateError};
use crate::now::Now;
use crate::outbox::Durability;
use crate::shard::Shard;

/// How long a writer waits for all replicas to acknowledge a value.
pub(super) const SEAL_TIMEOUT: Duration = Duration::from_secs(2);

/// Number of objects in a shard above which a scan lets other tasks run.
const SCANNED_WITHOUT_YIELDING_MAX: usize = 256;

/// The signed metadata of a sealed value. When two values conflict, the one whose metadata compares greater
/// wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Written {
    /// The time of the write.
    pub at: UnixMillis,
    /// The author.
    pub by: NodeId,
    /// Distinguishes writes by the same node at the same time.
    pub number: u64,
    /// The expiry time, if any.
    pub until: Option<UnixMillis>,
}

/// Verifies sealed values and extracts their metadata.
pub trait Proofs: Send + Sync + 'static {
    /// Returns the value's metadata, or `None` unless it was signed by a node that may write this register.
    fn written(&self, realm: &Realm, name: &Name, value: &Bytes) -> Option<Written>;

    /// Announces the values that will be passed to [`written`](Self::written) next, so that they can be
    /// verified as a batch.
    fn prepare(&self, _values: &[&Bytes]) {}

    /// Returns the time by which this value and all earlier values of its register will have expired, if the
    /// value records that time. The register is garbage-collected a few minutes later.
    fn gone_by(&self, _value: &Bytes) -> Option<UnixMillis> {
        None
    }

    /// Returns the blob to which the value refers, if any. The value may be unverified.
    fn blob(&self, _value: &Bytes) -> Option<BlobRef> {
        None
    }
}

/// A replica's handle to the [`Proofs`], once they are installed.
#[derive(Clone, Default)]
pub(super) struct Sealed(Option<Arc<dyn Proofs>>);

impl Sealed {
    pub(super) fn by(proofs: Arc<dyn Proofs>) -> Self {
        Self(Some(proofs))
    }

    pub(super) fn blob(&self, value: &Bytes) -> Option<BlobRef> {
        self.0.as_ref()?.blob(value)
    }

    /// Returns [`Proofs::gone_by`] for the value of a sealed register.
    pub(super) fn gone_by(&self, object: &Object) -> Option<UnixMillis> {
        match object.content() {
            Content::Register(register) => self.0.as_ref()?.gone_by(register.raw()?),
            Content::Counter(_) | Content::Rows(_) => None,
        }
    }
}

impl std::fmt::Debug for Sealed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Sealed(..)")
    }
}

/// A value read from a sealed register.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SealedValue {
    /// The register's name.
    pub name: Name,
    /// The value as it was written.
    pub value: Bytes,
    /// Whether this node has verified the value's proof.
    pub is_proven: bool,
}

impl Written {
    fn stamp(self) -> Stamp {
        Stamp::at(self.at, Actor::new(&self.by, self.number))
    }

    pub(super) fn to_change(self, value: Bytes) -> Delta {
        let register = Register::sealed(value, self.stamp(), self.until);
        Delta { epoch: Stamp::default(), part: DeltaPayload::Register(register) }
    }
}

impl Replica {
    /// Returns whether a register has a value that wins over `written`.
    pub(super) fn is_superseded(&self, now: Now, id: &ObjectId, written: Written) -> bool {
        let stamp = self.get(id).and_then(|entry| entry.object.stamp());
        stamp.is_some_and(|stamp| *stamp > written.stamp() && !stamp.is_ahead(horizon(id.kind, now.unix)))
    }

    /// Appends a shard's values whose names start with `prefix`. Returns `false` and appends nothing if this
    /// node's copy of the shard is incomplete.
    fn read_sealed(
        &self,
        shard: Shard,
        prefix: &str,
        with_expired: bool,
        into: &mut Vec<SealedValue>,
    ) -> bool {
        if !self.is_complete(shard) {
            return false;
        }
        let matching = self.table.in_shard(shard).filter(|(id, entry)| {
            id.kind == Kind::Sealed
                && id.name.as_str().starts_with(prefix)
                && (with_expired || entry.object.expired_for(self.now.unix).is_none())
        });
        into.extend(matching.filter_map(|(id, entry)| own_value(id, &entry.object)));
        true
    }
}

/// Returns the value of a register that this node has verified.
fn own_value(id: &ObjectId, object: &Object) -> Option<SealedValue> {
    let Content::Register(register) = object.content() else { return None };
    Some(SealedValue { name: id.name.clone(), value: register.raw()?.clone(), is_proven: true })
}

fn id(name: &Name) -> ObjectId {
    ObjectId { name: name.clone(), kind: Kind::Sealed }
}

impl<T: Transport> SharedState<T> {
    /// Installs the verifier for sealed values. Call this once before use; sealed values from peers are
    /// rejected until then.
    pub fn with_proofs(&self, proofs: Arc<dyn Proofs>) {
        for realm_state in self.inner.realms.values() {
            let mut replica = realm_state.replica.lock();
            replica.sealed = Sealed::by(proofs.clone());
            replica.index_all_blobs();
        }
        // If a verifier is already installed, keep it.
        let _ = self.inner.proofs.set(proofs);
    }

    /// Returns whether a sealed value with this timestamp is too far ahead of this node's clock to be
    /// accepted. If one is already stored, any value with a plausible timestamp replaces it.
    pub fn is_sealed_ahead(&self, at: UnixMillis) -> bool {
        Stamp::at(at, Actor::default()).is_ahead(horizon(Kind::Sealed, self.inner.now().unix))
    }

    /// Returns whether any other node that stores this sealed register is currently reachable.
    pub fn has_other_sealed_replicas(&self, realm: &Realm, name: &Name) -> bool {
        let Ok(realm_state) = self.realm_state(realm) else { return false };
        let replica = realm_state.replica.lock();
        replica.placement.others(id(name).shard()).iter().any(|node| replica.placement.is_live(node))
    }

    /// Adds a register whose value has about `bytes` to the offline cache, if this node
    /// [has one](super::StatePeers::is_behind_nat) and it has room. Does not wait for the value.
    pub fn cache_sealed(&self, realm: &Realm, name: &Name, bytes: usize) {
        if let Ok(realm_state) = self.realm_state(realm)
            && self.inner.peers.is_behind_nat()
        {
            let mut replica = realm_state.replica.lock();
            // The next tick may be up to a second away.
            replica.cache.is_enabled = true;
            replica.prefetch(self.inner.now(), &id(name), bytes);
            drop(replica);
            self.inner.to_send.notify_one();
        }
    }

    /// Returns `false` if the message carries a sealed value without a valid proof.
    pub(super) fn is_proven(&self, realm: &Realm, message: &Message) -> bool {
        let (Message::Changed { id, change, .. }
        | Message::Whole { id, change, .. }
        | Message::Keep { id, change }
        | Message::Rows { id, change, .. }) = message
        else {
            return true;
        };
        if id.kind != Kind::Sealed {
            return true;
        }
        let DeltaPayload::Register(register) = &change.part else { return false };
        let Some(value) = register.raw() else {
            // An empty register needs no proof. A node sends one to request the current value.
            return *change == Object::new(id.kind).whole();
        };
        let written = self.inner.proofs.get().and_then(|proofs| proofs.written(realm, &id.name, value));
        written.is_some_and(|written| *change == written.to_change(value.clone()))
    }

    /// Writes a sealed value, unless the register has a later one.
    ///
    /// Returns the number of replicas that have stored it: all live ones, or fewer if some did not
    /// acknowledge in time. Replicas that are [silent](Transport::silent_for) count as failed, so that a site
    /// without an uplink does not wait for them. If all are, this node's disk counts as the only replica.
    /// A node behind a NAT treats replicas that take more than a fraction of a second in the same way.
    ///
    /// The value is synced to this node's disk, and the other replicas sync it within seconds of their
    /// acknowledgement. If this node cannot store it, they sync it first.
    ///
    /// # Errors
    /// - [`StateError::NotInRealm`] if this node is not in the realm.
    /// - [`StateError::Edit`] if the memory limit is reached.
    /// - [`StateError::Copies`] if only this node has the value. The replicas get it once they are reachable.
    /// - [`StateError::Unsaved`] if there are no other replicas and the local disk write fails.
    pub async fn seal(&self, realm: &Realm, name: &Name, value: Bytes, written: Written) -> Result<usize> {
        let realm_state = self.realm_state(realm)?;
        self.update_placement(realm, realm_state);
        let id = id(name);
        let change = written.to_change(value);
        let has_disk = self.inner.store.is_durable() && realm_state.saved.borrow().disk_error.is_none();
        let durability = if has_disk { Durability::Written } else { Durability::Synced };
        let write = realm_state.replica.lock().put(self.inner.now(), &id, &change, durability)?;
        realm_state.notify_watchers();
        self.inner.to_send.notify_one();
        self.inner.to_save.notify_one();
        let saved = async {
            if !self.inner.store.is_durable() {
                return Ok(());
            }
            let slow = || {
                StateError::Unsaved(format!("the disk write did not finish within {SEAL_TIMEOUT:?}").into())
            };
            timeout(SEAL_TIMEOUT, realm_state.until_saved(write.save)).await.unwrap_or_else(|_| Err(slow()))
        };
        let is_local_first = has_disk && self.is_site();
        let copied = async {
            match write.copies {
                Some(copies) => self.until_copied(realm_state, copies, is_local_first).await,
                None => (0, 0),
            }
        };
        let (saved, (mut copies, mut others)) = tokio::join!(saved, copied);
        if saved.is_err() && has_disk && (copies > 0 || is_local_first) {
            let synced =
                realm_state.replica.lock().want_copies(self.inner.now(), &id, &change, Durability::Synced);
            self.inner.to_send.notify_one();
            (copies, others) = self.until_copied(realm_state, synced, false).await;
        }
        let is_mine = others == 0 || realm_state.replica.lock().placement.is_mine(id.shard());
        match (copies + usize::from(saved.is_ok() && is_mine), saved) {
            (0, Err(unsaved)) if others == 0 => Err(unsaved),
            (0, _) => Err(StateError::Copies { copies: 0, wanted: others, waited: SEAL_TIMEOUT }),
            (replicas, _) => Ok(replicas),
        }
    }

    /// Returns a register's value, even if it has expired, and whether its replicas have confirmed it.
    ///
    /// # Errors
    /// [`StateError::NotInRealm`].
    pub async fn sealed(&self, realm: &Realm, name: &Name) -> Result<(Option<SealedValue>, bool)> {
        let id = id(name);
        let realm_state = self.realm_state(realm)?;
        self.update_placement(realm, realm_state);
        let is_complete = realm_state.replica.lock().is_complete(id.shard());
        let _object = if is_complete { None } else { Some(self.open_any(realm, id.clone()).await?) };
        let mut replica = realm_state.replica.lock();
        let Replica { cache, placement, table, .. } = &mut *replica;
        cache.mark_used(placement, table, self.inner.now().clock, &id);
        let value = replica.get(&id).and_then(|entry| own_value(&id, &entry.object));
        Ok((value, replica.is_confirmed(&id)))
    }

    /// Like [`sealed`](Self::sealed), but a node behind a NAT falls back on its own copy unless the replicas are prompt.
    ///
    /// # Errors
    /// [`StateError::NotInRealm`].
    pub async fn sealed_promptly(&self, realm: &Realm, name: &Name) -> Result<(Option<SealedValue>, bool)> {
        let realm_state = self.realm_state(realm)?;
        let within =
            if self.is_site() { realm_state.replica.lock().copies.lag.timeout() } else { Duration::MAX };
        if let Ok(found) = timeout(within, self.sealed(realm, name)).await {
            return found;
        }
        realm_state.replica.lock().copies.lag.timed_out();
        let id = id(name);
        Ok((realm_state.replica.lock().get(&id).and_then(|entry| own_value(&id, &entry.object)), false))
    }

    /// Returns whether this node's writers have stopped waiting for a realm's replicas, because its uplink is slow.
    pub fn is_lagging(&self, realm: &Realm) -> bool {
        self.realm_state(realm).is_ok_and(|realm_state| realm_state.replica.lock().copies.lag.is_lagging())
    }

    /// Returns whether this node relies on its disk instead of waiting for its uplink.
    pub(super) fn is_site(&self) -> bool {
        self.inner.store.is_durable() && self.inner.peers.is_behind_nat()
    }

    /// Returns the values of all registers whose names start with `prefix`, and the number of shards with
    /// incomplete results. Expired values are included only if `with_expired` is set.
    ///
    /// # Errors
    /// [`StateError::NotInRealm`].
    pub async fn all_sealed(
        &self,
        realm: &Realm,
        prefix: &str,
        with_expired: bool,
    ) -> Result<(Vec<SealedValue>, usize)> {
        let realm_state = self.realm_state(realm)?;
        self.update_placement(realm, realm_state);
        let mut values = Vec::new();
        let mut incomplete = Vec::new();
        for shard in Shard::all() {
            if !realm_state.replica.lock().read_sealed(shard, prefix, with_expired, &mut values) {
                incomplete.push(shard);
            }
            if realm_state.replica.lock().table.len_of(shard) > SCANNED_WITHOUT_YIELDING_MAX {
                yield_now().await;
            }
        }
        let scope = if with_expired { SearchScope::SealedWithExpired } else { SearchScope::Sealed };
        let found = self.list(realm, incomplete.into_iter(), prefix, usize::MAX, scope).await?;
        let failed = found.iter().filter(|shard| !shard.is_complete).count();
        for shard in found {
            let listed = shard.seen.iter().filter_map(|(id, seen)| own_value(id, seen.object.as_ref()?));
            values.extend(listed.map(|value| SealedValue { is_proven: shard.is_own, ..value }));
        }
        Ok((values, failed))
    }

    /// Waits for all other replicas to acknowledge an update, except for silent ones. Returns how many did, and
    /// how many were expected to.
    async fn until_copied(
        &self,
        realm_state: &RealmState,
        id: WriteId,
        is_local_first: bool,
    ) -> (usize, usize) {
        let awaited = || {
            let replica = realm_state.replica.lock();
            replica.copies.awaited_replicas(&replica.placement, id)
        };
        let within =
            if is_local_first { realm_state.replica.lock().copies.lag.timeout() } else { SEAL_TIMEOUT };
        let is_over = realm_state.wait_until(within, || self.are_silent(&awaited())).await;
        if is_local_first && !is_over {
            realm_state.replica.lock().copies.lag.timed_out();
        }
        let mut replica = realm_state.replica.lock();
        let (copies, possible) = replica.copies.counts(&replica.placement, id);
        replica.copies.forget(id);
        // Only a node with a disk can stand in for silent replicas.
        (copies, if (is_over || is_local_first) && self.inner.store.is_durable() { copies } else { possible })
    }
}

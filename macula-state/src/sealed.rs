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
use parking_lot::MutexGuard;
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
use crate::service::LinkedRealms;
use crate::shard::Shard;

/// How long a writer waits for all replicas to acknowledge a value.
pub(super) const SEAL_TIMEOUT: Duration = Duration::from_secs(2);

/// How long an exported value waits for its write to complete, in order to travel with its message.
const EXPORT_DELAY_MAX: Duration = Duration::from_millis(80);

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

    /// Returns a value with its proof, if this node has [written](SharedState::seal) it without one. It is called before the
    /// value first leaves the node, and never for an unverified value of a peer.
    fn sign(&self, _value: &Bytes) -> Option<Bytes> {
        None
    }

    /// Reverses [`sign`](Self::sign) for a value of this node.
    fn unsign(&self, _value: &Bytes) -> Option<Bytes> {
        None
    }

    /// Returns a value of this node with the time of writing `at`, and its expiry unchanged.
    fn redate(&self, _realm: &Realm, _name: &Name, _value: &Bytes, _at: UnixMillis) -> Option<Bytes> {
        None
    }

    /// Returns whether a register belongs to a scope. Its values are then accepted even if their times are in the future.
    fn is_scoped(&self, _name: &Name) -> bool {
        false
    }

    /// Returns whether the author of a stored value has been revoked. Peers then reject the value, so they cannot outrank it.
    fn is_revoked(&self, _value: &Bytes) -> bool {
        false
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

    pub(super) fn sign(&self, value: &Bytes) -> Option<Bytes> {
        self.0.as_ref()?.sign(value)
    }

    pub(super) fn unsign(&self, value: &Bytes) -> Option<Bytes> {
        self.0.as_ref()?.unsign(value)
    }

    pub(super) fn is_scoped(&self, name: &Name) -> bool {
        self.0.as_ref().is_some_and(|proofs| proofs.is_scoped(name))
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
        Delta::of_register(Register::sealed(value, self.stamp(), self.until))
    }
}

impl Replica {
    /// Discards a scope's value if its author has been revoked, and its stamp would keep `change` from replacing it.
    pub(super) fn discard_revoked_value(&mut self, id: &ObjectId, change: &Delta) {
        let (Kind::Sealed, Some(proofs), Some(new)) = (id.kind, &self.sealed.0, change.register()) else {
            return;
        };
        let Some(old) = self.table.register(id).filter(|old| old.stamp() > new.stamp()) else { return };
        let is_revoked = |register: &Register| register.raw().map(|value| proofs.is_revoked(value));
        // The nodes of a scope sign such a value again.
        if self.crossing.is_none()
            && (is_revoked(old), is_revoked(new)) == (Some(true), Some(false))
            && proofs.is_scoped(&id.name)
        {
            self.table.set_register_in_memory(id, Register::default());
        }
    }

    /// Returns whether a register has a value that wins over `written`.
    pub(super) fn is_superseded(&self, now: Now, id: &ObjectId, written: Written) -> bool {
        let stamp = self.get(id).and_then(|entry| entry.object.stamp());
        stamp.is_some_and(|stamp| *stamp > written.stamp() && !stamp.is_ahead(self.horizon(now, id, None)))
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
        if with_expired {
            let packed = self.table.packed_in(shard).filter(|(id, _)| id.name.as_str().starts_with(prefix));
            into.extend(packed.filter_map(|(id, object)| own_value(&id, &object)));
        }
        true
    }
}

/// Returns the value of a register that this node has verified.
pub(super) fn own_value(id: &ObjectId, object: &Object) -> Option<SealedValue> {
    let Content::Register(register) = object.content() else { return None };
    Some(SealedValue { name: id.name.clone(), value: register.raw()?.clone(), is_proven: true })
}

pub(super) fn sealed_id(name: &Name) -> ObjectId {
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

    /// Returns the time by which values are stamped and expire. A node with a [scope](Self::with_scope) takes it from a replica.
    pub fn time(&self) -> UnixMillis {
        self.inner.now().unix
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
        replica.placement.others(sealed_id(name).shard()).iter().any(|node| replica.placement.is_live(node))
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
            replica.prefetch(self.inner.now(), &sealed_id(name), bytes);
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
    /// A node with a disk does not wait for the mesh at all if the value crosses the boundary of its [scope](Self::with_scope).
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
        self.seal_everywhere(realm, name, value, written, !self.inner.defers_sealed_sync).await
    }

    /// Like [`seal`](Self::seal), but does not wait for this node's disk. The value is synced with others within about
    /// 15 s. It is written at once, unless it belongs to a steady stream of such values.
    ///
    /// # Errors
    /// As for [`seal`](Self::seal). A failure of the disk is only reported if it is already known.
    pub async fn seal_unsynced(
        &self,
        realm: &Realm,
        name: &Name,
        value: Bytes,
        written: Written,
    ) -> Result<usize> {
        self.seal_everywhere(realm, name, value, written, false).await
    }

    async fn seal_everywhere(
        &self,
        realm: &Realm,
        name: &Name,
        value: Bytes,
        written: Written,
        is_synced: bool,
    ) -> Result<usize> {
        let copies = self.seal_in(realm, name, value.clone(), written, is_synced).await?;
        // Without a disk, an exported value is only safe once the mesh has it.
        if !self.inner.store.is_durable()
            && let Some(boundary) = self.sides().map(LinkedRealms::boundary)
            && realm == boundary.store_realm()
            && boundary.may_leave(name, false)
        {
            return self.seal_in(boundary.realm(), name, value, written, is_synced).await;
        }
        Ok(copies)
    }

    async fn seal_in(
        &self,
        realm: &Realm,
        name: &Name,
        mut value: Bytes,
        written: Written,
        is_synced: bool,
    ) -> Result<usize> {
        let realm_state = self.realm_state(realm)?;
        self.update_placement(realm, realm_state);
        let id = sealed_id(name);
        let disk_error = realm_state.saved.borrow().disk_error.clone();
        let has_disk = self.inner.store.is_durable() && disk_error.is_none();
        let durability = if has_disk { Durability::Written } else { Durability::Synced };
        let may_cross = self.sides().is_some_and(|sides| sides.mesh.replica.lock().watch.holds(&id));
        let expects_peers = may_cross || !self.inner.peers.is_private(realm) && self.is_cut_off(realm);
        let (change, write) = {
            let mut replica = realm_state.replica.lock();
            if expects_peers || replica.needs_signatures() {
                let sealed = replica.sealed.clone();
                value = MutexGuard::unlocked(&mut replica, || sealed.sign(&value)).unwrap_or(value);
            }
            let change = written.to_change(value);
            let copies = (!(has_disk && replica.watch.holds(&id))).then_some(durability);
            let write = replica.put(self.inner.now(), &id, &change, copies)?;
            if is_synced {
                replica.saves.want_sync(write.save);
            }
            (change, write)
        };
        self.note_own_write(realm, &id, &change);
        self.note_written(realm, name);
        self.cross_boundary();
        let export = self.sides().filter(|_| may_cross).and_then(|sides| {
            let replica = sides.mesh.replica.lock();
            replica.saves_exports.then(|| (sides.mesh, replica.table.last_save()))
        });
        realm_state.notify_watchers();
        self.inner.to_send.notify_one();
        self.inner.to_save.notify_one();
        let saved = async {
            if !self.inner.store.is_durable() {
                return Ok(());
            }
            if !is_synced {
                return disk_error.map_or(Ok(()), |cause| Err(StateError::Unsaved(cause)));
            }
            let slow = || {
                StateError::Unsaved(format!("the disk write did not finish within {SEAL_TIMEOUT:?}").into())
            };
            for (side, save) in [(realm_state, write.save)].into_iter().chain(export) {
                timeout(SEAL_TIMEOUT, side.until_saved(save)).await.unwrap_or_else(|_| Err(slow()))?;
            }
            Ok(())
        };
        let is_local_first = has_disk && self.is_site();
        let copied = async {
            match write.copies {
                Some(copies) => self.until_copied(realm_state, copies, is_local_first).await,
                None => (0, 0),
            }
        };
        let (saved, (mut copies, mut others)) = tokio::select! {
            biased;
            stored = async { tokio::join!(saved, copied) } => stored,
            never = self.flush_late_exports(), if may_cross => match never {},
        };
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

    /// Sends the [unsent exports](Self::unsent_export) if a write takes long, since its message has to wait for it.
    async fn flush_late_exports(&self) -> std::convert::Infallible {
        tokio::time::sleep(EXPORT_DELAY_MAX).await;
        if let Some(sides) = self.sides() {
            sides.mesh.replica.lock().peers.flush();
            self.inner.to_send.notify_one();
        }
        std::future::pending().await
    }

    /// Returns a register's value, even if it has expired, and whether its replicas have confirmed it.
    ///
    /// # Errors
    /// [`StateError::NotInRealm`].
    pub async fn sealed(&self, realm: &Realm, name: &Name) -> Result<(Option<SealedValue>, bool)> {
        let id = sealed_id(name);
        let realm_state = self.realm_state(realm)?;
        self.update_placement(realm, realm_state);
        let is_complete = realm_state.replica.lock().is_complete(id.shard());
        let _object = if is_complete { None } else { Some(self.open_any(realm, id.clone()).await?) };
        let mut replica = realm_state.replica.lock();
        replica.unpack(&id);
        let Replica { cache, placement, table, .. } = &mut *replica;
        cache.mark_used(placement, table, self.inner.now().clock, &id);
        let value = replica.get(&id).and_then(|entry| own_value(&id, &entry.object));
        Ok((value, replica.is_confirmed(&id)))
    }

    /// Like [`sealed`](Self::sealed), but a node behind a NAT falls back on its own copy unless the replicas are prompt.
    /// A node that [holds](Self::held_sealed) the register does not ask them.
    ///
    /// # Errors
    /// [`StateError::NotInRealm`].
    pub async fn sealed_promptly(&self, realm: &Realm, name: &Name) -> Result<(Option<SealedValue>, bool)> {
        let realm_state = self.realm_state(realm)?;
        let id = sealed_id(name);
        let is_held = realm_state.replica.lock().watch.holds(&id);
        if !is_held {
            let within =
                if self.is_site() { realm_state.replica.lock().copies.lag.timeout() } else { Duration::MAX };
            if let Ok(found) = timeout(within, self.sealed(realm, name)).await {
                return found;
            }
            realm_state.replica.lock().copies.lag.timed_out();
        }
        let is_current = is_held && self.holds_current(realm, realm_state);
        Ok((realm_state.replica.lock().get(&id).and_then(|entry| own_value(&id, &entry.object)), is_current))
    }

    /// Returns whether this node's writers have stopped waiting for a realm's replicas, because its uplink is slow.
    pub fn is_lagging(&self, realm: &Realm) -> bool {
        self.realm_state(realm).is_ok_and(|realm_state| realm_state.replica.lock().copies.lag.is_lagging())
    }

    /// Returns whether this node relies on its disk instead of waiting for its uplink.
    pub(super) fn is_site(&self) -> bool {
        self.inner.store.is_durable()
            && (self.inner.peers.is_behind_nat() || self.inner.scope.get().is_some())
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

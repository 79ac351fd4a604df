//! Blobs: contents that are too large for a register, and are stored beside it.
//!
//! ```text
//!   write   local store ──▶ each holder stores the blob, then the value ──▶ the value is sealed as usual
//!   read    local store, or else a holder, or else the value's author
//! ```
//!
//! A sealed value refers to its blob by hash and length, so the value's proof covers the blob too. The blob is
//! written first. Otherwise a writer that fails halfway would replace a readable value with an unreadable one.
//! A site does not wait for a slow uplink, though, and `blob_postponement.rs` decides when the blob follows.
//!
//! `blob_index.rs` chooses the holders, `blob_transfer.rs` has the protocol, and `blob_maintenance.rs` repairs,
//! hands over and collects blobs.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use macula_files::sys::DiskBytes;
use macula_proto::{Name, NodeId, Realm};
use macula_transport::Transport;
use macula_transport::tasks::spawn_blocking;
use tokio::time::{Instant, timeout_at};

use super::blob_index::BlobRecord;
use super::blob_store::{BlobRef, BlobStore};
use super::blob_transfer::TransferError;
use super::object::ObjectId;
use super::sealed::{SEAL_TIMEOUT, Written};
use super::service::{RealmState, SharedState};
use crate::content::Kind;
use crate::error::{Result, StateError};
use crate::site_shares::{author, share};

/// Maximum size of a blob, in bytes.
pub(super) const BLOB_BYTES_MAX: usize = 16 << 20;

/// The outcome of sending a new blob to its other holders.
#[derive(Default)]
struct Copies {
    stored: usize,
    /// Whether a holder refused the blob for lack of space.
    is_full: bool,
}

/// The places in which a missing blob is sought.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BlobSource {
    /// The payloads of recent messages.
    Message,
    Holders,
    /// Both, and then the value's author.
    Any,
}

impl RealmState {
    /// Returns whether the author of a blob's value is a site that this node serves.
    pub(super) fn is_from_site(&self, record: &BlobRecord) -> bool {
        let replica = self.replica.lock();
        let author = replica.get(&record.id).and_then(|entry| entry.object.author());
        author.is_some_and(|author| replica.sites.site_of(author).is_some())
    }

    /// Returns whether a blob fits into the share of the site that has written it. Without a `writer`, that is the author
    /// of the register's current value.
    pub(super) fn is_within_share(&self, record: &BlobRecord, writer: Option<&NodeId>) -> bool {
        let added = record.blob.bytes as DiskBytes;
        if self.blobs.bytes() + added <= share(self.blobs.bytes_max(), 0) {
            return true;
        }
        let mut stored = self.replica.lock().blobs.others(&record.id);
        stored.retain(|other| self.blobs.contains(other.key));
        let replica = self.replica.lock();
        let author_of = |id: &ObjectId| replica.get(id)?.object.author();
        let writer = writer.map(author).or_else(|| author_of(&record.id));
        let Some(site) = writer.and_then(|writer| replica.sites.site_of(writer)) else { return true };
        let mut own = added;
        let mut others = 0;
        for other in stored {
            if site.iter().any(|node| author_of(&other.id) == Some(author(node))) {
                own += other.blob.bytes as DiskBytes;
            } else {
                others += other.blob.bytes as DiskBytes;
            }
        }
        own <= share(self.blobs.bytes_max(), others)
    }
}

impl<T: Transport> SharedState<T> {
    /// Like [`seal`](Self::seal), for a value that [refers](super::Proofs::blob) to a blob with this
    /// `content`. Returns the number of nodes that have stored both.
    ///
    /// # Errors
    /// As for [`seal`](Self::seal), and [`StateError::Blob`] if the blob cannot be stored.
    pub async fn seal_with_blob(
        &self,
        realm: &Realm,
        name: &Name,
        value: Bytes,
        written: Written,
        content: Bytes,
    ) -> Result<usize> {
        let realm_state = self.realm_state(realm)?;
        let record = self.blob_record(name, value).filter(|record| record.blob.bytes == content.len());
        let record = record.ok_or_else(|| {
            StateError::Blob(format!("a value must refer to a blob of at most {BLOB_BYTES_MAX} bytes").into())
        })?;
        self.update_placement(realm, realm_state);
        let _pin = realm_state.blobs.pin(record.key);
        self.store_blob(realm_state, &record, content.clone()).await?;
        let copies = self.copy_blob(realm, realm_state, &record, &content).await;

        let holders = realm_state.replica.lock().placement.blob_holders(record.id.shard());
        let is_holder = holders.is_empty() || holders.contains(&self.inner.me);
        let stored = copies.stored + usize::from(is_holder);
        if stored == 0 && copies.is_full {
            let message = "the replicas have no room for more large retained values; clear some, or raise \
                           `state.disk_max` on those nodes";
            return Err(StateError::Blob(message.into()));
        }
        let replicas = self.seal(realm, name, record.value.clone(), written).await?;
        match stored {
            0 if self.is_site() => Ok(1),
            0 => Err(StateError::Copies { copies: 0, wanted: holders.len(), waited: SEAL_TIMEOUT }),
            stored => Ok(stored.min(replicas)),
        }
    }

    /// Notes the large payload of a retained message, which is probably the blob of the topic's next value.
    pub fn offer_blob(&self, realm: &Realm, name: &Name, content: Bytes) {
        let Ok(realm_state) = self.realm_state(realm) else { return };
        let shard = ObjectId { name: name.clone(), kind: Kind::Sealed }.shard();
        if realm_state.replica.lock().placement.is_mine(shard) {
            realm_state.delivered_blobs.lock().push(name.clone(), content);
        }
    }

    /// Checks that this node can have room for a blob of `bytes` in place of the register's current one. Nothing is
    /// reserved, so [`seal_with_blob`](Self::seal_with_blob) can still fail.
    ///
    /// # Errors
    /// [`StateError::NotInRealm`], or [`StateError::Blob`] if the blobs of other registers leave no room.
    pub fn check_blob_room(&self, realm: &Realm, name: &Name, bytes: usize) -> Result<()> {
        let realm_state = self.realm_state(realm)?;
        let store = &realm_state.blobs;
        if store.has_room(bytes, None) {
            return Ok(());
        }
        // Garbage does not count, because a write collects it first.
        let id = ObjectId { name: name.clone(), kind: Kind::Sealed };
        let others = realm_state.replica.lock().blobs.others(&id);
        let stored = others.iter().filter(|record| store.contains(record.key));
        let used: DiskBytes = stored.map(|record| record.blob.bytes as DiskBytes).sum();
        if used + bytes as DiskBytes <= store.bytes_max() { Ok(()) } else { Err(store.full(bytes)) }
    }

    /// Returns the blob to which a sealed value refers, or `None` if no reachable node has it. Blobs are deleted
    /// as soon as their value has been replaced.
    pub async fn blob(&self, realm: &Realm, name: &Name, value: Bytes) -> Option<Bytes> {
        let realm_state = self.realm_state(realm).ok()?;
        let record = self.blob_record(name, value)?;
        if let Some(content) = self.blob_store(realm_state, &record).read(record.key, record.blob).await {
            return Some(content);
        }
        let content = self.fetch_blob(realm, realm_state, &record, BlobSource::Any).await?;
        if realm_state.is_from_site(&record) {
            // The site's offer would transfer it again.
            self.offer_blob(realm, name, content.clone());
        }
        if self.inner.peers.is_behind_nat() && realm_state.blobs.has_cache_room(content.len()) {
            // The read succeeds even if the offline cache cannot keep the blob.
            let _ = self.store_blob(realm_state, &record, content.clone()).await;
        }
        Some(content)
    }

    /// Returns the store that has a realm's blob, or would have it. The mesh's realm uses the scope's copy of a value
    /// that is in both.
    pub(super) fn blob_store<'a>(
        &'a self,
        realm_state: &'a RealmState,
        record: &BlobRecord,
    ) -> &'a Arc<BlobStore> {
        match self.sides() {
            Some(sides)
                if std::ptr::eq(sides.mesh, realm_state)
                    && !realm_state.blobs.contains(record.key)
                    && sides.scope.replica.lock().blobs.key_of(&record.id) == Some(record.key)
                    && sides.mesh.replica.lock().blobs.key_of(&record.id) == Some(record.key) =>
            {
                &sides.scope.blobs
            }
            _ => &realm_state.blobs,
        }
    }

    /// Interprets a sealed value without verifying it. Returns `None` unless it refers to a blob.
    pub(super) fn blob_record(&self, name: &Name, value: Bytes) -> Option<BlobRecord> {
        let blob = self.inner.proofs.get()?.blob(&value).filter(|blob| blob.bytes <= BLOB_BYTES_MAX)?;
        Some(BlobRecord::new(ObjectId { name: name.clone(), kind: Kind::Sealed }, value, blob))
    }

    /// Returns whether the local store has room for a blob, after collecting garbage if necessary.
    pub(super) async fn make_room(&self, realm_state: &RealmState, record: &BlobRecord) -> bool {
        let has_room = || {
            let replaced = realm_state.replica.lock().blobs.key_of(&record.id);
            realm_state.blobs.has_room(record.blob.bytes, replaced)
        };
        if !has_room() {
            self.collect_blobs(realm_state).await;
        }
        has_room()
    }

    pub(super) async fn store_blob(
        &self,
        realm_state: &RealmState,
        record: &BlobRecord,
        content: Bytes,
    ) -> Result<()> {
        self.make_room(realm_state, record).await;
        let replaced = realm_state.replica.lock().blobs.key_of(&record.id);
        realm_state.blobs.write(record.key, content, replaced).await
    }

    /// Sends a new blob to its other holders. Once one has stored it, the others have [`SEAL_TIMEOUT`] to finish,
    /// or else get it in the background.
    async fn copy_blob(
        &self,
        realm: &Realm,
        realm_state: &RealmState,
        record: &BlobRecord,
        content: &Bytes,
    ) -> Copies {
        let mut copies = Copies::default();
        let mut tried = BTreeSet::from([self.inner.me]);
        let mut transfers = FuturesUnordered::new();
        let mut deadline: Option<Instant> = None;
        if self.is_site() && !self.inner.peers.is_private(realm) {
            let replica = realm_state.replica.lock();
            if replica.watch.holds(&record.id) || replica.copies.lag.is_lagging() {
                return copies;
            }
            deadline = Some(Instant::now() + replica.copies.lag.timeout());
        }
        loop {
            // The holders change if one of them turns out to run an older release.
            let holders = realm_state.replica.lock().placement.blob_holders(record.id.shard());
            for node in holders {
                if tried.insert(node) {
                    transfers.push(self.put_blob(node, realm, record, Some(content.clone())));
                }
            }
            let outcome = match deadline {
                Some(deadline) => timeout_at(deadline, transfers.next()).await.ok().flatten(),
                None => transfers.next().await,
            };
            match outcome {
                None => return copies,
                Some(Ok(())) => {
                    copies.stored += 1;
                    deadline.get_or_insert_with(|| Instant::now() + SEAL_TIMEOUT);
                }
                Some(Err(error)) => copies.is_full |= error == TransferError::Full,
            }
        }
    }

    /// Gets a blob that the realm's store lacks. That of a scope's value may only be in the mesh.
    pub(super) async fn fetch_blob(
        &self,
        realm: &Realm,
        realm_state: &RealmState,
        record: &BlobRecord,
        source: BlobSource,
    ) -> Option<Bytes> {
        let delivered = realm_state.delivered_blobs.lock().get(&record.id.name, record.blob.bytes);
        if let Some(content) = delivered.filter(|_| source != BlobSource::Holders) {
            let blob = record.blob;
            let verified = spawn_blocking(move || (BlobRef::of(&content) == blob).then_some(content)).await;
            if let Ok(Some(content)) = verified {
                return Some(content);
            }
        }
        if source == BlobSource::Message {
            return None;
        }
        if let Some(content) = self.download_blob(realm, realm_state, record, source).await {
            return Some(content);
        }
        let sides = self.sides().filter(|sides| sides.boundary().store_realm() == realm)?;
        if sides.mesh.replica.lock().blobs.key_of(&record.id) != Some(record.key) {
            return None;
        }
        match sides.mesh.blobs.read(record.key, record.blob).await {
            Some(content) => Some(content),
            None => self.download_blob(sides.boundary().realm(), sides.mesh, record, source).await,
        }
    }

    /// Downloads a blob from one of its holders, or else from its author.
    async fn download_blob(
        &self,
        realm: &Realm,
        realm_state: &RealmState,
        record: &BlobRecord,
        source: BlobSource,
    ) -> Option<Bytes> {
        let proofs = self.inner.proofs.get()?;
        let asks_author = source == BlobSource::Any && !self.inner.peers.is_private(realm);
        let written = asks_author.then(|| proofs.written(realm, &record.id.name, &record.value)).flatten();
        let author = written.map(|written| written.by);
        let mut tried = BTreeSet::from([self.inner.me]);
        loop {
            let holders = realm_state.replica.lock().placement.blob_holders(record.id.shard());
            let node = holders.into_iter().chain(author).find(|node| !tried.contains(node))?;
            tried.insert(node);
            if let Ok(content) = self.get_blob(node, realm, record).await {
                return Some(content);
            }
        }
    }
}

//! Background work on blobs: copying them to holders that lack them, handing them over, and deleting those that
//! no register refers to.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::future::join_all;
use macula_proto::{Backoff, NodeId, Realm};
use macula_transport::Transport;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use super::blob_index::{BlobRecord, BlobRole};
use super::blob_postponement::{Postponement, UplinkSample};
use super::blob_store::BlobKey;
use super::blob_transfer::TransferError;
use super::blobs::BlobSource;
use super::service::{RealmState, SharedState};
use crate::error::{HandoverCause, HandoverError};
use crate::placement::COPIES_MIN;
use crate::sealed::sealed_id;

/// Maximum number of blobs that are transferred at once.
const TRANSFERS_MAX: usize = 4;

/// Delay before a failed transfer is retried.
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(32));

/// Number of failed attempts after which a blob counts as under-replicated.
const FAILURES_TOLERATED: u32 = 3;

/// The replication progress of one blob.
#[derive(Default)]
struct BlobProgress {
    /// The receivers that have confirmed the blob.
    confirmed: BTreeSet<NodeId>,
    /// Number of consecutive failed attempts.
    failures: u32,
    retry_at: Option<Instant>,
    postponement: Postponement,
}

impl BlobProgress {
    fn note_attempt(&mut self, is_ok: bool) {
        self.retry_at = (!is_ok).then(|| Instant::now() + RETRY.nth(self.failures));
        self.failures = if is_ok { 0 } else { self.failures.saturating_add(1) };
        if !is_ok {
            // A backlog follows an outage.
            self.postponement.restart_offer();
        }
    }
}

impl<T: Transport> SharedState<T> {
    /// Replicates and collects blobs after each tick. Never returns.
    pub(super) async fn maintain_blobs(&self) {
        // The two loops are separate, so that a slow transfer delays neither freeing space nor storing other blobs.
        let replicate = async {
            let mut progress: BTreeMap<Realm, BTreeMap<BlobKey, BlobProgress>> = BTreeMap::new();
            loop {
                self.inner.ticked.notified().await;
                for (realm, realm_state) in &self.inner.realms {
                    self.replicate_blobs(realm, realm_state, progress.entry(realm.clone()).or_default())
                        .await;
                }
            }
        };
        let collect = async {
            loop {
                self.inner.ticked.notified().await;
                for (realm, realm_state) in &self.inner.realms {
                    self.store_delivered_blobs(realm, realm_state).await;
                    self.collect_blobs(realm_state).await;
                }
            }
        };
        tokio::select! {
            biased;
            () = collect => {}
            () = replicate => {}
        }
    }

    /// Stores the blobs that have arrived as the payloads of the sites' messages.
    async fn store_delivered_blobs(&self, realm: &Realm, realm_state: &RealmState) {
        let names = realm_state.delivered_blobs.lock().names();
        for name in names {
            let record = realm_state.replica.lock().blobs.record_of(&sealed_id(&name));
            if let Some(record) =
                record.filter(|it| !realm_state.blobs.contains(it.key) && realm_state.is_from_site(it))
            {
                self.pull_blob(realm, realm_state, &record, BlobSource::Message).await;
            }
        }
        realm_state.delivered_blobs.lock().expire();
    }

    /// Deletes the blobs that no register refers to.
    pub(super) async fn collect_blobs(&self, realm_state: &RealmState) {
        // Without these, the references are unknown.
        if !realm_state.is_loaded.load(Relaxed) || self.inner.proofs.get().is_none() {
            return;
        }
        let _collecting = realm_state.collecting.lock().await;
        realm_state.blobs.begin_collection();
        let (referenced, save) = {
            let mut replica = realm_state.replica.lock();
            (replica.referenced_blobs(self.inner.now()), replica.table.last_save())
        };
        if !realm_state.blobs.spare(&referenced) {
            return;
        }
        if self.inner.store.is_durable() {
            // A crash would restore the values that are on disk, so keep their blobs until they are overwritten.
            // If the disk is full, that may never happen unless the blobs are deleted.
            let _ = realm_state.until_saved(save).await;
        }
        realm_state.blobs.finish_collection().await;
    }

    async fn replicate_blobs(
        &self,
        realm: &Realm,
        realm_state: &RealmState,
        progress: &mut BTreeMap<BlobKey, BlobProgress>,
    ) {
        let roles = realm_state.replica.lock().blob_roles(self.inner.now());
        let mut previous = std::mem::take(progress);
        for roles in roles.chunks(TRANSFERS_MAX) {
            let mut attempts = Vec::new();
            for role in roles {
                let before = previous.remove(&role.record.key).unwrap_or_default();
                attempts.push(self.replicate_blob(realm, realm_state, role, before));
            }
            let outcomes = join_all(attempts).await;
            progress.extend(roles.iter().map(|role| role.record.key).zip(outcomes));
        }
        let failing = progress.values().filter(|progress| progress.failures > FAILURES_TOLERATED).count();
        realm_state.under_replicated_blobs.store(failing, Relaxed);
    }

    fn sample_uplink(&self, holders: &[NodeId]) -> UplinkSample {
        let transport = &self.inner.transport;
        // An offer dials a holder that is not connected.
        let is_responsive = |node: &NodeId| !transport.is_ack_late(node);
        UplinkSample {
            sent_bytes: holders.iter().map(|node| transport.sent_bytes(node)).sum(),
            is_responsive: holders.iter().any(is_responsive),
        }
    }

    /// Fetches a blob that this node should have, or offers one that it has to the holders.
    async fn replicate_blob(
        &self,
        realm: &Realm,
        realm_state: &RealmState,
        role: &BlobRole,
        mut progress: BlobProgress,
    ) -> BlobProgress {
        let BlobRole { record, is_holder, is_cached, receivers } = role;
        if progress.retry_at.is_some_and(|at| at > Instant::now()) {
            return progress;
        }
        let store = self.blob_store(realm_state, record);
        progress.confirmed.retain(|node| receivers.contains(node));
        let mut is_ok = true;
        if store.contains(record.key) {
            let is_unconfirmed = progress.confirmed.is_empty() && !receivers.is_empty();
            if is_unconfirmed
                && self.is_site()
                && progress.postponement.holds_offer(self.sample_uplink(receivers))
            {
                return progress;
            }
            for node in receivers {
                if progress.confirmed.contains(node) {
                    continue;
                }
                match self.put_blob(*node, realm, record, None).await {
                    Ok(()) => _ = progress.confirmed.insert(*node),
                    Err(_) => is_ok = false,
                }
            }
        } else if !Arc::ptr_eq(store, &realm_state.blobs) {
            // The scope fetches the blob.
        } else if *is_holder && realm_state.is_from_site(record) && progress.postponement.holds_request() {
            self.pull_blob(realm, realm_state, record, BlobSource::Holders).await;
        } else if *is_holder {
            is_ok = self.pull_blob(realm, realm_state, record, BlobSource::Any).await;
        } else if *is_cached && store.has_cache_room(record.blob.bytes) {
            is_ok = self.pull_blob(realm, realm_state, record, BlobSource::Any).await;
            // The holders do not depend on a copy that came from them.
            progress.confirmed.extend(receivers);
        }
        progress.note_attempt(is_ok);
        let is_confirmed = progress.confirmed.len() >= receivers.len().clamp(1, COPIES_MIN);
        let is_needed = *is_holder || (store.contains(record.key) && !is_confirmed);
        realm_state.replica.lock().blobs.set_needed(record, is_needed);
        progress
    }

    /// Fetches and stores a blob. Returns whether that succeeded.
    async fn pull_blob(
        &self,
        realm: &Realm,
        realm_state: &RealmState,
        record: &BlobRecord,
        source: BlobSource,
    ) -> bool {
        if !self.make_room(realm_state, record).await || !realm_state.is_within_share(record, None) {
            return false;
        }
        let Some(content) = self.fetch_blob(realm, realm_state, record, source).await else { return false };
        let stored = self.store_blob(realm_state, record, content).await;
        stored
            .inspect_err(|error| tracing::warn!(%error, object = %record.id, "failed to store a replica"))
            .is_ok()
    }

    /// Copies the blobs on which the mesh may depend to the nodes that will hold them once this one has left.
    pub(super) async fn hand_over_blobs(
        &self,
        realm: &Realm,
        realm_state: &RealmState,
        deadline: Instant,
    ) -> Result<(), HandoverError> {
        let mut records = realm_state.replica.lock().blobs.needed();
        records.retain(|record| self.blob_store(realm_state, record).contains(record.key));
        let skipped = Mutex::new(BTreeSet::from([self.inner.me]));
        let mut error = HandoverError { objects: records.len(), cause: HandoverCause::NoSuccessor };
        for records in records.chunks(TRANSFERS_MAX) {
            let mut attempts = Vec::new();
            for record in records {
                attempts.push(self.hand_over_blob(realm, realm_state, record, &skipped));
            }
            let Ok(outcomes) = timeout_at(deadline, join_all(attempts)).await else {
                error.cause = HandoverCause::Timeout;
                break;
            };
            for outcome in outcomes {
                match outcome {
                    Ok(()) => error.objects -= 1,
                    Err(cause) => error.cause = error.cause.max(cause),
                }
            }
        }
        if error.objects == 0 { Ok(()) } else { Err(error) }
    }

    /// Offers a blob to all its next holders, and succeeds if one has stored it. Nodes that do not answer or are
    /// departing are added to `skipped`.
    async fn hand_over_blob(
        &self,
        realm: &Realm,
        realm_state: &RealmState,
        record: &BlobRecord,
        skipped: &Mutex<BTreeSet<NodeId>>,
    ) -> Result<(), HandoverCause> {
        let mut outcome = Err(HandoverCause::NoSuccessor);
        let mut tried = BTreeSet::new();
        loop {
            let successors = {
                let replica = realm_state.replica.lock();
                let mut skipped = skipped.lock().clone();
                skipped.extend(replica.leaving_peers());
                skipped.extend(&replica.placement.outdated);
                if replica.placement.outdated.iter().any(|node| replica.placement.is_live(node)) {
                    outcome = outcome.map_err(|earlier| earlier.max(HandoverCause::Refused));
                }
                replica.placement.nearest(record.id.shard(), &skipped)
            };
            let Some(node) = successors.into_iter().find(|node| !tried.contains(node)) else {
                return outcome;
            };
            tried.insert(node);
            let Err(error) = self.put_blob(node, realm, record, None).await else {
                outcome = Ok(());
                continue;
            };
            let has_left = realm_state.replica.lock().leaving_peers().contains(&node);
            let cause = match error {
                TransferError::Refused | TransferError::Full => HandoverCause::Refused,
                TransferError::Unreachable if !has_left => HandoverCause::Unreachable,
                TransferError::Unreachable | TransferError::Leaving => HandoverCause::NoSuccessor,
            };
            if cause != HandoverCause::Refused {
                skipped.lock().insert(node);
            }
            outcome = outcome.map_err(|earlier| earlier.max(cause));
        }
    }
}

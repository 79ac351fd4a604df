//! Stores the retained values of pub/sub in shared state.

mod boundary;

use std::sync::Arc;

use bytes::Bytes;
use macula_dht::DirectoryError;
use macula_membership::{Member, Membership as _};
use macula_platform::node::SharedState;
use macula_platform::{BlobRef, Proofs, SealedValue, StateError, Written};
use macula_proto::{Ed25519Verifier, Gate, Name, NodeId, Realm, UnixMillis, wire};
use macula_pubsub::{
    FoundValue, LastValues, Scope, StoreFuture, StoredValue, StoredValueReader, StoredValueSigner,
    StoredValues, ValueVersion,
};
use macula_trust::{NodeStatus, StatusSource};

use super::scope::ScopeTag;
use super::state::REPLICA_TAG;
use crate::data_dir::{DataDir, upgrade};
use crate::layers::AnyDirectory;
use crate::node::core::{Core, PeerView};

/// Makes pub/sub store its retained values in `state`.
pub(crate) fn share_retained(core: &Core, state: &SharedState, gate: Arc<dyn Gate>, data: Option<&DataDir>) {
    let reader = StoredValueReader::new(gate, Arc::new(Ed25519Verifier));
    let scope = core.scope.as_ref().map(|member| member.scope.clone());
    let Some(signer) = core.pubsub.retained_signer() else { return };
    let peer_view = core.peer_view.clone();
    let signatures = Arc::new(Signatures {
        reader: reader.clone(),
        signer: signer.clone(),
        scope,
        peer_view: peer_view.clone(),
    });
    state.with_proofs(signatures.clone());
    if data.is_some_and(|data| !upgrade::is_confirmed(data.path())) {
        state.keep_previous_format();
    }
    core.connect_scope(state, reader.clone(), signer);
    let state = state.clone();
    let directory = core.directory.clone();
    core.pubsub
        .set_retained_store(Arc::new(RetainedValues { state, signatures, peer_view, directory }), reader);
}

/// Authenticates the writer of a retained value by its signature.
struct Signatures {
    reader: StoredValueReader,
    signer: StoredValueSigner,
    scope: Option<Arc<Scope>>,
    peer_view: Arc<PeerView>,
}

impl Proofs for Signatures {
    fn written(&self, realm: &Realm, name: &Name, value: &Bytes) -> Option<Written> {
        let scope = self.scope.as_deref().filter(|scope| scope.store_realm() == realm);
        self.reader.mark(scope.map_or(realm, Scope::realm), name, value).map(written)
    }

    fn sign(&self, value: &Bytes) -> Option<Bytes> {
        self.signer.sign(value)
    }

    fn unsign(&self, value: &Bytes) -> Option<Bytes> {
        self.signer.unsign(value)
    }

    fn redate(&self, realm: &Realm, name: &Name, value: &Bytes, at: UnixMillis) -> Option<Bytes> {
        self.signer.reissue(realm, name, value, at, 0)
    }

    fn is_scoped(&self, name: &Name) -> bool {
        let membership = &self.peer_view.membership;
        let claims = |member: &Member| ScopeTag::of(member).is_some_and(|tag| tag.covers(name));
        self.scope.as_ref().is_some_and(|scope| scope.local_name(name.as_str()).is_some())
            || membership.members().iter().any(claims)
            || membership.gone_members().iter().any(claims)
    }

    fn is_revoked(&self, value: &Bytes) -> bool {
        let status = |id| StatusSource::status(&self.peer_view.trust_store, &id);
        matches!(self.reader.publisher(value).map(status), Some(NodeStatus::Revoked))
    }

    fn prepare(&self, values: &[&Bytes]) {
        self.reader.prove(values);
    }

    fn gone_by(&self, value: &Bytes) -> Option<UnixMillis> {
        self.reader.gone_by(value)
    }

    fn blob(&self, value: &Bytes) -> Option<BlobRef> {
        self.reader.payload_digest(value).map(|digest| BlobRef { sha256: digest.sha256, bytes: digest.bytes })
    }
}

fn written(mark: ValueVersion) -> Written {
    Written { at: mark.at, by: mark.publisher, number: mark.number, until: mark.until }
}

struct RetainedValues {
    state: SharedState,
    signatures: Arc<Signatures>,
    peer_view: Arc<PeerView>,
    directory: AnyDirectory,
}

impl LastValues for RetainedValues {
    fn keep<'a>(
        &'a self,
        realm: &'a Realm,
        topic: &'a Name,
        value: StoredValue,
    ) -> StoreFuture<'a, Result<usize, DirectoryError>> {
        Box::pin(async move {
            let kept = self.state.seal(realm, topic, value.bytes, written(value.mark)).await;
            kept.map_err(store_error)
        })
    }

    fn keep_unsynced<'a>(
        &'a self,
        realm: &'a Realm,
        topic: &'a Name,
        value: StoredValue,
    ) -> StoreFuture<'a, Result<usize, DirectoryError>> {
        Box::pin(async move {
            let kept = self.state.seal_unsynced(realm, topic, value.bytes, written(value.mark)).await;
            kept.map_err(store_error)
        })
    }

    fn is_scoped(&self, topic: &Name) -> bool {
        self.signatures.is_scoped(topic)
    }

    fn signs_values(&self) -> bool {
        true
    }

    fn unsent(&self, realm: &Realm, topic: &Name) -> Option<(NodeId, Bytes)> {
        self.state.unsent_export(realm, topic)
    }

    fn release_unsent(&self, _: &Realm, topic: &Name, peer: NodeId, sent: Option<&Bytes>) {
        self.state.release_export(topic, peer, sent);
    }

    fn receive(&self, from: NodeId, realm: &Realm, topic: &Name, value: Bytes) {
        self.state.on_sealed(from, realm, topic, value);
    }

    fn offer_large(&self, realm: &Realm, topic: &Name, payload: Bytes) {
        self.state.offer_blob(realm, topic, payload);
    }

    fn time(&self) -> Option<UnixMillis> {
        Some(self.state.time())
    }

    fn stores_large_payloads(&self) -> bool {
        true
    }

    fn check_room(&self, realm: &Realm, topic: &Name, bytes: usize) -> Result<(), String> {
        self.state.check_blob_room(realm, topic, bytes).map_err(|error| error.to_string())
    }

    fn keep_large<'a>(
        &'a self,
        realm: &'a Realm,
        topic: &'a Name,
        value: StoredValue,
        payload: Bytes,
    ) -> StoreFuture<'a, Result<usize, DirectoryError>> {
        Box::pin(async move {
            let kept =
                self.state.seal_with_blob(realm, topic, value.bytes, written(value.mark), payload).await;
            kept.map_err(store_error)
        })
    }

    fn large_payload<'a>(
        &'a self,
        realm: &'a Realm,
        topic: &'a Name,
        value: Bytes,
    ) -> StoreFuture<'a, Option<Bytes>> {
        self.state.blob(realm, topic, value)
    }

    fn last<'a>(&'a self, realm: &'a Realm, topic: &'a Name) -> StoreFuture<'a, StoredValues> {
        Box::pin(async move { found_one(self.state.sealed(realm, topic).await) })
    }

    fn last_promptly<'a>(&'a self, realm: &'a Realm, topic: &'a Name) -> StoreFuture<'a, StoredValues> {
        Box::pin(async move { found_one(self.state.sealed_promptly(realm, topic).await) })
    }

    fn is_lagging(&self, realm: &Realm) -> bool {
        self.state.is_lagging(realm)
    }

    fn find<'a>(
        &'a self,
        realm: &'a Realm,
        prefix: &'a str,
        with_over: bool,
    ) -> StoreFuture<'a, StoredValues> {
        Box::pin(async move {
            match self.state.all_sealed(realm, prefix, with_over).await {
                Ok((values, failed)) => found(values, failed),
                Err(_) => found(None, 1),
            }
        })
    }

    fn find_held<'a>(&'a self, realm: &'a Realm, prefix: &'a str) -> StoreFuture<'a, StoredValues> {
        Box::pin(async move {
            let (values, is_current) = self.state.held_sealed(realm, prefix).await.unwrap_or_default();
            found(values, usize::from(!is_current))
        })
    }

    /// Nodes that support shared state always have the tag, even if they store no replicas.
    fn has_older_members(&self) -> bool {
        let is_older = |member: &Member| member.state.is_present() && !member.tags.contains_key(REPLICA_TAG);
        self.peer_view.membership.supports_tags() && self.peer_view.membership.members().iter().any(is_older)
    }

    fn directory_records(&self) -> StoreFuture<'_, Vec<wire::Signed>> {
        // A directory that has shut down has no records.
        Box::pin(async {
            let Some(kademlia) = self.directory.as_kademlia() else { return Vec::new() };
            kademlia.persistent_records().await.unwrap_or_default()
        })
    }

    fn is_ahead(&self, at: UnixMillis) -> bool {
        self.state.is_sealed_ahead(at)
    }

    /// The replicas of a scope's value do not judge its timestamp, so they do not count.
    fn has_other_replicas(&self, realm: &Realm, topic: &Name) -> bool {
        self.state.has_other_sealed_replicas(realm, topic) && !self.signatures.is_scoped(topic)
    }

    fn is_cut_off(&self, realm: &Realm) -> bool {
        self.state.is_cut_off(realm)
    }

    fn mark_used(&self, realm: &Realm, topic: &Name, bytes: usize) {
        self.state.cache_sealed(realm, topic, bytes);
    }

    fn rely_on_directory(&self, is_so: bool) {
        if let Some(kademlia) = self.directory.as_kademlia() {
            kademlia.keep_abandoned(is_so);
        }
    }
}

fn store_error(error: StateError) -> DirectoryError {
    match error {
        StateError::Copies { wanted: asked, waited, .. } => DirectoryError::Unreachable { asked, waited },
        StateError::Unsaved(cause) => DirectoryError::Unsaved(cause.to_string()),
        error => DirectoryError::Refused(error.to_string()),
    }
}

fn found_one(read: Result<(Option<SealedValue>, bool), StateError>) -> StoredValues {
    let (value, is_confirmed) = read.unwrap_or_default();
    found(value, usize::from(!is_confirmed))
}

fn found(values: impl IntoIterator<Item = SealedValue>, failed: usize) -> StoredValues {
    let value = |SealedValue { name, value, is_proven }| FoundValue { topic: name, bytes: value, is_proven };
    StoredValues { values: values.into_iter().map(value).collect(), failed }
}

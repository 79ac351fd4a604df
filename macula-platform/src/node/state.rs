//! Non-generic wrappers for the types of [`crate::state`].

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use macula_proto::{Events, Frame, Name, NodeId, Realm, UnixMillis};
use macula_transport::{AnyRx, AnyTransport, AnyTx, PeerEvent};
use prometheus_client::registry::Registry;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::state::{
    self, Edit, HandoverError, Kind, ObjectId, ObjectInfo, ObjectList, Proofs, ScopeBoundary, SealedValue,
    StateConfig, StateEnvironment, StateError, StateMetrics, StateStatus, View, Written,
};

/// See [`state::SharedState`].
#[derive(Clone)]
pub struct SharedState(state::SharedState<AnyTransport>);

macula_proto::opaque_debug!(SharedState);

impl SharedState {
    pub fn new(
        environment: StateEnvironment<AnyTransport>,
        realms: Vec<Realm>,
        config: &StateConfig,
    ) -> Self {
        Self(state::SharedState::new(environment, realms, config))
    }

    /// Takes `realm` by value so that the future does not borrow it.
    pub fn open(&self, realm: Realm, id: ObjectId) -> BoxFuture<'_, Result<SharedObject, StateError>> {
        Box::pin(async move { Ok(SharedObject(Arc::new(self.0.open(&realm, id).await?))) })
    }

    forward! {
        adopt_copies(check: state::CopyCheck) -> ();
        cache_sealed(realm: &Realm, name: &Name, bytes: usize) -> ();
        unsent_export(realm: &Realm, name: &Name) -> Option<(NodeId, Bytes)>;
        release_export(name: &Name, peer: NodeId, sent: Option<&Bytes>) -> ();
        on_sealed(from: NodeId, realm: &Realm, name: &Name, value: Bytes) -> ();
        offer_blob(realm: &Realm, name: &Name, content: Bytes) -> ();
        is_cut_off(realm: &Realm) -> bool;
        events() -> &Events;
        end_handover() -> ();
        is_lagging(realm: &Realm) -> bool;
        is_sealed_ahead(at: UnixMillis) -> bool;
        has_other_sealed_replicas(realm: &Realm, name: &Name) -> bool;
        has_scope_values() -> bool;
        keep_previous_format() -> ();
        lost(node: &NodeId) -> ();
        memory_bytes(realm: &Realm, name: &Name) -> usize;
        metrics() -> &StateMetrics;
        check_blob_room(realm: &Realm, name: &Name, bytes: usize) -> Result<(), StateError>;
        on_frame(from: NodeId, frame: &Frame) -> bool;
        on_frame_of_many(from: NodeId, frame: &Frame) -> bool;
        on_pause() -> bool;
        on_peer(event: &PeerEvent) -> ();
        register_metrics(registry: &mut Registry) -> ();
        say_goodbye() -> ();
        status(realm: &Realm) -> Result<StateStatus, StateError>;
        time() -> UnixMillis;
        use_current_format() -> ();
        with_proofs(proofs: Arc<dyn Proofs>) -> ();
        with_scope(boundary: Arc<dyn ScopeBoundary>) -> ();
    }

    forward_async! {
        all_sealed(realm: &'a Realm, prefix: &'a str, with_over: bool) -> Result<(Vec<SealedValue>, usize), StateError>;
        blob(realm: &'a Realm, name: &'a Name, value: Bytes) -> Option<Bytes>;
        close_store() -> ();
        flush() -> Result<(), StateError>;
        hand_over(within: Duration) -> Result<(), HandoverError>;
        held_sealed(realm: &'a Realm, prefix: &'a str) -> Result<(Vec<SealedValue>, bool), StateError>;
        object_list(realm: &'a Realm, prefix: &'a str, content_max: usize) -> Result<ObjectList, StateError>;
        objects(realm: &'a Realm, prefix: &'a str, content_max: usize) -> Result<Vec<ObjectInfo>, StateError>;
        on_stream(from: NodeId, first: Frame, tx: AnyTx, rx: AnyRx) -> ();
        run(stop: CancellationToken) -> ();
        seal(realm: &'a Realm, name: &'a Name, value: Bytes, written: Written) -> Result<usize, StateError>;
        seal_unsynced(realm: &'a Realm, name: &'a Name, value: Bytes, written: Written) -> Result<usize, StateError>;
        seal_with_blob(realm: &'a Realm, name: &'a Name, value: Bytes, written: Written, content: Bytes) -> Result<usize, StateError>;
        sealed_promptly(realm: &'a Realm, name: &'a Name) -> Result<(Option<SealedValue>, bool), StateError>;
        sealed(realm: &'a Realm, name: &'a Name) -> Result<(Option<SealedValue>, bool), StateError>;
    }
}

/// See [`state::SharedObject`].
#[derive(Clone)]
pub struct SharedObject(Arc<state::SharedObject<AnyTransport>>);

macula_proto::opaque_debug!(SharedObject);

impl SharedObject {
    forward! {
        changes() -> watch::Receiver<()>;
        contains(path: &[(String, Kind)], element: &[u8]) -> bool;
        exists(path: &[(String, Kind)]) -> bool;
        id() -> &ObjectId;
        is_complete() -> bool;
        view(path: &[(String, Kind)]) -> View;
    }

    forward_async! {
        delete(copies: usize) -> Result<(), StateError>;
        edit(edit: Edit, copies: usize) -> Result<(), StateError>;
    }
}

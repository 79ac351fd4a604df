//! Selects between Kademlia and a custom directory.

use std::sync::Arc;

use bytes::Bytes;
use macula_dht::{
    Announced, Directory, DirectoryError, Found, Kademlia, MemoryDirectory, MirroredDirectory, Watch,
};
use macula_membership::{Event, Member};
use macula_proto::{Frame, Key, NodeId};
use macula_transport::{AnyRx, AnyTransport, AnyTx, PeerEvent, Target};
use tokio_util::sync::CancellationToken;

use super::reject_stream;
use crate::BoxFuture;

/// The hooks through which a node drives a custom [`Directory`].
///
/// All methods have defaults, so an empty `impl` is enough for a directory that does not use the node's
/// transport. A directory that stores records for other nodes should check each announcement with
/// [`LayerContext::gate`](super::LayerContext::gate), as Kademlia does.
pub trait DirectoryLayer: Directory {
    /// Runs the directory's background work as a supervised task. Must not return before `stop` is cancelled.
    ///
    /// After a panic, it is called again and the node repeats its announcements.
    fn run(&self, stop: CancellationToken) -> impl Future<Output = ()> + Send {
        stop.cancelled_owned()
    }

    /// Initialises the directory from a connected peer, each time the node joins through one.
    ///
    /// # Errors
    /// An error fails the join attempt.
    fn bootstrap(&self, _peer: NodeId) -> impl Future<Output = Result<(), DirectoryError>> + Send {
        async { Ok(()) }
    }

    /// Handles a peer connecting or disconnecting. Must not block.
    fn on_peer(&self, _event: &PeerEvent) {}

    /// Handles a change of the member list, for example to hide a dead member's records. Must not block.
    ///
    /// Events are skipped if the node falls behind its membership.
    fn on_member(&self, _event: &Event) {}

    /// Serves an inbound stream whose first frame belongs to
    /// [`Service::Directory`](macula_proto::Service::Directory). By default the stream is reset.
    fn on_stream(
        &self,
        _from: NodeId,
        _first: Frame,
        tx: AnyTx,
        rx: AnyRx,
    ) -> impl Future<Output = ()> + Send {
        async { reject_stream(tx, rx) }
    }
}

impl DirectoryLayer for MemoryDirectory {}

impl DirectoryLayer for MirroredDirectory {}

/// A node's directory. Kademlia is dispatched statically, and other implementations are boxed.
#[derive(Clone)]
#[allow(clippy::large_enum_variant, reason = "the large variant is the usual one, and should not be boxed")]
pub(crate) enum AnyDirectory {
    Kademlia(Kademlia<AnyTransport>),
    Custom(Arc<dyn DynDirectory>),
}

impl AnyDirectory {
    pub(crate) fn custom(directory: impl DirectoryLayer) -> Self {
        Self::Custom(Arc::new(Boxed(directory)))
    }

    pub(crate) const fn as_kademlia(&self) -> Option<&Kademlia<AnyTransport>> {
        match self {
            Self::Kademlia(kademlia) => Some(kademlia),
            Self::Custom(_) => None,
        }
    }

    pub(crate) async fn run(self, stop: CancellationToken) {
        match self {
            Self::Kademlia(kademlia) => kademlia.driver().run(stop).await,
            Self::Custom(custom) => custom.run(stop).await,
        }
    }

    pub(crate) async fn bootstrap(&self, peer: NodeId) -> Result<(), DirectoryError> {
        match self {
            Self::Kademlia(kademlia) => kademlia.bootstrap(vec![Target::Id(peer)]).await.map(drop),
            Self::Custom(custom) => custom.bootstrap(peer).await,
        }
    }

    pub(crate) fn on_peer(&self, event: &PeerEvent) {
        match (self, event) {
            (Self::Kademlia(kademlia), PeerEvent::Up(peer)) => kademlia.peer_up(peer),
            (Self::Kademlia(_), _) => {}
            (Self::Custom(custom), _) => custom.on_peer(event),
        }
    }

    pub(crate) fn on_member(&self, event: &Event) {
        let kademlia = match self {
            Self::Kademlia(kademlia) => kademlia,
            Self::Custom(custom) => return custom.on_member(event),
        };
        let member = event.member();
        if matches!(event, Event::Joined(_) | Event::Updated(_)) {
            kademlia.set_member(member.contact.clone(), member.network());
        }
        match event {
            Event::Suspected(_) => kademlia.peer_suspected(member.id()),
            Event::Confirmed(_) | Event::Left(_) => kademlia.peer_lost(member.id()),
            Event::Joined(_) => kademlia.peer_back(member.id(), member.instance),
            Event::Updated(_) => kademlia.set_peer_instance(member.id(), member.instance),
            _ => {}
        }
    }

    /// Reports a member from a snapshot of the member list.
    pub(crate) fn on_known_member(&self, member: &Member) {
        if let Self::Kademlia(kademlia) = self {
            kademlia.set_peer_instance(member.id(), member.instance);
            if member.state.is_present() {
                kademlia.set_member(member.contact.clone(), member.network());
            }
        }
    }

    pub(crate) async fn on_stream(&self, from: NodeId, first: Frame, tx: AnyTx, rx: AnyRx) {
        match self {
            Self::Kademlia(kademlia) => kademlia.on_stream(from, first, tx, rx).await,
            Self::Custom(custom) => custom.on_stream(from, first, tx, rx).await,
        }
    }

    /// Returns whether a node failed to answer its last directory request.
    pub(crate) fn is_silent(&self, id: &NodeId) -> bool {
        self.as_kademlia().is_some_and(|kademlia| kademlia.is_silent(id))
    }
}

impl Directory for AnyDirectory {
    async fn announce(&self, key: Key, value: Bytes) -> Result<Announced, DirectoryError> {
        match self {
            Self::Kademlia(kademlia) => kademlia.announce(key, value).await,
            Self::Custom(custom) => custom.announce(key, value).await,
        }
    }

    async fn announce_lasting(&self, key: Key, value: Bytes) -> Result<Announced, DirectoryError> {
        match self {
            Self::Kademlia(kademlia) => kademlia.announce_lasting(key, value).await,
            Self::Custom(custom) => custom.announce_persistent(key, value).await,
        }
    }

    async fn withdraw(&self, key: Key) -> Result<(), DirectoryError> {
        match self {
            Self::Kademlia(kademlia) => kademlia.withdraw(key).await,
            Self::Custom(custom) => custom.withdraw(key).await,
        }
    }

    async fn find(&self, key: Key) -> Result<Found, DirectoryError> {
        match self {
            Self::Kademlia(kademlia) => kademlia.find(key).await,
            Self::Custom(custom) => custom.find(key).await,
        }
    }

    fn watch(&self, key: Key) -> Watch {
        match self {
            Self::Kademlia(kademlia) => kademlia.watch(key),
            Self::Custom(custom) => custom.watch(key),
        }
    }
}

/// Object-safe form of [`Directory`] and [`DirectoryLayer`].
pub(crate) trait DynDirectory: Send + Sync {
    fn announce(&self, key: Key, value: Bytes) -> BoxFuture<'_, Result<Announced, DirectoryError>>;
    fn announce_persistent(&self, key: Key, value: Bytes)
    -> BoxFuture<'_, Result<Announced, DirectoryError>>;
    fn withdraw(&self, key: Key) -> BoxFuture<'_, Result<(), DirectoryError>>;
    fn find(&self, key: Key) -> BoxFuture<'_, Result<Found, DirectoryError>>;
    fn watch(&self, key: Key) -> Watch;
    fn run(&self, stop: CancellationToken) -> BoxFuture<'_, ()>;
    fn bootstrap(&self, peer: NodeId) -> BoxFuture<'_, Result<(), DirectoryError>>;
    fn on_peer(&self, event: &PeerEvent);
    fn on_member(&self, event: &Event);
    fn on_stream(&self, from: NodeId, first: Frame, tx: AnyTx, rx: AnyRx) -> BoxFuture<'_, ()>;
}

struct Boxed<D>(D);

impl<D: DirectoryLayer> DynDirectory for Boxed<D> {
    fn announce(&self, key: Key, value: Bytes) -> BoxFuture<'_, Result<Announced, DirectoryError>> {
        Box::pin(self.0.announce(key, value))
    }

    fn announce_persistent(
        &self,
        key: Key,
        value: Bytes,
    ) -> BoxFuture<'_, Result<Announced, DirectoryError>> {
        Box::pin(self.0.announce_lasting(key, value))
    }

    fn withdraw(&self, key: Key) -> BoxFuture<'_, Result<(), DirectoryError>> {
        Box::pin(self.0.withdraw(key))
    }

    fn find(&self, key: Key) -> BoxFuture<'_, Result<Found, DirectoryError>> {
        Box::pin(self.0.find(key))
    }

    fn watch(&self, key: Key) -> Watch {
        self.0.watch(key)
    }

    fn run(&self, stop: CancellationToken) -> BoxFuture<'_, ()> {
        Box::pin(self.0.run(stop))
    }

    fn bootstrap(&self, peer: NodeId) -> BoxFuture<'_, Result<(), DirectoryError>> {
        Box::pin(self.0.bootstrap(peer))
    }

    fn on_peer(&self, event: &PeerEvent) {
        self.0.on_peer(event);
    }

    fn on_member(&self, event: &Event) {
        self.0.on_member(event);
    }

    fn on_stream(&self, from: NodeId, first: Frame, tx: AnyTx, rx: AnyRx) -> BoxFuture<'_, ()> {
        Box::pin(self.0.on_stream(from, first, tx, rx))
    }
}

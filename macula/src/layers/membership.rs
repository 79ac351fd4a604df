//! Adapts a custom membership to the node.

use std::sync::Arc;
use std::time::Duration;

use macula_membership::{
    AnyMembership, DynMembership, EventReceiver, Joined, Member, Membership, MembershipError, Tags,
};
use macula_proto::{Frame, NodeId};
use macula_transport::{AnyRx, AnyTx, PeerEvent, Target, reject_stream};
use tokio_util::sync::CancellationToken;

use crate::BoxFuture;

/// The hooks through which a node drives a custom [`Membership`].
///
/// The node forwards the frames of [`Service::Membership`](macula_proto::Service::Membership). All methods
/// have defaults, so an empty `impl` is enough for a membership that does not use the node's transport.
pub trait MembershipLayer: Membership {
    /// Runs the membership's background work as a supervised task. Must not return before `stop` is
    /// cancelled. It is called again after a panic.
    fn run(&self, stop: CancellationToken) -> impl Future<Output = ()> + Send {
        stop.cancelled_owned()
    }

    /// Handles a peer connecting or disconnecting. Must not block.
    fn on_peer(&self, _event: &PeerEvent) {}

    /// Handles an inbound datagram. Must not block.
    fn on_datagram(&self, _from: NodeId, _frame: Frame) {}

    /// Serves an inbound stream. By default the stream is reset.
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

pub(crate) fn custom_membership(layer: impl MembershipLayer) -> AnyMembership {
    AnyMembership::custom(Box::new(Boxed(layer)))
}

struct Boxed<M>(M);

impl<M: MembershipLayer> DynMembership for Boxed<M> {
    fn local(&self) -> Member {
        self.0.local()
    }

    fn members(&self) -> Arc<[Member]> {
        self.0.members()
    }

    fn subscribe(&self) -> EventReceiver {
        self.0.subscribe()
    }

    fn join(&self, seeds: Vec<Target>) -> BoxFuture<'_, Result<Joined, MembershipError>> {
        Box::pin(self.0.join(seeds))
    }

    fn leave(&self, timeout: Duration) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(self.0.leave(timeout))
    }

    fn set_tags(&self, tags: Tags) -> Result<(), MembershipError> {
        self.0.set_tags(tags)
    }

    fn run(&self, stop: CancellationToken) -> BoxFuture<'_, ()> {
        Box::pin(self.0.run(stop))
    }

    fn on_peer(&self, event: &PeerEvent) {
        self.0.on_peer(event);
    }

    fn on_datagram(&self, from: NodeId, frame: Frame) {
        self.0.on_datagram(from, frame);
    }

    fn on_stream(&self, from: NodeId, first: Frame, tx: AnyTx, rx: AnyRx) -> BoxFuture<'_, ()> {
        Box::pin(self.0.on_stream(from, first, tx, rx))
    }
}

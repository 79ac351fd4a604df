//! Dispatches inbound traffic to the layer that handles it.

use std::sync::{Arc, OnceLock, Weak};

use macula_diagnostics::trace::TraceService;
use macula_proto::{Events, Frame, FrameKind, NodeId, Service, report};
use macula_pubsub::PubSub;
use macula_rpc::Rpc;
use macula_stream::Durable;
use macula_transport::{AnyRx, AnyTransport, AnyTx, Inbound, LaneId, LaneMemory, PeerEvent};
use macula_trust::policy::{DeployedPolicy, Policy};
use prometheus_client::metrics::counter::Counter;

use crate::BoxFuture;
use crate::layers::{AnyDirectory, AnyMembership, reject_stream};
use crate::node::wiring::admin::AdminService;
use crate::node::wiring::gossip::NodeGossip;
use crate::node::wiring::scope::ScopeMember;
use crate::node::wiring::segments;

/// A handler for the streams of an optional feature, or of one that is built on top of the layers.
pub(crate) type Streams = Arc<dyn Fn(NodeId, Frame, AnyTx, AnyRx) -> BoxFuture<'static, ()> + Send + Sync>;

/// A handler for inbound shared state frames.
pub(crate) trait StateFrames: Send + Sync {
    /// Handles a frame, possibly buffering it until the next pause. Returns whether the caller should yield.
    fn on_frame(&self, from: NodeId, frame: &Frame) -> bool;

    /// Processes buffered frames, because no more are available for now.
    fn on_pause(&self);

    fn on_peer(&self, event: &PeerEvent);
}

/// The inbound handlers of coordination and shared state.
#[derive(Clone)]
pub(crate) struct Platform {
    pub(crate) streams: Streams,
    pub(crate) state: Arc<dyn StateFrames>,
}

/// The transport's inbound handler.
pub(crate) struct Router {
    pub(crate) gossip: NodeGossip,
    pub(crate) membership: AnyMembership,
    pub(crate) directory: AnyDirectory,
    pub(crate) pubsub: PubSub<AnyTransport, AnyDirectory>,
    pub(crate) traces: TraceService<AnyTransport, AnyDirectory>,
    pub(crate) admin: AdminService,
    pub(crate) transport: AnyTransport,
    pub(crate) deployed_policy: Weak<DeployedPolicy>,
    pub(crate) site_queries: Arc<OnceLock<Streams>>,
    pub(crate) forwarding: Arc<OnceLock<Streams>>,
    pub(crate) rpc: Rpc<AnyTransport, AnyDirectory>,
    pub(crate) durable: Durable<AnyTransport>,
    pub(crate) scope: Option<Arc<ScopeMember>>,
    pub(crate) platform: Option<Platform>,
    pub(crate) events: Events,
    /// Counts frames that arrived on a channel (datagram, lane or stream) that their layer does not use.
    pub(crate) misplaced: Counter,
}

impl Inbound<AnyTransport> for Router {
    fn on_peer(&self, event: PeerEvent) {
        self.gossip.on_peer(&event);
        let review = |id| {
            if let Some(quic) = self.transport.as_quic() {
                segments::review_peer(self.gossip.store(), &self.membership, quic, id);
            }
        };
        match &event {
            PeerEvent::Up(peer) => {
                review(peer.id);
                report!(
                    self.events,
                    Debug,
                    "connection_opened",
                    "connected",
                    peer = peer.id,
                    remote = peer.remote,
                    direction = if peer.dialled { "out" } else { "in" },
                );
            }
            PeerEvent::Down { id, reason } => {
                review(*id);
                report!(self.events, Debug, "connection_closed", "disconnected", peer = id, reason = reason);
            }
            _ => {}
        }
        self.pubsub.set_alone(false);
        self.directory.on_peer(&event);
        self.membership.on_peer(&event);
        if let Some(platform) = &self.platform {
            platform.state.on_peer(&event);
        }
        self.rpc.on_peer(&event);
        self.durable.on_peer(&event);
        if let Some(policy) = self.deployed_policy.upgrade() {
            policy.on_peer(&event);
        }
    }

    fn on_datagram(&self, from: NodeId, frame: Frame) {
        match frame.kind().service() {
            Service::Membership => self.membership.on_datagram(from, frame),
            _ => self.misplaced(from, &frame),
        }
    }

    async fn on_lane(&self, from: NodeId, lane: LaneId, frame: Frame) {
        self.on_lane_with(from, lane, frame, &mut LaneMemory::default()).await;
    }

    async fn on_lane_with(&self, from: NodeId, _lane: LaneId, frame: Frame, memory: &mut LaneMemory) {
        match (frame.kind().service(), &self.platform) {
            (Service::PubSub, _) => self.pubsub.on_lane_frame_with(from, frame, memory).await,
            (Service::Platform, Some(platform)) if frame.kind() == FrameKind::STATE => {
                if platform.state.on_frame(from, &frame) {
                    tokio::task::yield_now().await;
                }
            }
            _ => self.misplaced(from, &frame),
        }
    }

    fn on_lane_pause(&self, _from: NodeId, lane: LaneId) {
        match &self.platform {
            Some(platform) if lane == LaneId::STATE => platform.state.on_pause(),
            _ => self.pubsub.on_lane_pause(),
        }
    }

    async fn on_stream(&self, from: NodeId, first: Frame, tx: AnyTx, rx: AnyRx) {
        match (first.kind().service(), &self.platform) {
            // Boxed to keep the future of each RPC stream small.
            (Service::Mesh, _) => Box::pin(self.gossip.on_stream(from, first, tx, rx)).await,
            (Service::Trace, _) if first.kind() == FrameKind::SITE_ASK => match self.site_queries.get() {
                Some(answer) => answer(from, first, tx, rx).await,
                None => reject_stream(tx, rx),
            },
            (Service::Trace, _) => Box::pin(self.traces.on_stream(from, first, tx, rx)).await,
            (Service::Admin, _) if first.kind() == FrameKind::ADMIN_PROBE => {
                Box::pin(self.admin.on_probe(&self.transport, from, &first, tx, rx)).await;
            }
            (Service::Admin, _) if first.kind() == FrameKind::FORWARD => match self.forwarding.get() {
                Some(serve) => serve(from, first, tx, rx).await,
                None => reject_stream(tx, rx),
            },
            (Service::Admin, _) => {
                match self.deployed_policy.upgrade().filter(|_| first.kind() == FrameKind::POLICY_OFFER) {
                    Some(policy) => {
                        let prepare = |next: Option<&Policy>| {
                            segments::prepare(&self.gossip, &self.durable, from, next)
                        };
                        Box::pin(policy.on_stream_with(&first, tx, rx, &prepare)).await;
                    }
                    None => Box::pin(self.admin.on_stream(from, first, tx, rx)).await,
                }
            }
            (Service::Membership, _) => Box::pin(self.membership.on_stream(from, first, tx, rx)).await,
            (Service::Directory, _) => {
                match self.scope.as_ref().filter(|_| first.kind() == FrameKind::DHT_MIRROR) {
                    Some(scope) => Box::pin(scope.on_stream(from, &first, tx, rx)).await,
                    None => Box::pin(self.directory.on_stream(from, first, tx, rx)).await,
                }
            }
            (Service::Durable, _) => Box::pin(self.durable.on_stream(from, first, tx, rx)).await,
            (Service::Rpc, _) => self.rpc.on_stream(from, first, tx, rx).await,
            (Service::Platform, Some(platform)) => (platform.streams)(from, first, tx, rx).await,
            _ => {
                self.misplaced(from, &first);
                reject_stream(tx, rx);
            }
        }
    }
}

impl Router {
    fn misplaced(&self, from: NodeId, frame: &Frame) {
        self.misplaced.inc();
        tracing::debug!(peer = %from, kind = %frame.kind(), "skipped a frame that has no handler");
    }
}

//! Starts the gateway for a node and stops it when the node shuts down.

mod usage_file;

use std::io;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use macula::{Node, NodeBuilder};
use macula_gateway_core::hub::{Hub, Service};
use macula_gateway_core::session::BoardReplacement;
use macula_gateway_core::statistics::Statistics;
use macula_links::Links;
use macula_proto::erase::boxed;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use self::usage_file::UsageFile;
use crate::GatewayError;
use crate::control::{GatewayControl, Heartbeat};
use crate::http::LogUsage;
use crate::listen::Ports;

/// Time allowed for clients to disconnect during shutdown.
const DISCONNECT_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Additional time allowed for publishing their will messages.
const WILL_TIMEOUT: Duration = Duration::from_secs(1);

/// Extension trait that makes a node serve MQTT, HTTP and WebSocket clients on the listeners configured in
/// its `[gateway]` section.
///
/// ```
/// use macula::Node;
/// use macula_gateway::WithGateway;
///
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let builder = Node::builder().listen("127.0.0.1:0").set("gateway.mqtt", "0");
/// let node = builder.gateway().start().await?;
/// let listeners = node.operator().gateway().expect("the gateway opens with the node").open();
/// assert_eq!(listeners[0].key, "gateway.mqtt");
/// # node.shutdown().await;
/// # Ok(())
/// # }
/// ```
pub trait WithGateway: Sized {
    /// Opens the gateway when the node starts.
    #[must_use]
    fn gateway(self) -> Self;
}

impl WithGateway for NodeBuilder {
    fn gateway(self) -> Self {
        self.on_start(|node| open(node).map_err(Into::into))
    }
}

/// Binds the configured listeners and applies configuration changes until the node stops.
///
/// The gateway runs on a dedicated thread, so a busy application runtime does not delay it. [`macula::Operator::gateway`]
/// lists the open listeners.
///
/// # Errors
/// Returns a [`GatewayError`] if a listener cannot be bound or lacks its certificate, if the configured users
/// file is missing, or if the node already has a gateway. No listener stays open in that case. With
/// `supervision.partial_start`, the errors of listeners and files appear in the health report instead.
pub fn open(node: &Node) -> Result<(), GatewayError> {
    let (opened, is_open) = mpsc::sync_channel(1);
    let weak = node.downgrade();
    let runtime = macula::tasks::thread_runtime().map_err(GatewayError::Thread)?;
    let serve = async move {
        let Some(node) = weak.upgrade() else { return };
        // `open` is blocked on the startup result.
        match Gateway::start(node).await {
            Ok(gateway) => {
                let _ = opened.send(Ok(()));
                gateway.run().await;
            }
            Err(error) => _ = opened.send(Err(error)),
        }
    };
    let body = move || runtime.block_on(serve);
    thread::Builder::new().name("macula-gateway".into()).spawn(body).map_err(GatewayError::Thread)?;
    let died = || Err(GatewayError::Thread(io::Error::other("the gateway thread exited unexpectedly")));
    is_open.recv().unwrap_or_else(|_| died())
}

/// A gateway that is attached to its node.
pub(crate) struct Gateway {
    pub(crate) hub: Arc<Hub>,
    ports: Arc<Ports>,
    heartbeat: Arc<Heartbeat>,
    usage: UsageFile,
    replacement: Arc<BoardReplacement>,
    /// Cancelled once all clients have disconnected and their sessions are persisted.
    over: CancellationToken,
}

impl Gateway {
    /// Restores the stored sessions and opens the listeners on the current runtime.
    pub(crate) async fn start(node: Node) -> Result<Self, GatewayError> {
        let services: Vec<Box<dyn Service>> = vec![
            Box::<Links>::default(),
            Box::<Statistics>::default(),
            Box::<LogUsage>::default(),
            #[cfg(feature = "graphql")]
            Box::<crate::http::DurableWindows>::default(),
            #[cfg(feature = "graphql")]
            Box::<crate::http::RetainedListings>::default(),
        ];
        let hub = Hub::new(node, services);
        let usage = UsageFile::load(&hub);
        let ports = Arc::new(Ports::new(hub.clone()));
        let over = CancellationToken::new();
        let heartbeat = Arc::new(Heartbeat::new());
        ports.start().await?;
        let replacement = BoardReplacement::start(&hub.sessions);
        let control = GatewayControl::new(&hub, &ports, &replacement, heartbeat.clone(), &over);
        if !hub.node.operator().attach_gateway(control) {
            return Err(GatewayError::Twice);
        }
        Ok(Self { hub, ports, heartbeat, usage, replacement, over })
    }

    /// Serves clients until the gateway is stopped.
    pub(crate) async fn run(mut self) {
        let beating = async {
            while self.hub.stop.run_until_cancelled(self.heartbeat.tick()).await.is_some() {
                self.hub.state_usage().review(&self.hub.quotas.state_bytes);
            }
            self.heartbeat.stop();
        };
        tokio::join!(self.ports.run(), beating, self.usage.run(&self.hub));
        // Clients that are still connected after the timeout are dropped.
        let _ = timeout(DISCONNECT_TIMEOUT, self.hub.clients.wait_until_empty()).await;
        let _ = timeout(WILL_TIMEOUT, self.hub.sessions.wills().wills_are_out()).await;
        boxed(self.replacement.stop()).await;
        self.hub.sessions.host().close().await;
        self.usage.save(&self.hub).await;
        self.over.cancel();
        // Keep this runtime alive for the tunnels. Their sockets are tied to it, and the node needs them to
        // finish shutting down.
        self.hub.tunnels.close();
        self.hub.tunnels.wait().await;
    }
}

#[cfg(test)]
mod limits_test;

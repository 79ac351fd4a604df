//! Starts the gateway for a node and stops it when the node shuts down.

use std::io;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use macula::{Node, NodeBuilder, WeakNode};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::GatewayError;
use crate::control::GatewayControl;
use crate::hub::Hub;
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
/// file is missing, or if the node already has a gateway. No listener stays open in that case.
pub fn open(node: &Node) -> Result<(), GatewayError> {
    let (opened, is_open) = mpsc::sync_channel(1);
    let weak = node.downgrade();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(GatewayError::Thread)?;
    let body = move || runtime.block_on(serve(&weak, &opened));
    thread::Builder::new().name("macula-gateway".into()).spawn(body).map_err(GatewayError::Thread)?;
    let died = || Err(GatewayError::Thread(io::Error::other("the gateway thread exited unexpectedly")));
    is_open.recv().unwrap_or_else(|_| died())
}

/// Reports the startup result through `opened`, then serves clients until the gateway is stopped.
async fn serve(node: &WeakNode, opened: &mpsc::SyncSender<Result<(), GatewayError>>) {
    let Some(node) = node.upgrade() else { return };
    let hub = Hub::new(node);
    let ports = Arc::new(Ports::new(hub.clone()));
    let over = CancellationToken::new();
    let started = match hub.users.check_configured() {
        Ok(()) => ports.start().await,
        Err(error) => Err(error),
    };
    let is_open = match started {
        Ok(()) if hub.node.operator().attach_gateway(GatewayControl::new(&hub, &ports, &over)) => Ok(()),
        Ok(()) => Err(GatewayError::Twice),
        Err(error) => Err(error),
    };
    let is_serving = is_open.is_ok();
    // `open` is blocked on this result.
    let _ = opened.send(is_open);
    if is_serving {
        ports.run().await;
        // Clients that are still connected after the timeout are dropped.
        let _ = timeout(DISCONNECT_TIMEOUT, hub.clients.wait_until_empty()).await;
        let _ = timeout(WILL_TIMEOUT, hub.sessions.wills_are_out()).await;
        hub.sessions.close().await;
    }
    over.cancel();
}

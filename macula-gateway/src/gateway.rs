//! Opens the gateway beside a node, and closes it with that.

use std::io;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use macula::{Node, NodeBuilder, WeakNode};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::GatewayError;
use crate::front::Front;
use crate::hub::Hub;
use crate::listen::Ports;

/// How long clients may take to go when the gateway closes.
const GOODBYE: Duration = Duration::from_millis(1_500);

/// How long their wills may take then.
const WILLS: Duration = Duration::from_secs(1);

/// Lets a program's node serve MQTT, HTTP and WebSocket clients, on the ports that the section `[gateway]` of
/// its configuration names.
///
/// ```
/// use macula::Node;
/// use macula_gateway::WithGateway;
///
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let builder = Node::builder().listen("127.0.0.1:0").set("gateway.mqtt", "0");
/// let node = builder.gateway().start().await?;
/// let doors = node.doors().expect("the gateway opens with the node").open();
/// assert_eq!(doors[0].key, "gateway.mqtt");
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

/// Opens the ports that the node's configuration names, and follows changes of it until the node stops. The
/// gateway runs on its own thread, however busy the program is. [`Node::doors`] lists the open ports.
///
/// # Errors
/// [`GatewayError`] if a port cannot be opened or lacks its certificate, if the configured users file is missing,
/// or if the node already has a gateway. No port is opened then.
pub fn open(node: &Node) -> Result<(), GatewayError> {
    let (opened, is_open) = mpsc::sync_channel(1);
    let weak = node.downgrade();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(GatewayError::Thread)?;
    let body = move || runtime.block_on(serve(&weak, &opened));
    thread::Builder::new().name("macula-gateway".into()).spawn(body).map_err(GatewayError::Thread)?;
    let died = || Err(GatewayError::Thread(io::Error::other("its thread died")));
    is_open.recv().unwrap_or_else(|_| died())
}

/// Says whether the gateway is open, and serves clients until it closes.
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
        Ok(()) if hub.node.opens_doors(Front::new(&hub, &ports, &over)) => Ok(()),
        Ok(()) => Err(GatewayError::Twice),
        Err(error) => Err(error),
    };
    let goes_on = is_open.is_ok();
    // Whoever opened the gateway waits for this.
    let _ = opened.send(is_open);
    if goes_on {
        ports.run().await;
        // Those who do not go are cut off.
        let _ = timeout(GOODBYE, hub.clients.gone()).await;
        let _ = timeout(WILLS, hub.sessions.wills_are_out()).await;
        hub.sessions.close().await;
    }
    over.cancel();
}

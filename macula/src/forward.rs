//! Connections to the TCP services that other members offer in `forward.services`. See docs/reference/forwarding.md.
//!
//! ```no_run
//! use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
//!
//! # async fn example(node: macula::Node, van: macula::NodeId) -> Result<(), Box<dyn std::error::Error>> {
//! let mut inverter = node.operator().connect_service(van, "inverter").await?;
//! inverter.write_all(b"GET /status HTTP/1.0\r\n\r\n").await?;
//! let mut response = Vec::new();
//! inverter.read_to_end(&mut response).await?;
//! # Ok(())
//! # }
//! ```

mod caller;
mod departure;
mod site;

use macula_proto::NodeId;
pub use macula_transport::resumable::ServiceStream;

pub use self::caller::ServiceError;
use self::departure::Departures;
use crate::{BoxFuture, Operator};

/// Forwarded TCP connections.
impl Operator<'_> {
    /// Connects to a service of another member, on any path that the mesh has to it.
    ///
    /// The mesh must be closed, and this node must be an operator or have the right `connect` to `SITE.SERVICE`.
    ///
    /// # Errors
    /// [`ServiceError`] if the site refuses, or if it or its service cannot be reached.
    pub fn connect_service(
        self,
        site: NodeId,
        service: &str,
    ) -> BoxFuture<'static, Result<ServiceStream, ServiceError>> {
        let core = &self.node.inner.core;
        let connecting =
            caller::connect(core.transport.clone(), site, service.to_owned(), Departures::new(core, site));
        let connected = self.node.on_node(async { Ok(connecting.await) });
        Box::pin(async { connected.await.map_err(|error| ServiceError::Unreachable(error.to_string()))? })
    }
}

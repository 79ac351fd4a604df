//! Serving the connections of test nodes.

use macula_transport::memory::MemoryTransport;
use macula_transport::{Inbound, Transport as _};
use tokio_util::sync::CancellationToken;

/// Serves `transport` until `stop` is cancelled. The future owns the transport, so it can be spawned.
pub(crate) async fn serve(
    transport: MemoryTransport,
    handler: impl Inbound<MemoryTransport>,
    stop: CancellationToken,
) {
    transport.serve(handler, stop).await;
}

//! The server side of MQTT 3.1, 3.1.1 and 5.
//!
//! ```text
//!   client ◄──► transport ◄── frames ──► machine ◄── requests, deliveries ──► serve ◄──► session, mesh
//!                             codec                    topics, payload
//! ```

mod calls;
#[cfg(feature = "testing")]
mod fuzzing;
mod in_order;
mod machine;
mod open;
mod serve;
mod statistics;
mod transport;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use macula_gateway_core::client_log::Claimed;
use macula_gateway_core::connection::{Connection, Peer};
use macula_gateway_core::hub::Hub;
use macula_gateway_core::statistics::Statistics;
use macula_http::Stream;
use macula_http::progress::Progress;
use macula_mqtt::codec::{Fault, Reason};
use tokio::time::timeout;

use serve::{ClientConnection, CloseReason};
use transport::Transport;

pub(crate) use machine::is_reserved;

/// Time allowed from accepting a connection to sending its CONNACK.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

/// Serves an MQTT connection until it closes.
pub(crate) fn serve(hub: Arc<Hub>, connection: Connection) -> impl Future<Output = ()> {
    serve_with(hub, connection, Progress::default())
}

/// Serves a connection whose stream buffers partial messages, as a WebSocket does, and records their arrival
/// in `progress`.
pub(crate) fn serve_with(
    hub: Arc<Hub>,
    connection: Connection,
    progress: Progress,
) -> impl Future<Output = ()> {
    let Connection { stream, line } = connection;
    let peer = Peer::from(&line);
    serve_peer(hub, stream, peer, progress, line.into_permit())
}

/// Serves MQTT on any byte stream, and holds `permit` until the connection has closed.
///
/// This is not an `async fn`, whose future would keep room for the arguments for the life of the connection.
pub(crate) fn serve_peer(
    hub: Arc<Hub>,
    stream: Box<dyn Stream>,
    peer: Peer,
    progress: Progress,
    permit: impl Send,
) -> impl Future<Output = ()> {
    let from = peer.from;
    // Boxed so that the handshake's state is freed once the connection is established.
    let opening = Box::pin(open_with_timeout(hub.clone(), Transport::new(stream, progress), peer));
    async move {
        let ended = match opening.await {
            Ok(served) => {
                let _connected = hub.service::<Statistics>().connect();
                served.run().await
            }
            Err(ended) => ended,
        };
        log_end(from, ended);
        drop(permit);
    }
}

async fn open_with_timeout(
    hub: Arc<Hub>,
    transport: Transport,
    peer: Peer,
) -> Result<Box<ClientConnection>, CloseReason> {
    let opened = timeout(CONNECT_TIMEOUT, open::open(&hub, transport, &peer)).await;
    opened.unwrap_or_else(|_| {
        hub.client_log.refused(Claimed::unknown(peer.from), "the MQTT handshake timed out");
        Err(CloseReason::Server(Reason::KeepAliveTimeout))
    })
}

fn log_end(from: IpAddr, ended: CloseReason) {
    match ended {
        CloseReason::Fault(Fault { reason, why }) => {
            tracing::debug!(%from, ?reason, why, "closed an MQTT connection");
        }
        CloseReason::Io(error) => {
            tracing::debug!(%from, %error, "lost the connection to an MQTT client");
        }
        CloseReason::Server(reason) => {
            tracing::debug!(%from, ?reason, "closed an MQTT connection");
        }
        CloseReason::Left => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the size in bytes of a function's return type.
    fn size_of_result<A, B, R>(_: impl FnOnce(A, B) -> R) -> usize {
        size_of::<R>()
    }

    #[test]
    fn connection_future_is_small() {
        let bytes = size_of_result(serve);
        assert!(bytes <= 1024, "{bytes} bytes for each connection");
    }
}

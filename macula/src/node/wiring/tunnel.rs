//! Runs the TCP listeners on which nodes without UDP reach this one.

use std::net::SocketAddr;

use macula_proto::{Events, report};
use macula_transport::websocket::TunnelListener;
use macula_transport::{QuicTransport, Tunnel};
use tokio_util::sync::CancellationToken;

use crate::config::Config;
use crate::node::core::task;
use crate::node::{Inner, Operator};
use crate::supervisor::SpawnError;

/// Reasons why [`Operator::accept_tunnel`] refuses a tunnel.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TunnelRefusal {
    /// `tunnel.enabled` is off, or the node does not use the QUIC transport.
    #[error("this node does not accept tunnels")]
    Disabled,
    /// The mesh admits any node, so a tunnel would let a gateway's clients bypass its authentication.
    #[error("a gateway accepts tunnels only in a closed mesh")]
    OpenMesh,
    /// The node has too many tunnels, or is shutting down.
    #[error("this node cannot accept another tunnel now")]
    Unavailable,
}

impl Operator<'_> {
    /// Creates this node's end of a tunnel that `from` has requested from a gateway.
    ///
    /// # Errors
    /// [`TunnelRefusal`] if tunnels are disabled, the mesh is open, or a limit has been reached.
    pub fn accept_tunnel(self, from: SocketAddr) -> Result<Tunnel, TunnelRefusal> {
        let inner = &self.node.inner;
        let quic = inner.core.transport.as_quic().filter(|_| inner.config.load().tunnel.enabled);
        let quic = quic.ok_or(TunnelRefusal::Disabled)?;
        if !inner.trust_store.is_closed() {
            return Err(TunnelRefusal::OpenMesh);
        }
        quic.accept_tunnel(from).ok_or(TunnelRefusal::Unavailable)
    }
}

/// Starts the task that accepts tunnels, if there is an address to listen on.
pub(crate) fn spawn(inner: &Inner) -> Result<(), SpawnError> {
    let Some(quic) = inner.core.transport.as_quic().cloned() else { return Ok(()) };
    let addrs = listen_addrs(&inner.config.load(), TunnelListener::default_addr(&quic));
    if addrs.is_empty() {
        return Ok(());
    }
    let events = inner.core.events.clone();
    inner
        .supervisor
        .spawn(task::TUNNEL, move |stop| listen(quic.clone(), addrs.clone(), events.clone(), stop))
}

/// Returns the configured addresses, and `default` unless another listener of this node needs its port.
fn listen_addrs(config: &Config, default: Option<SocketAddr>) -> Vec<SocketAddr> {
    if !config.tunnel.enabled {
        return Vec::new();
    }
    let gateway = config.gateway.all_listeners();
    let others: Vec<SocketAddr> =
        gateway.iter().map(|listener| listener.addr).chain(config.admin.http).collect();
    let mut addrs = config.tunnel.listen.clone();
    let is_free = |addr: &SocketAddr| others.iter().chain(&addrs).all(|other| other.port() != addr.port());
    let default = default.filter(is_free);
    addrs.extend(default);
    addrs
}

/// The task owns the sockets, so that stopping it releases their ports.
async fn listen(quic: QuicTransport, addrs: Vec<SocketAddr>, events: Events, stop: CancellationToken) {
    let mut listener = TunnelListener::new(quic);
    for addr in addrs {
        if let Err(error) = listener.bind(addr) {
            report!(
                events,
                Warn,
                "tunnel_listen_failed",
                "cannot listen on a TCP port, so nodes without UDP cannot connect to it",
                addr = addr,
                error = error
            );
        }
    }
    listener.run(stop).await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::RawConfig;

    #[test]
    fn default_port_yields_to_configured_listeners() {
        let addrs = |key, value: &str| {
            let config = RawConfig::new().set(key, value).build().unwrap();
            let addrs = listen_addrs(&config, "[::]:4000".parse().ok());
            addrs.iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        assert_eq!(addrs("tunnel.listen", ":443"), ["[::]:443", "[::]:4000"]);
        assert_eq!(addrs("tunnel.listen", "192.0.2.1:4000"), ["192.0.2.1:4000"]);
        assert_eq!(addrs("gateway.http", "8081"), ["[::]:4000"]);
        assert!(addrs("gateway.http", "4000").is_empty());
        assert!(addrs("tunnel.enabled", "false").is_empty());
    }
}

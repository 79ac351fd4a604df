//! Opens tunnels to other nodes.

use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::{Arc, LazyLock, Once};
use std::time::Duration;

use rustls::pki_types::{DnsName, ServerName};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_tungstenite::client_async_with_config;

use super::proxy::{Proxy, ProxyError};
use super::pump::{self, ByteStream, Socket};
use super::{TUNNEL_PATH, tls};
use crate::host_names::host_name;
use crate::{Tunnel, TunnelConnector};

const HTTPS_PORT: u16 = 443;

/// Delay before port 443 is tried. The node's own port is preferred, because another node on the same machine
/// may be listening on 443.
const STAGGER: Duration = Duration::from_millis(250);

/// Timeout for opening a tunnel, including the exchange with a proxy.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

/// A connector that races two WebSocket connections: a plain one to the node's port number over TCP, and a
/// TLS one to port 443. Both send the host name that was
/// [resolved](crate::remember_host_name) to the node's address, if there is one.
///
/// By default, it uses the proxy from [`Proxy::from_env`].
#[derive(Clone, Debug)]
pub struct WebSocketConnector {
    proxy: Option<Proxy>,
    pub(super) https_port: u16,
}

impl Default for WebSocketConnector {
    fn default() -> Self {
        Self { proxy: None, https_port: HTTPS_PORT }
    }
}

impl WebSocketConnector {
    /// Creates a connector that uses `proxy` for all nodes, regardless of the environment.
    pub fn with_proxy(proxy: Proxy) -> Self {
        Self { proxy: Some(proxy), ..Self::default() }
    }

    async fn race(&self, to: SocketAddr) -> Result<Socket, String> {
        let https = SocketAddr::new(to.ip(), self.https_port);
        let name = host_name(to);
        let mut plain = pin!(self.open(to, name.as_ref(), Scheme::Plain));
        let mut encrypted = pin!(self.open(https, name.as_ref(), Scheme::Tls));
        let (first_error, second) = match timeout(STAGGER, &mut plain).await {
            Ok(Ok(socket)) => return Ok(socket),
            Ok(Err(error)) => (error, encrypted.await),
            Err(_elapsed) => tokio::select! {
                opened = &mut plain => match opened {
                    Ok(socket) => return Ok(socket),
                    Err(error) => (error, encrypted.await),
                },
                opened = &mut encrypted => match opened {
                    Ok(socket) => return Ok(socket),
                    Err(error) => (error, plain.await),
                },
            },
        };
        second.map_err(|second_error| format!("{first_error}; {second_error}"))
    }

    /// Opens a WebSocket by name, and by address if that fails. A reverse proxy may serve a web site under the
    /// name, and pass only the other requests to the node.
    async fn open(
        &self,
        addr: SocketAddr,
        name: Option<&DnsName<'static>>,
        scheme: Scheme,
    ) -> Result<Socket, String> {
        let by_address = || self.open_as(addr, addr.ip().into(), scheme);
        let Some(name) = name else { return by_address().await };
        match self.open_as(addr, ServerName::DnsName(name.clone()), scheme).await {
            Ok(socket) => Ok(socket),
            Err(error) => by_address().await.map_err(|_| format!("{} at {error}", name.as_ref())),
        }
    }

    async fn open_as(
        &self,
        addr: SocketAddr,
        name: ServerName<'static>,
        scheme: Scheme,
    ) -> Result<Socket, String> {
        let host = match &name {
            ServerName::DnsName(name) if addr.port() == HTTPS_PORT => name.as_ref().to_owned(),
            ServerName::DnsName(name) => format!("{}:{}", name.as_ref(), addr.port()),
            _ => SocketAddr::new(addr.ip(), addr.port()).to_string(),
        };
        let failed = |error: &dyn std::error::Error| format!("{addr}: {error}");
        let stream = match self.connect_by_proxy(addr).await.inspect_err(warn_once) {
            Ok(Some(stream)) => stream,
            Ok(None) => TcpStream::connect(addr).await.map_err(|error| failed(&error))?,
            Err(error) => return Err(error.to_string()),
        };
        pump::tune(&stream);
        let stream: Box<dyn ByteStream> = match scheme {
            Scheme::Plain => Box::new(stream),
            Scheme::Tls => {
                let connector = tls::connector().map_err(|error| failed(&error))?;
                Box::new(connector.connect(name, stream).await.map_err(|error| failed(&error))?)
            }
        };
        // The scheme does not appear in the request.
        let url = format!("ws://{host}{TUNNEL_PATH}");
        let upgraded = client_async_with_config(url, stream, Some(pump::socket_config())).await;
        upgraded.map(|(socket, _)| socket).map_err(|error| failed(&error))
    }

    /// Returns `None` if no proxy applies to `addr`.
    async fn connect_by_proxy(&self, addr: SocketAddr) -> Result<Option<TcpStream>, ProxyError> {
        let host = addr.ip().to_string();
        let proxy = if self.proxy.is_some() { self.proxy.clone() } else { Proxy::from_env(&host)? };
        let Some(proxy) = proxy else { return Ok(None) };
        proxy.connect(&host, addr.port()).await.map(Some)
    }
}

impl TunnelConnector for WebSocketConnector {
    fn run(
        &self,
        to: SocketAddr,
        tunnel: Tunnel,
    ) -> Pin<Box<dyn Future<Output = Result<(), String>> + Send>> {
        let connector = self.clone();
        Box::pin(async move {
            // Boxed so that the state of both handshakes is freed once the tunnel is open.
            let opened = timeout(OPEN_TIMEOUT, Box::pin(connector.race(to))).await;
            let socket = opened.map_err(|_| format!("no answer within {OPEN_TIMEOUT:?}"))??;
            pump::run(socket, tunnel).await
        })
    }
}

#[derive(Clone, Copy)]
enum Scheme {
    Plain,
    Tls,
}

/// Returns the default of `QuicConfig::tunnel_connector`. All calls return the same allocation.
pub(crate) fn default_connector() -> Arc<dyn TunnelConnector> {
    static DEFAULT: LazyLock<Arc<WebSocketConnector>> = LazyLock::new(Arc::default);
    DEFAULT.clone()
}

/// Logs a proxy configuration error once. Refusals are expected, because most proxies allow only port 443.
fn warn_once(error: &ProxyError) {
    static WARNED: Once = Once::new();
    if !matches!(error, ProxyError::Refused { .. }) {
        WARNED.call_once(|| tracing::warn!(%error, "cannot tunnel to a node that does not answer over UDP"));
    }
}

//! Dials the gateway of another mesh and reconnects with backoff.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use data_encoding::BASE64;
use macula::Node;
use macula::tunnel::{self, Proxy, ProxyError};
use macula_gateway_core::hash::hash;
use macula_gateway_core::hub::Hub;
use macula_gateway_core::websocket::link_config;
use macula_http::client_tls;
use macula_http::progress::Progress;
use macula_http::{ErrorBody, Stream};
use macula_proto::report;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::TlsConnector;
use tokio_tungstenite::client_async_with_config;
use tokio_tungstenite::tungstenite::Error as SocketError;
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;
use tokio_tungstenite::tungstenite::http::HeaderValue;
use tokio_tungstenite::tungstenite::http::header::AUTHORIZATION;
use tokio_util::sync::CancellationToken;

use crate::context::LinkContext;
use crate::endpoint::LinkEndpoint;
use crate::file::Link;
use crate::frame::{Frame, Hello};
use crate::permit::Permit;
use crate::route::{Addresses, BACKOFF, Route};
use crate::status::Status;
use crate::subscriptions;
use crate::tcp::{Tcp, TcpOptions};
use crate::wire::Wire;

/// Timeout for connecting and exchanging hellos.
pub(crate) const DIAL_TIMEOUT: Duration = Duration::from_secs(15);

/// Timeout for connecting through a proxy, and for the direct attempt that follows its failure.
const PROXY_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the first dial waits for the node to join its own mesh.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Keeps a link connected until the future is dropped.
pub(crate) async fn maintain(hub: Arc<Hub>, link: Link, status: Arc<Status>) {
    let context = Arc::new(LinkContext {
        hub: hub.clone(),
        realm: link.realm.clone(),
        name: subscriptions::dialled_name(&link.name),
        is_transient: false,
        scope: link.scope.clone(),
        permit: Permit::new(&hub.node, &link.realm, &link.scope, None),
        status,
        progress: None,
    });
    let mut end = open(&context).await;
    let addresses = Addresses::default();
    let mut route = Route::new(addresses.clone(), hub.node.operator().watch_routes());
    let never = CancellationToken::new();
    loop {
        let began = Instant::now();
        let hello = end.hello(Hello { link_id: link_id(&hub.node, &link), ..link.hello() });
        let dialling = async {
            context.permit.check()?;
            hub.node.operator().copy_warning().map_or(Ok(()), Err)?;
            route.dial(dial(&hub.node, &link, hello, addresses.clone())).await
        };
        let why = match end.outbox.while_down(dialling).await {
            Ok((mut wire, peer)) => tokio::select! {
                why = end.exchange(&mut wire, &peer, &never) => why,
                why = route.lost() => why,
            },
            Err(why) => why,
        };
        end.inbox.save();
        note(&context, &why);
        end.outbox.while_down(route.pause(began.elapsed())).await;
    }
}

/// Opens the queue of a link or bridge, retrying until that succeeds, and waits until it is time to dial.
pub(crate) async fn open(context: &Arc<LinkContext>) -> LinkEndpoint {
    let mut end = loop {
        match LinkEndpoint::open(context).await {
            Ok(end) => break end,
            Err(error) => note(context, &format!("this node cannot subscribe to the link's topics: {error}")),
        }
        sleep(BACKOFF.max).await;
    };
    // Wait for the node to join first. Messages received before then would not reach the rest of the mesh.
    let _ = end.outbox.while_down(timeout(JOIN_TIMEOUT, context.hub.node.arrived())).await;
    end
}

/// Asks the remote gateway to delete its queue for a removed link. If this fails or the queue has messages, it expires.
pub(crate) async fn announce_removal(hub: Arc<Hub>, link: Link) {
    let link_id = link_id(&hub.node, &link);
    if link_id != 0 && hub.node.operator().copy_warning().is_none() {
        let hello = Hello { link_id, is_removed: true, ..Hello::default() };
        // Ignore the result, since the gateway always responds with a refusal.
        let _ = hub.stop.run_until_cancelled(dial(&hub.node, &link, hello, Addresses::default())).await;
    }
}

/// Returns the link's [id](Hello::link_id). A node without a data directory has no stable identity.
fn link_id(node: &Node, link: &Link) -> u64 {
    if node.operator().data_dir().is_none() {
        return 0;
    }
    hash(&[&node.node_id().as_bytes()[..], link.name.as_bytes()])
}

/// Marks the link as down, and logs the reason if it has changed.
pub(crate) fn note(context: &LinkContext, why: &str) {
    let LinkContext { hub, status, .. } = context;
    if status.down(why) {
        let link = status.name();
        let why = why.escape_debug();
        report!(
            hub.events,
            Warn,
            "link_down",
            "a link or bridge is down; retrying without further log messages",
            link = link,
            error = why
        );
    }
}

/// Connects and exchanges hellos. Returns the connection and the peer's hello.
async fn dial(node: &Node, link: &Link, hello: Hello, addresses: Addresses) -> Result<(Wire, Hello), String> {
    let options =
        TcpOptions { traffic: node.operator().link_traffic(), addresses, acknowledges_at_once: false };
    let dialling = async {
        let mut wire = connect(link, options).await?;
        wire.writer.write(&mut Frame { hello: Some(hello), ..Frame::default() }).await?;
        match wire.reader.next().await?.hello {
            Some(peer) if peer.refusal.is_empty() => Ok((wire, peer)),
            Some(Hello { refusal, .. }) => Err(refusal),
            None => Err("the other end does not speak the link protocol".into()),
        }
    };
    timeout(DIAL_TIMEOUT, dialling).await.map_err(|_| format!("no answer within {DIAL_TIMEOUT:?}"))?
}

/// Opens a TCP connection, through the proxy if there is one, and with TLS if `tls` is set.
pub(crate) async fn connect_stream(
    host: &str,
    port: u16,
    tls: Option<&Arc<ClientConfig>>,
    options: TcpOptions,
) -> Result<Box<dyn Stream>, String> {
    let unreachable = |why: String| format!("{host}:{port} cannot be reached: {why}");
    let failed = options.addresses.failed();
    let stream = connect_tcp(host, port, Proxy::from_env(host), &failed).await.map_err(unreachable)?;
    if let (Ok(local), Ok(remote)) = (stream.local_addr(), stream.peer_addr()) {
        options.addresses.connected(local.ip(), remote);
    }
    stream.set_nodelay(true).map_err(|error| unreachable(error.to_string()))?;
    // The kernel keeps sending buffered data after a link is removed or restricted, so keep that buffer
    // small.
    macula_http::sys::limit_unsent(&stream, 128 * 1024);
    let stream = Tcp(stream, options);
    let stream: Box<dyn Stream> = match tls {
        None => Box::new(stream),
        Some(tls) => {
            let name = ServerName::try_from(host.to_owned()).map_err(|error| error.to_string())?;
            let encrypted = TlsConnector::from(tls.clone()).connect(name, stream).await;
            Box::new(encrypted.map_err(|error| client_tls::failure(&error))?)
        }
    };
    Ok(stream)
}

async fn connect(link: &Link, options: TcpOptions) -> Result<Wire, String> {
    let stream = connect_stream(&link.host, link.port, link.tls.as_ref(), options).await?;
    let mut request = link.url().into_client_request().map_err(|error| error.to_string())?;
    if let Some((user, password)) = &link.login {
        let credentials = format!("Basic {}", BASE64.encode(format!("{user}:{password}").as_bytes()));
        let credentials = HeaderValue::from_str(&credentials).map_err(|error| error.to_string())?;
        request.headers_mut().insert(AUTHORIZATION, credentials);
    }
    let progress = Progress::default();
    let upgraded = client_async_with_config(request, progress.watch(stream), Some(link_config())).await;
    let (socket, _) = upgraded.map_err(|error| refusal(&error))?;
    Ok(Wire::new(socket, progress))
}

/// Connects through the proxy, if any, and falls back to a direct connection. Proxies often block the
/// gateway's port or cannot reach the LAN, and the proxy variable may be meant for other programs.
async fn connect_tcp(
    host: &str,
    port: u16,
    proxy: Result<Option<Proxy>, ProxyError>,
    failed: &[SocketAddr],
) -> Result<TcpStream, String> {
    let direct = tunnel::connect_tcp((host, port), failed);
    let proxy_error = match proxy {
        Ok(None) => return direct.await.map_err(|error| error.to_string()),
        Ok(Some(proxy)) => match timeout(PROXY_TIMEOUT, proxy.connect(host, port)).await {
            Ok(Ok(stream)) => return Ok(stream),
            Ok(Err(error)) => error.to_string(),
            Err(_elapsed) => format!("the proxy did not connect within {PROXY_TIMEOUT:?}"),
        },
        Err(error) => error.to_string(),
    };
    let connected = timeout(PROXY_TIMEOUT, direct).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
    connected.map_err(|error| format!("{proxy_error}; without the proxy: {error}"))
}

/// Describes a failed WebSocket handshake, using the remote gateway's error message if there is one.
fn refusal(error: &SocketError) -> String {
    let answer = match error {
        SocketError::Http(answer) => answer,
        SocketError::Io(error) => {
            return format!("WebSocket handshake failed: {}", client_tls::describe(error));
        }
        _ => return format!("WebSocket handshake failed: {error}"),
    };
    let body = answer.body().as_deref().and_then(|body| serde_json::from_slice::<ErrorBody>(body).ok());
    match body {
        Some(body) => format!("refused: {}", body.error.message),
        None => format!("refused: the remote gateway responded with status {}", answer.status()),
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn link_uses_the_proxy_and_connects_directly_if_it_refuses() {
        let gateway = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let gateway_addr = gateway.local_addr().unwrap();
        let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxy_addr = proxy.local_addr().unwrap();
        for (status, expected) in [(200, proxy_addr), (403, gateway_addr)] {
            let answer = async {
                let (mut client, _) = proxy.accept().await.unwrap();
                let mut head = String::new();
                while !head.ends_with("\r\n\r\n") {
                    head.push(client.read_u8().await.unwrap().into());
                }
                assert!(head.starts_with(&format!("CONNECT {gateway_addr} ")), "{head}");
                client.write_all(format!("HTTP/1.1 {status} \r\n\r\n").as_bytes()).await.unwrap();
                client
            };
            let setting = Proxy::parse(&proxy_addr.to_string()).map(Some);
            let (stream, _client) =
                tokio::join!(connect_tcp("127.0.0.1", gateway_addr.port(), setting, &[]), answer);
            assert_eq!(stream.unwrap().peer_addr().unwrap(), expected);
        }
    }
}

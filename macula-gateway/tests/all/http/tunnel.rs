//! Tunnels for nodes without UDP, on the gateway's HTTP listener and on the node's own.

use std::net::{SocketAddr, TcpListener};

use futures_util::{SinkExt as _, StreamExt as _};
use macula_testkit::{in_time, reserve_addr, wait_for};
use tokio::net::TcpStream;
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;
use tokio_tungstenite::tungstenite::{Error, Message};
use tokio_tungstenite::{MaybeTlsStream, WebSocketStream, connect_async};

use crate::support::{Gateway, local_node};

type Socket = WebSocketStream<MaybeTlsStream<TcpStream>>;

/// Returns the HTTP status if the upgrade is refused.
async fn open(addr: SocketAddr, origin: Option<&str>) -> Result<Socket, Option<u16>> {
    let mut request = format!("ws://{addr}/v1/tunnel").into_client_request().unwrap();
    if let Some(origin) = origin {
        request.headers_mut().insert("origin", origin.parse().unwrap());
    }
    match connect_async(request).await {
        Ok((socket, _)) => Ok(socket),
        Err(Error::Http(response)) => Err(Some(response.status().as_u16())),
        Err(_) => Err(None),
    }
}

/// Checks that QUIC answers an unknown version with a Version Negotiation packet (RFC 9000 §6).
async fn assert_reaches_quic(socket: &mut Socket) {
    let mut packet = b"\xc0\x1a\x2a\x3a\x4a\x08to-whom?\x08from-me!".to_vec();
    packet.resize(1_200, 0);
    socket.send(Message::binary(packet)).await.unwrap();
    let answer = in_time("QUIC answers", socket.next()).await.unwrap().unwrap().into_data();
    assert_eq!(answer[1..14], *b"\0\0\0\0\x08from-me!");
}

async fn closed_mesh(key: &str, value: &str) -> Gateway {
    let data = tempfile::tempdir().unwrap();
    let builder = local_node().data_dir(data.path()).set("gateway.http", "0").set(key, value);
    let gateway = Gateway::start_in(data, builder).await;
    gateway.node.operator().mesh().create("home", Vec::new()).await.unwrap();
    gateway
}

#[tokio::test(flavor = "multi_thread")]
async fn tunnel_outlasts_the_gateway() {
    let gateway = closed_mesh("gateway.anonymous", "never").await;
    let mut socket = open(gateway.addr, None).await.unwrap();
    in_time("the gateway closes", gateway.node.operator().gateway().unwrap().close()).await;
    assert_reaches_quic(&mut socket).await;
    gateway.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_accepts_tunnels_without_credentials_until_shutdown() {
    let gateway = closed_mesh("gateway.anonymous", "never").await;
    let mut socket = open(gateway.addr, None).await.unwrap();
    assert_reaches_quic(&mut socket).await;
    gateway.node.shutdown().await;
    in_time("the tunnel closes", async { while let Some(Ok(_)) = socket.next().await {} }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_refuses_tunnels_from_web_pages_in_open_meshes_and_if_disabled() {
    let any_origin = closed_mesh("gateway.origins", "*").await;
    assert_eq!(open(any_origin.addr, Some("https://page.test")).await.err(), Some(Some(403)));
    let open_mesh = Gateway::http(&[]).await;
    assert_eq!(open(open_mesh.addr, None).await.err(), Some(Some(403)));
    let disabled = closed_mesh("tunnel.enabled", "false").await;
    assert_eq!(open(disabled.addr, None).await.err(), Some(Some(403)));
}

#[tokio::test(flavor = "multi_thread")]
async fn node_skips_a_taken_tunnel_port_and_releases_the_others() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let free = reserve_addr();
    let addrs = vec![taken.local_addr().unwrap().to_string(), free.to_string()];
    let node = local_node().set("tunnel.listen", addrs).start().await.unwrap();
    let mut socket = wait_for("the listener is open", async || open(free, None).await).await;
    assert_reaches_quic(&mut socket).await;
    node.shutdown().await;
    TcpListener::bind(free).unwrap();
}

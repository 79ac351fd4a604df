//! MQTT over WebSocket, as browsers use it.

use futures_util::{SinkExt as _, StreamExt as _};
use macula::Decode as _;
use tokio_tungstenite::connect_async;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;

use crate::support::{Gateway, local_node};

#[tokio::test]
async fn packets_may_span_websocket_messages() {
    let gateway = Gateway::start(local_node().set("gateway.mqtt_ws", "0")).await;
    let mut program = gateway.node.subscribe("t").await.unwrap();
    let mut request = format!("ws://{}/mqtt", gateway.addr).into_client_request().unwrap();
    request.headers_mut().insert("sec-websocket-protocol", "mqtt".parse().unwrap());
    let (mut socket, _) = connect_async(request).await.unwrap();

    let connect = b"\x10\x0d\0\x04MQTT\x04\x02\0\0\0\x01a";
    let subscribe = b"\x82\x06\0\x01\0\x01t\0";
    let publish = b"\x30\x05\0\x01ton";
    for part in [&connect[..], subscribe, publish].concat().chunks(6) {
        socket.send(Message::binary(part.to_vec())).await.unwrap();
    }
    let expected = [&b"\x20\x02\0\0\x90\x03\0\x01\0"[..], publish].concat();
    let mut answered = Vec::new();
    while answered.len() < expected.len() {
        answered.extend(socket.next().await.unwrap().unwrap().into_data());
    }
    assert_eq!(answered, expected, "CONNACK, SUBACK, and its own message");
    assert_eq!(program.recv().await.unwrap().text().unwrap(), "on");
}

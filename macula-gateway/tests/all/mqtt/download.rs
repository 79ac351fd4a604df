//! Downloads of retained messages, with a gateway or a script as the broker.

use std::time::Duration;

use macula_gateway::download_retained;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use crate::support::{Gateway, local_node};

#[tokio::test]
async fn download_has_the_latest_retained_messages_and_their_properties() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let packets: [&[u8]; 7] = [
        b"\x20\x03\0\0\0",
        b"\x90\x04\0\x01\0\x02",
        // QoS 1, a Message Expiry Interval of 60 s, and a Content Type.
        b"\x33\x12\0\x03a/b\0\x01\x09\x02\0\0\0\x3c\x03\0\x01tx",
        // `c` is cleared during the download, and `d` is not retained.
        b"\x31\x05\0\x01c\0x",
        b"\x31\x04\0\x01c\0",
        b"\x30\x05\0\x01d\0x",
        b"\xd0\0",
    ];
    let broker = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        stream.write_all(&packets.concat()).await.unwrap();
        let mut received = Vec::new();
        stream.read_to_end(&mut received).await.unwrap();
        received
    };
    let (messages, received) = tokio::join!(download_retained(&address, None), broker);
    assert!(received.ends_with(b"\xe0\x01\0"), "no DISCONNECT: {received:?}");
    let messages = messages.unwrap();
    assert_eq!(messages.keys().collect::<Vec<_>>(), ["a/b"]);
    let message = messages["a/b"].as_ref().unwrap();
    assert_eq!((message.name.as_str(), message.lifetime), ("a.b", Some(Duration::from_secs(60))));
    assert_eq!((&message.payload.bytes[..], &*message.payload.content_type), (&b"x"[..], "t"));
    assert_eq!(&message.payload.headers.get("mqtt-qos").unwrap()[..], b"1");
}

#[tokio::test]
async fn failed_download_gives_the_cause() {
    let gateway =
        Gateway::start(local_node().set("gateway.mqtt", "0").set("gateway.anonymous", "never")).await;
    let error = download_retained(&gateway.addr.to_string(), Some(("anna", "wrong"))).await.unwrap_err();
    assert!(error.contains("not authorized"), "{error}");
    let error = download_retained("127.0.0.1:mqtt", None).await.unwrap_err();
    assert!(error.contains("HOST:PORT"), "{error}");
}

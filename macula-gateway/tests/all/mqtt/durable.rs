//! MQTT clients that publish to durable subscriptions.

use macula::pubsub::SubscribeOptions;

use super::probe::{Connect, block, text};
use crate::support::{Gateway, local_node};

#[tokio::test(flavor = "multi_thread")]
async fn a_message_is_not_acknowledged_while_a_backlog_is_full() {
    let directory = tempfile::tempdir().unwrap();
    let builder = local_node()
        .data_dir(directory.path().join("data"))
        .set("gateway.mqtt", "0")
        .set("durable.backlog_bytes_max", "64KiB");
    let gateway = Gateway::start_in(directory, builder).await;
    let node = &gateway.node;
    let options = SubscribeOptions::default().durable("archive").unwrap();
    drop(node.subscribe_durable(node.realm(), "meter", options).await.unwrap());

    let packet = [text("meter"), vec![0, 7], block(5, &[]), vec![b'x'; 70_000]].concat();
    let mut client = Connect::new("meter").to(&gateway).await;
    client.send(0x32, &packet).await;
    assert_eq!(client.next().await[0], 0x40, "PUBACK");
    client.send(0x32, &packet).await;
    let refusal = client.next().await;
    assert_eq!((refusal[0], refusal[2]), (0xE0, 0x89), "DISCONNECT with Server busy");
    assert_eq!(node.operator().backlogs()[0].messages, 1);
}

//! MQTT clients that publish to durable subscriptions.

use std::time::Duration;

use macula::Node;
use macula::pubsub::SubscribeOptions;
use macula::pubsub::durable::Delivery;
use macula_gateway::testing::{TestGateway, TestMesh};
use macula_testkit::wait_until;
use tokio::time::timeout;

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

#[tokio::test(start_paused = true)]
async fn a_cut_off_gateway_acknowledges_and_stores_each_reading_once() {
    let mesh = TestMesh::default();
    let directory = tempfile::tempdir().unwrap();
    let builder = |name| Node::builder().data_dir(directory.path().join(name));
    let server = mesh.gateway(builder("server")).await;
    let home = mesh.gateway(builder("home")).await;
    home.node().arrived().await;
    let options = SubscribeOptions::default().durable("archive").unwrap();
    let node = server.node();
    let mut archive = node.subscribe_durable(node.realm(), "meter.#", options).await.unwrap();
    wait_until("the home knows the subscription", || !home.node().operator().backlogs().is_empty()).await;

    mesh.partition(&[&home], &[&server]);
    publish_reading(&home, "meter/before").await;
    mesh.crash(home).await;
    let home = mesh.gateway(builder("home")).await;
    publish_reading(&home, "meter/restarted").await;
    mesh.network().heal_all();
    publish_reading(&home, "meter/healed").await;

    for topic in ["meter.before", "meter.restarted", "meter.healed"] {
        let delivery = timeout(Duration::from_secs(300), archive.recv()).await.unwrap().unwrap();
        assert!(
            matches!(&delivery, Delivery::Message(message) if message.topic.as_str() == topic),
            "{delivery:?}"
        );
    }
}

async fn publish_reading(gateway: &TestGateway, topic: &str) {
    let mut client = Connect::new("meter").to(gateway).await;
    client.send(0x32, &[text(topic), vec![0, 7], block(5, &[])].concat()).await;
    assert_eq!(client.next().await[0], 0x40, "PUBACK for {topic}");
}

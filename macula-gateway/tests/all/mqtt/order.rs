//! The order of one client's messages, across topics and connections.

use macula_gateway::testing::{TestGateway, TestMesh};

use super::probe::{Connect, Probe, block, text};

const PUBLISH: u8 = 0x30;
const RETAIN: u8 = 0x01;

async fn watcher(gateway: &TestGateway) -> Probe {
    let mut watcher = Connect::new("watcher").to(gateway).await;
    assert_eq!(watcher.try_subscribe("plant/#").await, 1);
    watcher
}

async fn publish(client: &mut Probe, flags: u8, topic: &str, payload: &str) {
    client.send(PUBLISH | flags, &[text(topic), block(5, &[]), payload.into()].concat()).await;
}

#[tokio::test(start_paused = true)]
async fn messages_on_new_known_and_retained_topics_keep_their_order() {
    let [a, b] = TestMesh::default().gateways().await;
    let mut watcher = watcher(&b).await;
    let mut client = Connect::new("edge").to(&a).await;
    publish(&mut client, 0, "plant/known", "").await;
    assert_eq!(watcher.topic().await, "plant/known");

    let messages = [(RETAIN, "plant/birth"), (0, "plant/known"), (0, "plant/new/data"), (0, "plant/known")];
    for (flags, topic) in messages {
        publish(&mut client, flags, topic, "1").await;
    }
    for (_, topic) in messages {
        assert_eq!(watcher.topic().await, topic);
    }
}

#[tokio::test(start_paused = true)]
async fn a_will_comes_between_the_messages_of_two_connections() {
    let [gateway, _replica] = TestMesh::default().gateways().await;
    let mut watcher = watcher(&gateway).await;
    let device = || Connect { will: Some("plant/status"), ..Connect::new("device") };
    let mut first = device().to(&gateway).await;
    publish(&mut first, RETAIN, "plant/status", "first").await;
    drop(first);
    let mut second = device().to(&gateway).await;
    publish(&mut second, 0, "plant/status", "second").await;

    for payload in ["first", "bye", "second"] {
        let packet = watcher.next().await;
        assert!(packet.ends_with(payload.as_bytes()), "expected {payload}, got {}", packet.escape_ascii());
    }
}

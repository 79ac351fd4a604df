//! Retained values beyond 64 KiB, whose payloads are stored beside the shared state.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use macula::pubsub::durable::Delivery;
use macula::pubsub::{Payload, RetainError, Retained, SubscribeOptions};
use macula::{Error, Node, NodeBuilder, Publish};
use macula_gateway::testing::{TestGateway, TestMesh};
use macula_testkit::wait_until_within;
use tokio::time::{sleep, timeout};

use super::probe::{Connect, Probe, block, text};

const PICTURE_BYTES: usize = 300_000;
const TIMEOUT: Duration = Duration::from_secs(300);

fn durable(directory: &Path, name: &str) -> NodeBuilder {
    Node::builder().data_dir(directory.join(name))
}

async fn retain(node: &Node, topic: &str, shade: u8) -> Result<Retained, Error> {
    let picture = Payload::new(vec![shade; PICTURE_BYTES]);
    node.publish_retained(Publish::to(topic.parse().unwrap(), picture)).await
}

/// Returns the byte that fills a topic's picture, or `None` if the topic has no value.
async fn shade(node: &Node, topic: &str) -> Option<u8> {
    let value = node.retained(node.realm(), topic).await.unwrap().values.pop()?;
    Some(shade_of(&value.payload.bytes))
}

fn shade_of(picture: &[u8]) -> u8 {
    assert!(picture.len() == PICTURE_BYTES && picture.iter().all(|byte| *byte == picture[0]));
    picture[0]
}

/// Returns the shades of the pictures in a node's data directory.
fn on_disk(node: &Node) -> Vec<u8> {
    let directory = node.operator().data_dir().unwrap().join("state.blobs/default");
    let files = std::fs::read_dir(directory).into_iter().flatten().flatten();
    files.filter_map(|file| std::fs::read(file.path()).ok()?.first().copied()).collect()
}

async fn wait_for_replicas(nodes: &[&Node], count: usize) {
    let knows_all = |node: &&Node| node.state().status().unwrap().keepers == count;
    wait_until_within(TIMEOUT, "the nodes know the replicas", || nodes.iter().all(knows_all)).await;
}

#[tokio::test(start_paused = true)]
async fn an_acknowledged_value_survives_its_gateway_and_a_restart() {
    let mesh = TestMesh::default();
    let directory = tempfile::tempdir().unwrap();
    let a = mesh.gateway(durable(directory.path(), "a")).await;
    let b = mesh.gateway(durable(directory.path(), "b")).await;
    wait_for_replicas(&[a.node(), b.node()], 2).await;
    let mut camera = Connect::new("camera").to(&a).await;
    camera
        .send(0x33, &[text("door/picture"), vec![0, 7], block(5, &[]), vec![9; PICTURE_BYTES]].concat())
        .await;
    let answer = camera.next().await;
    assert!(answer[0] == 0x40 && answer.get(4).is_none_or(|reason| *reason < 0x80), "{answer:?}");
    assert_eq!(on_disk(b.node()), [9], "the replica has the value before the acknowledgement");

    let mut viewer = Connect::new("viewer").to(&b).await;
    assert_eq!(viewer.try_subscribe("door/#").await, 1);
    let packet = viewer.next().await;
    assert_eq!((packet[0], shade_of(&packet[packet.len() - PICTURE_BYTES..])), (0x33, 9));

    mesh.crash(a).await;
    mesh.crash(b).await;
    let b = mesh.gateway(durable(directory.path(), "b")).await;
    sleep(Duration::from_secs(60)).await;
    assert_eq!(shade(b.node(), "door.picture").await, Some(9));
}

#[tokio::test(start_paused = true)]
async fn a_node_without_replicas_writes_and_reads_through_the_others() {
    let mesh = TestMesh::default();
    let server = mesh.node(Node::builder()).await;
    let camera = mesh.node(Node::builder().set("state.keep", "false")).await;
    let viewer = mesh.node(Node::builder().set("state.keep", "false")).await;
    wait_for_replicas(&[&server, &camera, &viewer], 1).await;
    assert_eq!(retain(&camera, "door", 1).await.unwrap().holders, 1);
    let is_freed = || camera.state().status().unwrap().blob_bytes == 0;
    wait_until_within(2 * TIMEOUT, "the publisher drops its copy", is_freed).await;
    assert_eq!(shade(&viewer, "door").await, Some(1));
}

#[tokio::test(start_paused = true)]
async fn both_sides_of_a_partition_serve_their_value_and_converge() {
    let mesh = TestMesh::default();
    let directory = tempfile::tempdir().unwrap();
    let a = mesh.gateway(durable(directory.path(), "a")).await;
    let b = mesh.gateway(durable(directory.path(), "b")).await;
    wait_for_replicas(&[a.node(), b.node()], 2).await;
    retain(a.node(), "door", 1).await.unwrap();
    mesh.partition(&[&a], &[&b]);
    wait_for_replicas(&[a.node(), b.node()], 1).await;
    retain(a.node(), "door", 2).await.unwrap();
    assert_eq!((shade(a.node(), "door").await, shade(b.node(), "door").await), (Some(2), Some(1)));

    mesh.network().heal_all();
    wait_until_within(TIMEOUT, "the old picture is replaced", || on_disk(b.node()) == [2]).await;
    assert_eq!(shade(b.node(), "door").await, Some(2));
}

#[tokio::test(start_paused = true)]
async fn a_stopping_node_hands_its_values_over() {
    let mesh = TestMesh::default();
    let directory = tempfile::tempdir().unwrap();
    let old = mesh.node(durable(directory.path(), "old")).await;
    retain(&old, "door", 1).await.unwrap();
    let new = mesh.node(durable(directory.path(), "new")).await;
    wait_for_replicas(&[&old], 2).await;
    old.shutdown().await;
    assert_eq!((old.operator().handover_failure(), on_disk(&new)), (None, vec![1]));
}

#[tokio::test(start_paused = true)]
async fn a_full_node_refuses_new_topics_until_space_is_freed() {
    let mesh = TestMesh::default();
    let directory = tempfile::tempdir().unwrap();
    let node = mesh.node(durable(directory.path(), "a").set("state.disk_max", "1MiB")).await;
    for topic in ["door", "yard", "shed"] {
        retain(&node, topic, 1).await.unwrap();
    }
    let refusal = retain(&node, "roof", 1).await.unwrap_err();
    assert!(matches!(&refusal, Error::Retain(RetainError::Refused(why)) if why.contains("`state.disk_max`")));
    assert_eq!(shade(&node, "roof").await, None);

    for shade in 2..12 {
        retain(&node, "door", shade).await.unwrap();
        assert!(on_disk(&node).len() <= 4, "replaced pictures accumulate");
    }
    assert!(node.clear_retained(node.realm(), "yard").await.unwrap());
    node.publish_retained(Publish::new("shed", "dark").unwrap()).await.unwrap();
    wait_until_within(TIMEOUT, "only the current picture remains", || on_disk(&node) == [11]).await;
    retain(&node, "roof", 1).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn subscribers_load_many_pictures_as_they_take_them() {
    let mesh = TestMesh::default();
    let [gateway] = mesh.gateways().await;
    let node = gateway.node();
    for number in 10..50 {
        retain(node, &format!("camera.{number}"), number).await.unwrap();
    }
    let mut client = Connect::new("viewer").to(&gateway).await;
    assert_eq!(client.try_subscribe("camera/#").await, 1);
    let options = SubscribeOptions::default();
    let mut subscription = node.subscribe_with_retained(node.realm(), "camera.#", options).await.unwrap();
    // Neither subscriber has read anything, so the last picture has not been loaded yet.
    retain(node, "camera.49", 0).await.unwrap();
    let mut expected: BTreeMap<u8, bool> = (10..49).map(|shade| (shade, true)).collect();
    expected.insert(0, false);

    let mut received = BTreeMap::new();
    for _ in 0..expected.len() {
        let packet = client.next().await;
        received.insert(shade_of(&packet[packet.len() - PICTURE_BYTES..]), packet[0] & 1 == 1);
    }
    assert_eq!((&received, gateway.dropped()), (&expected, 0));

    for shade in (10..49).chain([0]) {
        let message = subscription.recv().await.unwrap();
        assert_eq!((shade_of(&message.payload), message.is_retained), (shade, expected[&shade]));
    }
}

fn viewer() -> Connect<'static> {
    Connect { keep_alive_secs: 0, ..Connect::new("viewer").persistent(3_600) }
}

/// Retains more pictures than a subscription loads at once, and subscribes a viewer that reads none of them.
async fn subscribe_to_pictures(gateway: &TestGateway) -> Probe {
    let mut camera = Connect { level: 4, ..Connect::new("camera") }.to(gateway).await;
    for number in 10..50_u8 {
        let topic = text(&format!("camera/{number}"));
        camera.send(0x33, &[topic, vec![0, 7], vec![number; PICTURE_BYTES]].concat()).await;
        assert_eq!(camera.next().await, [0x40, 2, 0, 7]);
    }
    drop(camera);
    sleep(Duration::from_secs(60)).await;
    let mut client = viewer().to(gateway).await;
    assert_eq!(client.try_subscribe("camera/#").await, 1);
    client
}

/// Resumes the viewer's session, and acknowledges pictures until it has them all.
async fn take_pictures(gateway: &TestGateway) {
    let mut client = viewer().to(gateway).await;
    assert!(client.has_session());
    let mut missing: BTreeSet<u8> = (10..50).collect();
    while !missing.is_empty() {
        let packet = client.next().await;
        let (head, picture) = packet.split_at(packet.len() - PICTURE_BYTES);
        assert_eq!(head[0] & 0xF7, 0x33, "expected a retained message at QoS 1");
        assert!(missing.remove(&shade_of(picture)), "a picture arrived twice");
        // The Packet Identifier follows a fixed header of four bytes and the topic.
        let packet_id = &head[4 + text("camera/10").len()..][..2];
        client.send(0x40, packet_id).await;
    }
    sleep(Duration::from_secs(1)).await;
}

#[tokio::test(start_paused = true)]
async fn deferred_pictures_survive_a_restart() {
    let mesh = TestMesh::default();
    let directory = tempfile::tempdir().unwrap();
    let restart = async |gateway: TestGateway| {
        mesh.crash(gateway).await;
        sleep(Duration::from_secs(1)).await;
        let gateway = mesh.gateway(durable(directory.path(), "a")).await;
        sleep(Duration::from_secs(60)).await;
        gateway
    };
    let gateway = mesh.gateway(durable(directory.path(), "a")).await;
    drop(subscribe_to_pictures(&gateway).await);
    let gateway = restart(gateway).await;
    take_pictures(&gateway).await;

    let gateway = restart(gateway).await;
    let mut client = viewer().to(&gateway).await;
    assert!(client.has_session());
    assert!(timeout(TIMEOUT, client.readable()).await.is_err(), "acknowledged pictures are not sent again");
}

#[tokio::test(start_paused = true)]
async fn deferred_pictures_follow_a_session_to_another_gateway() {
    for crashes in [false, true] {
        let mesh = TestMesh::default();
        let directory = tempfile::tempdir().unwrap();
        let a = mesh.gateway(durable(directory.path(), "a")).await;
        let b = mesh.gateway(durable(directory.path(), "b")).await;
        wait_for_replicas(&[a.node(), b.node()], 2).await;
        let are_linked = || a.other_gateways() == 1 && b.other_gateways() == 1;
        wait_until_within(TIMEOUT, "the gateways know each other", are_linked).await;
        let _abandoned = subscribe_to_pictures(&a).await;
        if crashes {
            mesh.crash(a).await;
            wait_for_replicas(&[b.node()], 1).await;
        }
        take_pictures(&b).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_value_without_room_is_neither_acknowledged_nor_queued() {
    let mesh = TestMesh::default();
    let directory = tempfile::tempdir().unwrap();
    let gateway = mesh.gateway(durable(directory.path(), "a").set("state.disk_max", "1MiB")).await;
    let node = gateway.node();
    for topic in ["door", "yard", "shed"] {
        retain(node, topic, 1).await.unwrap();
    }
    let options = SubscribeOptions::default().durable("archive").unwrap();
    let mut archive = node.subscribe_durable(node.realm(), "roof", options).await.unwrap();
    let packet =
        |level, shade| [text("roof"), vec![0, 7], block(level, &[]), vec![shade; PICTURE_BYTES]].concat();
    let connect = Connect { level: 4, ..Connect::new("old") };

    let mut old = connect.to(&gateway).await;
    old.send(0x33, &packet(4, 2)).await;
    assert_eq!(old.bytes().await, None, "the connection closes without a PUBACK");
    let mut new = Connect::new("new").to(&gateway).await;
    new.send(0x33, &packet(5, 3)).await;
    let refusal = new.next().await;
    assert_eq!((refusal[0], refusal[4]), (0x40, 0x80));

    assert!(node.clear_retained(node.realm(), "yard").await.unwrap());
    let mut old = connect.to(&gateway).await;
    old.send(0x33, &packet(4, 4)).await;
    assert_eq!(old.next().await, [0x40, 2, 0, 7]);
    let Delivery::Message(first) = archive.recv().await.unwrap() else { panic!("the archive has a gap") };
    assert_eq!(shade_of(&first.payload), 4);
}

#[tokio::test(start_paused = true)]
async fn a_huge_value_on_a_long_topic_reaches_all_kinds_of_subscribers() {
    let mesh = TestMesh::default();
    let directory = tempfile::tempdir().unwrap();
    let builder = |name| durable(directory.path(), name).set("pubsub.payload_bytes_max", "4MiB");
    let a = mesh.gateway(builder("a")).await;
    let b = mesh.gateway(builder("b")).await;
    wait_for_replicas(&[a.node(), b.node()], 2).await;
    let are_linked = || a.other_gateways() == 1 && b.other_gateways() == 1;
    wait_until_within(TIMEOUT, "the gateways know each other", are_linked).await;
    let topic = vec!["λ".repeat(16); 32].join("/");
    assert_eq!(topic.replace('/', "").len(), 1_024);
    let picture: Vec<u8> = (0..=250_u8).cycle().take(3 << 20).collect();
    let expect = |packet: Vec<u8>, first_byte: u8, subscriber: &str| {
        assert_eq!(packet[0], first_byte, "{subscriber}");
        // The Remaining Length takes four bytes.
        assert!(packet[5..].starts_with(&text(&topic)) && packet.ends_with(&picture), "{subscriber}");
    };

    let mut live = Connect::new("live").to(&b).await;
    assert_eq!(live.try_subscribe(&topic).await, 1);
    let persistent = Connect::new("offline").persistent(3_600);
    let mut offline = persistent.to(&b).await;
    assert_eq!(offline.try_subscribe(&topic).await, 1);
    offline.send(0xE0, &[]).await;
    assert_eq!(offline.bytes().await, None);

    let mut camera = Connect { level: 4, ..Connect::new("camera") }.to(&a).await;
    camera.send(0x33, &[text(&topic), vec![0, 7], picture.clone()].concat()).await;
    assert_eq!(camera.next().await, [0x40, 2, 0, 7]);
    expect(live.next().await, 0x32, "live");

    let mut later = Connect::new("later").to(&b).await;
    assert_eq!(later.try_subscribe(&format!("{}/#", "λ".repeat(16))).await, 1);
    expect(later.next().await, 0x33, "later");

    let mut resumed = persistent.to(&b).await;
    assert!(resumed.has_session());
    expect(resumed.next().await, 0x32, "offline");
    assert_eq!((a.dropped(), b.dropped()), (0, 0));
}

//! The order of a device's messages while a card runs full, under a paused clock.

use std::time::Duration;

use macula::Node;
use macula_gateway::testing::probe::{Connect, Probe, text};
use macula_gateway::testing::{TestGateway, TestMesh};
use macula_simulated_os::Disk;
use tokio::time::{sleep, timeout};

const PAUSE: Duration = Duration::from_secs(5);

/// The outbox needs less room than the sessions, so it keeps accepting messages that have to wait for those.
#[test]
fn no_message_overtakes_those_that_wait_in_the_outbox() {
    let received = macula_simulated_os::run(1, async || {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let data_dir = directory.path().join("home");
        let disk = Disk::mount(&data_dir).expect("the data directory should be created");
        let mesh = TestMesh::default();
        let server = mesh.gateway(Node::builder().data_dir(directory.path().join("server"))).await;
        // In a scope, the server keeps no replicas of the sessions, so the messages can do without the outbox.
        let builder = Node::builder()
            .data_dir(data_dir)
            .set("scope.enabled", "true")
            .set("scope.name", "van")
            .set("scope.export", "meter");
        let home = mesh.gateway(builder.set("gateway.queue_messages_max", "8")).await;
        let archive = subscribe(&server, "archive", "sites/+/meter").await;
        drop(subscribe(&home, "sleeper", "n").await);
        let hub = tokio::spawn(receive(subscribe(&home, "hub", "n").await));
        for _ in 0..12 {
            pause().await;
        }
        for number in 0..12 {
            assert!(publish(&home, number).await);
        }

        disk.set_full(true);
        assert!(!publish(&home, 12).await);
        pause().await;
        disk.set_full(false);
        disk.set_capacity(Some(disk.used_bytes() + 100 * 1024));
        pause().await;
        for number in 12..17 {
            assert!(publish(&home, number).await);
        }

        disk.set_full(true);
        for _ in 0..2 {
            assert!(!publish(&home, 17).await);
        }
        disk.set_full(false);
        disk.set_capacity(None);
        pause().await;
        assert!(publish(&home, 17).await);
        drop(archive);
        hub.await.expect("the hub should not panic")
    });
    assert_eq!(received, Vec::from_iter(0..18));
}

async fn pause() {
    // tidy: allow(sleep): the simulation pauses time
    sleep(PAUSE).await;
}

fn client(id: &str) -> Connect<'_> {
    Connect { level: 4, keep_alive_secs: 0, ..Connect::new(id) }
}

async fn subscribe(gateway: &TestGateway, id: &str, filter: &str) -> Probe {
    let mut client = client(id).persistent(0).to(gateway).await;
    assert_eq!(client.try_subscribe(filter).await, 1);
    client
}

/// Returns whether the message was acknowledged.
async fn publish(gateway: &TestGateway, number: u8) -> bool {
    let mut device = client("device").to(gateway).await;
    device.send(0x32, &[text("n"), vec![0, 1, number]].concat()).await;
    device.bytes().await.is_some_and(|packet| packet[0] == 0x40)
}

/// Returns the numbers in the order of their first arrival.
async fn receive(mut hub: Probe) -> Vec<u8> {
    let mut numbers = Vec::new();
    while let Ok(Some(packet)) = timeout(24 * PAUSE, hub.bytes()).await {
        let [.., high, low, number] = packet[..] else { break };
        hub.send(0x40, &[high, low]).await;
        if !numbers.contains(&number) {
            numbers.push(number);
        }
    }
    numbers
}

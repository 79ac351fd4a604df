//! Requirements of the MQTT specification that are easy to miss.

use std::time::Duration;

use macula_testkit::in_time;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::mosquitto::{LEVELS, compare};
use super::probe::{Connect, Probe};
use crate::support::Gateway;

#[tokio::test]
#[ignore = "needs mosquitto"]
async fn leading_wildcards_skip_dollar_topics_needs_mosquitto() {
    compare(async |port| {
        let mut seen = vec![];
        let mut publisher = Probe::connect(port, 4, "publisher", &mut seen).await;
        publisher.publish(0b011, "$hidden", b"kept", &mut seen).await;
        for level in LEVELS {
            let mut client = Probe::connect(port, level, "c", &mut seen).await;
            for filter in ["#", "+", "$share/group/#", "$share/group/+"] {
                client.subscribe(filter, 1, 1, &mut seen).await;
            }
            publisher.publish(0b010, "$hidden", b"live", &mut seen).await;
            client.until_pong(&mut seen).await;
            client.subscribe("$hidden", 1, 2, &mut seen).await;
        }
        seen
    })
    .await;
}

#[tokio::test]
#[ignore = "needs mosquitto"]
async fn will_cannot_publish_to_sys_topics_needs_mosquitto() {
    compare(async |port| {
        let mut seen = vec![];
        for level in LEVELS {
            let mut watcher = Probe::connect(port, level, "watcher", &mut seen).await;
            watcher.subscribe("$SYS/broker/clients/mine", 1, 1, &mut seen).await;
            watcher.subscribe("after", 1, 1, &mut seen).await;
            for topic in ["$SYS/broker/clients/mine", "after"] {
                let connect = Connect { level, will: Some(topic), ..Connect::new("mortal") };
                drop(Probe::open(port, connect, &mut seen).await);
            }
            watcher.packets(1, &mut seen).await;
            watcher.send(0x40, &[0, 1]).await;
            watcher.until_pong(&mut seen).await;
        }
        seen
    })
    .await;
}

#[tokio::test]
#[ignore = "needs mosquitto"]
async fn maximum_packet_size_is_respected_needs_mosquitto() {
    compare(async |port| {
        let mut seen = vec![];
        for packet_bytes_max in [2, 20] {
            Probe::open(port, Connect { packet_bytes_max, ..Connect::new("tiny") }, &mut seen).await;
        }
        seen
    })
    .await;
}

#[tokio::test]
async fn connection_without_connect_is_closed_immediately() {
    let gateway = Gateway::mqtt().await;
    let mut stranger = TcpStream::connect(("127.0.0.1", gateway.port())).await.unwrap();
    // Parsed as MQTT, these bytes are an incomplete packet.
    stranger.write_all(b"GET / HTTP/1.1\r\n").await.unwrap();
    let ended = timeout(Duration::from_secs(10), stranger.read_u8())
        .await
        .expect("the gateway closes without waiting for more bytes");
    assert!(ended.is_err(), "{ended:?}");
}

#[tokio::test]
async fn unacknowledged_shared_message_is_redelivered() {
    let gateway = Gateway::mqtt().await;
    for level in LEVELS {
        let mut seen = vec![];
        let mut first = Probe::connect(gateway.port(), level, "first", &mut seen).await;
        first.subscribe("$share/workers/jobs", 1, 1, &mut seen).await;
        let mut publisher = Probe::connect(gateway.port(), level, "publisher", &mut seen).await;
        publisher.publish(0b010, "jobs", b"work", &mut seen).await;
        let job = first.packet().await.unwrap();
        assert!(job.ends_with("work"), "{job}");
        let mut second = Probe::connect(gateway.port(), level, "second", &mut seen).await;
        second.subscribe("$share/workers/jobs", 1, 1, &mut seen).await;
        drop(first);
        let job = in_time("a packet", second.packet()).await.unwrap();
        assert!(job.ends_with("work"), "{job}");
        // Acknowledge the job so that it is not redelivered in the next round.
        second.send(0x40, &[0, 1]).await;
        second.until_pong(&mut seen).await;
    }
}

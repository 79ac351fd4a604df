//! Sends the same packets to the gateway and to mosquitto, and compares the responses byte by byte.
//!
//! A QoS 1 message is queued for subscribers before it is acknowledged, and each publisher's messages arrive
//! in order. A subscriber's PINGRESP therefore follows all messages published up to that point.

use super::mosquitto::{LEVELS, compare};
use super::probe::{Connect, Probe, block, text};

#[tokio::test]
#[ignore = "needs mosquitto"]
async fn all_qos_combinations() {
    compare(async |port| {
        let mut seen = vec![];
        for level in LEVELS {
            for granted in 0..=2 {
                let mut subscriber = Probe::connect(port, level, "subscriber", &mut seen).await;
                subscriber.subscribe("home/+", granted, 1, &mut seen).await;
                let mut publisher = Probe::connect(port, level, "publisher", &mut seen).await;
                publisher.publish(0, "home/light", b"0", &mut seen).await;
                publisher.publish(0b010, "home/light", b"1", &mut seen).await;
                publisher.publish(0b100, "home/light", b"2", &mut seen).await;
                publisher.send(0x62, &[0, 7]).await;
                publisher.until_pong(&mut seen).await;
                // Mosquitto forwards a QoS 2 message only after PUBREL.
                publisher.publish(0b010, "home/light", b"3", &mut seen).await;
                subscriber.until_pong(&mut seen).await;
            }
        }
        seen
    })
    .await;
}

#[tokio::test]
#[ignore = "needs mosquitto"]
async fn retained_messages() {
    compare(async |port| {
        let mut seen = vec![];
        for level in LEVELS {
            let mut client = Probe::connect(port, level, "publisher", &mut seen).await;
            for (topic, payload) in [("shelf/a", "first"), ("shelf/a", "second"), ("shelf/b", "other")] {
                client.publish(0b011, topic, payload.as_bytes(), &mut seen).await;
            }
            let mut subscriber = Probe::connect(port, level, "subscriber", &mut seen).await;
            subscriber.subscribe("shelf/a", 1, 2, &mut seen).await;
            client.publish(0b011, "shelf/a", b"", &mut seen).await;
            subscriber.packets(1, &mut seen).await;
            subscriber.subscribe("shelf/#", 0, 2, &mut seen).await;
        }
        seen
    })
    .await;
}

#[tokio::test]
#[ignore = "needs mosquitto"]
async fn unsubscribe_leaves_other_subscriptions() {
    compare(async |port| {
        let mut seen = vec![];
        for level in LEVELS {
            let mut subscriber = Probe::connect(port, level, "subscriber", &mut seen).await;
            for filter in ["a", "b", "$share/group/c"] {
                subscriber.subscribe(filter, 0, 1, &mut seen).await;
            }
            let filters = ["a", "unknown", "$share/group/c"].map(text).concat();
            subscriber.send(0xA2, &[&[0, 9], &block(level, &[])[..], &filters].concat()).await;
            subscriber.packets(1, &mut seen).await;
            let mut publisher = Probe::connect(port, level, "publisher", &mut seen).await;
            for topic in ["a", "c", "b"] {
                publisher.publish(0, topic, b"x", &mut seen).await;
            }
            subscriber.packets(1, &mut seen).await;
            subscriber.until_pong(&mut seen).await;
        }
        seen
    })
    .await;
}

#[tokio::test]
#[ignore = "needs mosquitto"]
async fn unmatched_and_reserved_topics() {
    compare(async |port| {
        let mut seen = vec![];
        for level in LEVELS {
            let mut client = Probe::connect(port, level, "c", &mut seen).await;
            for topic in
                ["nobody/wants/this", "$SYS/broker/uptime", "$share/a/b", "$other/a", "/", "a//b", "été"]
            {
                client.publish(0b010, topic, b"x", &mut seen).await;
            }
            for filter in ["$SYS/nothing", "$share/group/a", "+/+", "/#", "$other/#"] {
                client.subscribe(filter, 2, 1, &mut seen).await;
            }
            // A leading wildcard does not match this topic.
            client.publish(0, "$hidden/x", b"x", &mut seen).await;
        }
        seen
    })
    .await;
}

#[tokio::test]
#[ignore = "needs mosquitto"]
async fn protocol_errors_close_the_connection() {
    let nothing: &[(u8, &[u8])] = &[
        (0x10, b"\0\x04MQTT\x04\x02\0\x3C\0\x01c"),
        (0x30, b"\0\x03a/#"),
        (0x36, b"\0\x01a\0\x01\0"),
        (0x80, b"\0\x01\0\0\x01a\0"),
        (0x82, b"\0\0\0\0\x01a\0"),
        (0x82, b"\0\x01\0\0\x03a/#/\0"),
        (0x82, b"\0\x01\0\0\x02a+\0"),
        (0x82, b"\0\x01\0\0\x01a\x03"),
        (0xA2, b"\0\x01\0"),
        (0xF0, b""),
        (0x00, b""),
    ];
    compare(async |port| {
        let mut seen = vec![];
        for (first, body) in nothing {
            for level in LEVELS {
                let mut client = Probe::connect(port, level, "c", &mut vec![]).await;
                client.send(*first, body).await;
                let mut ended = vec![];
                client.until_pong(&mut ended).await;
                // Reason Codes are not compared, because section 4.13 allows them to differ.
                seen.push(format!("{first:x} {body:?} {level}: {:?}", ended.last()));
            }
        }
        seen
    })
    .await;
}

#[tokio::test]
#[ignore = "needs mosquitto"]
async fn a_session_outlives_its_connection() {
    compare(async |port| {
        let mut seen = vec![];
        for level in LEVELS {
            let connect = Connect { level, ..Connect::new("sleeper") }.persistent(60);
            let mut sleeper = Probe::open(port, connect, &mut seen).await;
            sleeper.subscribe("while/away", 2, 1, &mut seen).await;
            sleeper.send(0xE0, &[]).await;
            assert_eq!(sleeper.packet().await, None);
            let mut publisher = Probe::connect(port, level, "publisher", &mut seen).await;
            publisher.publish(0b010, "while/away", b"1", &mut seen).await;
            publisher.publish(0b010, "while/away", b"2", &mut seen).await;

            let mut sleeper = Probe::open(port, connect, &mut seen).await;
            sleeper.until_pong(&mut seen).await;
            sleeper.send(0x40, &[0, 1]).await;
            sleeper.until_pong(&mut seen).await;
            drop(sleeper);
            // The unacknowledged message is resent with the DUP flag.
            let mut sleeper = Probe::open(port, connect, &mut seen).await;
            sleeper.until_pong(&mut seen).await;
            let mut clean = Probe::connect(port, level, "sleeper", &mut seen).await;
            clean.until_pong(&mut seen).await;
        }
        seen
    })
    .await;
}

#[tokio::test]
#[ignore = "needs mosquitto"]
async fn a_will_is_published_when_a_client_disappears() {
    compare(async |port| {
        let mut seen = vec![];
        for level in LEVELS {
            let mut watcher = Probe::connect(port, level, "watcher", &mut seen).await;
            watcher.subscribe("gone/#", 1, 1, &mut seen).await;
            for leaves in [false, true] {
                let connect = Connect { level, will: Some("gone/client"), ..Connect::new("mortal") };
                let mut client = Probe::open(port, connect, &mut seen).await;
                if leaves {
                    client.send(0xE0, &[]).await;
                    assert_eq!(client.packet().await, None);
                } else {
                    drop(client);
                    seen.push(watcher.packet().await.unwrap());
                    watcher.send(0x40, &[0, 1]).await;
                }
            }
            watcher.until_pong(&mut seen).await;
        }
        seen
    })
    .await;
}

//! Limits of user properties, and reserved names.

use macula_gateway::testing::TestMesh;
use macula_gateway::testing::probe::frame;
use macula_testkit::{TIMEOUT, in_time};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::outages::Sites;
use super::probe::{Connect, Probe, block, text};
use crate::support::old_reading;

const PROPERTIES_MAX: usize = 32;

fn user_properties(count: usize) -> Vec<u8> {
    (0..count).flat_map(|n| [vec![0x26], text(&format!("p{n}")), text("1")].concat()).collect()
}

/// Encodes the user properties after an expiry, a payload format, a response topic and correlation data.
fn all_properties(count: usize) -> Vec<u8> {
    let properties = [&b"\x02\0\0\x10\0\x01\x01\x08\0\x01r\x09\0\x01c"[..], &user_properties(count)].concat();
    frame(0, &properties).split_off(1)
}

async fn expect_all_properties(subscriber: &mut Probe) {
    let packet = subscriber.next().await;
    let end = [user_properties(PROPERTIES_MAX), b"on".to_vec()].concat();
    assert!(packet.ends_with(&end), "{}", packet.escape_ascii());
}

#[tokio::test(start_paused = true)]
async fn a_retained_message_has_32_user_properties_at_any_qos() {
    let [a, b] = TestMesh::default().gateways().await;
    let mut device = Connect::new("device").persistent(60).to(&a).await;
    for qos in 0..=2_u8 {
        let topic = format!("t/{qos}");
        let mut live = Connect::new("live").to(&b).await;
        live.try_subscribe(&topic).await;
        let id = if qos == 0 { vec![] } else { vec![0, qos] };
        let body = [text(&topic), id, all_properties(PROPERTIES_MAX), b"on".to_vec()].concat();
        device.send(0x31 | qos << 1, &body).await;
        if qos > 0 {
            assert_eq!(device.next().await.get(4).copied().unwrap_or(0), 0);
        }
        expect_all_properties(&mut live).await;
        let mut late = Connect::new("late").to(&b).await;
        late.try_subscribe(&topic).await;
        expect_all_properties(&mut late).await;
    }
    device.send(0x33, &[text("t"), vec![0, 7], all_properties(PROPERTIES_MAX + 1)].concat()).await;
    assert_eq!(device.next().await[4], 0x97);
}

#[tokio::test(start_paused = true)]
async fn a_retained_will_has_32_user_properties_at_any_qos() {
    let [a, b] = TestMesh::default().gateways().await;
    for qos in 0..=2_u8 {
        let topic = format!("t/{qos}");
        let mut subscriber = Connect::new("subscriber").to(&b).await;
        subscriber.try_subscribe(&topic).await;
        let head = [text("MQTT"), vec![5, 0b10_0110 | qos << 3, 0, 1, 0], text("device")].concat();
        let connect = [head, all_properties(PROPERTIES_MAX), text(&topic), text("on")].concat();
        // The client stays silent until its keep-alive has expired.
        let mut device = a.connect();
        device.write_all(&frame(0x10, &connect)).await.unwrap();
        expect_all_properties(&mut subscriber).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_cannot_set_the_plugin_path() {
    let [gateway] = TestMesh::default().gateways().await;
    let mut messages = gateway.node().subscribe("t").await.unwrap();
    let properties = [vec![0x26], text("plugin-path"), text("alarm"), user_properties(1)].concat();
    let mut device = Connect::new("device").to(&gateway).await;
    device.send(0x30, &[text("t"), block(5, &properties)].concat()).await;
    let message = in_time("the message", messages.recv()).await.unwrap();
    assert_eq!(message.headers.iter().map(|(name, _)| name).collect::<Vec<_>>(), ["p0"]);
}

#[tokio::test(start_paused = true)]
async fn only_a_client_that_asks_gets_the_time_of_a_queued_message() {
    let property = |name, value| [vec![0x26], text(name), text(value)].concat();
    let time = [property("macula-time", "1500"), property("macula-time-uncertain", "true")].concat();
    let sites = Sites::new(10);
    let [a, b] = sites.start().await;
    for (id, request, expected) in
        [("plain", vec![], vec![]), ("timed", property("macula-time", "true"), time)]
    {
        Connect::new(id).persistent(60).to(&b).await.try_subscribe(id).await;
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        a.node().publish_acknowledged(old_reading(id), TIMEOUT).await.unwrap();
        let mut client = b.connect();
        let connect = [text("MQTT"), vec![5, 0, 0, 0], frame(0, &request).split_off(1), text(id)].concat();
        client.write_all(&frame(0x10, &connect)).await.unwrap();
        let mut received = Vec::new();
        while !received.ends_with(b"21.5") {
            received.push(in_time("the message", client.read_u8()).await.unwrap());
        }
        let shown = received.escape_ascii().to_string();
        assert!(shown.contains(&expected.escape_ascii().to_string()), "{shown}");
        assert_eq!(shown.contains("macula-time"), id == "timed");
    }
}

//! Retained values that change while their subscribers' gateway is unreachable.

use std::time::Duration;

use macula::Publish;
use macula_gateway::testing::TestGateway;
use tokio::time::{sleep, timeout};

use super::outages::{MINUTE, SECOND, Sites, clean, expect_nothing, persistent, subscriber};
use super::probe::{Connect, Probe, block, text};

const RETAIN_AT_QOS_0: u8 = 0b001;
const RETAIN_AT_QOS_1: u8 = 0b011;

async fn subscriber_at_qos_0(gateway: &TestGateway, connect: Connect<'_>, filter: &str) -> Probe {
    let mut client = connect.to(gateway).await;
    client.subscribe(filter, 0, 1, &mut Vec::new()).await;
    sleep(SECOND).await;
    client
}

async fn retain(client: &mut Probe, flags: u8, topic: &str, payload: &str) {
    let id: &[u8] = if flags == RETAIN_AT_QOS_0 { &[] } else { &[0, 7] };
    client.send(0x30 | flags, &[&text(topic)[..], id, &block(5, &[]), payload.as_bytes()].concat()).await;
    if flags == RETAIN_AT_QOS_1 {
        assert_eq!(client.next().await[0], 0x40);
    }
    sleep(3 * SECOND).await;
}

/// Acknowledges messages until none has arrived for two minutes. Returns each as `TOPIC=PAYLOAD`, followed by `!` if
/// it has the retain flag.
async fn received(client: &mut Probe) -> Vec<String> {
    let mut messages = Vec::new();
    while let Ok(packet) = timeout(2 * MINUTE, client.bytes()).await {
        let packet = packet.expect("the connection is open");
        assert_eq!(packet[0] >> 4, 3, "{}", packet.escape_ascii());
        let (topic, rest) = packet[4..].split_at(packet[3].into());
        let (id, rest) = rest.split_at(if packet[0] & 0b110 == 0 { 0 } else { 2 });
        if !id.is_empty() {
            client.send(0x40, id).await;
        }
        let payload = &rest[1 + usize::from(rest[0])..];
        let flag = if packet[0] & 1 == 1 { "!" } else { "" };
        messages.push(format!("{}={}{flag}", topic.escape_ascii(), payload.escape_ascii()));
    }
    messages
}

async fn qos_0_subscribers_catch_up_after(outage: Duration) {
    let sites = Sites::new(10_000);
    let [a, b, c] = sites.start().await;
    let mut display = subscriber_at_qos_0(&c, clean("display"), "n/#").await;
    let mut logger = subscriber_at_qos_0(&c, persistent("logger"), "n/#").await;
    let mut unaffected = subscriber_at_qos_0(&c, clean("unaffected"), "n/3").await;
    let mut sensor = clean("sensor").to(&a).await;
    for topic in ["n/0", "n/1", "n/2", "n/3"] {
        retain(&mut sensor, RETAIN_AT_QOS_0, topic, "closed").await;
    }
    assert_eq!(received(&mut display).await.len(), 4);
    assert_eq!(received(&mut logger).await.len(), 4);
    assert_eq!(received(&mut unaffected).await, ["n/3=closed"]);

    sites.mesh.partition(&[&a, &b], &[&c]);
    sleep(outage).await;
    retain(&mut sensor, RETAIN_AT_QOS_0, "n/0", "open").await;
    retain(&mut sensor, RETAIN_AT_QOS_1, "n/1", "open").await;
    retain(&mut sensor, RETAIN_AT_QOS_0, "n/2", "").await;
    retain(&mut sensor, RETAIN_AT_QOS_0, "n/4", "new").await;
    sites.mesh.network().heal_all();

    for client in [&mut display, &mut logger] {
        let mut messages = received(client).await;
        messages.sort();
        // A message that is resent after a short outage can cross the refresh.
        messages.dedup();
        assert_eq!(messages, ["n/0=open", "n/1=open", "n/2=", "n/4=new"]);
    }
    expect_nothing(&mut unaffected).await;
}

#[tokio::test(start_paused = true)]
async fn qos_0_subscribers_catch_up_after_a_short_partition() {
    qos_0_subscribers_catch_up_after(5 * SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn qos_0_subscribers_catch_up_after_a_long_partition() {
    qos_0_subscribers_catch_up_after(2 * MINUTE).await;
}

#[tokio::test(start_paused = true)]
async fn a_programs_value_is_sent_once_although_the_link_flaps() {
    let sites = Sites::new(10_000);
    let [a, b] = sites.start().await;
    let mut display = subscriber_at_qos_0(&b, clean("display"), "n/#").await;
    sites.split(&[&a], &[&b]).await;
    a.node().publish_retained(Publish::new("n.0", "open").unwrap()).await.unwrap();
    sites.mesh.network().heal_all();
    assert_eq!(received(&mut display).await, ["n/0=open"]);

    sites.split(&[&a], &[&b]).await;
    sites.mesh.network().heal_all();
    expect_nothing(&mut display).await;
}

#[tokio::test(start_paused = true)]
async fn a_client_that_looked_up_a_stale_value_gets_the_current_one() {
    let sites = Sites::new(10_000);
    let [a, b] = sites.start().await;
    let mut sensor = clean("sensor").to(&a).await;
    retain(&mut sensor, RETAIN_AT_QOS_1, "n/0", "closed").await;
    sleep(MINUTE).await;
    sites.split(&[&a], &[&b]).await;
    retain(&mut sensor, RETAIN_AT_QOS_1, "n/0", "open").await;

    // This client reads the old value, as one does that resubscribes before the replica is repaired.
    let mut late = subscriber(&b, clean("late")).await;
    assert_eq!(received(&mut late).await, ["n/0=closed!"]);
    sites.mesh.network().heal_all();
    assert_eq!(received(&mut late).await, ["n/0=open"]);
}

#[tokio::test(start_paused = true)]
async fn a_persistent_session_ends_with_the_newer_of_two_conflicting_values() {
    let sites = Sites::new(10_000);
    let [a, b] = sites.start().await;
    let mut logger = subscriber(&b, persistent("logger")).await;
    sleep(SECOND).await;
    sites.split(&[&a], &[&b]).await;
    retain(&mut clean("far").to(&a).await, RETAIN_AT_QOS_1, "n/0", "older").await;
    // The second value is dated after the first, even if the system's clock has not advanced.
    let mut near = clean("near").to(&b).await;
    retain(&mut near, RETAIN_AT_QOS_1, "n/0", "newer").await;
    retain(&mut near, RETAIN_AT_QOS_1, "n/0", "newest").await;
    sites.mesh.network().heal_all();
    assert_eq!(received(&mut logger).await.last().unwrap(), "n/0=newest");
}

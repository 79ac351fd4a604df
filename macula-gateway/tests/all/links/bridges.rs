//! Bridges, with another gateway, mosquitto or a script as the broker.

use std::net::SocketAddr;

use macula::Publish;
use macula::authorization::Policy;
use macula_http::retained::is_clearing;
use macula_testkit::{TIMEOUT, in_time, wait_for, wait_until};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use super::{Site, next, next_stored};
use crate::mqtt::mosquitto::Mosquitto;
use crate::support::{Gateway, local_node, old_reading};

const PROTOCOLS: [&str; 2] = ["3.1.1", "5"];

const BOTH: &str = "topics = [{ filter = 'home/#', direction = 'both', qos = 1, prefix_there = 'house/' }]";

/// Returns a bridge's table. `what` holds its additional lines.
fn table(broker: SocketAddr, protocol: &str, what: &str) -> String {
    format!("[bridge.cloud]\nurl = 'mqtt://{broker}'\nprotocol = '{protocol}'\n{what}\n")
}

impl Site {
    async fn start_broker(&self) -> Gateway {
        let addr = self.addr.to_string();
        let builder = local_node().set("gateway.mqtt", addr.as_str());
        Gateway::start(builder.data_dir(self.directory.path())).await
    }

    /// Starts a node with a bridge, and waits until the bridge is up.
    async fn start_bridged(&self, table: &str) -> Gateway {
        self.write_links(table);
        let gateway = self.start().await;
        gateway.bridge_drained().await;
        gateway
    }
}

impl Gateway {
    async fn bridge_drained(&self) {
        let is_drained =
            || self.links().first().is_some_and(|link| link.trouble.is_none() && link.waiting == 0);
        wait_until("the bridge to drain", is_drained).await;
    }

    async fn bridge_fails_with(&self, text: &str) {
        let has_failed = || self.links()[0].trouble.as_ref().is_some_and(|trouble| trouble.contains(text));
        wait_until(text, has_failed).await;
    }

    async fn wait_for_values(&self, expected: &[&str]) {
        wait_for("the retained values", async || {
            let values = self.values().await;
            if values == expected { Ok(()) } else { Err(values) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_cross_in_both_directions_and_do_not_return() {
    for (protocol, extra) in [("5", ""), ("3.1.1", ""), ("3.1.1", "bridge_protocol = false")] {
        let site = Site::new();
        let broker = Gateway::mqtt().await;
        let house = site.start_bridged(&table(broker.addr, protocol, &format!("{BOTH}\n{extra}"))).await;
        let mut here = house.node.subscribe("home.#").await.unwrap();
        let mut there = broker.node.subscribe("house.#").await.unwrap();
        for round in ["1", "2"] {
            house.node.publish("home.hall", round).await.unwrap();
            assert_eq!(next(&mut here).await, format!("home.hall {round}"), "{protocol} {extra}");
            assert_eq!(next(&mut there).await, format!("house.home.hall {round}"));
            broker.node.publish("house.home.pump", round).await.unwrap();
            assert_eq!(next(&mut there).await, format!("house.home.pump {round}"));
            assert_eq!(next(&mut here).await, format!("home.pump {round}"), "{protocol} {extra}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn queues_survive_restarts_of_both_sides_in_order() {
    for (protocol, qos) in [("3.1.1", 2), ("5", 1)] {
        let site = Site::new();
        let cloud = Site::new();
        let topics = format!(
            "topics = [{{ filter = 'up/#', qos = {qos} }}, {{ filter = 'down/#', direction = 'in', qos = {qos} }}]"
        );
        let broker = cloud.start_broker().await;
        drop(broker.archive("up.#").await);
        let house = site.start_bridged(&table(cloud.addr, protocol, &topics)).await;
        drop(house.archive("down.#").await);

        broker.node.shutdown().await;
        for number in 0..50 {
            let message = Publish::new(&format!("up.{}", number % 3), number.to_string()).unwrap();
            let message = message.header("mqtt-qos", qos.to_string());
            assert!(house.node.publish_acknowledged(message, TIMEOUT).await.unwrap().is_complete());
        }
        house.node.shutdown().await;
        let broker = cloud.start_broker().await;
        for number in 0..50 {
            broker.publish_stored("down.pump", &number.to_string()).await;
        }

        let house = site.start().await;
        let mut up = broker.archive("up.#").await;
        let mut down = house.archive("down.#").await;
        for number in 0..50 {
            assert_eq!(next_stored(&mut up).await, number.to_string(), "{protocol}");
            assert_eq!(next_stored(&mut down).await, number.to_string(), "{protocol}");
        }
        house.bridge_drained().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn retained_values_and_the_state_reach_the_broker() {
    let site = Site::new();
    let broker = Gateway::mqtt().await;
    let house = site.start().await;
    house.change_value("home.mode", Some("day")).await;
    let what = format!("{BOTH}\nstate_topic = 'home/bridge'\nstate_topic_there = 'state'");
    house.write_links(&table(broker.addr, "5", &what)).await;
    broker.wait_for_values(&["house.home.mode day", "state 1"]).await;
    house.wait_for_values(&["home.bridge 1", "home.mode day"]).await;
    house.change_value("home.mode", None).await;
    broker.wait_for_values(&["state 1"]).await;
    // The acknowledgement may still be on its way, and only an empty queue is deleted.
    house.bridge_drained().await;

    house.write_links("").await;
    broker.wait_for_values(&["state 0"]).await;
    house.wait_for_values(&["home.bridge 0"]).await;
    wait_until("the queue to be deleted", || house.link_queues() == 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retain_flag_can_be_omitted_from_values_the_state_and_the_will() {
    let site = Site::new();
    let broker = Gateway::mqtt().await;
    let mut there = broker.node.subscribe("house.#").await.unwrap();
    let what = "outgoing_retain = false\nstate_topic_there = 'house/state'\n\
                topics = [{ filter = 'home/#', qos = 1, prefix_there = 'house/' }]";
    let house = site.start_bridged(&table(broker.addr, "3.1.1", what)).await;
    assert_eq!(next(&mut there).await, "house.state 1");
    house.change_value("home.mode", Some("day")).await;
    assert_eq!(next(&mut there).await, "house.home.mode day");
    house.bridge_drained().await;
    house.write_links("").await;
    // The snapshot of retained values may repeat the change.
    while next(&mut there).await != "house.state 0" {}
    assert_eq!(broker.values().await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn empty_message_without_the_retain_flag_clears_nothing() {
    let site = Site::new();
    let broker = Gateway::mqtt().await;
    let mut there = broker.node.subscribe("lamp").await.unwrap();
    let ((), value) = tokio::join!(broker.change_value("lamp", Some("on")), next(&mut there));
    assert_eq!(value, "lamp on");
    let house = site.start_bridged(&table(broker.addr, "5", "topics = [{ filter = 'lamp', qos = 1 }]")).await;
    house.publish_stored("lamp", "").await;
    assert_eq!(next(&mut there).await, "lamp ");
    assert_eq!(broker.values().await, ["lamp on"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn clearing_message_from_the_broker_keeps_its_retain_flag() {
    let site = Site::new();
    let broker = Gateway::mqtt().await;
    let house = site.start_bridged(&table(broker.addr, "5", BOTH)).await;
    let mut here = house.node.subscribe("home.#").await.unwrap();
    let publish = async {
        broker.change_value("house.home.lamp", None).await;
        broker.publish_stored("house.home.lamp", "").await;
    };
    let receive = async {
        for has_flag in [true, false] {
            let message = in_time("an empty message", here.recv()).await.unwrap();
            assert_eq!(is_clearing(&message), has_flag);
        }
    };
    tokio::join!(publish, receive);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs mosquitto"]
async fn two_meshes_share_retained_values_needs_mosquitto() {
    for protocol in PROTOCOLS {
        let mosquitto = Mosquitto::start();
        let table = table(([127, 0, 0, 1], mosquitto.port).into(), protocol, BOTH);
        let sites = [Site::new(), Site::new()];
        let a = sites[0].start_bridged(&table).await;
        let b = sites[1].start_bridged(&table).await;
        a.change_value("home.mode", Some("day")).await;
        b.wait_for_values(&["home.mode day"]).await;
        b.change_value("home.mode", None).await;
        a.wait_for_values(&[]).await;
        assert_eq!((a.links()[0].received, b.links()[0].received), (1, 1), "{protocol}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_messages_and_subscriptions_are_reported_and_block_nothing() {
    let site = Site::new();
    let broker = Gateway::mqtt().await;
    broker.allow("publish = ['home.allowed']");
    let mut there = broker.node.subscribe("home.#").await.unwrap();
    let what = "clean_session = true\npacket_bytes_max = 1000\ntopics = [{ filter = 'home/#', direction = 'both', qos = 1 }]";
    let house = site.start_bridged(&table(broker.addr, "5", what)).await;
    house.publish_stored("home.forbidden", "1").await;
    house.publish_stored("home.allowed", &"2".repeat(1000)).await;
    house.publish_stored("home.allowed", "3").await;
    assert_eq!(next(&mut there).await, "home.allowed 3");
    house.bridge_drained().await;
    assert_eq!(house.links()[0].dropped, 2);
    house.nth_event("link_dropped", 2).await;
    let troubles = house.node.operator().gateway().unwrap().troubles();
    assert!(
        troubles.iter().any(|(why, _)| why.contains("refused the subscription to `home/#`")),
        "{troubles:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn policy_stops_a_bridge() {
    let site = Site::new();
    let broker = Gateway::mqtt().await;
    let house = site.start_bridged(&table(broker.addr, "5", BOTH)).await;
    let policy = format!("[node.{}]\nsubscribe = ['#']\ndurable = ['#']", house.node.node_id());
    house.node.operator().set_policy(Some(Policy::parse("policy.toml", &policy).unwrap()));
    // The bridge checks the policy before it handles the next packet.
    broker.node.publish("house.home.pump", "on").await.unwrap();
    house.bridge_fails_with("does not allow the link's node to publish").await;
    assert_eq!(house.links()[0].received, 0);
}

/// Returns the table of a bridge with failover.
fn failover_table(broker: SocketAddr, client_id: &str) -> String {
    let topics = format!("topics = [{{ filter = 'home/#', qos = 1, prefix_there = '{client_id}/' }}]");
    table(broker, "5", &format!("failover = true\nclient_id = '{client_id}'\n{topics}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn bridges_with_the_same_name_and_different_sessions_both_run() {
    let broker = Gateway::mqtt().await;
    let mut there = broker.node.subscribe("*.home.#").await.unwrap();
    let sites = [Site::new(), Site::new()];
    let a = sites[0].start_bridged(&failover_table(broker.addr, "a")).await;
    let b = sites[1].start().await;
    b.join(&a).await;
    b.write_links(&failover_table(broker.addr, "b")).await;
    b.bridge_drained().await;
    a.publish_stored("home.hall", "1").await;
    let mut received = [next(&mut there).await, next(&mut there).await];
    received.sort();
    assert_eq!(received, ["a.home.hall 1", "b.home.hall 1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_takes_over_to_send_messages_that_only_it_has() {
    let cloud = Site::new();
    let sites = [Site::new(), Site::new()];
    let table = failover_table(cloud.addr, "house");
    sites[0].write_links(&table);
    let a = sites[0].start().await;
    wait_until("the queue to be created", || a.link_queues() == 1).await;
    a.publish_stored("home.hall", "stranded").await;
    a.change_value("home.mode", Some("day")).await;
    a.node.shutdown().await;

    let broker = cloud.start_broker().await;
    let mut hall = broker.archive("house.home.hall").await;
    let b = sites[1].start_bridged(&table).await;
    let builder = local_node().set("gateway.http", "0").data_dir(sites[0].directory.path());
    let a = Gateway::start(builder.seed(&b.node.listen_addrs()[0].to_string())).await;
    wait_until("the standby", || a.links().first().is_some_and(|link| link.is_standby)).await;
    a.publish_stored("home.hall", "shared").await;
    a.change_value("home.mode", Some("night")).await;
    assert_eq!(next_stored(&mut hall).await, "shared");
    assert_eq!(next_stored(&mut hall).await, "stranded");
    a.publish_stored("home.hall", "last").await;
    assert_eq!(next_stored(&mut hall).await, "last");
    a.bridge_drained().await;
    assert_eq!(broker.values().await, ["house.home.mode night"]);
    assert!(b.links()[0].is_standby);
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_with_wider_mappings_sends_only_the_messages_that_the_active_node_lacks() {
    let cloud = Site::new();
    let broker = cloud.start_broker().await;
    let mut home = broker.archive("home.#").await;
    let table = |topics| {
        table(cloud.addr, "5", &format!("failover = true\nclient_id = 'house'\ntopics = [{topics}]"))
    };
    let sites = [Site::new(), Site::new()];
    let a = sites[0].start_bridged(&table("{ filter = 'home/hall/#', qos = 1 }")).await;
    let b = sites[1].start().await;
    b.join(&a).await;
    b.write_links(&table("{ filter = 'home/#', qos = 1 }")).await;
    wait_until("the standby", || b.links().first().is_some_and(|link| link.is_standby)).await;
    b.publish_stored("home.hall", "before").await;
    b.publish_stored("home.attic", "between").await;
    b.publish_stored("home.hall", "after").await;
    for expected in ["before", "after", "between"] {
        assert_eq!(next_stored(&mut home).await, expected);
    }
    b.publish_stored("home.hall", "last").await;
    assert_eq!(next_stored(&mut home).await, "last");
    wait_until("the other queue to drain", || a.links()[0].is_standby && a.links()[0].waiting == 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn policy_that_prevents_failover_is_reported() {
    let site = Site::new();
    let broker = Gateway::mqtt().await;
    let house = site.start_bridged(&failover_table(broker.addr, "house")).await;
    let is_reported = || {
        let troubles = house.node.operator().gateway().unwrap().troubles();
        troubles.iter().any(|(why, _)| why.contains("runs without failover"))
    };
    for (procedures, is_forbidden) in
        [("other", true), ("$gateway/bridge/+", false), ("other", true), ("#", false)]
    {
        let rights = format!("register = ['{procedures}']\ncall = ['{procedures}']");
        let policy = format!("[all_nodes]\nsubscribe = ['#']\ndurable = ['#']\n{rights}");
        house.node.operator().set_policy(Some(Policy::parse("policy.toml", &policy).unwrap()));
        wait_until("the warning to follow the policy", || is_reported() == is_forbidden).await;
    }
}

/// Reads a packet of less than 128 bytes, and returns its body.
async fn read_packet(stream: &mut TcpStream) -> Vec<u8> {
    let [_, length] = in_time("a packet", stream.read_u16()).await.unwrap().to_be_bytes();
    let mut body = vec![0; usize::from(length)];
    stream.read_exact(&mut body).await.unwrap();
    body
}

/// Accepts connections until one does not ask for the bridge protocol.
async fn accept_plain_client(listener: &TcpListener) -> TcpStream {
    loop {
        let (mut stream, _) = in_time("a connection", listener.accept()).await.unwrap();
        let is_bridge = read_packet(&mut stream).await[6] == 0x84;
        stream.write_all(&[0x20, 2, 0, u8::from(is_bridge)]).await.unwrap();
        if !is_bridge {
            return stream;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn message_that_makes_a_plain_broker_disconnect_is_named_and_kept() {
    let site = Site::new();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let table = table(listener.local_addr().unwrap(), "3.1.1", "topics = [{ filter = 'camera', qos = 1 }]");
    let (house, mut stream) = tokio::join!(site.start_bridged(&table), accept_plain_client(&listener));
    house.publish_stored("camera", "picture").await;
    assert!(read_packet(&mut stream).await.ends_with(b"picture"));
    drop(stream);
    assert!(read_packet(&mut accept_plain_client(&listener).await).await.ends_with(b"picture"));
    house.bridge_fails_with("blocked by a message of 7 bytes on `camera`").await;
    assert_eq!((house.links()[0].waiting, house.links()[0].dropped), (1, 0));
}

/// Plays an MQTT 3.1.1 broker that closes the connection on the payload `poison`. Returns the acknowledged
/// payloads once `last` is among them.
async fn serve_until_last(listener: &TcpListener) -> (TcpStream, Vec<String>) {
    let mut accepted = Vec::new();
    loop {
        let mut stream = accept_plain_client(listener).await;
        loop {
            let body = read_packet(&mut stream).await;
            let (packet_id, payload) = body[2 + usize::from(body[1])..].split_at(2);
            if payload == b"poison" {
                break;
            }
            stream.write_all(&[0x40, 2, packet_id[0], packet_id[1]]).await.unwrap();
            accepted.push(String::from_utf8_lossy(payload).into_owned());
            if payload == b"last" {
                return (stream, accepted);
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn blocked_queue_is_reported_and_both_remedies_keep_the_other_messages() {
    let both = "topics = [{ filter = 'camera/#', qos = 1 }, { filter = 'a', qos = 1 }]";
    for remedy in
        ["topics = [{ filter = 'a', qos = 1 }]".to_owned(), format!("{both}\npacket_bytes_max = 64")]
    {
        let camera = format!("camera.{}", "x".repeat(64));
        let site = Site::new();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        site.write_links(&table(addr, "3.1.1", both));
        let house = site.start().await;
        wait_until("the queue to be created", || house.link_queues() == 1).await;
        house.publish_stored(&camera, "poison").await;
        house.publish_stored("a", "next").await;
        house.publish_stored("a", "last").await;
        let repair = async {
            house.bridge_fails_with("blocked by a message of 6 bytes on `camera/x").await;
            let troubles = house.node.operator().gateway().unwrap().troubles();
            assert!(troubles.iter().any(|(why, _)| why.contains("the queue is blocked")), "{troubles:?}");
            house.write_links(&table(addr, "3.1.1", &remedy)).await;
        };
        let ((_stream, accepted), ()) = tokio::join!(serve_until_last(&listener), repair);
        assert_eq!(accepted, ["next", "last"], "{remedy}");
        house.bridge_drained().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tls_bridge_verifies_the_broker() {
    let clouds = [Site::new(), Site::new()];
    let mut brokers = Vec::new();
    for cloud in &clouds {
        let builder = local_node().set("gateway.mqtt_tls", "0").data_dir(cloud.directory.path());
        brokers.push(Gateway::start(builder).await);
    }
    let trusting = |cloud: &Site| {
        let file = cloud.directory.path().join("https.pem");
        format!(
            "[bridge.cloud]\nurl = 'mqtts://{}'\ncertificate_file = '{}'\n{BOTH}",
            brokers[0].addr,
            file.display()
        )
    };
    let site = Site::new();
    let house = site.start_bridged(&trusting(&clouds[0])).await;
    house.write_links(&trusting(&clouds[1])).await;
    house.bridge_fails_with("TLS handshake failed").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_time_is_sent_on_request() {
    for (setting, expected) in [("", None), ("outgoing_time = true", Some(&b"1500"[..]))] {
        let site = Site::new();
        let broker = Gateway::mqtt().await;
        let mut there = broker.node.subscribe("meter").await.unwrap();
        let what = format!("{setting}\ntopics = [{{ filter = 'meter', qos = 1 }}]");
        let house = site.start_bridged(&table(broker.addr, "5", &what)).await;
        house.node.publish_acknowledged(old_reading("meter"), TIMEOUT).await.unwrap();
        let message = in_time("a message", there.recv()).await.unwrap();
        assert_eq!(message.headers.get("macula-time").map(|value| &value[..]), expected);
    }
}

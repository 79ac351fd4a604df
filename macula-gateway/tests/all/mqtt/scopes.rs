//! Sites with scopes of their own, behind modelled routers.

mod new_board;
mod renaming;
mod values;
mod wills;

use macula::diagnostics::Verdict;
use macula::testing::{Injected, LineFaults, MemoryUdp, Router};
use macula::trace::{TraceCause, TraceOptions};
use macula::{Name, Node, NodeBuilder, Publish};
use macula_gateway::testing::TestGateway;
use tempfile::TempDir;
use tokio::time::{sleep, timeout};

use super::outages::{MINUTE, SECOND, clean, expect_disconnect, persistent, promptly};
use super::probe::{Connect, Probe, block, text};

const SERVER: &str = "203.0.113.1:4000";
const RETAIN: u8 = 1;
const NOTHING: [&str; 0] = [];

struct World {
    internet: MemoryUdp,
    directory: TempDir,
}

impl World {
    async fn start() -> (Self, TestGateway) {
        let world = Self { internet: MemoryUdp::default(), directory: tempfile::tempdir().unwrap() };
        let server =
            start(world.builder(&world.internet, "server").listen(SERVER).set("pubsub.direct_max", "3"))
                .await;
        (world, server)
    }

    fn builder(&self, network: &MemoryUdp, name: &str) -> NodeBuilder {
        let injected = Injected { network: Some(network.clone()), ..Injected::default() };
        Node::builder()
            .name(name)
            .data_dir(self.directory.path().join(name))
            .injected(injected)
            .on_this_runtime()
    }

    fn lan(&self, number: u8) -> MemoryUdp {
        self.internet.site(Router::home([198, 51, 100, number].into()))
    }

    fn unscoped(&self, lan: &MemoryUdp, name: &str) -> NodeBuilder {
        self.builder(lan, name).listen("192.168.1.2:4000").seed(SERVER)
    }

    fn scoped(&self, lan: &MemoryUdp, name: &str) -> NodeBuilder {
        self.unscoped(lan, name)
            .set("scope.enabled", "true")
            .set("scope.export", "z/+")
            .set("scope.import", "z/+/set")
            .set("scope.shared", "fleet/#")
    }

    fn spare_of_van(&self, lan: &MemoryUdp) -> NodeBuilder {
        self.scoped(lan, "spare").listen("192.168.1.3:4000").set("scope.name", "van")
    }
}

async fn start(builder: NodeBuilder) -> TestGateway {
    TestGateway::start(builder.start().await.unwrap()).await
}

/// Starts a node, and waits until it knows that it is behind a NAT.
async fn settled(builder: NodeBuilder) -> TestGateway {
    let gateway = start(builder).await;
    sleep(MINUTE).await;
    gateway
}

async fn stop(gateway: TestGateway, lan: &MemoryUdp) {
    let addr = gateway.node().listen_addrs()[0];
    gateway.node().shutdown().await;
    lan.unbind(addr);
    sleep(10 * SECOND).await;
}

async fn set_uplink(lan: &MemoryUdp, is_up: bool) {
    lan.change_router(|router| router.blocks = if is_up { |_| false } else { |_| true });
    sleep(2 * MINUTE).await;
}

async fn subscriber(gateway: &TestGateway, connect: Connect<'_>, filter: &str) -> Probe {
    let mut client = connect.to(gateway).await;
    assert_eq!(client.try_subscribe(filter).await, 1, "{filter}");
    client
}

/// Publishes each `TOPIC PAYLOAD` at QoS 1.
async fn publish(gateway: &TestGateway, flags: u8, messages: &[&str]) {
    let mut client = clean(&format!("script-{}", gateway.node().name())).to(gateway).await;
    for message in messages {
        let (topic, payload) = message.split_once(' ').unwrap();
        client.send(0x32 | flags, &[text(topic), vec![0, 7], block(5, &[]), payload.into()].concat()).await;
        let ack = client.next().await;
        assert!(ack[0] == 0x40 && ack.get(4).is_none_or(|reason| *reason < 0x80), "{topic}: {ack:?}");
    }
}

/// Acknowledges and returns each `TOPIC PAYLOAD` until there is a pause.
async fn received(client: &mut Probe) -> Vec<String> {
    let mut messages = Vec::new();
    while let Ok(packet) = timeout(15 * SECOND, client.bytes()).await {
        let packet = packet.expect("the connection is open");
        assert_eq!(packet[0] & 0xF0, 0x30, "{packet:?} after {messages:?}");
        let body = &packet[2 + packet[1..].iter().take_while(|byte| **byte >= 0x80).count()..];
        let (topic, rest) = body[2..].split_at(body[1].into());
        let (id, rest) = rest.split_at(if packet[0] & 0b110 == 0 { 0 } else { 2 });
        if !id.is_empty() {
            client.send(0x40, id).await;
        }
        messages.push(String::from_utf8([topic, b" ", &rest[1 + usize::from(rest[0])..]].concat()).unwrap());
    }
    messages
}

async fn retained(gateway: &TestGateway, filter: &str) -> Vec<String> {
    received(&mut subscriber(gateway, clean("reader"), filter).await).await
}

/// Leaves out the check of the listener, whose address this machine does not have.
async fn warnings(gateway: &TestGateway) -> Vec<String> {
    let checks = gateway.node().operator().health_report().await.checks.into_iter();
    checks.filter(|it| it.verdict != Verdict::Ok && it.name != "listener").map(|it| it.message).collect()
}

#[tokio::test(start_paused = true)]
async fn identical_sites_exchange_only_what_is_listed() {
    let (world, server) = World::start().await;
    let van = settled(world.scoped(&world.lan(1), "van")).await;
    let shop = settled(world.scoped(&world.lan(2), "shop")).await;
    let mut clients = Vec::new();
    for gateway in [&server, &van, &shop] {
        let bridge = Connect { will: Some("z/state"), ..persistent("zigbee2mqtt") };
        clients.push([subscriber(gateway, bridge, "#").await, subscriber(gateway, clean("live"), "#").await]);
    }
    publish(&van, RETAIN, &["z/lamp 1", "z/lamp/set 2", "home/door 3"]).await;
    let commands = ["sites/shop/z/lamp/set 4", "sites/shop/z/lamp 5", "z/lamp/set 6", "fleet/firmware 7"];
    publish(&server, RETAIN, &commands).await;
    let expected = [
        [&["sites/van/z/lamp 1"], &commands[..]].concat(),
        vec!["z/lamp 1", "z/lamp/set 2", "home/door 3", "fleet/firmware 7"],
        vec!["z/lamp/set 4", "fleet/firmware 7"],
    ];
    for ((gateway, pair), mut expected) in [&server, &van, &shop].into_iter().zip(&mut clients).zip(expected)
    {
        for client in pair {
            assert_eq!(received(client).await, expected);
        }
        expected.sort_unstable();
        assert_eq!(retained(gateway, "#").await, expected);
        assert_eq!(warnings(gateway).await, NOTHING);
    }
    assert!([&van, &shop].iter().all(|site| site.node().operator().peers().len() == 1));

    drop(clients.pop());
    assert_eq!(received(&mut clients[0][0]).await, ["sites/shop/z/state bye"]);
    assert_eq!(received(&mut clients[1][0]).await, NOTHING);
}

#[tokio::test(start_paused = true)]
async fn local_topics_cost_nothing_on_the_uplink() {
    let (world, server) = World::start().await;
    let lan = world.lan(1);
    let van = settled(world.scoped(&lan, "van")).await;
    let _archive = subscriber(&server, persistent("archive"), "#").await;
    let _monitor = subscriber(&van, persistent("monitor"), "#").await;
    sleep(20 * MINUTE).await;
    let before = lan.uplink_bytes();
    let period = sleep(MINUTE);
    for number in 0..100 {
        let id = format!("device{number}");
        let connect = Connect { will: Some("home/gone"), will_retain: true, ..persistent(&id) };
        let _device = subscriber(&van, connect, &format!("home/{number}/#")).await;
        publish(&van, RETAIN, &[&format!("home/{number}/state on")]).await;
        publish(&server, 0, &["sites/van/statistics 1"]).await;
    }
    period.await;
    let busy = lan.uplink_bytes() - before;
    sleep(MINUTE).await;
    let idle = lan.uplink_bytes() - before - busy;
    assert!(busy < idle + 2_000, "{busy} bytes, and {idle} when idle");
}

#[tokio::test(start_paused = true)]
async fn nothing_is_lost_in_an_outage_with_a_restart() {
    let (world, server) = World::start().await;
    let lan = world.lan(1);
    let van = settled(world.scoped(&lan, "van")).await;
    let mut archive = subscriber(&server, persistent("archive"), "sites/#").await;
    let mut dashboard = subscriber(&server, clean("dashboard"), "sites/+/z/meter").await;
    drop(subscriber(&van, persistent("lamp"), "z/lamp/#").await);
    set_uplink(&lan, false).await;
    publish(&server, 0, &["sites/van/z/lamp/set remote"]).await;
    publish(&van, RETAIN, &["z/meter 1", "z/lamp/colour red"]).await;
    stop(van, &lan).await;
    let van = settled(world.scoped(&lan, "van")).await;
    promptly("a reading", publish(&van, 0, &["z/meter 2"])).await;
    assert_eq!(retained(&van, "#").await, ["z/lamp/colour red", "z/meter 1"]);
    set_uplink(&lan, true).await;

    assert_eq!(received(&mut archive).await[1..], ["sites/van/z/meter 1", "sites/van/z/meter 2"]);
    assert_eq!(
        received(&mut persistent("lamp").to(&van).await).await,
        ["z/lamp/colour red", "z/lamp/set remote"]
    );
    assert_eq!(retained(&server, "#").await, ["sites/van/z/meter 1"]);
    let closed = async { while dashboard.bytes().await.is_some() {} };
    timeout(MINUTE, closed).await.expect("a client that has missed a message is disconnected");
}

#[tokio::test(start_paused = true)]
async fn a_client_that_misses_a_command_is_disconnected() {
    let (world, server) = World::start().await;
    let lan = world.lan(1);
    let van = settled(world.scoped(&lan, "van")).await;
    let mut lamp = subscriber(&van, clean("lamp"), "z/lamp/set").await;
    let mut plug = subscriber(&van, clean("plug"), "z/plug/#").await;
    set_uplink(&lan, false).await;
    publish(&server, 0, &["sites/van/z/lamp/set on", "sites/van/z/plug on", "z/plug/set on"]).await;
    set_uplink(&lan, true).await;
    expect_disconnect(&mut lamp, 0x83).await;
    assert_eq!(received(&mut plug).await, NOTHING);
}

#[tokio::test(start_paused = true)]
async fn two_gateways_share_a_scope_and_fail_over_without_the_uplink() {
    let (world, server) = World::start().await;
    let lan = world.lan(1);
    let van = settled(world.scoped(&lan, "van")).await;
    publish(&van, RETAIN, &["home/mode eco"]).await;
    let spare = settled(world.spare_of_van(&lan)).await;
    let mut archive = subscriber(&server, persistent("archive"), "#").await;
    set_uplink(&lan, false).await;

    let mut panel = subscriber(&spare, clean("panel"), "home/#").await;
    let mut lamp =
        subscriber(&van, Connect { will: Some("home/gone"), ..persistent("lamp") }, "+/lamp").await;
    publish(&van, 0, &["home/lamp 1"]).await;
    publish(&spare, 0, &["z/lamp 2"]).await;
    assert_eq!(received(&mut lamp).await, ["home/lamp 1", "z/lamp 2"]);
    publish(&van, 0, &["home/lamp 3"]).await;
    lan.unbind(van.node().listen_addrs()[0]);
    sleep(MINUTE).await;
    publish(&spare, 0, &["z/lamp 4"]).await;
    assert_eq!(received(&mut panel).await, ["home/mode eco", "home/lamp 1", "home/lamp 3", "home/gone bye"]);
    assert_eq!(received(&mut persistent("lamp").to(&spare).await).await, ["home/lamp 3", "z/lamp 4"]);
    assert_eq!(retained(&spare, "home/#").await, ["home/mode eco"]);
    set_uplink(&lan, true).await;
    assert_eq!(received(&mut archive).await, ["sites/van/z/lamp 2", "sites/van/z/lamp 4"]);
}

#[tokio::test(start_paused = true)]
async fn each_scope_has_its_own_shared_subscriptions() {
    let (world, server) = World::start().await;
    let van = start(world.scoped(&world.lan(1), "van")).await;
    let spare = settled(world.spare_of_van(&world.lan(2))).await;
    let mut outside = subscriber(&server, persistent("worker"), "$share/g/#").await;
    let mut first = subscriber(&van, persistent("first"), "$share/g/#").await;
    let mut second = subscriber(&spare, persistent("second"), "$share/g/#").await;
    publish(&van, 0, &["jobs 1", "jobs 2", "z/lamp 3"]).await;
    let from_server = ["sites/van/jobs 4", "sites/van/z/lamp/set 5", "fleet/news 6"];
    publish(&server, 0, &from_server).await;
    let mut inside = [received(&mut first).await, received(&mut second).await].concat();
    inside.sort();
    assert_eq!(inside, ["fleet/news 6", "jobs 1", "jobs 2", "z/lamp 3", "z/lamp/set 5"]);
    assert_eq!(received(&mut outside).await, [&["sites/van/z/lamp 3"], &from_server[..]].concat());
    assert!(server.node().operator().backlogs().iter().all(|it| it.is_local || it.messages == 0));

    // These do not fit into one directory record.
    for number in 0..60 {
        assert_eq!(second.try_subscribe(&format!("$share/g/$app/+/{number}")).await, 1);
    }
    publish(&van, 0, &["$app/x/59 7"]).await;
    assert_eq!(received(&mut second).await, ["$app/x/59 7"]);
}

#[tokio::test(start_paused = true)]
async fn calls_and_response_topics_get_the_prefix() {
    let (world, server) = World::start().await;
    let van = settled(world.scoped(&world.lan(1), "van")).await;
    let mut device = clean("device").to(&van).await;
    assert!(device.try_subscribe("$serve/reboot").await < 0x80);
    let call = tokio::spawn({
        let node = server.node().clone();
        async move { node.call("sites.van.reboot", "now").await }
    });
    assert_eq!(device.topic().await, "$serve/reboot");
    device.send(0x30, &[text("$answer/1"), block(5, &[]), b"done".to_vec()].concat()).await;
    assert_eq!(call.await.unwrap().unwrap().payload, "done");

    let request = |topic, answer| [text(topic), block(5, &[vec![0x08], text(answer)].concat())].concat();
    let mut far = subscriber(&server, clean("far"), "#").await;
    let mut near = subscriber(&van, clean("near"), "#").await;
    device.send(0x30, &request("z/time", "z/time/set")).await;
    assert_eq!(far.next().await[2..], request("sites/van/z/time", "sites/van/z/time/set"));
    assert_eq!(near.next().await[2..], request("z/time", "z/time/set"));
}

#[tokio::test(start_paused = true)]
async fn the_later_retained_value_wins_on_an_imported_topic() {
    let (world, server) = World::start().await;
    let van = settled(world.scoped(&world.lan(1), "van")).await;
    let large = format!("z/a/set {}", "x".repeat(100_000));
    for (is_local, message) in [
        (false, "z/a/set 1"),
        (true, "z/a/set "),
        (false, &large),
        (true, &large),
        (false, "z/a/set "),
        (true, "z/a/set 2"),
    ] {
        match is_local {
            true => publish(&van, RETAIN, &[message]).await,
            false => publish(&server, RETAIN, &[&format!("sites/van/{message}")]).await,
        }
        sleep(SECOND).await;
        for filter in ["z/a/set", "z/#"] {
            assert_eq!(
                retained(&van, filter).await,
                Vec::from_iter(Some(message).filter(|it| !it.ends_with(' ')))
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn switching_the_scope_on_keeps_sessions_queues_and_retained_values() {
    let (world, server) = World::start().await;
    let lan = world.lan(1);
    let shop = start(world.unscoped(&world.lan(2), "shop")).await;
    let van = settled(world.unscoped(&lan, "van")).await;
    // After a restart of the site, only the server has this session.
    drop(subscriber(&van, persistent("sleeper"), "z/lamp/#").await);
    stop(van, &lan).await;
    let van = settled(world.unscoped(&lan, "van")).await;
    drop(subscriber(&van, persistent("lamp"), "z/lamp/#").await);
    let picture = format!("home/camera {}", "x".repeat(100_000));
    publish(&van, RETAIN, &["z/lamp 1", &picture]).await;
    publish(&server, RETAIN, &["z/plug/set on", "server/load 0"]).await;
    publish(&shop, RETAIN, &["z/till 5", "z/till/set 5"]).await;
    stop(van, &lan).await;
    publish(&server, 0, &["z/lamp/set 2"]).await;

    let van = start(world.scoped(&lan, "van")).await;
    assert_eq!(retained(&van, "#").await, [&picture, "z/lamp 1", "z/plug/set on"]);
    assert_eq!(retained(&server, "sites/#").await, ["sites/van/z/lamp 1", "sites/van/z/plug/set on"]);
    publish(&server, 0, &["sites/van/z/lamp/set 3", "z/lamp/set other"]).await;
    sleep(MINUTE).await;
    for id in ["lamp", "sleeper"] {
        assert!(!persistent(id).to(&server).await.has_session(), "the server has dropped {id}");
        let mut client = persistent(id).to(&van).await;
        assert!(client.has_session(), "{id}");
        assert_eq!(received(&mut client).await, ["z/lamp 1", "z/lamp/set 2", "z/lamp/set 3"], "{id}");
    }

    stop(van, &lan).await;
    let van = start(world.scoped(&lan, "van").set("scope.export", "z/+,home/#")).await;
    assert_eq!(retained(&server, "sites/van/+/camera").await, [format!("sites/van/{picture}")]);
    stop(van, &lan).await;
    let van = start(world.scoped(&lan, "van").set("scope.name", "lorry")).await;
    assert_eq!(retained(&van, "#").await, [&picture, "z/lamp 1", "z/plug/set on"]);
}

#[tokio::test(start_paused = true)]
async fn switching_the_scope_on_is_completed_after_an_outage() {
    let (world, server) = World::start().await;
    let lan = world.lan(1);
    let van = settled(world.unscoped(&lan, "van")).await;
    drop(subscriber(&van, persistent("sleeper"), "z/+/set").await);
    publish(&van, RETAIN, &["z/a old", "z/b old"]).await;
    stop(van, &lan).await;
    stop(settled(world.unscoped(&lan, "van")).await, &lan).await;
    publish(&server, 0, &["z/a/set 1"]).await;
    set_uplink(&lan, false).await;

    let van = settled(world.scoped(&lan, "van")).await;
    let mut sleeper = subscriber(&van, persistent("sleeper"), "z/+/set").await;
    publish(&van, RETAIN, &["z/a new"]).await;
    set_uplink(&lan, true).await;
    assert_eq!(received(&mut sleeper).await, ["z/a/set 1"]);
    assert_eq!(retained(&van, "#").await, ["z/a new", "z/b old"]);
    assert_eq!(retained(&server, "sites/#").await, ["sites/van/z/a new", "sites/van/z/b old"]);
    assert_eq!(warnings(&van).await, NOTHING);
}

#[tokio::test(start_paused = true)]
async fn trace_names_the_setting_that_stops_a_message() {
    let (world, server) = World::start().await;
    let van = settled(world.scoped(&world.lan(1), "van")).await;
    let _archive = subscriber(&server, persistent("archive"), "sites/+/+/door").await;
    for (gateway, topic, setting) in [
        (&van, "sites.van.home.door", "scope.export"),
        (&van, "home.door", "scope.export"),
        (&server, "sites.van.x", "scope.import"),
    ] {
        let message = Publish::to(topic.parse::<Name>().unwrap(), macula::pubsub::Payload::new("1"));
        let trace = gateway.node().operator().trace_publish(message, TraceOptions::default()).await.unwrap();
        let reason = &trace.reasons[0];
        assert!(reason.cause == TraceCause::Scope && format!("{reason:?}").contains(setting), "{trace:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn health_reports_an_identifier_that_two_sites_fight_over() {
    let (world, _server) = World::start().await;
    let van = settled(world.unscoped(&world.lan(1), "van")).await;
    let shop = settled(world.unscoped(&world.lan(2), "shop")).await;
    for connect in [clean, persistent] {
        let mut clients = Vec::new();
        for _ in 0..3 {
            assert_eq!(warnings(&van).await, NOTHING);
            for site in [&van, &shop] {
                clients.push(connect("zigbee2mqtt").to(site).await);
                sleep(5 * SECOND).await;
            }
        }
        let report = format!("{:?}", van.node().operator().health_report().await);
        assert!(
            ["client zigbee2mqtt", "keeps moving", "shop", "scope.enabled"]
                .iter()
                .all(|it| report.contains(it)),
            "{report}"
        );
        sleep(10 * MINUTE).await;
    }
}

#[tokio::test(start_paused = true)]
async fn health_reports_sites_that_share_a_scope_by_accident() {
    let (world, _server) = World::start().await;
    let van = settled(world.scoped(&world.lan(1), "van")).await;
    let other = settled(world.spare_of_van(&world.lan(2)).set("scope.export", "#")).await;
    assert!(warnings(&van).await[0].contains("has another uplink"));
    assert!(warnings(&other).await[0].contains("shares other topics"));
}

#[tokio::test(start_paused = true)]
async fn a_long_queue_returns_from_the_server() {
    let (world, server) = World::start().await;
    server.node().operator().set_config("gateway.queue_messages_max", "10").unwrap();
    let lan = world.lan(1);
    let van = settled(world.unscoped(&lan, "van")).await;
    drop(subscriber(&van, persistent("sleeper"), "z/+/set").await);
    stop(van, &lan).await;
    stop(settled(world.unscoped(&lan, "van")).await, &lan).await;
    let commands: Vec<String> = (0..100).map(|number| format!("z/a/set {number}")).collect();
    publish(&server, 0, &commands.iter().map(String::as_str).collect::<Vec<_>>()).await;
    let van = settled(world.scoped(&lan, "van")).await;
    assert!(!persistent("sleeper").to(&server).await.has_session());
    assert_eq!(received(&mut persistent("sleeper").to(&van).await).await, commands);
}

#[tokio::test(start_paused = true)]
async fn other_sites_and_shared_topics_connect_no_sites() {
    let (world, server) = World::start().await;
    let mut sites = Vec::new();
    for number in 1..=5 {
        let lan = world.lan(number);
        let site = settled(world.scoped(&lan, &format!("site{number}")).set("node.metered", "true")).await;
        sites.push((subscriber(&site, persistent("zigbee2mqtt"), "#").await, site, lan));
    }
    for _ in 0..5 {
        publish(&server, RETAIN, &["fleet/firmware 2"]).await;
        server.node().publish("fleet.time", "now").await.unwrap();
        sleep(5 * SECOND).await;
    }
    for (device, site, _) in &mut sites {
        assert_eq!(received(device).await.len(), 10);
        assert_eq!(site.node().operator().peers().len(), 1);
    }
    sleep(12 * MINUTE).await;
    let before = sites[0].2.uplink_bytes();
    set_uplink(&sites[1].2, false).await;
    set_uplink(&sites[1].2, true).await;
    let bytes = sites[0].2.uplink_bytes() - before;
    assert!(bytes < 8_000, "{bytes} bytes");
}

#[tokio::test(start_paused = true)]
async fn a_renamed_scope_keeps_its_commands_and_latest_values() {
    let (world, server) = World::start().await;
    let lan = world.lan(1);
    let van = settled(world.scoped(&lan, "van")).await;
    drop(subscriber(&van, persistent("lamp"), "z/lamp/set").await);
    publish(&van, RETAIN, &["z/a 1", "home/b 1"]).await;
    publish(&server, RETAIN, &["sites/van/z/c/set 1"]).await;
    stop(van, &lan).await;
    publish(&server, 0, &["sites/van/z/lamp/set on"]).await;

    let bus = settled(world.scoped(&lan, "van").set("scope.name", "bus")).await;
    assert_eq!(received(&mut persistent("lamp").to(&bus).await).await, ["z/lamp/set on"]);
    assert_eq!(retained(&bus, "#").await, ["home/b 1", "z/a 1", "z/c/set 1"]);
    publish(&bus, RETAIN, &["z/a 2", "home/b "]).await;
    publish(&server, RETAIN, &["sites/bus/z/c/set "]).await;
    stop(bus, &lan).await;
    assert_eq!(retained(&settled(world.scoped(&lan, "van")).await, "#").await, ["z/a 2"]);
}

#[tokio::test(start_paused = true)]
async fn a_scope_ends_only_on_request() {
    let (world, server) = World::start().await;
    let lan = world.lan(1);
    let van = settled(world.scoped(&lan, "van")).await;
    drop(subscriber(&van, persistent("lamp"), "z/lamp/set").await);
    publish(&van, RETAIN, &["home/a 1"]).await;
    stop(van, &lan).await;
    publish(&server, 0, &["sites/van/z/lamp/set on"]).await;
    let error = world.unscoped(&lan, "van").start().await.unwrap_err();
    assert!(error.to_string().contains("lacks the section `scope`"), "{error}");
    let error = world.unscoped(&lan, "van").set("scope.enabled", "false").start().await.unwrap_err();
    assert!(error.to_string().contains("would be lost"), "{error}");

    stop(settled(world.scoped(&lan, "van").set("scope.shared", "#")).await, &lan).await;
    let van = settled(world.unscoped(&lan, "van").set("scope.enabled", "false")).await;
    assert_eq!(received(&mut persistent("lamp").to(&van).await).await, ["z/lamp/set on"]);
    assert_eq!(retained(&van, "#").await, ["home/a 1"]);
}

#[tokio::test(start_paused = true)]
async fn a_durable_subscription_of_a_user_follows_the_scope_and_its_imports() {
    let (world, server) = World::start().await;
    let lan = world.lan(1);
    let van = settled(world.unscoped(&lan, "van")).await;
    let options = macula::pubsub::SubscribeOptions::default().durable("app").unwrap().for_user("anna");
    drop(van.node().subscribe_durable(van.node().realm(), "z.#", options).await.unwrap());
    stop(van, &lan).await;
    let backlog =
        |at: &TestGateway| at.node().operator().backlogs().into_iter().find(|it| it.name == "app").unwrap();
    for (import, sent, stored) in [("z/+/set", 1, 2), ("z/#", 3, 5)] {
        let van = settled(world.scoped(&lan, "van").set("scope.import", import)).await;
        publish(&van, 0, &["z/a 1"]).await;
        publish(&server, 0, &["z/a 2", "sites/van/z/a 3", "sites/van/z/a/set 4"]).await;
        sleep(SECOND).await;
        assert_eq!((backlog(&server).matched, backlog(&van).messages), (sent, stored));
        assert_eq!(backlog(&van).patterns, ["sites.van.z.#"]);
        stop(van, &lan).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_uplink_does_not_hold_up_retained_values() {
    let (world, server) = World::start().await;
    let lan = world.lan(1);
    let faults = LineFaults::default();
    let injected =
        Injected { network: Some(lan.clone()), line_faults: Some(faults.clone()), ..Injected::default() };
    let van = settled(world.scoped(&lan, "van").injected(injected)).await;
    let mut backend = subscriber(&server, clean("backend"), "sites/van/z/#").await;
    publish(&van, RETAIN, &["z/lamp first"]).await;
    faults.slow(SERVER.parse().unwrap(), 3 * SECOND / 2);
    publish(&van, RETAIN, &["z/lamp second"]).await;
    sleep(10 * SECOND).await;

    for number in 0..30 {
        let message = format!("z/lamp {number}");
        timeout(3 * SECOND / 4, publish(&van, RETAIN, &[&message])).await.expect("a prompt PUBACK");
        sleep(SECOND / 2).await;
    }
    assert_eq!(received(&mut backend).await.len(), 32);
    assert_eq!(retained(&server, "sites/van/z/#").await, ["sites/van/z/lamp 29"]);
    timeout(3 * SECOND / 4, publish(&van, RETAIN, &["z/lamp "])).await.expect("a prompt PUBACK");
    sleep(MINUTE).await;
    assert_eq!(retained(&server, "sites/van/z/#").await, NOTHING);
}

#[tokio::test(start_paused = true)]
async fn an_acknowledged_request_reaches_the_devices_after_a_restart_without_the_uplink() {
    let (world, _server) = World::start().await;
    let lan = world.lan(1);
    stop(settled(world.scoped(&lan, "van")).await, &lan).await;
    set_uplink(&lan, false).await;
    let van = settled(world.scoped(&lan, "van")).await;
    let mut lamp = subscriber(&van, clean("lamp"), "#").await;
    for topic in ["sites.van.home.door", "sites.van.z.lamp", "fleet.alarm"] {
        let message = Publish::to(topic.parse().unwrap(), macula::Payload::new("on")).all_or_none();
        let acknowledged =
            promptly(topic, van.node().publish_acknowledged(message, 10 * SECOND)).await.unwrap();
        assert_eq!(acknowledged.unresolved, 0, "{topic}");
    }
    assert_eq!(received(&mut lamp).await, ["home/door on", "z/lamp on", "fleet/alarm on"]);
}

#[tokio::test(start_paused = true)]
async fn an_acknowledged_request_waits_only_until_the_first_join_has_failed() {
    let (world, _server) = World::start().await;
    let lan = world.lan(1);
    stop(settled(world.scoped(&lan, "van")).await, &lan).await;
    set_uplink(&lan, false).await;
    let van = start(world.scoped(&lan, "van")).await;
    let mut lamp = subscriber(&van, clean("lamp"), "z/#").await;
    let message = Publish::new("sites.van.z.lamp", "on").unwrap();
    van.node().publish_acknowledged(message, 10 * SECOND).await.unwrap();
    assert_eq!(received(&mut lamp).await, ["z/lamp on"]);
}

//! Whatever a site has stored follows its name.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use macula::coordination::{HistoryQuery, LogEntry, LogOffset};
use macula::mesh::{BoardDecision, FleetTerms, Invite};
use macula::pubsub::durable::GATEWAY_SUBSCRIPTION;
use macula_testkit::wait_until_within;
use tokio::runtime::Handle;

use super::*;

const POLICY: &str = "
    [role.authority]
    admin = 'operator'
    publish = ['#']
    subscribe = ['#']
    durable = ['#']
    state = ['#']
    log = ['#']
    [all_nodes]
    publish = ['sites/{scope}/#']
    subscribe = ['sites/{scope}/#', 'fleet/#']
    durable = ['sites/{scope}/#', 'fleet/#']
    [all_users]
    publish = ['#']
    subscribe = ['#']
    durable = ['#']";

struct Fleet {
    world: World,
    server: TestGateway,
    ticket: String,
}

impl Fleet {
    async fn start() -> Self {
        let world = World { internet: MemoryUdp::default(), directory: tempfile::tempdir().unwrap() };
        let server = settled(Self::server(&world)).await;
        let operator = server.node().operator();
        operator.mesh().create("fleet", Vec::new()).await.unwrap();
        operator.deploy_policy(POLICY, false).await.unwrap();
        let ticket = operator.mesh().invite(Invite::new().fleet(FleetTerms::default())).await.unwrap();
        Self { ticket: ticket.to_string(), world, server }
    }

    fn server(world: &World) -> NodeBuilder {
        world.builder(&world.internet, "server").listen(SERVER).set("security.policy_from_mesh", "true")
    }

    /// Returns a board with the data directory `card`, which asks for `name`.
    fn board(&self, lan: &MemoryUdp, card: &str, name: &str) -> NodeBuilder {
        // An enrolment does not use the injected network.
        lan.set_as_default(&Handle::current());
        self.world.scoped(lan, card).name(name).set("security.policy_from_mesh", "true").ticket(&self.ticket)
    }

    async fn rename(&self, old: &str, new: &str) -> Result<(), String> {
        self.server
            .node()
            .operator()
            .mesh()
            .rename_site(old, new)
            .await
            .map(drop)
            .map_err(|it| it.to_string())
    }
}

/// Waits until a node asks for a restart, and starts it `again`.
async fn restarted(gateway: TestGateway, lan: &MemoryUdp, again: NodeBuilder) -> TestGateway {
    let is_asked = Arc::new(AtomicBool::new(false));
    let flag = is_asked.clone();
    gateway.node().operator().on_restart(move || {
        flag.store(true, Relaxed);
        Ok(())
    });
    wait_until_within(5 * MINUTE, "the node asks for a restart", || is_asked.load(Relaxed)).await;
    stop(gateway, lan).await;
    settled(again).await
}

#[tokio::test(start_paused = true)]
async fn a_waiting_board_sends_its_readings_under_the_name_that_it_gets() {
    for is_named_by_server in [false, true] {
        let fleet = Fleet::start().await;
        let first = settled(fleet.board(&fleet.world.lan(1), "first", "raspberrypi")).await;
        assert!(warnings(&first).await[0].contains("default host name"));
        publish(&fleet.server, RETAIN, &["sites/raspberrypi/z/lamp/set first"]).await;
        let mut archive = subscriber(&fleet.server, persistent("archive"), "sites/+/z/meter").await;
        let lan = fleet.world.lan(2);
        let board = |name| fleet.board(&lan, "second", name).set("bootstrap.enrol_in_background", "true");

        let mut second = settled(board("raspberrypi")).await;
        drop(subscriber(&second, persistent("lamp"), "z/lamp/set").await);
        publish(&second, RETAIN, &["z/meter 1", "z/lamp/set own", "home/door open"]).await;
        let name = if is_named_by_server { "raspberrypi" } else { "shop" };
        if is_named_by_server {
            publish(&second, 0, &["z/meter 2"]).await;
            let id = second.node().node_id().to_string();
            assert!(fleet.rename(&id, "raspberrypi").await.unwrap_err().contains("is taken"));
            fleet.rename(&id, "shop").await.unwrap();
        } else {
            stop(second, &lan).await;
            second = settled(board("localhost")).await;
            publish(&second, 0, &["z/meter 2"]).await;
            stop(second, &lan).await;
            second = start(board("shop")).await;
        }
        let shop = restarted(second, &lan, board(name)).await;

        assert_eq!(received(&mut archive).await, ["sites/shop/z/meter 1", "sites/shop/z/meter 2"]);
        assert_eq!(received(&mut persistent("lamp").to(&shop).await).await, ["z/lamp/set own"]);
        assert_eq!(retained(&shop, "#").await, ["home/door open", "z/lamp/set own", "z/meter 1"]);
        assert_eq!(retained(&first, "#").await, ["z/lamp/set first"]);
        assert_eq!(warnings(&shop).await, NOTHING);
    }
}

#[tokio::test(start_paused = true)]
async fn an_offline_site_keeps_everything_through_two_renamings() {
    let mut fleet = Fleet::start().await;
    fleet.server.node().log("readings").unwrap().capture("sites.*.z.meter").await.unwrap();
    let lan = fleet.world.lan(1);
    let van = settled(fleet.board(&lan, "card", "van")).await;
    let id = van.node().node_id();
    drop(subscriber(&van, persistent("lamp"), "z/lamp/set").await);
    drop(subscriber(&van, persistent("worker"), "$share/pool/z/job/set").await);
    publish(&van, RETAIN, &["z/meter 1", "home/door open"]).await;
    let mut archive = subscriber(&fleet.server, persistent("archive"), "sites/+/z/meter").await;
    assert_eq!(received(&mut archive).await, ["sites/van/z/meter 1"]);
    drop(archive);
    sleep(MINUTE).await;

    set_uplink(&lan, false).await;
    publish(&van, RETAIN, &["z/meter 2"]).await;
    for (old, new) in [("van", "bus"), ("bus", "tram"), ("bus", "tram")] {
        publish(&fleet.server, 0, &[&format!("sites/{old}/z/job/set {old}")]).await;
        fleet.rename(old, new).await.unwrap();
        publish(&fleet.server, 0, &[&format!("sites/{new}/z/lamp/set {new}")]).await;
        publish(&fleet.server, RETAIN, &[&format!("sites/{new}/z/{new}/set 1")]).await;
    }
    stop(fleet.server, &fleet.world.internet).await;
    fleet.server = settled(Fleet::server(&fleet.world)).await;
    set_uplink(&lan, true).await;
    assert!(warnings(&van).await.iter().any(|it| it.contains("renamed to `tram`")));
    publish(&van, RETAIN, &["z/meter 3"]).await;
    let tram = restarted(van, &lan, fleet.board(&lan, "card", "van")).await;
    publish(&tram, RETAIN, &["z/meter 4"]).await;
    publish(&fleet.server, 0, &["sites/van/z/lamp/set old", "sites/tram/z/lamp/set last"]).await;

    assert_eq!((tram.node().node_id(), warnings(&tram).await), (id, Vec::new()));
    let commands = ["bus", "tram", "tram", "old", "last"].map(|it| format!("z/lamp/set {it}"));
    assert_eq!(received(&mut persistent("lamp").to(&tram).await).await, commands);
    let jobs = ["van", "bus", "bus"].map(|it| format!("z/job/set {it}"));
    assert_eq!(received(&mut persistent("worker").to(&tram).await).await, jobs);
    let readings = received(&mut persistent("archive").to(&fleet.server).await).await;
    assert_eq!(readings.iter().map(|it| &it[it.len() - 1..]).collect::<String>(), "234", "{readings:?}");
    assert_eq!(readings[0], "sites/tram/z/meter 2");
    let values = ["z/bus/set 1", "z/meter 4", "z/tram/set 1"];
    assert_eq!(retained(&tram, "#").await, [&["home/door open"], &values[..]].concat());
    assert_eq!(retained(&fleet.server, "sites/#").await, values.map(|it| format!("sites/tram/{it}")));
    let log = fleet.server.node().log("readings").unwrap();
    let page = log.history(&HistoryQuery::new("sites.tram.#").unwrap(), LogOffset(0)).await.unwrap();
    let history: Vec<u8> =
        page.entries.iter().filter_map(LogEntry::message).map(|it| it.payload[0]).collect();
    assert_eq!(history, b"1234");

    fleet.rename("tram", "van").await.unwrap();
    let van = restarted(tram, &lan, fleet.board(&lan, "card", "van")).await;
    assert_eq!(retained(&van, "z/#").await, values);
    assert_eq!(retained(&fleet.server, "sites/#").await, values.map(|it| format!("sites/van/{it}")));
}

#[tokio::test(start_paused = true)]
async fn names_that_are_invalid_taken_or_reserved_are_refused() {
    let fleet = Fleet::start().await;
    let van = settled(fleet.board(&fleet.world.lan(1), "van", "van")).await;
    let _shop = settled(fleet.board(&fleet.world.lan(2), "shop", "shop")).await;
    fleet.rename("van", "bus").await.unwrap();
    for (old, new, cause) in [
        ("shop", "a/b", "not a valid name"),
        ("shop", "", "not a valid name"),
        ("shop", "BUS", "is taken"),
        ("shop", "van", "`bus` has had it"),
        ("shop", "server", "taken by a server"),
        ("van", "tram", "already called `bus`"),
        ("shoq", "tram", "no site"),
    ] {
        let error = fleet.rename(old, new).await.unwrap_err();
        assert!(error.contains(cause), "{old} to {new}: {error}");
    }
    let error = van.node().operator().mesh().rename_site("bus", "tram").await.unwrap_err();
    assert!(error.to_string().contains("authority's key"), "{error}");
    let error = fleet.board(&fleet.world.lan(3), "other", "van").start().await.unwrap_err();
    assert!(error.to_string().contains("name"), "{error}");

    let policy = format!("{POLICY}\ndeny_subscribe = ['sites/shop/camera/#']");
    fleet.server.node().operator().deploy_policy(&policy, true).await.unwrap();
    assert!(fleet.rename("shop", "mall").await.unwrap_err().contains("the policy has rules"));
}

#[tokio::test(start_paused = true)]
async fn two_gateways_share_their_sessions_while_only_one_has_the_new_name() {
    let fleet = Fleet::start().await;
    let lan = fleet.world.lan(1);
    let first = settled(fleet.board(&lan, "first", "van")).await;
    let ticket =
        fleet.server.node().operator().mesh().invite(Invite::new().scope("van")).await.unwrap().to_string();
    let spare = || fleet.world.spare_of_van(&lan).set("security.policy_from_mesh", "true").ticket(&ticket);
    let second = settled(spare()).await;
    drop(subscriber(&first, persistent("light"), "home/#").await);
    drop(subscriber(&second, persistent("alarm"), "home/#").await);

    fleet.rename("van", "bus").await.unwrap();
    let first = restarted(first, &lan, fleet.board(&lan, "first", "van")).await;
    publish(&first, RETAIN, &["home/a 1"]).await;
    sleep(MINUTE).await;
    publish(&second, RETAIN, &["home/b 2"]).await;
    sleep(MINUTE).await;
    let second = restarted(second, &lan, spare()).await;

    for (gateway, client) in [(&first, "alarm"), (&second, "light")] {
        assert_eq!(
            received(&mut persistent(client).to(gateway).await).await,
            ["home/a 1", "home/b 2"],
            "{client}"
        );
        assert_eq!(retained(gateway, "#").await, ["home/a 1", "home/b 2"]);
        assert_eq!(warnings(gateway).await, NOTHING);
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_board_inherits_from_one_that_never_took_its_new_name() {
    let fleet = Fleet::start().await;
    let lan = fleet.world.lan(1);
    let van = settled(fleet.board(&lan, "old", "van")).await;
    let old = van.node().node_id();
    drop(subscriber(&van, persistent("lamp"), "z/lamp/set").await);
    publish(&van, RETAIN, &["z/meter 1"]).await;
    sleep(MINUTE).await;
    stop(van, &lan).await;
    publish(&fleet.server, 0, &["sites/van/z/lamp/set 1"]).await;
    fleet.rename("van", "bus").await.unwrap();
    publish(&fleet.server, 0, &["sites/bus/z/lamp/set 2"]).await;

    let operator = fleet.server.node().operator();
    operator.mesh().decide(old, "bus", BoardDecision::Replace).await.unwrap();
    assert!(fleet.rename("bus", "tram").await.unwrap_err().contains("being replaced"));
    let bus = settled(fleet.board(&lan, "new", "bus")).await;
    let new = bus.node().node_id();
    assert_eq!(operator.mesh().site_names(&new), ["bus", "van"]);
    operator.assign_durable(fleet.server.node().realm(), old, GATEWAY_SUBSCRIPTION, new).await.unwrap();
    sleep(MINUTE).await;
    let mut lamp = subscriber(&bus, persistent("lamp"), "z/lamp/set").await;
    assert_eq!(received(&mut lamp).await, ["z/lamp/set 1", "z/lamp/set 2"]);
    assert_eq!(retained(&bus, "#").await, ["z/meter 1"]);
}

#[tokio::test(start_paused = true)]
async fn the_successor_of_a_board_that_has_missed_its_renaming_keeps_commands_in_order() {
    let fleet = Fleet::start().await;
    let lan = fleet.world.lan(1);
    let van = settled(fleet.board(&lan, "old", "van")).await;
    let old = van.node().node_id();
    drop(subscriber(&van, persistent("lamp"), "z/lamp/set").await);
    sleep(MINUTE).await;
    set_uplink(&lan, false).await;
    publish(&fleet.server, 0, &["sites/van/z/lamp/set 0"]).await;
    fleet.rename("van", "bus").await.unwrap();
    let operator = fleet.server.node().operator();
    operator.mesh().decide(old, "bus", BoardDecision::Replace).await.unwrap();

    let lan = fleet.world.lan(2);
    let new = settled(fleet.board(&lan, "new", "bus")).await;
    stop(new, &lan).await;
    let new = settled(fleet.board(&lan, "new", "bus")).await;
    let mut lamp = subscriber(&new, persistent("lamp"), "z/lamp/set").await;
    publish(&fleet.server, 0, &["sites/bus/z/lamp/set 1"]).await;
    operator.replace_site(old, new.node().node_id()).await.unwrap();
    assert_eq!(received(&mut lamp).await, ["z/lamp/set 0", "z/lamp/set 1"]);
}

//! A server with `fleet.wills` publishes the wills of a missing site.

use std::time::Duration;

use macula::authorization::Policy;

use super::values::ticket;
use super::*;

const DEATH: &str = "fleet/NDEATH bye";
const OFFLINE: &str = "sites/van/z/plug bye";
const ONLINE: &str = "sites/van/z/plug online";

fn world() -> World {
    World { internet: MemoryUdp::default(), directory: tempfile::tempdir().unwrap() }
}

async fn will_server(world: &World) -> TestGateway {
    start(world.builder(&world.internet, "server").listen(SERVER).set("fleet.wills", "true")).await
}

/// Connects a device with a retained status on an exported topic.
async fn plug(gateway: &TestGateway) -> Probe {
    let plug = Connect { will: Some("z/plug"), will_retain: true, ..clean("plug") }.to(gateway).await;
    publish(gateway, RETAIN, &["z/plug online"]).await;
    sleep(5 * SECOND).await;
    plug
}

/// Connects a device whose will is not retained.
async fn mortal(gateway: &TestGateway, topic: &str) -> Probe {
    let device = Connect { will: Some(topic), ..clean(topic) }.to(gateway).await;
    sleep(5 * SECOND).await;
    device
}

async fn sorted(client: &mut Probe) -> Vec<String> {
    let mut messages = received(client).await;
    messages.sort();
    messages
}

#[tokio::test(start_paused = true)]
async fn each_outage_publishes_the_wills_once_and_the_return_corrects_them() {
    let world = world();
    let server = will_server(&world).await;
    let second = world.builder(&world.internet, "second").listen("203.0.113.2:4000").seed(SERVER);
    let _second = start(second.set("fleet.wills", "true")).await;
    let lan = world.lan(1);
    let van = settled(world.scoped(&lan, "van")).await;
    let mut host = subscriber(&server, persistent("host"), "#").await;
    let mut plug = plug(&van).await;
    let mut edge = mortal(&van, "fleet/NDEATH").await;
    let _local = mortal(&van, "home/gone").await;
    mortal(&van, "z/polite").await.send(0xE0, &[]).await;
    assert_eq!(received(&mut host).await, [ONLINE]);
    for _ in 0..2 {
        set_uplink(&lan, false).await;
        assert_eq!(sorted(&mut host).await, [DEATH, OFFLINE]);
        assert_eq!(retained(&server, "#").await, [OFFLINE]);

        lan.change_router(|router| router.blocks = |_| false);
        assert_eq!(timeout(2 * MINUTE, edge.bytes()).await.unwrap().unwrap()[0], 0xE0);
        sleep(10 * SECOND).await;
        edge = mortal(&van, "fleet/NDEATH").await;
        publish(&van, 0, &["fleet/NBIRTH 1"]).await;
        let messages = received(&mut host).await;
        assert!(messages.contains(&ONLINE.into()) && !messages.contains(&OFFLINE.into()), "{messages:?}");
        assert_eq!(messages.last().unwrap(), "fleet/NBIRTH 1");
        assert_eq!(retained(&server, "#").await, [ONLINE]);
        assert_eq!(received(&mut plug).await, NOTHING, "it stays connected");
    }
    drop(edge);
    assert_eq!(received(&mut host).await, [DEATH]);
    stop(van, &lan).await;
    sleep(MINUTE).await;
    assert_eq!(received(&mut host).await, [OFFLINE], "a site that stops in order publishes its own wills");
}

#[tokio::test(start_paused = true)]
async fn a_restarted_server_remembers_the_wills_and_that_it_has_published_them() {
    let world = world();
    let mut server = will_server(&world).await;
    let lan = world.lan(1);
    let van = settled(world.scoped(&lan, "van")).await;
    let _plug = plug(&van).await;
    for (is_up, loses_files) in [(false, false), (true, false), (false, false), (true, true)] {
        stop(server, &world.internet).await;
        if loses_files {
            std::fs::remove_dir_all(world.directory.path().join("server/site-wills")).unwrap();
        }
        set_uplink(&lan, is_up).await;
        server = will_server(&world).await;
        sleep(2 * MINUTE).await;
        assert_eq!(retained(&server, "#").await, [if is_up { ONLINE } else { OFFLINE }], "{loses_files}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_server_that_is_cut_off_reports_only_itself() {
    let world = world();
    let server = world.builder(&world.internet, "server").listen(SERVER);
    let server = start(server.set("fleet.wills", "true").set("fleet.monitor", "true")).await;
    let mut host = subscriber(&server, clean("host"), "#").await;
    let mut sites = Vec::new();
    for (number, name) in (1..).zip(["a", "b", "c"]) {
        let lan = world.lan(number);
        let site =
            settled(world.scoped(&lan, name).set("node.metered", if number > 1 { "true" } else { "false" }))
                .await;
        sites.push((lan, mortal(&site, "z/gone").await, site));
    }
    let unreachable = || {
        let mut statuses = server.node().operator().site_statuses();
        assert_eq!(statuses.len(), 4, "{statuses:?}");
        statuses.retain(|(_, status)| *status >= macula::sites::SiteStatus::Offline);
        statuses.iter().map(|(name, status)| format!("{name} {}", status.as_str())).collect::<Vec<_>>()
    };
    sleep(MINUTE).await;
    sites.iter().for_each(|(lan, ..)| lan.change_router(|router| router.blocks = |_| true));
    sleep(5 * MINUTE).await;
    assert_eq!(received(&mut host).await, NOTHING);
    assert_eq!(unreachable(), ["server cut_off"]);
    sites[..2].iter().for_each(|(lan, ..)| lan.change_router(|router| router.blocks = |_| false));
    sleep(4 * MINUTE).await;
    assert_eq!(received(&mut host).await, ["sites/c/z/gone bye"]);
    assert_eq!(unreachable(), ["c offline"]);
}

#[tokio::test(start_paused = true)]
async fn a_device_that_moves_to_the_other_gateway_during_an_outage_is_online_afterwards() {
    let world = world();
    let server = will_server(&world).await;
    let lan = world.lan(1);
    let van = settled(world.scoped(&lan, "van")).await;
    let spare = settled(world.spare_of_van(&lan)).await;
    let _plug = plug(&van).await;
    lan.change_router(|router| router.blocks = |_| true);
    stop(van, &lan).await;
    let _plug = plug(&spare).await;
    sleep(2 * MINUTE).await;
    assert_eq!(retained(&server, "#").await, [OFFLINE]);
    set_uplink(&lan, true).await;
    assert_eq!(retained(&server, "#").await, [ONLINE]);
}

/// The rule that a server needs to keep wills.
const OPERATOR_RULE: &str = "[role.authority]\nadmin = 'operator'\n";

/// Returns a policy that allows all topics, with additional `rules`.
fn open_policy(rules: &str) -> Policy {
    let all = "[everybody]\npublish = ['#']\nsubscribe = ['#']\ndurable = ['#']\n";
    Policy::parse("test", &format!("{all}{rules}")).unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_will_needs_the_rights_of_its_site_and_of_its_user() {
    let policy = |rules: &str| Some(open_policy(&format!("{OPERATOR_RULE}{rules}")));
    let world = world();
    let server = will_server(&world).await;
    let lan = world.lan(1);
    let van = settled(world.scoped(&lan, "van").ticket(&ticket(&server, &lan).await)).await;
    let mut host = subscriber(&server, clean("host"), "#").await;
    let _devices =
        [mortal(&van, "z/allowed").await, mortal(&van, "z/denied").await, mortal(&van, "fleet/reboot").await];
    van.node().operator().set_policy(policy("[all_users]\ndeny_publish = ['z/denied']"));
    // Only the server enforces this rule.
    server.node().operator().set_policy(policy("[role.'scope.van']\ndeny_publish = ['fleet/#']"));
    sleep(MINUTE).await;
    set_uplink(&lan, false).await;
    assert_eq!(received(&mut host).await, ["sites/van/z/allowed bye"]);
    assert_eq!(server.node().operator().losses().iter().map(|loss| loss.messages).sum::<u64>(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_policy_that_arrives_after_the_server_does_not_delay_the_wills() {
    let world = world();
    let server = will_server(&world).await;
    let mut host = subscriber(&server, clean("host"), "#").await;
    let lan = world.lan(1);
    let van = start(world.scoped(&lan, "van").ticket(&ticket(&server, &lan).await)).await;
    van.node().operator().set_policy(Some(open_policy("")));
    let _device = mortal(&van, "z/gone").await;
    van.node().operator().set_policy(Some(open_policy(OPERATOR_RULE)));
    sleep(8 * SECOND).await;
    set_uplink(&lan, false).await;
    assert_eq!(received(&mut host).await, ["sites/van/z/gone bye"]);
}

#[tokio::test(start_paused = true)]
async fn a_revoked_site_is_offline_until_it_is_retired() {
    let world = world();
    let server = world.builder(&world.internet, "server").listen(SERVER);
    let server = start(server.set("fleet.monitor", "true")).await;
    let lan = world.lan(1);
    let van = settled(world.scoped(&lan, "pi").ticket(&ticket(&server, &lan).await)).await;
    let mut alerts = subscriber(&server, clean("alerts"), "$SYS/sites/van").await;
    assert_eq!(received(&mut alerts).await.len(), 1);
    server.node().operator().mesh().revoke(van.node().node_id()).await.unwrap();
    sleep(3 * MINUTE).await;
    assert_eq!(received(&mut alerts).await, ["$SYS/sites/van offline"]);
    server.node().operator().retire_site(van.node().node_id(), true).await.unwrap();
    sleep(MINUTE).await;
    assert_eq!(received(&mut alerts).await, ["$SYS/sites/van "]);
}

#[tokio::test(start_paused = true)]
async fn an_unnamed_server_has_one_name_and_keeps_its_earlier_alert_topic() {
    let world = world();
    let injected = Injected { network: Some(world.internet.clone()), ..Injected::default() };
    let server = Node::builder().data_dir(world.directory.path()).injected(injected).on_this_runtime();
    let server = start(server.listen(SERVER).set("fleet.monitor", "true")).await;
    sleep(MINUTE).await;
    let listed = server.node().operator().known_sites().remove(0);
    let name = listed.label().unwrap();
    assert_ne!(name, "node");
    for (filter, expected) in [("+", name), ("node", "node")] {
        let mut alerts = subscriber(&server, clean("alerts"), &format!("$SYS/sites/{filter}")).await;
        let alerts = received(&mut alerts).await;
        assert!(
            matches!(&alerts[..], [one] if one.starts_with(&format!("$SYS/sites/{expected} "))),
            "{alerts:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_changed_will_uses_the_uplink_and_only_with_the_key() {
    let mut costs = Vec::new();
    for is_on in ["false", "true"] {
        let world = world();
        let _server =
            start(world.builder(&world.internet, "server").listen(SERVER).set("fleet.wills", is_on)).await;
        let lan = world.lan(1);
        let van = settled(world.scoped(&lan, "van")).await;
        sleep(2 * MINUTE).await;
        let mut devices: Vec<Probe> = Vec::new();
        for is_reconnecting in [false, true] {
            let before = lan.uplink_bytes();
            for number in 0..20 {
                if is_reconnecting {
                    devices[number].send(0xE0, &[]).await;
                    sleep(SECOND / 10).await;
                }
                devices.push(mortal(&van, &format!("z/{number}")).await);
            }
            costs.push(lan.uplink_bytes() - before);
        }
    }
    assert!((costs[0] + 20 * 100..costs[0] + 20 * 1_000).contains(&costs[2]), "{costs:?}");
    assert!(costs[3] < costs[1] + 2_000, "{costs:?}");
}

#[tokio::test(start_paused = true)]
async fn both_sides_agree_on_a_device_that_leaves_during_an_outage() {
    let world = world();
    let server = will_server(&world).await;
    let lan = world.lan(1);
    let van = settled(world.scoped(&lan, "van")).await;
    for (is_orderly, status) in [(true, "z/plug online"), (false, "z/plug bye")] {
        let mut plug = plug(&van).await;
        set_uplink(&lan, false).await;
        assert_eq!(retained(&server, "#").await, [OFFLINE]);
        if is_orderly {
            plug.send(0xE0, &[]).await;
            sleep(SECOND).await;
        }
        drop(plug);
        set_uplink(&lan, true).await;
        assert_eq!(retained(&van, "#").await, [status]);
        assert_eq!(retained(&server, "#").await, [format!("sites/van/{status}")]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_board_that_is_replaced_at_once_leaves_its_wills_to_the_new_one() {
    replace_at_once(Duration::ZERO).await;
}

#[tokio::test(start_paused = true)]
async fn a_new_board_that_misses_the_handover_gets_the_wills_when_it_returns() {
    replace_at_once(3 * MINUTE).await;
}

/// Replaces a board before its wills are published. The new one then loses its uplink for `outage`.
async fn replace_at_once(outage: Duration) {
    let world = world();
    let server = will_server(&world).await;
    let lan = world.lan(1);
    let old = settled(world.scoped(&lan, "van").ticket(&ticket(&server, &lan).await)).await;
    let _plug = plug(&old).await;
    let new_lan = world.lan(2);
    let new = world.scoped(&new_lan, "new").set("scope.name", "van");
    let new = new.ticket(&ticket(&server, &new_lan).await);
    sleep(MINUTE).await;
    lan.change_router(|router| router.blocks = |_| true);

    let new = start(new).await;
    sleep(5 * SECOND).await;
    server.node().operator().replace_site(old.node().node_id(), new.node().node_id()).await.unwrap();
    if !outage.is_zero() {
        new_lan.change_router(|router| router.blocks = |_| true);
        sleep(outage).await;
        assert_eq!(retained(&server, "#").await, ["sites/van/z/plug bye"]);
        set_uplink(&new_lan, true).await;
    }
    sleep(3 * MINUTE).await;
    assert_eq!(retained(&new, "#").await, ["z/plug bye"]);
    assert_eq!(retained(&server, "#").await, ["sites/van/z/plug bye"]);
}

#[tokio::test(start_paused = true)]
async fn a_retained_will_passes_to_a_new_board_and_ends_with_the_site() {
    let world = world();
    let server = will_server(&world).await;
    let operator = server.node().operator();
    let lan = world.lan(1);
    let old = settled(world.scoped(&lan, "van").ticket(&ticket(&server, &lan).await)).await;
    let _plug = plug(&old).await;
    drop(Connect { will: Some("sites/van/z/other"), will_retain: true, ..clean("other") }.to(&server).await);
    sleep(MINUTE).await;
    set_uplink(&lan, false).await;

    let lan = world.lan(2);
    let new = world.scoped(&lan, "new").set("scope.name", "van");
    let new = settled(new.ticket(&ticket(&server, &lan).await)).await;
    operator.replace_site(old.node().node_id(), new.node().node_id()).await.unwrap();
    assert_eq!(retained(&new, "#").await, ["z/plug bye"]);

    let is_about_outbox = |warning: &String| warning.contains("the old board of van");
    assert!(warnings(&server).await.iter().any(is_about_outbox));
    operator.clear_losses();
    assert!(!warnings(&server).await.iter().any(is_about_outbox));

    operator.retire_site(new.node().node_id(), true).await.unwrap();
    assert_eq!(retained(&server, "#").await, ["sites/van/z/other bye"]);
}

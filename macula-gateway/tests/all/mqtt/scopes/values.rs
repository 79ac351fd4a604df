//! A retained value is the same on both sides of its scope.

use macula::mesh::Invite;

use super::super::deferred_writes::copy_directory;
use super::*;

/// Closes the mesh if necessary, and returns a ticket for the scope `van`.
pub(super) async fn ticket(server: &TestGateway, lan: &MemoryUdp) -> String {
    // An enrolment does not use the injected network.
    lan.set_as_default(&tokio::runtime::Handle::current());
    let mesh = server.node().operator().mesh();
    if mesh.info().is_none() {
        mesh.create("fleet", Vec::new()).await.unwrap();
    }
    mesh.invite(Invite::new().scope("van")).await.unwrap().to_string()
}

#[tokio::test(start_paused = true)]
async fn either_side_clears_a_value_for_both() {
    let (world, server) = World::start().await;
    let lan = world.lan(1);
    let van = settled(world.scoped(&lan, "van")).await;
    for is_up in [true, false] {
        publish(&van, RETAIN, &["z/plug on"]).await;
        publish(&server, RETAIN, &["sites/van/z/plug/set off"]).await;
        sleep(SECOND).await;
        set_uplink(&lan, is_up).await;
        publish(&van, RETAIN, &["z/plug/set "]).await;
        publish(&server, RETAIN, &["sites/van/z/plug "]).await;
        set_uplink(&lan, true).await;
        assert_eq!([retained(&van, "#").await, retained(&server, "#").await], [NOTHING; 2]);
    }
}

#[tokio::test(start_paused = true)]
async fn every_gateway_holds_imported_and_shared_values_before_they_are_used() {
    let (world, server) = World::start().await;
    let lan = world.lan(1);
    publish(&server, RETAIN, &["fleet/a 1", "sites/van/z/a/set 1", "sites/shop/z/a/set 1"]).await;
    let van = settled(world.scoped(&lan, "van")).await;
    let spare = settled(world.spare_of_van(&lan)).await;
    let [shared, imported] = ["fleet/b", "z/b/set"].map(|topic| format!("{topic} {}", "x".repeat(100_000)));
    publish(&server, RETAIN, &[&shared, &format!("sites/van/{imported}")]).await;
    sleep(5 * MINUTE).await;
    set_uplink(&lan, false).await;
    let expected = ["fleet/a 1", &shared, "z/a/set 1", &imported];
    assert!(retained(&van, "#").await == expected);
    stop(van, &lan).await;
    stop(spare, &lan).await;
    assert!(retained(&settled(world.spare_of_van(&lan)).await, "#").await == expected);
}

#[tokio::test(start_paused = true)]
async fn a_restored_server_gets_a_value_back_from_a_gateway_that_has_it_from_another() {
    for is_certified in [false, true] {
        let (world, server) = World::start().await;
        let lan = world.lan(1);
        let mut builders = [world.scoped(&lan, "van"), world.spare_of_van(&lan)].map(Some);
        for builder in builders.iter_mut().filter(|_| is_certified) {
            let ticket = ticket(&server, &lan).await;
            *builder = builder.take().map(|it| it.ticket(&ticket));
        }
        let [van, spare] = builders.map(Option::unwrap);
        let van = settled(van).await;
        stop(settled(spare).await, &lan).await;
        let [disk, backup] = ["server", "backup"].map(|name| world.directory.path().join(name));
        copy_directory(&disk, &backup);
        publish(&server, RETAIN, &["sites/van/z/a/set 1"]).await;
        publish(&van, RETAIN, &["z/b/set local"]).await;
        sleep(SECOND).await;
        stop(server, &world.internet).await;
        let spare = settled(world.spare_of_van(&lan)).await;
        stop(van, &lan).await;

        let server = settled(world.builder(&world.internet, "server").data_dir(backup).listen(SERVER)).await;
        sleep(5 * MINUTE).await;
        assert_eq!(retained(&spare, "#").await, ["z/a/set 1", "z/b/set local"]);
        assert_eq!(retained(&server, "#").await, ["sites/van/z/a/set 1"], "certified: {is_certified}");
    }
}

#[tokio::test(start_paused = true)]
async fn values_and_sessions_outlast_the_retirement_of_a_gateway() {
    let (world, server) = World::start().await;
    let lan = world.lan(1);
    let van = settled(world.scoped(&lan, "van").ticket(&ticket(&server, &lan).await)).await;
    publish(&van, RETAIN, &["home/mode eco", "z/a 1", "z/a/set 2", "z/b 3", "z/b "]).await;
    let spare = settled(world.spare_of_van(&lan).ticket(&ticket(&server, &lan).await)).await;
    drop(subscriber(&van, persistent("valve"), "z/valve/set").await);
    publish(&server, 0, &["sites/van/z/valve/set close"]).await;
    let id = van.node().node_id();
    stop(van, &lan).await;
    server.node().operator().retire_site(id, true).await.unwrap();
    sleep(MINUTE).await;
    assert_eq!(retained(&spare, "#").await, ["home/mode eco", "z/a 1", "z/a/set 2"]);
    assert_eq!(retained(&server, "#").await, ["sites/van/z/a 1"]);
    assert_eq!(received(&mut persistent("valve").to(&spare).await).await, ["z/valve/set close"]);
}

#[tokio::test(start_paused = true)]
async fn a_new_board_gets_the_values_of_its_scope() {
    let (world, server) = World::start().await;
    let lan = world.lan(1);
    let van = settled(world.scoped(&lan, "van").ticket(&ticket(&server, &lan).await)).await;
    publish(&van, RETAIN, &["z/a 1"]).await;
    publish(&server, RETAIN, &["sites/van/z/a/set 2", "sites/van/z/b unimported"]).await;
    let id = van.node().node_id();
    stop(van, &lan).await;
    let board = settled(world.spare_of_van(&lan).ticket(&ticket(&server, &lan).await)).await;
    server.node().operator().retire_site(id, true).await.unwrap();
    sleep(MINUTE).await;
    assert_eq!(retained(&board, "#").await, ["z/a 1", "z/a/set 2"]);
    assert_eq!(retained(&server, "sites/van/z/a").await, ["sites/van/z/a 1"]);
}

#[tokio::test(start_paused = true)]
async fn a_value_from_an_outage_replaces_that_of_a_retired_board() {
    let (world, server) = World::start().await;
    let lan = world.lan(1);
    let van = settled(world.scoped(&lan, "van").ticket(&ticket(&server, &lan).await)).await;
    publish(&van, RETAIN, &["z/a old"]).await;
    let id = van.node().node_id();
    stop(van, &lan).await;
    server.node().operator().retire_site(id, true).await.unwrap();
    let board = settled(world.spare_of_van(&lan).ticket(&ticket(&server, &lan).await)).await;
    set_uplink(&lan, false).await;
    publish(&board, RETAIN, &["z/a new"]).await;
    set_uplink(&lan, true).await;
    assert_eq!(retained(&server, "#").await, ["sites/van/z/a new"]);
}

#[tokio::test(start_paused = true)]
async fn a_subscription_from_before_the_first_contact_gets_its_value() {
    let (world, server) = World::start().await;
    let lan = world.lan(1);
    publish(&server, RETAIN, &["sites/van/z/a/set 1"]).await;
    set_uplink(&lan, false).await;
    let van = settled(world.scoped(&lan, "van")).await;
    let mut valve = subscriber(&van, persistent("valve"), "z/a/set").await;
    set_uplink(&lan, true).await;
    assert_eq!(received(&mut valve).await, ["z/a/set 1"]);
}

#[tokio::test(start_paused = true)]
async fn large_values_and_lookups_do_not_wait_for_a_slow_uplink() {
    let (world, server) = World::start().await;
    let lan = world.lan(1);
    let faults = LineFaults::default();
    let injected =
        Injected { network: Some(lan.clone()), line_faults: Some(faults.clone()), ..Injected::default() };
    let van = settled(world.scoped(&lan, "van").injected(injected)).await;
    faults.slow(SERVER.parse().unwrap(), SECOND * 3 / 4);
    sleep(MINUTE).await;
    let before = lan.uplink_bytes();
    let picture = format!("z/camera {}", "x".repeat(500_000));
    for message in [picture.as_str(), "z/unknown ", "fleet/news 1"] {
        timeout(SECOND / 2, publish(&van, RETAIN, &[message])).await.expect("a prompt PUBACK");
    }
    for filter in ["sites.van.#", "fleet.#"] {
        let found = timeout(SECOND / 100, van.node().retained(van.node().realm(), filter)).await;
        assert_eq!(found.expect("a local lookup").unwrap().values.len(), 1);
    }
    sleep(2 * MINUTE).await;
    let bytes = lan.uplink_bytes() - before;
    assert!(bytes < 750_000, "{bytes} bytes");
    set_uplink(&lan, false).await;
    assert!(retained(&server, "sites/#").await == [format!("sites/van/{picture}")]);
}

#[tokio::test(start_paused = true)]
async fn a_new_subscriber_gets_a_value_that_was_on_its_way() {
    let (world, server) = World::start().await;
    let lan = world.lan(1);
    let faults = LineFaults::default();
    let injected =
        Injected { network: Some(lan.clone()), line_faults: Some(faults.clone()), ..Injected::default() };
    let van = settled(world.scoped(&lan, "van").injected(injected)).await;
    sleep(20 * MINUTE).await;
    publish(&van, RETAIN, &["z/door closed"]).await;
    sleep(SECOND).await;
    faults.slow(SERVER.parse().unwrap(), SECOND / 4);
    publish(&van, RETAIN, &["z/door open"]).await;
    assert_eq!(retained(&server, "sites/#").await.last().unwrap(), "sites/van/z/door open");
}

#[tokio::test(start_paused = true)]
async fn without_scopes_unmetered_homes_hold_the_values_of_the_server() {
    let (world, server) = World::start().await;
    let lans = [world.lan(1), world.lan(2)];
    publish(&server, RETAIN, &["tariff/a 1"]).await;
    let home = settled(world.unscoped(&lans[0], "home")).await;
    let van = settled(world.unscoped(&lans[1], "van").set("node.metered", "true")).await;
    publish(&server, RETAIN, &["tariff/b 2"]).await;
    publish(&van, RETAIN, &["van/position 3"]).await;
    sleep(5 * MINUTE).await;
    for lan in &lans {
        set_uplink(lan, false).await;
    }
    assert_eq!(retained(&home, "#").await, ["tariff/a 1", "tariff/b 2"]);
    assert_eq!(retained(&van, "#").await, ["van/position 3"]);
}

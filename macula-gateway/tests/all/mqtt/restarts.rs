//! Reports of wills and missed messages by a gateway that has restarted since they occurred.

use macula_gateway::testing::TestGateway;
use tokio::time::sleep;

use super::outages::{
    MINUTE, SECOND, Sites, clean, expect, expect_disconnect, expect_nothing, publish, subscriber, with_status,
};
use super::probe::Connect;

/// Restarts the first gateway as if it had been killed: the events that it records while it stops are lost.
async fn restart(sites: &Sites, gateway: TestGateway) -> TestGateway {
    sleep(SECOND).await;
    let file = gateway.node().operator().data_dir().unwrap().join("gateway-lapses.json");
    let stored = std::fs::read(&file).unwrap();
    sites.mesh.crash(gateway).await;
    sleep(SECOND).await;
    std::fs::write(&file, stored).unwrap();
    sites.mesh.gateway(sites.builder(0)).await
}

#[tokio::test(start_paused = true)]
async fn a_device_that_has_moved_is_disconnected_if_its_will_preceded_a_restart() {
    let sites = Sites::new(10_000);
    let [home, server] = sites.start().await;
    let abandoned = with_status().to(&home).await;
    sleep(SECOND).await;
    sites.split(&[&home], &[&server]).await;
    let mut device = with_status().to(&server).await;
    let mut bystander = Connect { will: Some("n/1"), ..clean("bystander") }.to(&server).await;
    drop(abandoned);
    sleep(10 * SECOND).await;

    let _home = restart(&sites, home).await;
    sleep(MINUTE).await;
    sites.mesh.network().heal_all();
    expect_disconnect(&mut device, 0x83).await;
    expect_nothing(&mut with_status().to(&server).await).await;
    expect_nothing(&mut bystander).await;
}

#[tokio::test(start_paused = true)]
async fn a_clean_session_is_disconnected_once_for_a_message_that_preceded_two_restarts() {
    let sites = Sites::new(10_000);
    let [home, server] = sites.start().await;
    let mut affected = subscriber(&server, clean("affected")).await;
    let mut unaffected = clean("unaffected").to(&server).await;
    assert_eq!(unaffected.try_subscribe("other").await, 1);
    sites.split(&[&home], &[&server]).await;
    publish(&mut clean("sensor").to(&home).await, 0..1).await;

    let home = restart(&sites, home).await;
    let home = restart(&sites, home).await;
    sites.mesh.network().heal_all();
    expect_disconnect(&mut affected, 0x83).await;

    let mut reconnected = subscriber(&server, clean("affected")).await;
    sleep(MINUTE).await;
    let _home = restart(&sites, home).await;
    expect_nothing(&mut reconnected).await;
    expect_nothing(&mut unaffected).await;
}

#[tokio::test(start_paused = true)]
async fn a_gateway_that_started_without_its_uplink_reports_its_messages_after_another_restart() {
    let sites = Sites::new(10_000);
    let [home, server] = sites.start().await;
    let mut affected = subscriber(&server, clean("affected")).await;
    sleep(SECOND).await;
    sites.mesh.partition(&[&home], &[&server]);
    let home = restart(&sites, home).await;
    sleep(MINUTE).await;
    publish(&mut clean("sensor").to(&home).await, 0..1).await;

    let _home = restart(&sites, home).await;
    sites.mesh.network().heal_all();
    expect_disconnect(&mut affected, 0x83).await;
}

#[tokio::test(start_paused = true)]
async fn a_restart_without_an_outage_disconnects_no_client_of_another_gateway() {
    let sites = Sites::new(10_000);
    let [home, server] = sites.start().await;
    let mut watcher = subscriber(&server, clean("watcher")).await;
    sleep(MINUTE).await;
    let mut device = with_status().to(&home).await;
    publish(&mut device, 1..3).await;
    expect(&mut watcher, 1..3).await;
    drop(device);
    expect(&mut watcher, 0..1).await;
    let mut device = with_status().to(&server).await;

    let home = restart(&sites, home).await;
    expect_nothing(&mut watcher).await;
    expect_nothing(&mut device).await;
    assert_eq!(home.other_gateways(), 1);
}

//! The traffic of idle sites, over QUIC behind modelled routers and with a paused clock.

use std::time::Duration;

use macula::Node;
use macula::diagnostics::Usage;
use macula::testing::{Injected, MemoryUdp, Router};
use macula_gateway::testing::TestGateway;
use macula_gateway::testing::probe::{Connect, Probe};
use tokio::time::sleep;

const SERVER: &str = "203.0.113.1:4000";

const MB: u64 = 1_000_000;

/// A gateway with a device that subscribes to its commands.
struct Site {
    gateway: TestGateway,
    _device: Probe,
}

async fn start(network: MemoryUdp, listen: &str, name: &str, is_metered: bool) -> Site {
    let injected = Injected { network: Some(network), ..Injected::default() };
    let builder = Node::builder().name(name).listen(listen).injected(injected).on_this_runtime();
    let builder = builder.set("node.metered", is_metered.to_string());
    let node = if listen == SERVER { builder } else { builder.seed(SERVER) }.start().await.unwrap();
    let gateway = TestGateway::start(node).await;
    let mut device = Connect { keep_alive_secs: 0, ..Connect::new(name) }.to(&gateway).await;
    assert_eq!(device.try_subscribe(&format!("commands/{name}/#")).await, 1);
    Site { gateway, _device: device }
}

/// Starts a server and `count` homes, of which the last is metered.
async fn mesh(count: u8) -> (Site, Vec<Site>) {
    let internet = MemoryUdp::default();
    let server = start(internet.clone(), SERVER, "server", false).await;
    let mut homes = Vec::new();
    for host in 1..=count {
        let site = internet.site(Router::home([198, 51, 100, host].into()));
        homes.push(start(site, "192.168.1.2:4000", &format!("home{host}"), host == count).await);
    }
    (server, homes)
}

/// Returns the usage of each of `count` idle homes, after the start has settled.
async fn idle_usage(count: u8) -> Vec<Usage> {
    let (server, homes) = mesh(count).await;
    sleep(Duration::from_mins(46)).await;
    assert_eq!(server.gateway.node().members().len(), usize::from(count) + 1);
    homes.iter().map(|home| home.gateway.node().operator().usage().unwrap()).collect()
}

/// Returns the most bytes that a home spends on frames, as opposed to packet headers and handshakes.
fn frames_max(homes: &[Usage]) -> u64 {
    let frames = |home: &Usage| home.traffic.values().sum::<u64>() - home.traffic["connections"];
    homes.iter().map(frames).max().unwrap()
}

#[tokio::test(start_paused = true)]
async fn idle_traffic_is_within_its_budget_and_does_not_grow_with_the_mesh() {
    let small = idle_usage(3).await;
    let large = idle_usage(8).await;
    assert!(frames_max(&large) < frames_max(&small) * 5 / 4, "{small:?} {large:?}");
    assert!(frames_max(&large) < MB / 2, "{large:?}");
    // With one server, some homes are voters and replicas. Their rare comparisons weigh heavily in half an hour.
    let bytes = || large.iter().map(|home| home.internet);
    assert!(bytes().sum::<u64>() < 8 * 10 * MB, "{large:?}");
    assert!(bytes().min().unwrap() < 3 * MB, "{large:?}");
}

//! Nodes behind modelled routers report their reachability and paths.

use std::time::Duration;

use macula::Node;
use macula::diagnostics::{HealthCheck, Subject, Verdict};
use macula::network::{IndirectReason, PathKind, Reachability};
use macula::testing::{Injected, MemoryUdp};
use macula_testkit::wait_until;
use macula_transport::Router;
use tokio::time::sleep;

const CLOUD: &str = "203.0.113.1:4000";

async fn start(name: &str, network: MemoryUdp, listen: &str) -> Node {
    let injected = Injected { network: Some(network), ..Injected::default() };
    let builder = Node::builder().name(name).listen(listen).injected(injected).on_this_runtime();
    if listen == CLOUD { builder } else { builder.seed(CLOUD) }.start().await.unwrap()
}

/// Starts a public node, and two behind NATs that hole punching cannot pass.
async fn cloud_home_and_van() -> [Node; 3] {
    let internet = MemoryUdp::default();
    let site = |host: u8| {
        let mut router = Router::home([198, 51, 100, host].into());
        router.randomises_ports = true;
        internet.site(router)
    };
    let nodes = [
        start("cloud", internet.clone(), CLOUD).await,
        start("home", site(1), "192.168.1.2:4000").await,
        start("van", site(2), "192.168.1.2:4000").await,
    ];
    let knows_relays = |node: &Node| {
        let networks = node.operator().member_networks();
        networks.values().filter(|network| network.relays == [nodes[0].node_id()]).count() == 2
    };
    wait_until("all nodes know both relays", || nodes.iter().all(knows_relays)).await;
    nodes
}

async fn health_check(node: &Node, name: &str) -> HealthCheck {
    node.operator().health_report().await.checks.into_iter().find(|check| check.name == name).unwrap()
}

#[tokio::test(start_paused = true)]
async fn relayed_mesh_is_healthy_and_shows_its_paths() {
    let [cloud, home, van] = cloud_home_and_van().await;
    // Long enough for the members to be expected in the routing table.
    sleep(Duration::from_secs(40)).await;
    let checks = home.operator().check(None).await.unwrap();
    // The machine lacks the in-memory listen address, and paused time looks like clock skew.
    let is_unrelated = |subject| matches!(subject, Subject::Node | Subject::Clock);
    assert!(checks.iter().all(|it| it.verdict == Verdict::Ok || is_unrelated(it.subject)), "{checks:#?}");
    let is_relayed = |found: &str| found.starts_with("van is relayed through cloud (");
    assert!(
        checks.iter().any(|check| check.subject == Subject::Path && is_relayed(&check.found)),
        "{checks:#?}"
    );

    let path = || home.operator().path_to(&van.node_id()).unwrap();
    wait_until("hole punching has failed", || path().reason != Some(IndirectReason::Pending)).await;
    assert_eq!((path().kind, path().relay), (PathKind::Relayed, Some(cloud.node_id())));
    assert_eq!(home.operator().network().info.reachability, Reachability::Private);
    let site = cloud.operator().member_networks()[&van.node_id()].site;
    assert_eq!(site, Some([198, 51, 100, 2].into()));
    assert_eq!(home.operator().member_versions().len(), 3);

    let checks = cloud.operator().check_production().await.unwrap();
    assert!(checks.iter().any(|check| check.found == "the members run on 3 machines"), "{checks:#?}");

    let message = health_check(&home, "network").await.message;
    let expected = "private, reachable through cloud; 1 direct path; van is relayed through cloud (";
    assert!(message.starts_with(expected), "{message}");
    assert_eq!(health_check(&cloud, "relay").await.message, "relays for 2 nodes");
    for node in [&cloud, &home, &van] {
        let mut problems = node.operator().health_report().await.checks;
        problems.retain(|check| check.verdict != Verdict::Ok && check.name != "listener");
        assert_eq!(problems, [], "{}", node.name());
    }
}

#[tokio::test(start_paused = true)]
async fn private_node_warns_when_its_relay_is_gone() {
    let [cloud, home, _van] = cloud_home_and_van().await;
    cloud.shutdown().await;
    wait_until("the relay is gone", || home.operator().network().relays.is_empty()).await;
    let check = health_check(&home, "network").await;
    assert_eq!(check.verdict, Verdict::Warning, "{check:?}");
    assert!(check.message.contains("has no relay") && check.message.contains("van"), "{check:?}");
}

#[tokio::test(start_paused = true)]
async fn abbreviated_ids_in_messages_get_names() {
    let [cloud, _home, van] = cloud_home_and_van().await;
    let id = van.node_id().short();
    let named = |text: String| cloud.operator().with_names(&text);
    assert_eq!(named(format!("node {id}: connection lost")), format!("node {id} (van): connection lost"));
    for unchanged in [format!("run `raft remove {id}`"), format!("{id} (van)"), van.node_id().to_string()] {
        assert_eq!(named(unchanged.clone()), unchanged);
    }
}

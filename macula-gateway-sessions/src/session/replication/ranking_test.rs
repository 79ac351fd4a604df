use macula::network::NetworkInfo;

use super::*;

const HOME: Option<&str> = Some("private site=198.51.100.1");
const SHOP: Option<&str> = Some("private site=198.51.100.2");

fn id(number: u8) -> NodeId {
    NodeId::from_bytes([number; 32])
}

fn network(tag: &str) -> MemberNetwork {
    let info = NetworkInfo::from_tag(tag);
    let mut network = MemberNetwork::default();
    network.reachability = info.reachability;
    network.is_metered = info.is_metered;
    network.site = info.site;
    network
}

/// Numbers gateways from `first`, given their network tags. The distance to gateway 0 is the number. The word
/// `unadvertised` marks a release that replicates across sites.
fn gateways(first: u8, tags: &[Option<&str>]) -> Vec<(NodeId, Location)> {
    let location = |tag: &Option<&str>| {
        Location::new(tag.map(network).as_ref(), tag.is_some_and(|tag| !tag.contains("unadvertised")))
    };
    tags.iter().zip(first..).map(|(tag, number)| (id(number), location(tag))).collect()
}

fn replicas(tags: &[Option<&str>]) -> Vec<NodeId> {
    let mut ranking = Ranking::default();
    ranking.update(gateways(0, tags));
    ranking.replicas_for(&id(0))
}

#[test]
fn sessions_go_to_public_gateways_and_then_to_the_own_site() {
    let mut ranking = Ranking::default();
    ranking.update(gateways(0, &[HOME, SHOP, HOME, Some("public")]));
    assert_eq!(ranking.replicas_for(&id(0)), [3, 2].map(id));
    assert_eq!([3, 2, 1].map(|number| ranking.rank(&id(0), &id(number))), [0, 1, usize::MAX]);
    ranking.update(gateways(1, &[SHOP, HOME, Some("public")]));
    assert_eq!([3, 2, 1].map(|number| ranking.rank(&id(0), &id(number))), [0, 1, 2]);
}

#[test]
fn no_session_is_copied_to_another_private_site() {
    for owner in [Some("public"), Some("private"), Some("private site=198.51.100.3")] {
        assert_eq!(replicas(&[owner, HOME, SHOP, Some("private"), Some("local")]), []);
    }
    assert_eq!(replicas(&[Some("local"), HOME, Some("local"), Some("public")]), [3, 2].map(id));
}

#[test]
fn replication_does_not_cross_a_metered_uplink() {
    let metered = Some("private metered site=198.51.100.1");
    assert_eq!(replicas(&[metered, Some("public"), metered, SHOP]), [id(2)]);
    assert_eq!(replicas(&[HOME, Some("public metered"), metered, HOME]), [3, 2].map(id));
}

#[test]
fn other_sites_precede_the_own_while_a_gateway_replicates_across_sites() {
    let mut ranking = Ranking::default();
    ranking.update(gateways(0, &[HOME, HOME, SHOP, Some("public unadvertised")]));
    assert_eq!(ranking.replicas_for(&id(0)), [3, 2, 1].map(id));
    // The ranks stay the same once the owner is gone, so that its successor has a replica.
    ranking.update(gateways(1, &[HOME, SHOP, Some("public unadvertised")]));
    assert_eq!([3, 2, 1].map(|number| ranking.rank(&id(0), &id(number))), [0, 1, 2]);
}

#[test]
fn distance_decides_on_a_lan_and_with_older_gateways() {
    for tags in [[Some("local"); 4], [HOME, HOME, None, Some("public")]] {
        let mut ranking = Ranking::default();
        ranking.update(gateways(0, &tags));
        assert_eq!(ranking.replicas_for(&id(0)), [1, 2, 3].map(id));
    }
}

#[tokio::test(start_paused = true)]
async fn distance_decides_if_an_older_gateway_fails_with_the_owner() {
    for (delay, successor) in [(0, 1), (5, 1), (60, 2)] {
        let mut ranking = Ranking::default();
        ranking.update(gateways(0, &[HOME, HOME, Some("public"), None]));
        ranking.update(gateways(0, &[HOME, HOME, Some("public")]));
        tokio::time::sleep(Duration::from_secs(delay)).await;
        ranking.update(gateways(1, &[HOME, Some("public")]));
        assert_eq!(ranking.rank(&id(0), &id(successor)), 0, "after {delay} s");
    }
}

#[tokio::test(start_paused = true)]
async fn the_second_replica_succeeds_later_if_it_would_have_heard_from_the_first() {
    let public = Some("public");
    for (survivors, later) in [([public; 3], [0, 0, 2]), ([public, HOME, HOME], [0, 1, 2])] {
        let mut ranking = Ranking::default();
        ranking.update(gateways(0, &[HOME]));
        ranking.update(gateways(1, &survivors));
        let ranks = || [1, 2, 3].map(|number| ranking.rank(&id(0), &id(number)));
        assert_eq!(ranks(), [0, 1, 2]);
        tokio::time::sleep(SUCCESSION_TIMEOUT).await;
        assert_eq!(ranks(), later);
    }
}

#[test]
fn sessions_of_a_departed_older_gateway_go_to_the_nearest() {
    let mut ranking = Ranking::default();
    ranking.update(gateways(0, &[None, HOME, Some("public")]));
    ranking.update(gateways(1, &[HOME, Some("public")]));
    assert_eq!(ranking.rank(&id(0), &id(1)), 0);
}

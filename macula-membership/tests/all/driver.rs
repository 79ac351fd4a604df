//! Tests of the driver on the in-memory transport with a paused clock.

use std::net::SocketAddr;
use std::time::Duration;

use macula_membership::conformance::Harness;
use macula_membership::{
    Event, Member, Membership, Refused, RefusedLabel, StaticHub, StaticMembership, TIERS_TAG, Tags,
};
use macula_proto::{Contact, Frame, FrameKind, NETWORK_TAG, NodeId, wire};
use macula_transport::memory::Faults;
use macula_transport::{Target, Transport};
use tokio_util::sync::CancellationToken;

use crate::cluster::{Node, SwimCluster};

#[derive(Default)]
struct Static(StaticHub);

impl Harness for Static {
    type Membership = StaticMembership;

    async fn start(&self, n: u8) -> StaticMembership {
        self.0.node(contact(n))
    }

    async fn crash(&self, n: u8) {
        self.0.crash(contact(n).id);
    }

    fn nobody(&self) -> Target {
        Target::Contact(contact(250))
    }
}

fn contact(n: u8) -> Contact {
    Contact::new(NodeId::from_bytes([n; 32]), SocketAddr::from(([10, 0, 0, n], 4_000)))
}

fn seed(node: &Node) -> Target {
    Target::Contact((*node.local().contact).clone())
}

async fn until(what: &str, nodes: &[Node], wanted: impl Fn(&[Member]) -> bool) {
    for node in nodes {
        let mut events = node.subscribe();
        let wait = async {
            while !wanted(&node.members()) {
                events.recv().await.ok();
            }
        };
        let seen = tokio::time::timeout(Duration::from_secs(600), wait).await.is_ok();
        assert!(seen, "{what}: {node:?} sees {:?}", node.members());
    }
}

mod swim_conforms {
    use super::*;
    use macula_membership::{
        membership_alone_conformance, membership_conformance, membership_goodbye_conformance,
        membership_healing_conformance, membership_suspicion_conformance, membership_tags_conformance,
    };

    membership_conformance! { #[tokio::test(start_paused = true)] SwimCluster::new(1) }
    membership_tags_conformance! { #[tokio::test(start_paused = true)] SwimCluster::new(2) }
    membership_goodbye_conformance! { #[tokio::test(start_paused = true)] SwimCluster::new(3) }
    membership_suspicion_conformance! { #[tokio::test(start_paused = true)] SwimCluster::new(4) }
    membership_alone_conformance! { #[tokio::test(start_paused = true)] SwimCluster::new(5) }
    membership_healing_conformance! { #[tokio::test(start_paused = true)] SwimCluster::new(6) }
}

mod static_membership_conforms {
    use super::*;
    use macula_membership::{
        membership_conformance, membership_goodbye_conformance, membership_suspicion_conformance,
        membership_tags_conformance,
    };

    membership_conformance! { #[tokio::test(start_paused = true)] Static::default() }
    membership_tags_conformance! { #[tokio::test(start_paused = true)] Static::default() }
    membership_goodbye_conformance! { #[tokio::test(start_paused = true)] Static::default() }
    membership_suspicion_conformance! { #[tokio::test(start_paused = true)] Static::default() }
}

#[tokio::test(start_paused = true)]
async fn twenty_nodes_stay_connected_on_lossy_network() {
    let cluster = SwimCluster::new(3);
    cluster.network.set_faults(Faults { loss: 0.05, ..Faults::wan() });
    let nodes: Vec<Node> = (1..=20).map(|n| cluster.node(n)).collect();
    for node in &nodes[1..] {
        node.join(vec![seed(&nodes[0])]).await.expect("the seed should be reachable");
    }
    until("all twenty", &nodes, |members| members.len() == 20).await;
    let mut events = nodes[0].subscribe();
    tokio::time::sleep(Duration::from_secs(300)).await;
    while let Ok(Some(event)) = events.try_recv() {
        assert!(!matches!(event, Event::Confirmed(_)), "no member should be declared dead: {event:?}");
    }
    assert!(nodes.iter().all(|node| node.members().len() == 20));
}

#[tokio::test(start_paused = true)]
async fn partition_heals() {
    let cluster = SwimCluster::new(4);
    let nodes: Vec<Node> = (1..=10).map(|n| cluster.node(n)).collect();
    for node in &nodes[1..] {
        node.join(vec![seed(&nodes[0])]).await.expect("the seed should be reachable");
    }
    until("all ten", &nodes, |members| members.len() == 10).await;
    let ids: Vec<NodeId> = nodes.iter().map(|node| node.local().id()).collect();
    cluster.network.partition_sides(&ids[..5], &ids[5..]);
    until("five on each side", &nodes, |members| members.len() == 5).await;
    cluster.network.heal_all();
    until("all ten again", &nodes, |members| members.len() == 10).await;
}

#[tokio::test(start_paused = true)]
async fn replacement_driver_resumes_with_same_state() {
    let cluster = SwimCluster::new(6);
    let nodes: Vec<Node> = (1..=3).map(|n| cluster.node(n)).collect();
    for node in &nodes[1..] {
        node.join(vec![seed(&nodes[0])]).await.expect("the seed should be reachable");
    }
    until("all three", &nodes, |members| members.len() == 3).await;
    cluster.running.lock()[&1].abort_layer();
    tokio::time::sleep(Duration::from_secs(2)).await;
    let stop = CancellationToken::new();
    tokio::spawn(nodes[0].driver().run(stop.clone()));
    tokio::time::sleep(Duration::from_secs(120)).await;
    assert!(nodes.iter().all(|node| node.members().len() == 3));
    cluster.kill(3);
    until("three is found dead", &nodes[..2], |members| members.len() == 2).await;
}

#[tokio::test(start_paused = true)]
async fn garbage_is_counted_and_dropped() {
    let cluster = SwimCluster::new(7);
    let one = cluster.node(1);
    let two = cluster.node(2);
    two.join(vec![seed(&one)]).await.expect("the seed should be reachable");
    let transport = cluster.running.lock()[&2].node.clone();
    let header = wire::Hello::default();
    for kind in [FrameKind::SWIM_PING_REQ, FrameKind::SWIM_SYNC] {
        let frame = Frame::new(kind, &header, bytes::Bytes::new()).expect("small");
        transport.datagram(one.local().id(), frame.clone()).expect("connected");
    }
    let frame = Frame::new(FrameKind::SWIM_SYNC, &header, bytes::Bytes::new()).expect("small");
    let _stream = transport.stream(one.local().id(), frame).await.expect("connected");
    tokio::time::sleep(Duration::from_secs(1)).await;
    let refused = one.metrics().refused.get_or_create(&RefusedLabel { reason: Refused::Garbage }).get();
    assert_eq!(refused, 3);
    assert_eq!(one.members().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn full_inbox_drops_and_counts_datagrams() {
    let mut cluster = SwimCluster::new(8);
    cluster.config.queue_max = 16;
    let one = cluster.node(1);
    let frame = Frame::new(FrameKind::SWIM_GOSSIP, &wire::SwimPacket::default(), bytes::Bytes::new());
    let frame = frame.expect("small");
    for _ in 0..20 {
        one.on_datagram(NodeId::from_bytes([9; 32]), frame.clone());
    }
    let refused = one.metrics().refused.get_or_create(&RefusedLabel { reason: Refused::QueueFull }).get();
    assert_eq!(refused, 4);
}

#[tokio::test(start_paused = true)]
async fn one_failed_site_is_no_loss_of_contact_with_the_others() {
    let cluster = SwimCluster::new(9);
    let nodes = [1, 2, 3, 4].map(|n| cluster.node(n));
    let [server, sites @ ..] = &nodes;
    let tags =
        |network: String| Tags::from([(NETWORK_TAG.into(), network), (TIERS_TAG.into(), String::new())]);
    server.set_tags(tags("public relay".into())).unwrap();
    for (n, site) in sites.iter().enumerate() {
        site.set_tags(tags(format!("private metered site=8.8.8.{n}"))).unwrap();
        site.join(vec![seed(server)]).await.unwrap();
    }
    tokio::time::sleep(Duration::from_secs(300)).await;

    cluster.kill(4);
    for second in 0..120 {
        // Commands wait for the failed site, on the server and later on another site.
        server.probe(sites[2].local().id());
        if second > 30 {
            sites[0].probe(sites[2].local().id());
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!([server.silence(), sites[0].silence()], [None; 2], "after {second} s");
    }

    cluster.network.partition_sides(&[server.local().id()], &[sites[0].local().id(), sites[1].local().id()]);
    tokio::time::sleep(Duration::from_secs(72)).await;
    assert!(server.silence().is_some() && sites[0].silence().is_some());
}

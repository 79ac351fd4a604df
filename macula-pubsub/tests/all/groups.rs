//! Queue groups: member selection and failover.

use std::num::NonZeroUsize;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::{Frame, FrameKind, NodeId, wire};
use macula_pubsub::{
    GROUPS_MAX, LagPolicy, Payload, PublishOptions, Published, SubscribeOptions, Subscription,
};
use macula_testkit::yield_until;

use crate::mesh::{Mesh, Node, let_pass, name, number, publish, realm, subscribe};

fn workers() -> SubscribeOptions {
    SubscribeOptions::default().group("workers").unwrap()
}

async fn join(node: &Node, pattern: &str, options: SubscribeOptions) -> Subscription {
    node.subscribe(&realm(), pattern.parse().unwrap(), options).await.unwrap()
}

fn numbers(subscription: &mut Subscription) -> Vec<u32> {
    let mine = std::iter::from_fn(|| subscription.try_recv());
    mine.map(|message| std::str::from_utf8(&message.payload).unwrap().parse().unwrap()).collect()
}

/// Publishes `0..count` and returns the reports.
async fn publish_all(node: &Node, count: u32) -> Vec<Published> {
    let mut reports = Vec::new();
    for n in 0..count {
        reports.push(publish(node, "t", n).await);
    }
    reports
}

#[tokio::test(start_paused = true)]
async fn only_the_picked_node_gets_a_copy() {
    let mut mesh = Mesh::new();
    let [anna, bert, cleo] = mesh.nodes();
    let mut here = join(&bert, "t", workers()).await;
    let mut there = join(&cleo, "#", workers()).await;
    for report in publish_all(&anna, 20).await {
        assert_eq!(report, Published { peers: 1, groups: 1, ..Published::default() });
    }
    let_pass(Duration::from_secs(1)).await;
    let here = numbers(&mut here);
    let there = numbers(&mut there);
    assert_eq!((here.len(), there.len()), (10, 10));
    assert_eq!(bert.metrics().received.get() + cleo.metrics().received.get(), 20);
    assert_eq!(anna.routes()[0].peers, [mesh.id(2), mesh.id(3)]);
    assert_eq!(bert.subscriptions()[0].group.as_ref().unwrap().as_str(), "workers");
}

#[tokio::test(start_paused = true)]
async fn unreachable_member_is_replaced() {
    let mut mesh = Mesh::new();
    let [anna, bert, cleo] = mesh.nodes();
    let _lost = join(&bert, "t", workers()).await;
    let mut found = join(&cleo, "t", workers()).await;
    // An ungrouped subscriber on the same node must not receive failed-over messages twice.
    let mut plain = subscribe(&cleo, "t").await;
    mesh.network.partition(mesh.id(1), mesh.id(2));
    let reports = publish_all(&anna, 10).await;
    let failed: usize = reports.iter().map(|report| report.failed).sum();
    assert_eq!(failed, 1, "bert is skipped after the first failure");
    assert!(reports.iter().all(|report| (report.groups, report.unserved) == (1, 0)), "{reports:?}");
    let_pass(Duration::from_secs(1)).await;
    let mut served = numbers(&mut found);
    served.sort_unstable();
    assert_eq!(served, (0..10).collect::<Vec<u32>>());
    assert_eq!(numbers(&mut plain), (0..10).collect::<Vec<u32>>(), "each once, in order");
    assert_eq!(anna.metrics().group_handovers.get(), 1);

    mesh.network.partition(mesh.id(1), mesh.id(3));
    // Let the old connection time out.
    let_pass(Duration::from_secs(120)).await;
    let report = anna.publish(&realm(), &name("t"), Payload::new("10")).await.unwrap();
    assert_eq!((report.groups, report.unserved), (0, 1), "no member is reachable: {report:?}");
    assert_eq!(anna.metrics().group_unserved.get(), 1);
}

#[tokio::test(start_paused = true)]
async fn full_member_is_skipped() {
    let mut mesh = Mesh::new();
    let [anna, bert, cleo] = mesh.nodes();
    let _slow = join(&bert, "t", workers()).await;
    let mut quick = join(&cleo, "t", workers()).await;
    publish_all(&anna, 4).await;
    mesh.network.pause(mesh.id(2));
    let count = |quick: &mut Subscription| std::iter::from_fn(|| quick.try_recv()).count();
    let mut taken = count(&mut quick);
    for _ in 0..100 {
        let report = anna.publish(&realm(), &name("t"), Payload::new(vec![b'1'; 100_000])).await.unwrap();
        assert_eq!((report.groups, report.unserved), (1, 0));
        let_pass(Duration::from_millis(1)).await;
        taken += count(&mut quick);
    }
    assert!(taken > 60, "the lane to the paused one fills up, and the other takes the rest: {taken}");
}

#[tokio::test(start_paused = true)]
async fn local_member_with_shortest_queue_is_chosen() {
    let mut mesh = Mesh::new();
    let [anna, bert] = mesh.nodes();
    let tiny =
        SubscribeOptions { queue_messages: NonZeroUsize::new(2).unwrap(), lag: LagPolicy::Wait, ..workers() };
    let mut tiny = join(&bert, "t", tiny).await;
    let mut large = join(&bert, "#", workers()).await;
    publish_all(&anna, 10).await;
    yield_until("all messages arrive", async || bert.metrics().received.get() >= 10).await;
    let tiny = numbers(&mut tiny);
    let large = numbers(&mut large);
    assert_eq!((tiny.len(), large.len()), (2, 8));
    assert!(tiny.is_sorted() && large.is_sorted());
}

#[tokio::test(start_paused = true)]
async fn local_and_distributed_groups_are_served() {
    let mut mesh = Mesh::new();
    let [anna, bert] = mesh.nodes();
    let mut own = join(&anna, "t", SubscribeOptions::default().group("own").unwrap()).await;
    let mut here = join(&anna, "t", workers()).await;
    let mut there = join(&bert, "t", workers().filter("header.never").unwrap()).await;
    for report in publish_all(&anna, 4).await {
        assert_eq!(report, Published { local: 2, groups: 2, ..Published::default() });
    }
    assert_eq!(
        (numbers(&mut own).len(), numbers(&mut here).len()),
        (4, 4),
        "no other member's filter accepts the message"
    );
    let wanted = Payload::new("9").header("never", "");
    let mut local = 0;
    for _ in 0..2 {
        let report = anna.publish(&realm(), &name("t"), wanted.clone()).await.unwrap();
        assert_eq!((report.groups, report.local + report.peers), (2, 2));
        local += report.local;
    }
    assert_eq!(local, 3, "the two members of `workers` took turns");
    assert_eq!(number(&mut there).await, 9);
}

#[tokio::test(start_paused = true)]
async fn local_member_replaces_unreachable_one() {
    let mut mesh = Mesh::new();
    let [anna, bert] = mesh.nodes();
    let mut own = join(&anna, "t", workers()).await;
    let _lost = join(&bert, "t", workers()).await;
    mesh.network.partition(mesh.id(1), mesh.id(2));
    for report in publish_all(&anna, 10).await {
        assert_eq!((report.local, report.groups, report.unserved), (1, 1, 0), "{report:?}");
    }
    let mut served = numbers(&mut own);
    served.sort_unstable();
    assert_eq!(served, (0..10).collect::<Vec<u32>>());
}

#[tokio::test(start_paused = true)]
async fn unresponsive_member_is_skipped() {
    let mut mesh = Mesh::new();
    let [anna, bert, cleo] = mesh.nodes();
    let _cut_off = join(&bert, "t", workers()).await;
    let mut there = join(&cleo, "t", workers()).await;
    publish_all(&anna, 4).await;
    mesh.network.partition(mesh.id(1), mesh.id(2));
    let_pass(Duration::from_secs(2)).await;
    numbers(&mut there);
    for report in publish_all(&anna, 10).await {
        assert_eq!(report, Published { peers: 1, groups: 1, ..Published::default() });
    }
    let_pass(Duration::from_secs(1)).await;
    assert_eq!(numbers(&mut there), (0..10).collect::<Vec<u32>>());
    let silent = || anna.silent_subscribers(&realm(), &name("t")).len();
    assert_eq!(silent(), 0, "the group still has a responsive member");
    mesh.network.partition(mesh.id(1), mesh.id(3));
    let_pass(Duration::from_secs(2)).await;
    assert_eq!(silent(), 2);
}

#[tokio::test(start_paused = true)]
async fn legacy_publisher_reaches_one_member_per_node() {
    let mut mesh = Mesh::new();
    let [bert] = mesh.nodes();
    let mut first = join(&bert, "t", workers()).await;
    let mut second = join(&bert, "t", workers()).await;
    let anna = NodeId::from_bytes([9; 32]);
    let send = async |header: wire::Publish| {
        let header = wire::Publish { topic: "t".into(), epoch: 1, ..header };
        let frame = Frame::new(FrameKind::PUBLISH, &header, Bytes::from_static(b"1")).unwrap();
        bert.on_lane_frame(anna, frame).await;
    };
    for sequence in 1..=4 {
        send(wire::Publish { sequence, ..Default::default() }).await;
    }
    assert_eq!((numbers(&mut first).len(), numbers(&mut second).len()), (2, 2));

    // Neither message is delivered: the first is for no group on this node, and the second names a group that
    // has no members here.
    send(wire::Publish { sequence: 5, grouped: true, ..Default::default() }).await;
    send(wire::Publish { sequence: 6, grouped: true, groups: vec!["gone".into()], ..Default::default() })
        .await;
    assert_eq!(bert.metrics().group_missed.get(), 1);
    assert_eq!(numbers(&mut first).len() + numbers(&mut second).len(), 0);

    // A failed-over copy is accepted even though it is out of order.
    let late = wire::Publish {
        sequence: 3,
        grouped: true,
        handed_over: true,
        groups: vec!["workers".into()],
        ..Default::default()
    };
    send(late).await;
    assert_eq!(numbers(&mut first).len() + numbers(&mut second).len(), 1);
    send(wire::Publish { sequence: 7, groups: vec!["x".into(); GROUPS_MAX + 1], ..Default::default() }).await;
    send(wire::Publish { sequence: 7, groups: vec!["two words".into()], ..Default::default() }).await;
    assert_eq!(bert.metrics().received.get(), 7, "invalid group lists are rejected");
}

#[tokio::test(start_paused = true)]
async fn each_of_many_groups_gets_every_message_once() {
    let mut mesh = Mesh::new();
    let [anna, bert, cleo] = mesh.nodes();
    let mut plain = subscribe(&bert, "t").await;
    // The publisher already has a route when the groups overflow.
    publish(&anna, "t", 9).await;
    let mut groups = Vec::new();
    for n in 0..5 * GROUPS_MAX {
        let options = || SubscribeOptions::default().group(&format!("group-{n}")).unwrap();
        groups.push([join(&bert, "t", options()).await, join(&cleo, "t", options()).await]);
    }
    for report in publish_all(&anna, 4).await {
        assert_eq!((report.groups, report.unserved), (groups.len(), 0));
    }
    let_pass(Duration::from_secs(1)).await;
    for members in &mut groups {
        let mut served: Vec<u32> = members.iter_mut().flat_map(numbers).collect();
        served.sort_unstable();
        assert_eq!(served, [0, 1, 2, 3]);
    }
    assert_eq!(numbers(&mut plain), [9, 0, 1, 2, 3]);

    for member in groups.pop().unwrap() {
        member.unsubscribe().await.unwrap();
    }
    let_pass(Duration::from_secs(1)).await;
    assert_eq!(publish(&anna, "t", 4).await.groups, groups.len());
}

#[tokio::test(start_paused = true)]
async fn member_on_dead_node_is_skipped() {
    let mut mesh = Mesh::new();
    let [anna, bert, cleo] = mesh.nodes();
    let mut left = join(&bert, "t", workers()).await;
    let _doomed = join(&cleo, "t", workers()).await;
    publish_all(&anna, 4).await;
    mesh.network.crash(mesh.id(3));
    mesh.directory.remove(&mesh.id(3));
    let_pass(Duration::from_secs(1)).await;
    numbers(&mut left);
    let options = PublishOptions { wait: Duration::from_secs(1), ..PublishOptions::default() };
    for n in 0..10 {
        let report =
            anna.publish_with(&realm(), &name("t"), Payload::new(n.to_string()), options).await.unwrap();
        assert_eq!((report.groups, report.failed), (1, 0));
    }
    let_pass(Duration::from_secs(1)).await;
    assert_eq!(numbers(&mut left), (0..10).collect::<Vec<u32>>());
}

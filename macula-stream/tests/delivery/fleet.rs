//! Subscriptions that are deleted, discarded, lost or moved while some nodes are away.

use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Access, Action, Forbidden, Gate, Name, NodeId, Realm};
use macula_stream::{Delivery, DropReason, DurableError, DurableSubscription, Parked, WhenFull};
use macula_testkit::wait_until;
use tokio::time::{sleep, timeout};

use crate::mesh::{Mesh, Node, backlog, id, next, options, publish, subscribe};

fn name(text: &str) -> Name {
    text.parse().unwrap()
}

/// Starts nodes 1 to 3, of which the first has a subscription.
async fn three_nodes(mesh: &mut Mesh, subscription: &str) -> [Node; 3] {
    let nodes = [1, 2, 3].map(|n| mesh.start(n));
    for (from, to) in [(1, 2), (1, 3), (2, 3)] {
        mesh.connect(from, to).await;
    }
    drop(subscribe(&nodes[0], subscription, "#").await);
    nodes
}

async fn assert_delivers(subscription: &mut DurableSubscription, expected: &[&str]) {
    for text in expected {
        assert_eq!(next(subscription).await, *text);
    }
    assert!(timeout(Duration::from_secs(30), subscription.recv()).await.is_err(), "nothing else arrives");
}

#[tokio::test(start_paused = true)]
async fn retiring_a_node_reaches_offline_and_future_members() {
    let mut mesh = Mesh::new(1);
    let [_, operator, site] = three_nodes(&mut mesh, "archive").await;
    mesh.cut_power(1).await;
    publish(&site, "meter", "one").await.unwrap();
    mesh.cut_power(3).await;
    assert_eq!(operator.retire(id(1)).await, Ok(0));

    for n in [3, 4] {
        let node = mesh.start(n);
        mesh.connect(n, 2).await;
        wait_until("the order arrives", || backlog(&node, "archive").is_some_and(|it| it.is_expired())).await;
        assert_eq!(publish(&node, "meter", "unwanted").await.unwrap(), []);
        assert_eq!((backlog(&node, "archive").unwrap().messages, node.losses()), (0, Vec::new()));
    }

    // A node that returns after all voids the order, also for its next absence.
    mesh.start(1);
    mesh.connect(1, 2).await;
    sleep(Duration::from_secs(5)).await;
    mesh.cut_power(1).await;
    sleep(Duration::from_secs(5)).await;
    publish(&operator, "meter", "two").await.unwrap();
    assert_eq!(backlog(&operator, "archive").unwrap().messages, 1);
}

#[tokio::test(start_paused = true)]
async fn a_discard_deletes_locally_and_only_stops_the_others_from_refusing() {
    let mut mesh = Mesh::new(1);
    mesh.limits.backlog_bytes_max = 64 * 1024;
    let [_, van, shop] = three_nodes(&mut mesh, "archive").await;
    mesh.cut_power(1).await;
    publish(&van, "meter", "of the van").await.unwrap();
    publish(&shop, "meter", "before").await.unwrap();
    assert_eq!(van.discard(&Realm::default(), id(1), &name("archive")).await, Ok(1));
    assert_eq!(publish(&van, "meter", "unwanted").await.unwrap(), []);
    publish(&shop, "meter", "after").await.unwrap();
    assert_eq!(backlog(&shop, "archive").unwrap().messages, 2);

    let late = mesh.start(4);
    mesh.connect(4, 3).await;
    let drops_oldest =
        |node: &Node| backlog(node, "archive").is_some_and(|it| it.when_full == WhenFull::DropOldest);
    wait_until("the order arrives", || drops_oldest(&late)).await;
    for number in 0..200 {
        publish(&late, "meter", &format!("{number:<1000}")).await.unwrap();
    }
    assert_eq!(late.losses()[0].reason, DropReason::Full);
    mesh.cut_power(4).await;

    // The owner voids the order when it returns, even while its issuer is away.
    mesh.cut_power(2).await;
    let owner = mesh.start(1);
    mesh.connect(1, 3).await;
    assert_delivers(&mut subscribe(&owner, "archive", "#").await, &["before", "after"]).await;
    assert!(!drops_oldest(&shop));
}

#[tokio::test(start_paused = true)]
async fn a_parked_backlog_is_discarded_on_other_nodes_only_on_request() {
    let mut mesh = Mesh::new(1);
    let [_, van, shop] = three_nodes(&mut mesh, "archive").await;
    let third = mesh.start(4);
    mesh.connect(4, 2).await;
    mesh.cut_power(1).await;
    for node in [&van, &shop, &third] {
        publish(node, "meter", "one").await.unwrap();
    }
    mesh.disks.remove(&1);
    mesh.start(1);
    mesh.connect(1, 2).await;
    wait_until("it is parked", || backlog(&third, "archive").unwrap().parked.is_some()).await;

    let realm = Realm::default();
    assert_eq!(van.discard(&realm, id(1), &name("archive")).await, Ok(1));
    sleep(Duration::from_secs(5)).await;
    assert_eq!((van.backlogs().len(), backlog(&shop, "archive").unwrap().messages), (0, 1));
    assert_eq!(shop.discard_everywhere(&realm, id(1), Some(&name("archive"))).await, Ok(1));
    wait_until("the others follow", || third.backlogs().is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn any_member_deletes_the_subscription_of_an_absent_node() {
    let mut mesh = Mesh::new(1);
    let [_, operator, site] = three_nodes(&mut mesh, "archive").await;
    mesh.cut_power(1).await;
    publish(&site, "meter", "one").await.unwrap();
    operator.delete_on(&Realm::default(), id(1), &name("archive")).await.unwrap();
    assert_eq!(site.backlogs(), []);

    let owner = mesh.start(1);
    mesh.connect(1, 3).await;
    wait_until("the owner follows", || owner.backlogs().is_empty()).await;
}

struct NoOperators;

impl Gate for NoOperators {
    fn check(&self, _access: Access<'_>) -> Result<(), Forbidden> {
        Ok(())
    }

    fn check_further(&self, access: Access<'_>) -> Result<(), Forbidden> {
        match access.action {
            Action::Operate | Action::ManageCapture(_) => Err(access.forbidden()),
            _ => Ok(()),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn orders_need_the_right_under_each_nodes_own_policy() {
    let mut mesh = Mesh::new(1);
    let lenient = mesh.start(4);
    mesh.gate = Arc::new(NoOperators);
    let [owner, strict, _] = three_nodes(&mut mesh, "archive").await;
    mesh.connect(4, 2).await;
    let realm = Realm::default();
    let refused = strict.delete_on(&realm, id(1), &name("archive")).await;
    assert!(matches!(refused, Err(DurableError::Forbidden(_))));

    lenient.take_over(&realm, id(1), &name("archive")).await.unwrap();
    sleep(Duration::from_secs(5)).await;
    publish(&strict, "meter", "one").await.unwrap();
    assert_delivers(&mut subscribe(&owner, "archive", "#").await, &["one"]).await;
}

#[tokio::test(start_paused = true)]
async fn an_ordinary_node_stops_only_its_own_capture() {
    let mut mesh = Mesh::new(1);
    let lenient = mesh.start(4);
    mesh.gate = Arc::new(NoOperators);
    let [owner, strict, _] = three_nodes(&mut mesh, "_capture.log").await;
    mesh.connect(4, 2).await;
    let realm = Realm::default();
    let capture = name("_capture.log");
    assert!(matches!(strict.stop(&realm, id(1), &capture).await, Err(DurableError::Forbidden(_))));

    lenient.stop(&realm, id(1), &capture).await.unwrap();
    sleep(Duration::from_secs(5)).await;
    assert!(owner.local_backlog(&realm, "_capture.log").is_some());
    publish(&strict, "meter", "one").await.unwrap();
    assert_delivers(&mut subscribe(&owner, "_capture.log", "#").await, &["one"]).await;
    owner.stop(&realm, id(1), &capture).await.unwrap();
}

struct OneOperator(NodeId);

impl Gate for OneOperator {
    fn check(&self, _access: Access<'_>) -> Result<(), Forbidden> {
        Ok(())
    }

    fn check_further(&self, access: Access<'_>) -> Result<(), Forbidden> {
        if access.peer == self.0 { Ok(()) } else { NoOperators.check_further(access) }
    }
}

#[tokio::test(start_paused = true)]
async fn an_operator_moves_a_subscription_to_an_ordinary_node_that_has_subscribed() {
    let mut mesh = Mesh::new(1);
    mesh.gate = Arc::new(OneOperator(id(2)));
    let [_, operator, site] = three_nodes(&mut mesh, "commands").await;
    mesh.cut_power(1).await;
    publish(&site, "meter", "one").await.unwrap();
    let new = mesh.start(4);
    mesh.connect(4, 2).await;
    mesh.connect(4, 3).await;
    let realm = Realm::default();
    let commands = name("commands");
    assert!(matches!(new.take_over(&realm, id(1), &commands).await, Err(DurableError::Forbidden(_))));
    assert!(matches!(new.assign(&realm, id(1), &commands, id(4)).await, Err(DurableError::Forbidden(_))));

    operator.assign(&realm, id(1), &commands, id(4)).await.unwrap();
    sleep(Duration::from_secs(5)).await;
    assert_eq!(new.local_backlog(&realm, "commands"), None, "the order alone creates no subscription");
    assert!(matches!(site.take_over(&realm, id(1), &commands).await, Err(DurableError::Forbidden(_))));
    assert_delivers(&mut subscribe(&new, "commands", "#").await, &["one"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_hands_its_own_subscription_to_another() {
    let mut mesh = Mesh::new(1);
    mesh.gate = Arc::new(NoOperators);
    let [owner, successor, site] = three_nodes(&mut mesh, "archive").await;
    publish(&site, "meter", "one").await.unwrap();
    owner.assign(&Realm::default(), id(1), &name("archive"), id(2)).await.unwrap();
    publish(&site, "meter", "two").await.unwrap();
    assert_delivers(&mut subscribe(&successor, "archive", "#").await, &["one", "two"]).await;
    assert_eq!(owner.local_backlog(&Realm::default(), "archive"), None);
}

#[tokio::test(start_paused = true)]
async fn a_backlog_is_parked_while_its_subscriber_has_lost_its_disk() {
    let mut mesh = Mesh::new(1);
    let [_, publisher, _] = three_nodes(&mut mesh, "archive").await;
    publish(&publisher, "meter", "gone with the disk").await.unwrap();
    mesh.cut_power(1).await;
    publish(&publisher, "meter", "one").await.unwrap();
    mesh.disks.remove(&1);
    let owner = mesh.start(1);
    mesh.connect(1, 2).await;
    wait_until("it is parked", || backlog(&publisher, "archive").unwrap().parked == Some(Parked::Unknown))
        .await;

    let mut archive = subscribe(&owner, "archive", "#").await;
    publish(&publisher, "meter", "two").await.unwrap();
    assert_delivers(&mut archive, &["one", "two"]).await;
    assert_eq!(publisher.backlogs().len(), 1, "the drained backlog is removed");
}

#[tokio::test(start_paused = true)]
async fn a_moved_subscription_gets_the_backlogs_of_all_nodes() {
    let mut mesh = Mesh::new(1);
    let [_, successor, site] = three_nodes(&mut mesh, "archive").await;
    publish(&site, "meter", "on the old owner").await.unwrap();
    mesh.cut_power(1).await;
    publish(&successor, "meter", "on the successor").await.unwrap();
    publish(&site, "meter", "on the site").await.unwrap();
    mesh.cut_power(3).await;

    successor.take_over(&Realm::default(), id(1), &name("archive")).await.unwrap();
    let mut archive = subscribe(&successor, "archive", "#").await;
    assert_delivers(&mut archive, &["on the successor"]).await;

    let site = mesh.start(3);
    mesh.connect(3, 2).await;
    publish(&site, "meter", "later").await.unwrap();
    assert_delivers(&mut archive, &["on the site", "later"]).await;

    let old_owner = mesh.start(1);
    mesh.connect(1, 2).await;
    let Delivery::Message(message) = archive.recv().await.unwrap() else { panic!("nothing was dropped") };
    assert_eq!((&message.payload[..], message.publisher), (&b"on the old owner"[..], id(3)));
    wait_until("it has let go", || old_owner.backlogs().iter().map(|it| it.owner).eq([id(2)])).await;
}

#[tokio::test(start_paused = true)]
async fn a_backlog_follows_several_moves_that_its_publisher_has_missed() {
    let mut mesh = Mesh::new(1);
    let [_, second, site] = three_nodes(&mut mesh, "archive").await;
    mesh.cut_power(1).await;
    publish(&site, "meter", "one").await.unwrap();
    mesh.cut_power(3).await;
    second.take_over(&Realm::default(), id(1), &name("archive")).await.unwrap();
    let third = mesh.start(4);
    mesh.connect(4, 2).await;
    third.take_over(&Realm::default(), id(2), &name("archive")).await.unwrap();
    third.retire(id(1)).await.unwrap();

    mesh.start(3);
    mesh.connect(3, 4).await;
    assert_delivers(&mut subscribe(&third, "archive", "#").await, &["one"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_stopped_capture_refuses_nobody_and_leaves_its_backlog_to_the_next() {
    let mut mesh = Mesh::new(1);
    mesh.limits.backlog_bytes_max = 64 * 1024;
    let [_, successor, site] = three_nodes(&mut mesh, "_capture.log").await;
    mesh.cut_power(1).await;
    let large = format!("one{}", " ".repeat(70_000));
    publish(&site, "meter", &large).await.unwrap();
    assert!(publish(&site, "meter", "refused").await.is_err());

    successor.stop(&Realm::default(), id(1), &name("_capture.log")).await.unwrap();
    assert_eq!(publish(&site, "meter", "for nobody").await.unwrap(), []);
    assert_delivers(&mut subscribe(&successor, "_capture.log", "#").await, &["one"]).await;
}

#[tokio::test(start_paused = true)]
async fn each_backlog_has_its_own_limit_and_policy_and_its_losses_stay_on_record() {
    let mut mesh = Mesh::new(1);
    let [subscriber, publisher, _] = three_nodes(&mut mesh, "archive").await;
    let recent = options("recent").backlog_bytes_max(64 * 1024).when_full(WhenFull::DropOldest);
    drop(subscriber.subscribe(&Realm::default(), "#".parse().unwrap(), recent.clone()).await.unwrap());
    mesh.cut_power(1).await;
    for number in 0..200 {
        publish(&publisher, "meter", &format!("{number:<1000}")).await.unwrap();
    }
    let kept = backlog(&publisher, "recent").unwrap().messages;
    assert!((55..62).contains(&kept), "{kept}");
    assert_eq!(backlog(&publisher, "archive").unwrap().messages, 200);

    sleep(Duration::from_secs(2)).await;
    mesh.cut_power(2).await;
    let publisher = mesh.start(2);
    let summary =
        |node: &Node| Vec::from_iter(node.losses().into_iter().map(|it| (it.name, it.reason, it.messages)));
    assert_eq!(summary(&publisher), [("recent".to_owned(), DropReason::Full, 200 - kept)]);
    let subscriber = mesh.start(1);
    let mut consumer = subscriber.subscribe(&Realm::default(), "#".parse().unwrap(), recent).await.unwrap();
    assert_eq!(next(&mut consumer).await, format!("gap of {}", 200 - kept));
    assert_eq!(summary(&subscriber), [("recent".to_owned(), DropReason::Missed, 200 - kept)]);

    assert_eq!(publisher.clear_losses().len(), 1);
    sleep(Duration::from_secs(2)).await;
    mesh.cut_power(2).await;
    assert_eq!(mesh.start(2).losses(), []);
}

#[tokio::test(start_paused = true)]
async fn an_absent_proxy_and_a_dead_bridge_refuse_nobody_unless_the_node_says_so() {
    for policy in [WhenFull::DropOldest, WhenFull::Refuse] {
        let mut mesh = Mesh::new(1);
        mesh.limits.backlog_bytes_max = 64 * 1024;
        mesh.limits.when_full_for_gateways = policy;
        let [proxy, publisher, _] = three_nodes(&mut mesh, "macula-link.bridge.cloud").await;
        proxy.set_proxy_patterns(&Realm::default(), &["#".parse().unwrap()]).await.unwrap();
        mesh.cut_power(1).await;
        let mut refused = 0;
        for number in 0..100 {
            refused += usize::from(publish(&publisher, "meter", &format!("{number:<1000}")).await.is_err());
        }
        assert_eq!(refused > 0, policy == WhenFull::Refuse);
        assert_eq!(publisher.losses().len(), if refused > 0 { 0 } else { 2 });
    }
}

#[tokio::test(start_paused = true)]
async fn a_restored_disk_has_no_position_that_it_has_never_delivered() {
    let mut mesh = Mesh::new(1);
    let node = mesh.start(1);
    let mut archive = subscribe(&node, "archive", "#").await;
    publish(&node, "meter", "early").await.unwrap();
    assert_eq!(next(&mut archive).await, "early");
    let image = mesh.disks[&1].after_power_cut(&mut mesh.rng);
    publish(&node, "meter", "later").await.unwrap();
    assert_eq!(next(&mut archive).await, "later");
    mesh.cut_power(1).await;
    assert!(backlog(&mesh.start(1), "archive").unwrap().has_position(2), "a power cut is no restore");

    mesh.cut_power(1).await;
    mesh.disks.insert(1, image);
    for _restart in 0..2 {
        let node = mesh.start(1);
        publish(&node, "meter", "new").await.unwrap();
        let restored = backlog(&node, "archive").unwrap();
        assert!(restored.matched >= 2 && restored.has_position(1) && !restored.has_position(2));
        mesh.cut_power(1).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_corrupt_message_is_listed_as_lost() {
    let mut mesh = Mesh::new(1);
    let node = mesh.start(1);
    drop(subscribe(&node, "archive", "#").await);
    for text in ["first", "damaged", "last"] {
        publish(&node, "meter", text).await.unwrap();
    }
    node.close().await;
    mesh.cut_power(1).await;
    assert!(mesh.disks[&1].corrupt(b"damaged"));
    let node = mesh.start(1);
    let mut archive = subscribe(&node, "archive", "#").await;
    assert_eq!([next(&mut archive).await, next(&mut archive).await], ["first", "gap of 1"]);
    let mut archive = subscribe(&node, "archive", "#").await;
    assert_delivers(&mut archive, &["gap of 1", "last"]).await;
    let losses: Vec<_> = node.losses().iter().map(|loss| (loss.reason, loss.messages)).collect();
    assert_eq!(losses, [(DropReason::Disk, 1)]);
}

#[tokio::test(start_paused = true)]
async fn large_tables_exchange_what_each_side_has_missed() {
    let mut mesh = Mesh::new(1);
    let server = mesh.start(1);
    for n in 2..24 {
        let site = mesh.start(n);
        mesh.connect(n, 1).await;
        drop(subscribe(&site, "commands", &format!("commands.{n}")).await);
    }
    mesh.cut_power(2).await;
    drop(subscribe(mesh.node(3), "alarms", "alarm").await);
    let van = mesh.start(2);
    drop(subscribe(&van, "routes", "route").await);
    mesh.connect(2, 1).await;
    assert_eq!(publish(&van, "alarm", "fire").await.unwrap().len(), 1);
    assert_eq!(publish(&server, "route", "north").await.unwrap().len(), 1);
}

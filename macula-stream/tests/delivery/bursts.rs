//! Many subscriptions that are created in quick succession.

use std::ops::Range;
use std::time::Duration;

use macula_proto::Realm;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::mesh::{Mesh, Node, id, subscribe};

/// Starts the nodes 1 to 3, which are connected in a line.
async fn line(mesh: &mut Mesh) -> [Node; 3] {
    let nodes = [1, 2, 3].map(|n| mesh.start(n));
    mesh.connect(1, 2).await;
    mesh.connect(2, 3).await;
    nodes
}

async fn add(node: &Node, number: u32) {
    subscribe(node, &format!("meter{number}"), &format!("meter.{number}")).await;
}

fn knows(publisher: &Node, mut numbers: Range<u32>) -> bool {
    numbers.all(|number| publisher.may_match(&Realm::default(), &format!("meter.{number}"), true))
}

#[tokio::test(start_paused = true)]
async fn the_writes_for_a_subscription_do_not_grow_with_their_number() {
    let mut mesh = Mesh::new(1);
    let [subscriber, _, publisher] = line(&mut mesh).await;
    let mut written = Vec::new();
    for numbers in [0..65, 65..130, 130..520, 520..585] {
        let before = mesh.disks[&3].used_bytes();
        for number in numbers {
            add(&subscriber, number).await;
            assert!(knows(&publisher, number..number + 1), "{number}");
        }
        sleep(Duration::from_millis(100)).await;
        written.push(mesh.disks[&3].used_bytes() - before);
    }
    assert!(written[3] < written[1] * 3 / 2, "{written:?}");
}

#[tokio::test(start_paused = true)]
async fn concurrent_subscriptions_are_known_once_they_are_made() {
    let mut mesh = Mesh::new(2);
    let [subscriber, _, publisher] = line(&mut mesh).await;
    let mut tasks = JoinSet::new();
    for number in 0..200 {
        let (subscriber, publisher) = (subscriber.clone(), publisher.clone());
        tasks.spawn(async move {
            add(&subscriber, number).await;
            assert!(knows(&publisher, number..number + 1), "{number}");
        });
    }
    tasks.join_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_publisher_that_is_cut_off_during_a_burst_remembers_it_after_a_restart() {
    let mut mesh = Mesh::new(3);
    let [subscriber, ..] = line(&mut mesh).await;
    for number in 0..40 {
        add(&subscriber, number).await;
    }
    mesh.network.partition(id(2), id(3));
    sleep(Duration::from_secs(10)).await;
    mesh.cut_power(3).await;
    let publisher = mesh.start(3);
    sleep(Duration::from_secs(10)).await;
    assert!(knows(&publisher, 0..40));
}

#[tokio::test(start_paused = true)]
async fn older_nodes_know_each_subscription_once_it_is_made() {
    for older in [2, 3] {
        let mut mesh = Mesh::new(4);
        mesh.older.insert(older);
        let [subscriber, _, publisher] = line(&mut mesh).await;
        for number in 0..80 {
            add(&subscriber, number).await;
            assert!(knows(&publisher, number..number + 1), "{number}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_joins_between_amendments_stores_the_later_ones() {
    let mut mesh = Mesh::new(5);
    let [subscriber, _, publisher] = line(&mut mesh).await;
    for number in 0..40 {
        add(&subscriber, number).await;
    }
    let late = mesh.start(4);
    mesh.connect(3, 4).await;
    for number in 40..120 {
        add(&subscriber, number).await;
    }
    assert!(knows(&publisher, 0..120) && knows(&late, 0..120));
    mesh.network.partition(id(3), id(4));
    sleep(Duration::from_secs(10)).await;
    mesh.cut_power(4).await;
    assert!(knows(&mesh.start(4), 0..120));
}

//! How connections end, and when they must not.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::timeout;

use super::brokers::Broker;
use super::probe::{Probe, text};

const PATIENCE: Duration = Duration::from_secs(60);

#[tokio::test]
async fn the_wills_of_all_clients_are_out_before_their_node_stops() {
    let here = Broker::ours().await;
    let there = Broker::ours().await;
    there.node().join(&here.node().listen_addrs()[0].to_string()).await.unwrap();
    let mut wills = there.node().subscribe("wills.*").await.unwrap();
    let mut clients = vec![];
    for n in 0..50 {
        let payload = [text(&format!("client {n}")), text(&format!("wills/{n}")), text("gone")].concat();
        clients.push(Probe::open(here.port(), 4, 0b1110, &[], &payload, &mut vec![]).await);
    }
    here.node().shutdown().await;
    let mut seen = BTreeSet::new();
    while seen.len() < clients.len() {
        let will = timeout(PATIENCE, wills.recv()).await;
        seen.insert(
            will.unwrap_or_else(|_| panic!("{} wills are missing", 50 - seen.len())).unwrap().topic.clone(),
        );
    }
}

#[tokio::test]
async fn a_client_that_gets_more_than_it_reads_is_heard() {
    const COUNT: usize = 2_000;
    let broker = Broker::ours().await;
    let mut seen = vec![];
    let mut slow = Probe::connect(broker.port(), 4, "slow", &mut seen).await;
    slow.subscribe("load", 0, 1, &mut seen).await;
    // More than the system has room for.
    let large = vec![b'x'; 16 * 1024];
    for _ in 0..COUNT {
        broker.node().publish("load", large.clone()).await.unwrap();
    }
    seen.clear();
    timeout(PATIENCE, slow.until_pong(&mut seen)).await.expect("its ping is answered");
    assert!(seen.len() < COUNT, "the answer came after all that waited");
}

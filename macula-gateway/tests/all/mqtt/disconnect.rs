//! Connection handling during shutdown and under load.

use std::collections::BTreeSet;

use macula_testkit::in_time;

use super::probe::{Connect, Probe};
use crate::support::Gateway;

#[tokio::test]
async fn all_wills_are_published_before_shutdown() {
    let here = Gateway::mqtt().await;
    let there = Gateway::mqtt().await;
    there.join(&here).await;
    let mut wills = there.node.subscribe("wills.*").await.unwrap();
    let mut clients = vec![];
    for n in 0..50 {
        let id = format!("client {n}");
        let topic = format!("wills/{n}");
        clients.push(Connect { level: 4, will: Some(&topic), ..Connect::new(&id) }.to(&here).await);
    }
    here.node.shutdown().await;
    let mut seen = BTreeSet::new();
    while seen.len() < clients.len() {
        let will = in_time(&format!("{} more wills", clients.len() - seen.len()), wills.recv()).await;
        seen.insert(will.unwrap().topic.clone());
    }
}

#[tokio::test]
async fn ping_is_answered_during_write_backlog() {
    const COUNT: usize = 2_000;
    let gateway = Gateway::mqtt().await;
    let mut seen = vec![];
    let mut slow = Probe::connect(gateway.port(), 4, "slow", &mut seen).await;
    slow.subscribe("load", 0, 1, &mut seen).await;
    // Publish more than the socket buffers can hold.
    let large = vec![b'x'; 16 * 1024];
    for _ in 0..COUNT {
        gateway.node.publish("load", large.clone()).await.unwrap();
    }
    seen.clear();
    in_time("PINGRESP", slow.until_pong(&mut seen)).await;
    assert!(seen.len() < COUNT, "PINGRESP was delayed behind all queued messages");
}

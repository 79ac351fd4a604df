//! Whole nodes that find each other on the loopback.

use std::time::Duration;

use super::*;
use crate::Node;
use crate::bootstrap::SeedOrigin;

/// Nodes of other tests, and of whoever works on this machine, are in other meshes.
async fn node(protocol: &str) -> Node {
    let node = Node::builder().listen("127.0.0.1:0").set("quic.alpn", protocol);
    node.set("bootstrap.multicast", true).start().await.unwrap()
}

/// Waits until a node knows so many members.
async fn has_members(node: &Node, count: usize) {
    let mut events = node.member_events();
    let all = async {
        while node.members().len() < count {
            // Events that were lost say as well that something has changed.
            let _ = events.recv().await;
        }
    };
    timeout(Duration::from_secs(30), all).await.unwrap();
}

#[tokio::test]
async fn nodes_find_each_other_without_seeds_and_say_how() {
    let protocol = format!("test/{:016x}", rand::random::<u64>());
    let stranger = node(&format!("{protocol}x")).await;
    let first = node(&protocol).await;
    first.arrived().await;
    assert_eq!(first.members().len(), 1);
    let second = node(&protocol).await;
    has_members(&second, 2).await;
    // Either may have been the faster one, and its attempt may still be under way.
    let entrance = async {
        loop {
            let targets = [&first, &second].into_iter().flat_map(Node::bootstrap_targets);
            match targets.into_iter().find(|target| target.has_joined) {
                Some(entrance) => break entrance,
                None => tokio::task::yield_now().await,
            }
        }
    };
    let entrance = timeout(Duration::from_secs(20), entrance).await.unwrap();
    assert_eq!(
        (entrance.origin, entrance.last.map(|last| last.failure)),
        (SeedOrigin::Multicast, Some(None))
    );
    // What the third one asks for now, only one of the two needs to answer.
    let third = node(&protocol).await;
    has_members(&third, 3).await;
    assert_eq!(stranger.members().len(), 1);
    let mut there = BTreeSet::new();
    // A busy machine may take longer than it is waited for answers.
    for _attempt in 0..30 {
        there.extend(who_is_there(&third.config(), &[]).await.unwrap());
        if !there.is_empty() {
            break;
        }
    }
    let addrs: Vec<_> = [&first, &second, &third].into_iter().flat_map(Node::listen_addrs).collect();
    assert!(!there.is_empty() && there.iter().all(|addr| addrs.contains(addr)), "{there:?} of {addrs:?}");
    for node in [third, second, first, stranger] {
        node.shutdown().await;
    }
}

#[test]
fn only_the_loopback_asks_for_the_user() {
    for (listen, has_user) in [("[::]", false), ("192.0.2.1", false), ("127.0.0.1", true)] {
        let listen: SocketAddr = format!("{listen}:0").parse().unwrap();
        assert_eq!(!place(listen.ip()).is_empty(), has_user, "{listen}");
    }
}

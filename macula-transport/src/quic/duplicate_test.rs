//! Tests that restarted and relocated nodes can rejoin with their key, but cloned nodes cannot.

use super::*;
use crate::quic::testing::*;
use crate::{Identity, LineFaults, QuicConfig, Target, Transport as _};

/// Returns the configuration of one process. The lower `instance` wins if uptimes are equal.
fn process(identity: &Identity, instance: u64) -> QuicConfig {
    let mut config = config_of(identity.clone());
    config.instance = instance;
    config
}

/// Drops all packets to `peers`, to simulate a killed process or a power failure.
fn silence(lines: &LineFaults, peers: &[&Node]) {
    peers.iter().for_each(|peer| lines.cut(peer.addr()));
}

fn refused_for(error: &TransportError, other: &Node) -> bool {
    matches!(error, TransportError::Refused { refusal: Refusal::Duplicate(Some(at)), .. } if *at == other.addr())
}

#[tokio::test]
async fn a_copy_is_refused_and_stands_by_while_the_original_is_served() {
    let identity = Identity::generate();
    let hub = start(config());
    let original = start(process(&identity, 1));
    original.transport.connect(Target::Addr(hub.addr())).await.unwrap();
    hub.until_up(&original).await;
    let copy = start(process(&identity, 2));
    let error = copy.transport.connect(Target::Addr(hub.addr())).await.unwrap_err();
    assert!(refused_for(&error, &original), "{error}");
    eventually("the copy is on standby", || copy.transport.stands_by_for() == Some(original.addr())).await;
    let error = copy.transport.connect(Target::Addr(hub.addr())).await.unwrap_err();
    assert!(refused_for(&error, &original), "{error}");
    assert!(original.transport.connect(Target::Addr(copy.addr())).await.is_err());
    assert_eq!(original.transport.stands_by_for(), None);
    assert_eq!(hub.transport.peers()[0].instance, 1);
    assert_eq!(original.transport.metrics().connections(), 1, "the original is unaffected");
}

#[tokio::test]
async fn a_copy_is_refused_by_members_that_only_know_where_the_original_is() {
    let identity = Identity::generate();
    let hub = start(config());
    let original = start(process(&identity, 1));
    let copy = start(process(&identity, 2));
    hub.knows(&original);
    let error = copy.transport.connect(Target::Addr(hub.addr())).await.unwrap_err();
    assert!(refused_for(&error, &original), "{error}");
    assert_eq!(hub.transport.peers()[0].instance, 1);
}

#[tokio::test]
async fn a_node_that_was_killed_gets_back_in_at_another_address() {
    let identity = Identity::generate();
    let lines = LineFaults::default();
    let mut doomed = process(&identity, 1);
    doomed.line_faults = Some(lines.clone());
    let hub = start(config());
    let other = start(config());
    let before = start(doomed);
    before.transport.connect(Target::Addr(hub.addr())).await.unwrap();
    hub.until_up(&before).await;
    other.knows(&before);
    silence(&lines, &[&hub, &other]);
    let after = start(process(&identity, 2));
    for member in [&hub, &other] {
        after.transport.connect(Target::Addr(member.addr())).await.unwrap();
        assert_eq!(member.transport.peers()[0].instance, 2);
    }
    assert_eq!(after.transport.stands_by_for(), None);
}

#[tokio::test]
async fn original_board_wins_over_a_clone_that_started_first() {
    let identity = Identity::generate();
    let on_board = |instance, lineage: &[u64]| {
        let mut config = process(&identity, instance);
        config.board.lineage = lineage.to_vec();
        start(config)
    };
    let hub = start(config());
    let clone = on_board(1, &[7, 8]);
    clone.transport.connect(Target::Addr(hub.addr())).await.unwrap();
    let original = on_board(2, &[7]);
    eventually("the original has an age", || original.transport.inner.age() > Duration::from_millis(2)).await;
    original.transport.connect(Target::Addr(hub.addr())).await.unwrap();
    assert_eq!(hub.transport.peers()[0].instance, 2);
    assert!(original.transport.connect(Target::Addr(clone.addr())).await.is_err());
    eventually("the clone is on standby", || clone.transport.stands_by_for().is_some()).await;
    assert_eq!(original.transport.stands_by_for(), None);
}

#[tokio::test]
async fn older_process_wins_after_partition() {
    let identity = Identity::generate();
    let here = start(config());
    let there = start(config());
    let original = start(process(&identity, 1));
    let copy = start(process(&identity, 2));
    original.transport.connect(Target::Addr(here.addr())).await.unwrap();
    copy.transport.connect(Target::Addr(there.addr())).await.unwrap();
    // Simulate a partition that has healed, where `there` has only ever seen the copy.
    let error = original.transport.connect(Target::Addr(there.addr())).await.unwrap_err();
    assert!(refused_for(&error, &copy), "{error}");
    there.until_down(&copy).await;
    assert_eq!(copy.transport.stands_by_for(), Some(original.addr()));
    original.transport.connect(Target::Addr(there.addr())).await.unwrap();
    assert_eq!(there.transport.peers()[0].instance, 1);
}

#[tokio::test]
async fn connecting_to_own_id_probes_for_duplicate() {
    let identity = Identity::generate();
    let original = start(process(&identity, 1));
    let copy = start(process(&identity, 2));
    let error = original.transport.connect(Target::Contact(copy.contact())).await.unwrap_err();
    assert!(matches!(error, TransportError::Myself), "{error}");
    eventually("the copy is on standby", || copy.transport.stands_by_for() == Some(original.addr())).await;
    let own = original.transport.connect(Target::Contact(original.contact())).await.unwrap_err();
    assert!(matches!(own, TransportError::Myself), "{own}");
    assert_eq!(original.transport.stands_by_for(), None);
}

#[tokio::test]
async fn standby_does_not_displace_restarted_original() {
    let identity = Identity::generate();
    let hub = start(config());
    let original = start(process(&identity, 1));
    original.transport.connect(Target::Addr(hub.addr())).await.unwrap();
    let copy = start(process(&identity, 2));
    copy.transport.connect(Target::Addr(hub.addr())).await.unwrap_err();
    eventually("the copy is on standby", || copy.transport.stands_by_for().is_some()).await;
    original.stop().await;
    let original = start(process(&identity, 3));
    let met = copy.transport.inner.probe_duplicate(vec![original.addr()]).await;
    assert!(refused_for(&met, &original), "{met}");
    assert_eq!(original.transport.stands_by_for(), None);
}

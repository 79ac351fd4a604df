//! Conformance suite for implementations of [`Directory`].
//!
//! Implement a [`Harness`] that creates connected nodes, then use the macro to generate one test per check:
//!
//! ```no_run
//! use macula_dht::conformance::{Harness, Member};
//! use macula_dht::{MemoryDirectory, MemoryDirectoryNetwork};
//! use macula_proto::NodeId;
//!
//! struct InMemory;
//!
//! impl Harness for InMemory {
//!     type Directory = MemoryDirectory;
//!
//!     async fn mesh(&self, count: u8) -> Vec<Member<MemoryDirectory>> {
//!         let network = MemoryDirectoryNetwork::default();
//!         let ids = (1..=count).map(|n| NodeId::from_bytes([n; 32]));
//!         ids.map(|id| Member { id, directory: network.directory(id) }).collect()
//!     }
//! }
//!
//! macula_dht::directory_conformance! { #[tokio::test] InMemory }
//! # fn main() {}
//! ```
//!
//! The checks never sleep, so each guarantee must hold as soon as the method returns.

mod deprecated;

pub use deprecated::*;

use std::future::Future;

use bytes::Bytes;
use macula_proto::{Key, NodeId, Realm};

use crate::{Directory, DirectoryError, Found, VALUE_BYTES_MAX, Watch};

/// Default number of nodes in a check.
const NODES: u8 = 6;

/// Creates the nodes for a check.
pub trait Harness: Sync {
    /// The implementation under test.
    type Directory: Directory;

    /// Creates a new, isolated mesh of `count` nodes.
    fn mesh(&self, count: u8) -> impl Future<Output = Vec<Member<Self::Directory>>> + Send;
}

/// A harness that can crash nodes.
pub trait Mortal: Harness {
    /// Crashes a node and waits until the others have noticed and replicated its records elsewhere.
    fn kill(&self, member: Member<Self::Directory>) -> impl Future<Output = ()> + Send;
}

/// A node in a test mesh.
#[derive(Clone, Debug)]
pub struct Member<D> {
    /// The node's id, which appears as the announcer of its records.
    pub id: NodeId,
    /// The node's directory handle.
    pub directory: D,
}

/// Generates a test for each check. Takes a test attribute and a harness expression. See
/// [`conformance`](crate::conformance).
#[macro_export]
macro_rules! directory_conformance {
    (#[$($attr:tt)*] $harness:expr) => {
        $crate::directory_conformance! { @tests [$($attr)*] [$harness]
            announced_record_is_found_everywhere
            unknown_key_returns_empty_result
            announcing_again_replaces
            all_announcers_are_found_in_order
            keys_are_independent
            withdrawn_record_is_removed
            withdrawing_absent_record_is_a_no_op
            withdrawn_record_can_be_announced_again
            value_size_limit_is_enforced
            new_watch_shows_existing_records
            every_watch_shows_the_record_once_announce_has_returned
            every_watch_shows_the_withdrawal_once_withdraw_has_returned
            watches_of_one_node_at_one_key_all_show_changes
            node_sees_its_own_records
            single_node_serves_its_own_records
            last_announcement_wins
        }
    };
    (@tests [$($attr:tt)*] [$harness:expr] $check:ident $($rest:ident)*) => {
        #[$($attr)*]
        async fn $check() {
            $crate::conformance::$check(&$harness).await;
        }
        $crate::directory_conformance! { @tests [$($attr)*] [$harness] $($rest)* }
    };
    (@tests [$($attr:tt)*] [$harness:expr]) => {};
}

/// Generates the tests for node failure. Takes a test attribute and a [`Mortal`] harness expression.
#[macro_export]
macro_rules! directory_death_conformance {
    (#[$($attr:tt)*] $harness:expr) => {
        $crate::directory_conformance! { @tests [$($attr)*] [$harness]
            records_outlive_other_nodes
            watches_outlive_other_nodes
        }
    };
}

/// Checks that every node finds a record with the right announcer and value.
pub async fn announced_record_is_found_everywhere(harness: &impl Harness) {
    let mesh = harness.mesh(NODES).await;
    let announced = announce(&mesh[0], key(1), "here").await;
    assert!(announced.holders >= 1);
    for member in &mesh {
        let found = find(member, key(1)).await;
        assert!(found.is_complete());
        let record = found.by(&mesh[0].id).expect("the record is found");
        assert_eq!((record.key, record.value.as_ref()), (key(1), b"here".as_slice()));
    }
}

/// Checks that a key without records yields an empty, complete result.
pub async fn unknown_key_returns_empty_result(harness: &impl Harness) {
    let mesh = harness.mesh(NODES).await;
    assert_eq!(find(&mesh[1], key(1)).await, Found::default());
    assert_eq!(*ready(&mesh[1].directory.watch(key(1))).await, Found::default());
}

/// Checks that announcing again replaces the record and raises its sequence number.
pub async fn announcing_again_replaces(harness: &impl Harness) {
    let mesh = harness.mesh(NODES).await;
    announce(&mesh[0], key(1), "old").await;
    let old = find(&mesh[1], key(1)).await.records[0].sequence;
    announce(&mesh[0], key(1), "new").await;
    for member in &mesh {
        let found = find(member, key(1)).await;
        assert_eq!(values(&found), ["new"]);
        assert!(found.records[0].sequence > old);
    }
}

/// Checks that the records under one key are sorted by announcer.
pub async fn all_announcers_are_found_in_order(harness: &impl Harness) {
    let mesh = harness.mesh(NODES).await;
    for member in &mesh {
        announce(member, key(1), "all").await;
    }
    let mut ids: Vec<NodeId> = mesh.iter().map(|member| member.id).collect();
    ids.sort();
    for member in &mesh {
        let found = find(member, key(1)).await;
        let announcers: Vec<NodeId> = found.records.iter().map(|record| record.announcer.id).collect();
        assert_eq!(announcers, ids);
        assert!(found.is_complete());
    }
}

/// Checks that records under different keys do not affect each other.
pub async fn keys_are_independent(harness: &impl Harness) {
    let mesh = harness.mesh(NODES).await;
    announce(&mesh[0], key(1), "one").await;
    announce(&mesh[0], key(2), "two").await;
    assert_eq!(values(&find(&mesh[3], key(1)).await), ["one"]);
    assert_eq!(values(&find(&mesh[3], key(2)).await), ["two"]);
    withdraw(&mesh[0], key(1)).await;
    assert_eq!(values(&find(&mesh[3], key(2)).await), ["two"]);
}

/// Checks that a withdrawal removes the record everywhere and leaves other announcers' records in place.
pub async fn withdrawn_record_is_removed(harness: &impl Harness) {
    let mesh = harness.mesh(NODES).await;
    announce(&mesh[0], key(1), "going").await;
    announce(&mesh[1], key(1), "staying").await;
    withdraw(&mesh[0], key(1)).await;
    for member in &mesh {
        let found = find(member, key(1)).await;
        assert_eq!(values(&found), ["staying"]);
        assert!(found.is_complete());
    }
}

/// Checks that withdrawing has no effect if this node has no record under the key.
pub async fn withdrawing_absent_record_is_a_no_op(harness: &impl Harness) {
    let mesh = harness.mesh(NODES).await;
    withdraw(&mesh[1], key(1)).await;
    announce(&mesh[0], key(1), "mine").await;
    withdraw(&mesh[1], key(1)).await;
    assert_eq!(values(&find(&mesh[2], key(1)).await), ["mine"]);
}

/// Checks that a withdrawal does not block a later announcement.
pub async fn withdrawn_record_can_be_announced_again(harness: &impl Harness) {
    let mesh = harness.mesh(NODES).await;
    let watch = mesh[2].directory.watch(key(1));
    ready(&watch).await;
    announce(&mesh[0], key(1), "first").await;
    withdraw(&mesh[0], key(1)).await;
    announce(&mesh[0], key(1), "second").await;
    assert_eq!(values(&watch.current()), ["second"]);
    assert_eq!(values(&find(&mesh[1], key(1)).await), ["second"]);
}

/// Checks that a value of [`VALUE_BYTES_MAX`] bytes is accepted and a larger one is rejected.
pub async fn value_size_limit_is_enforced(harness: &impl Harness) {
    let mesh = harness.mesh(NODES).await;
    let largest = Bytes::from(vec![b'x'; VALUE_BYTES_MAX]);
    mesh[0].directory.announce(key(1), largest.clone()).await.expect("the largest value is allowed");
    assert_eq!(find(&mesh[1], key(1)).await.records[0].value, largest);
    let larger = Bytes::from(vec![b'x'; VALUE_BYTES_MAX + 1]);
    let refused = mesh[0].directory.announce(key(1), larger).await;
    let bytes = VALUE_BYTES_MAX + 1;
    assert_eq!(refused, Err(DirectoryError::ValueTooLarge { bytes, bytes_max: VALUE_BYTES_MAX }));
    assert_eq!(
        find(&mesh[1], key(1)).await.records[0].value,
        largest,
        "the rejected value should have no effect"
    );
}

/// Checks that the first result of a watch contains the existing records.
pub async fn new_watch_shows_existing_records(harness: &impl Harness) {
    let mesh = harness.mesh(NODES).await;
    announce(&mesh[0], key(1), "early").await;
    for member in &mesh {
        assert_eq!(values(&*ready(&member.directory.watch(key(1))).await), ["early"]);
    }
}

/// Checks that every watch shows a record as soon as `announce` returns. Higher layers depend on this.
pub async fn every_watch_shows_the_record_once_announce_has_returned(harness: &impl Harness) {
    let mesh = harness.mesh(NODES).await;
    let watches = watch_all(&mesh, key(1)).await;
    for (n, member) in mesh.iter().enumerate() {
        let announced = announce(member, key(1), "now").await;
        assert_eq!(announced.watchers_lapsed, 0);
        for watch in &watches {
            assert!(watch.current().by(&member.id).is_some(), "announcement {n}");
        }
    }
    let before: Vec<u64> = watches.iter().map(Watch::generation).collect();
    announce(&mesh[0], key(1), "changed").await;
    for (watch, before) in watches.iter().zip(before) {
        assert_eq!(watch.current().by(&mesh[0].id).expect("still there").value, "changed");
        assert!(watch.generation() > before);
    }
}

/// Checks that every watch reflects a withdrawal as soon as `withdraw` returns.
pub async fn every_watch_shows_the_withdrawal_once_withdraw_has_returned(harness: &impl Harness) {
    let mesh = harness.mesh(NODES).await;
    announce(&mesh[0], key(1), "going").await;
    let watches = watch_all(&mesh, key(1)).await;
    withdraw(&mesh[0], key(1)).await;
    for watch in &watches {
        assert_eq!(*watch.current(), Found::default());
    }
}

/// Checks that several watches of one key all receive changes, even after one of them is dropped.
pub async fn watches_of_one_node_at_one_key_all_show_changes(harness: &impl Harness) {
    let mesh = harness.mesh(NODES).await;
    let first = mesh[1].directory.watch(key(1));
    let second = mesh[1].directory.watch(key(1));
    ready(&first).await;
    ready(&second).await;
    announce(&mesh[0], key(1), "one").await;
    assert_eq!(
        (values(&first.current()), values(&second.current())),
        (vec!["one".into()], vec!["one".into()])
    );
    drop(first);
    let third = mesh[1].directory.watch(key(1));
    assert_eq!(values(&*ready(&third).await), ["one"]);
    announce(&mesh[0], key(1), "two").await;
    assert_eq!(
        (values(&second.current()), values(&third.current())),
        (vec!["two".into()], vec!["two".into()])
    );
}

/// Checks that a node's lookups and watches include its own records.
pub async fn node_sees_its_own_records(harness: &impl Harness) {
    let mesh = harness.mesh(NODES).await;
    for (n, member) in mesh.iter().enumerate() {
        let key = key(n as u8);
        let watch = member.directory.watch(key);
        ready(&watch).await;
        announce(member, key, "own").await;
        assert_eq!(values(&watch.current()), ["own"]);
        assert_eq!(values(&find(member, key).await), ["own"]);
    }
}

/// Checks that a node without peers can announce, find, watch and withdraw its own records.
pub async fn single_node_serves_its_own_records(harness: &impl Harness) {
    let mesh = harness.mesh(1).await;
    let watch = mesh[0].directory.watch(key(1));
    assert_eq!(*ready(&watch).await, Found::default());
    assert_eq!(announce(&mesh[0], key(1), "alone").await.holders, 1);
    assert_eq!(values(&watch.current()), ["alone"]);
    assert_eq!(values(&find(&mesh[0], key(1)).await), ["alone"]);
    withdraw(&mesh[0], key(1)).await;
    assert_eq!(*watch.current(), Found::default());
}

/// Checks that the last of a rapid series of announcements and withdrawals wins.
pub async fn last_announcement_wins(harness: &impl Harness) {
    let mesh = harness.mesh(NODES).await;
    let watch = mesh[3].directory.watch(key(1));
    ready(&watch).await;
    for n in 0..20 {
        announce(&mesh[0], key(1), &format!("value {n}")).await;
        if n % 3 == 0 {
            withdraw(&mesh[0], key(1)).await;
        }
    }
    assert_eq!(values(&watch.current()), ["value 19"]);
    for member in &mesh {
        assert_eq!(values(&find(member, key(1)).await), ["value 19"]);
    }
}

/// Checks that the records of the surviving nodes remain available after a third of the nodes crash.
pub async fn records_outlive_other_nodes(harness: &impl Mortal) {
    let mut mesh = harness.mesh(9).await;
    for (n, member) in mesh.iter().enumerate().take(6) {
        announce(member, key(n as u8), "still here").await;
    }
    for dying in mesh.split_off(6) {
        harness.kill(dying).await;
    }
    for member in &mesh {
        for (n, announcer) in mesh.iter().enumerate() {
            let found = find(member, key(n as u8)).await;
            assert!(found.by(&announcer.id).is_some(), "record {n}");
        }
    }
}

/// Checks that watches keep receiving changes after a third of the nodes crash.
pub async fn watches_outlive_other_nodes(harness: &impl Mortal) {
    let mut mesh = harness.mesh(9).await;
    let watch = mesh[0].directory.watch(key(1));
    ready(&watch).await;
    for dying in mesh.split_off(6) {
        harness.kill(dying).await;
    }
    announce(&mesh[5], key(1), "late").await;
    assert_eq!(values(&watch.current()), ["late"]);
}

async fn announce<D: Directory>(member: &Member<D>, key: Key, value: &str) -> crate::Announced {
    let value = Bytes::copy_from_slice(value.as_bytes());
    member.directory.announce(key, value).await.expect("the announcement should succeed")
}

async fn withdraw<D: Directory>(member: &Member<D>, key: Key) {
    member.directory.withdraw(key).await.expect("the withdrawal should succeed");
}

async fn find<D: Directory>(member: &Member<D>, key: Key) -> Found {
    member.directory.find(key).await.expect("the lookup succeeds")
}

async fn ready(watch: &Watch) -> std::sync::Arc<Found> {
    watch.ready().await.expect("the watch's first lookup succeeds")
}

async fn watch_all<D: Directory>(mesh: &[Member<D>], key: Key) -> Vec<Watch> {
    let watches: Vec<Watch> = mesh.iter().map(|member| member.directory.watch(key)).collect();
    for watch in &watches {
        ready(watch).await;
    }
    watches
}

fn values(found: &Found) -> Vec<String> {
    found.records.iter().map(|record| String::from_utf8_lossy(&record.value).into_owned()).collect()
}

fn key(n: u8) -> Key {
    Key::derive("conformance", &Realm::default(), &n.to_string())
}

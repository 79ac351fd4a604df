//! Conformance suite for implementations of [`Membership`].
//!
//! Every implementation must pass [`membership_conformance!`](crate::membership_conformance). Each optional
//! capability has its own macro:
//!
//! | Macro | Requirement |
//! |---|---|
//! | [`membership_tags_conformance!`](crate::membership_tags_conformance) | Tags reach existing and new members |
//! | [`membership_goodbye_conformance!`](crate::membership_goodbye_conformance) | Leaving is distinguished from failure |
//! | [`membership_suspicion_conformance!`](crate::membership_suspicion_conformance) | Suspicion precedes death |
//! | [`membership_healing_conformance!`](crate::membership_healing_conformance) | Partitions heal automatically |
//! | [`membership_alone_conformance!`](crate::membership_alone_conformance) | Isolated nodes reconnect |
//!
//! Each check is a function that takes a [`Harness`], and the macros generate one test per check. Run them
//! with tokio's clock paused.

mod deprecated;

pub use deprecated::*;

use std::future::Future;
use std::time::Duration;

use macula_proto::NodeId;
use macula_transport::Target;

use crate::{
    Event, EventError, EventReceiver, Member, MemberState, Membership, MembershipError, Tags, TagsError,
};

/// Timeout for every wait. It can be generous because the clock is paused.
const TIMEOUT: Duration = Duration::from_secs(300);

/// Creates nodes of the implementation under test.
pub trait Harness {
    /// The implementation under test.
    type Membership: Membership;

    /// Starts node `n` without joining a mesh. Starting a crashed node again restarts it with the same id.
    fn start(&self, n: u8) -> impl Future<Output = Self::Membership>;

    /// Stops node `n` without notifying the other members.
    fn crash(&self, n: u8) -> impl Future<Output = ()>;

    /// Returns a seed that is unreachable.
    fn nobody(&self) -> Target;
}

/// A harness that can partition its network.
pub trait Faulty: Harness {
    /// Blocks all traffic between the two groups of nodes.
    fn partition(&self, one: &[NodeId], other: &[NodeId]);

    /// Removes all partitions.
    fn heal(&self);
}

/// Generates a test for each core check. Takes a test attribute and a harness expression. See
/// [`conformance`](crate::conformance).
#[macro_export]
macro_rules! membership_conformance {
    (#[$($attr:tt)*] $harness:expr) => {
        $crate::membership_conformance! { @tests [$($attr)*] [$harness]
            single_node_lists_itself
            unreachable_seed_is_an_error
            join_is_visible_on_both_sides
            one_seed_joins_whole_mesh
            departed_member_is_removed
            departed_member_can_rejoin
            crash_is_detected
            restarted_member_rejoins
        }
    };
    (@tests [$($attr:tt)*] [$harness:expr] $check:ident $($rest:ident)*) => {
        #[$($attr)*]
        async fn $check() {
            $crate::conformance::$check(&$harness).await;
        }
        $crate::membership_conformance! { @tests [$($attr)*] [$harness] $($rest)* }
    };
    (@tests [$($attr:tt)*] [$harness:expr]) => {};
}

/// Generates the tests for tags. Takes a test attribute and a harness expression.
#[macro_export]
macro_rules! membership_tags_conformance {
    (#[$($attr:tt)*] $harness:expr) => {
        $crate::membership_conformance! { @tests [$($attr)*] [$harness]
            tag_changes_propagate
            oversized_tags_are_rejected
            new_member_learns_tags
        }
    };
}

/// Generates the tests for graceful leaving. Takes a test attribute and a harness expression.
#[macro_export]
macro_rules! membership_goodbye_conformance {
    (#[$($attr:tt)*] $harness:expr) => {
        $crate::membership_conformance! { @tests [$($attr)*] [$harness]
            leave_is_not_reported_as_death
        }
    };
}

/// Generates the tests for suspicion. Takes a test attribute and a harness expression.
#[macro_export]
macro_rules! membership_suspicion_conformance {
    (#[$($attr:tt)*] $harness:expr) => {
        $crate::membership_conformance! { @tests [$($attr)*] [$harness]
            suspicion_precedes_death
        }
    };
}

/// Generates the tests for partition healing. Takes a test attribute and a
/// [`Faulty`](crate::conformance::Faulty) harness expression.
#[macro_export]
macro_rules! membership_healing_conformance {
    (#[$($attr:tt)*] $harness:expr) => {
        $crate::membership_conformance! { @tests [$($attr)*] [$harness]
            partitioned_halves_merge
            isolated_node_reconnects
        }
    };
}

/// Generates the tests for isolated nodes. Takes a test attribute and a
/// [`Faulty`](crate::conformance::Faulty) harness expression.
#[macro_export]
macro_rules! membership_alone_conformance {
    (#[$($attr:tt)*] $harness:expr) => {
        $crate::membership_conformance! { @tests [$($attr)*] [$harness]
            late_seed_is_retried
            partitioned_pair_reconnects
        }
    };
}

/// Checks that a node that has not joined a mesh lists only itself.
///
/// # Panics
/// Like every check in this module, panics if the implementation does not conform.
pub async fn single_node_lists_itself(harness: &impl Harness) {
    let node = harness.start(1).await;
    let joined = node.join(Vec::new()).await.expect("joining without seeds should succeed");
    assert_eq!((joined.seeds, joined.members), (0, 1));
    let members = node.members();
    assert_eq!(members.len(), 1);
    assert_eq!((members[0].id(), members[0].state), (node.local().id(), MemberState::Alive));
    let myself = node.join(vec![seed(&node)]).await.expect("joining through the node itself should succeed");
    assert_eq!(myself.seeds, 0);
}

/// Checks that `join` reports each unreachable seed with its cause.
pub async fn unreachable_seed_is_an_error(harness: &impl Harness) {
    let node = harness.start(1).await;
    match node.join(vec![harness.nobody()]).await {
        Err(MembershipError::Unreachable(failures)) => assert_eq!(failures.len(), 1),
        other => panic!("joining an unreachable seed returned {other:?}"),
    }
}

/// Checks that the seed's member list is merged when `join` returns, and that the seed learns of the new
/// member.
pub async fn join_is_visible_on_both_sides(harness: &impl Harness) {
    let one = harness.start(1).await;
    let two = harness.start(2).await;
    let mut events = one.subscribe();
    let joined = two.join(vec![seed(&one)]).await.expect("the seed should be reachable");
    assert_eq!((joined.seeds, joined.members), (1, 2), "the seed's list is merged on return");
    assert!(find(&two, &one.local().id()).is_some());
    let id = two.local().id();
    expect(&mut events, "joined", |event| matches!(event, Event::Joined(m) if m.id() == id)).await;
    assert!(find(&one, &id).is_some(), "the snapshot should reflect the event");
}

/// Checks that joining through one seed makes all members known to each other.
pub async fn one_seed_joins_whole_mesh(harness: &impl Harness) {
    let [one, two, three] = three(harness).await;
    for node in [&one, &two, &three] {
        let ids: Vec<NodeId> = node.members().iter().map(Member::id).collect();
        assert!(ids.is_sorted(), "snapshots are in order of id");
    }
}

/// Checks that a member that left is removed from all snapshots.
pub async fn departed_member_is_removed(harness: &impl Harness) {
    let [one, two, three] = three(harness).await;
    three.leave(TIMEOUT).await.expect("the neighbours should acknowledge the leave");
    assert_eq!(three.local().state, MemberState::Left);
    for node in [&one, &two] {
        until(node, "two members", |members| members.len() == 2).await;
        assert!(find(node, &three.local().id()).is_none(), "a departed member should not be listed");
    }
}

/// Checks that a member can join again after leaving.
pub async fn departed_member_can_rejoin(harness: &impl Harness) {
    let [one, two, three] = three(harness).await;
    let id = three.local().id();
    let before = three.local().incarnation;
    three.leave(TIMEOUT).await.expect("the neighbours should acknowledge the leave");
    for node in [&one, &two] {
        until(node, "two members", |members| members.len() == 2).await;
    }
    let mut events = two.subscribe();
    three.join(vec![seed(&one)]).await.expect("the seed should be reachable");
    expect(&mut events, "joined again", |event| matches!(event, Event::Joined(m) if m.id() == id)).await;
    assert_eq!(three.local().state, MemberState::Alive);
    assert!(three.local().incarnation > before, "rejoining should raise the incarnation");
}

/// Checks that every member detects a crash.
pub async fn crash_is_detected(harness: &impl Harness) {
    let [one, two, three] = three(harness).await;
    let id = three.local().id();
    let mut all = [one.subscribe(), two.subscribe()];
    harness.crash(3).await;
    for (node, events) in [&one, &two].into_iter().zip(&mut all) {
        let confirmed = |event: &Event| matches!(event, Event::Confirmed(m) if m.id() == id);
        expect(events, "confirmed", confirmed).await;
        assert!(find(node, &id).is_none(), "a dead member should not be listed");
    }
}

/// Checks that a member that was declared dead can rejoin after a restart.
pub async fn restarted_member_rejoins(harness: &impl Harness) {
    let [one, two, three] = three(harness).await;
    let id = three.local().id();
    let before = three.local().incarnation;
    harness.crash(3).await;
    for node in [&one, &two] {
        until(node, "two members", |members| members.len() == 2).await;
    }
    let mut events = two.subscribe();
    let three = harness.start(3).await;
    assert_eq!(three.local().id(), id);
    assert!(three.local().incarnation > before, "a restart should raise the incarnation");
    three.join(vec![seed(&one)]).await.expect("the seed should be reachable");
    expect(&mut events, "joined again", |event| matches!(event, Event::Joined(m) if m.id() == id)).await;
    until(&one, "three members again", |members| members.len() == 3).await;
}

/// Checks that changing tags raises the incarnation and emits an event with the new tags.
pub async fn tag_changes_propagate(harness: &impl Harness) {
    let [one, _two, three] = three(harness).await;
    let id = three.local().id();
    let before = three.local().incarnation;
    let mut events = one.subscribe();
    for value in ["v".repeat(508), "w".to_owned()] {
        let tags = Tags::from([("zone".into(), value)]);
        three.set_tags(tags.clone()).expect("512 bytes are allowed");
        assert_eq!(*three.local().tags, tags);
        let updated = |event: &Event| matches!(event, Event::Updated(m) if m.id() == id && *m.tags == tags);
        expect(&mut events, "updated", updated).await;
    }
    assert!(three.local().incarnation > before);
}

/// Checks that tags one byte over the limit are rejected without effect.
pub async fn oversized_tags_are_rejected(harness: &impl Harness) {
    let node = harness.start(1).await;
    let tags = Tags::from([("zone".into(), "v".repeat(508))]);
    node.set_tags(tags.clone()).expect("512 bytes are allowed");
    match node.set_tags(Tags::from([("zone".into(), "v".repeat(509))])) {
        Err(MembershipError::Tags(TagsError::Bytes(513))) => {}
        other => panic!("513 bytes of tags gave {other:?}"),
    }
    assert_eq!(*node.local().tags, tags, "rejected tags should have no effect");
}

/// Checks that a member that joins later learns the existing tags.
pub async fn new_member_learns_tags(harness: &impl Harness) {
    let [_one, two, three] = three(harness).await;
    let id = three.local().id();
    let tags = Tags::from([("zone".into(), "north".into())]);
    three.set_tags(tags.clone()).expect("within the limit");
    let has = |members: &[Member]| members.iter().any(|member| member.id() == id && *member.tags == tags);
    until(&two, "the tags", has).await;
    let four = harness.start(4).await;
    four.join(vec![seed(&two)]).await.expect("the seed should be reachable");
    until(&four, "the tags", has).await;
}

/// Checks that leaving emits `Left` and never `Confirmed`.
pub async fn leave_is_not_reported_as_death(harness: &impl Harness) {
    let [one, two, three] = three(harness).await;
    let id = three.local().id();
    let mut all = [one.subscribe(), two.subscribe()];
    three.leave(TIMEOUT).await.expect("the neighbours should acknowledge the leave");
    for events in &mut all {
        let has_left = |event: &Event| {
            assert!(
                !matches!(event, Event::Confirmed(m) if m.id() == id),
                "a leave must not be reported as a death"
            );
            matches!(event, Event::Left(m) if m.id() == id)
        };
        expect(events, "left", has_left).await;
    }
}

/// Checks that a member is reported as suspected before it is declared dead.
pub async fn suspicion_precedes_death(harness: &impl Harness) {
    let [one, _two, three] = three(harness).await;
    let id = three.local().id();
    let mut events = one.subscribe();
    harness.crash(3).await;
    let suspected = |event: &Event| {
        assert!(!matches!(event, Event::Confirmed(m) if m.id() == id), "suspicion must precede death");
        matches!(event, Event::Suspected(m) if m.id() == id)
    };
    expect(&mut events, "suspected", suspected).await;
    let confirmed = |event: &Event| matches!(event, Event::Confirmed(m) if m.id() == id);
    expect(&mut events, "confirmed", confirmed).await;
}

/// Checks that two pairs that consider each other dead merge again without a call to `join`.
pub async fn partitioned_halves_merge(harness: &impl Faulty) {
    let [one, two, three] = three(harness).await;
    let four = harness.start(4).await;
    four.join(vec![seed(&one)]).await.expect("the seed should be reachable");
    let nodes = [one, two, three, four];
    cut_and_heal(harness, &nodes, 2).await;
}

/// Checks that a node that was partitioned from all others reconnects automatically.
pub async fn isolated_node_reconnects(harness: &impl Faulty) {
    let nodes = three(harness).await;
    cut_and_heal(harness, &nodes, 1).await;
}

/// Checks that a node keeps retrying a seed that was initially down.
pub async fn late_seed_is_retried(harness: &impl Harness) {
    let late = {
        let first = harness.start(1).await;
        harness.crash(1).await;
        seed(&first)
    };
    let two = harness.start(2).await;
    two.join(vec![late]).await.expect_err("the seed should still be down");
    let one = harness.start(1).await;
    for node in [&one, &two] {
        until(node, "two members", |members| members.len() == 2).await;
    }
}

/// Checks that the only two nodes of a mesh reconnect after a partition.
pub async fn partitioned_pair_reconnects(harness: &impl Faulty) {
    let one = harness.start(1).await;
    let two = harness.start(2).await;
    two.join(vec![seed(&one)]).await.expect("the seed should be reachable");
    cut_and_heal(harness, &[one, two], 1).await;
}

/// Partitions off the first `at` nodes until each side drops the other, then heals and waits for convergence.
async fn cut_and_heal<H: Faulty>(harness: &H, nodes: &[H::Membership], at: usize) {
    let ids: Vec<NodeId> = nodes.iter().map(|node| node.local().id()).collect();
    for node in nodes {
        until(node, "all members", |members| members.len() == nodes.len()).await;
    }
    harness.partition(&ids[..at], &ids[at..]);
    let (left, right) = nodes.split_at(at);
    for side in [left, right] {
        for node in side {
            until(node, "its own side", |members| members.len() == side.len()).await;
        }
    }
    harness.heal();
    for node in nodes {
        until(node, "all members again", |members| members.len() == nodes.len()).await;
    }
}

/// Starts three nodes, joins each through the previous one, and waits for convergence.
async fn three<H: Harness>(harness: &H) -> [H::Membership; 3] {
    let one = harness.start(1).await;
    let two = harness.start(2).await;
    let three = harness.start(3).await;
    let joined = two.join(vec![seed(&one)]).await.expect("the seed should be reachable");
    assert_eq!(joined.members, 2);
    let joined = three.join(vec![seed(&two)]).await.expect("the seed should be reachable");
    assert_eq!(joined.members, 3, "the seed's list is merged on return");
    for node in [&one, &two] {
        until(node, "three members", |members| members.len() == 3).await;
    }
    [one, two, three]
}

fn seed(node: &impl Membership) -> Target {
    Target::Contact((*node.local().contact).clone())
}

fn find(node: &impl Membership, id: &NodeId) -> Option<Member> {
    node.members().iter().find(|member| member.id() == *id).cloned()
}

/// Waits for an event that satisfies `wanted`.
async fn expect(events: &mut EventReceiver, what: &str, mut wanted: impl FnMut(&Event) -> bool) {
    let wait = async {
        loop {
            match events.recv().await {
                Ok(event) if wanted(&event) => return,
                Ok(_) | Err(EventError::Lagged(_)) => {}
                Err(EventError::Closed) => panic!("no more events while waiting for: {what}"),
            }
        }
    };
    assert!(tokio::time::timeout(TIMEOUT, wait).await.is_ok(), "no event: {what}");
}

/// Waits until a snapshot satisfies `wanted`.
async fn until(node: &impl Membership, what: &str, wanted: impl Fn(&[Member]) -> bool) {
    let mut events = node.subscribe();
    let wait = async {
        while !wanted(&node.members()) {
            // Any event or lag means that the snapshot may have changed.
            let _ = events.recv().await;
        }
    };
    assert!(tokio::time::timeout(TIMEOUT, wait).await.is_ok(), "timed out waiting for: {what}");
}

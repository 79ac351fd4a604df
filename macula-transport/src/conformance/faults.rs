//! Checks that inject network faults. They require a [`Faulty`] harness.

use super::Faulty;
use super::node::{connected_pair, frame, start, within};
use crate::{LaneId, Target, Transport, TransportError};

/// Checks that packet loss only delays lane frames, but drops some datagrams.
pub async fn loss_delays_lanes_and_loses_datagrams<H: Faulty>(harness: &H) {
    const FRAMES: u32 = 500;
    let (a, b) = connected_pair(harness).await;
    harness.lose(0.2);
    let lane = within("opening a lane", a.transport.lane(b.id(), LaneId::DATA)).await.expect("connected");
    for n in 0..FRAMES {
        a.transport.datagram(b.id(), frame(n, 10)).expect("connected");
        within("send", lane.send(frame(n, 10))).await.expect("the lane is open");
    }
    b.until("every frame of the lane", |log| log.lanes.len() as u32 >= FRAMES).await;
    assert_eq!(b.log(|log| log.numbers(LaneId::DATA)), (0..FRAMES).collect::<Vec<_>>());
    let datagrams = b.log(|log| log.datagrams.len()) as u32;
    assert!(datagrams > FRAMES / 2 && datagrams < FRAMES, "{datagrams} of {FRAMES} datagrams arrived");
}

/// Checks that lanes stall and then resume across a partition shorter than the peer timeout.
pub async fn a_short_partition_loses_nothing_on_lanes<H: Faulty>(harness: &H) {
    let (a, b) = connected_pair(harness).await;
    let lane = within("opening a lane", a.transport.lane(b.id(), LaneId::DATA)).await.expect("connected");
    harness.partition(a.id(), b.id());
    for n in 0..10 {
        within("send", lane.send(frame(n, 10))).await.expect("the lane is open");
    }
    tokio::time::sleep(harness.peer_timeout() / 2).await;
    assert!(b.log(|log| log.lanes.is_empty()));
    harness.heal();
    b.until("all frames", |log| log.numbers(LaneId::DATA) == (0..10).collect::<Vec<_>>()).await;
    assert!(a.log(|log| log.downs(b.id()).is_empty()));
}

/// Checks that `silent_for` reports an unresponsive peer until it acknowledges again.
pub async fn a_peer_that_is_cut_off_is_silent<H: Faulty>(harness: &H) {
    let (a, b) = connected_pair(harness).await;
    let lane = within("opening a lane", a.transport.lane(b.id(), LaneId::DATA)).await.expect("connected");
    harness.partition(a.id(), b.id());
    within("send", lane.send(frame(0, 10))).await.expect("the lane is open");
    assert_eq!(a.transport.silent_for(&b.id()), None, "the acknowledgement is not overdue yet");
    tokio::time::sleep(harness.peer_timeout() / 2).await;
    let silent = a.transport.silent_for(&b.id());
    assert!(silent.is_some_and(|silent| silent <= harness.peer_timeout()), "{silent:?}");
    harness.heal();
    b.until("the frame", |log| log.numbers(LaneId::DATA) == [0]).await;
    assert_eq!(a.transport.silent_for(&b.id()), None);
}

/// Checks that both sides disconnect after a partition longer than the peer timeout.
pub async fn a_long_partition_times_out_on_both_sides<H: Faulty>(harness: &H) {
    let (a, b) = connected_pair(harness).await;
    harness.partition(a.id(), b.id());
    a.until("a times out", |log| log.downs(b.id()) == [harness.silent_reason()]).await;
    b.until("b times out", |log| log.downs(a.id()) == [harness.silent_reason()]).await;
    assert!(a.transport.peers().is_empty() && b.transport.peers().is_empty());
    harness.heal();
    let again = within("connect", a.transport.connect(Target::Id(b.id()))).await.expect("connected");
    assert_eq!(again.id, b.id());
}

/// Checks that a one-way partition also times out on both sides.
pub async fn a_one_way_partition_times_out_as_well<H: Faulty>(harness: &H) {
    let (a, b) = connected_pair(harness).await;
    harness.partition_one_way(a.id(), b.id());
    a.until("a times out", |log| log.downs(b.id()) == [harness.silent_reason()]).await;
    b.until("b times out", |log| log.downs(a.id()) == [harness.silent_reason()]).await;
}

/// Checks that dialling across a partition fails as unreachable.
pub async fn a_dial_into_a_partition_fails_in_time<H: Faulty>(harness: &H) {
    let a = start(harness, 1).await;
    let b = start(harness, 2).await;
    harness.partition(a.id(), b.id());
    let outcome =
        within("connect", a.transport.connect(Target::Contact(b.contact()))).await.map(|info| info.id);
    assert!(matches!(outcome, Err(TransportError::Unreachable { .. })), "{outcome:?}");
    assert!(b.log(|log| log.peers.is_empty()));
}

/// Checks that a paused node receives nothing, and receives all lane frames if it resumes before the timeout.
pub async fn a_paused_node_catches_up<H: Faulty>(harness: &H) {
    let (a, b) = connected_pair(harness).await;
    let lane = within("opening a lane", a.transport.lane(b.id(), LaneId::DATA)).await.expect("connected");
    harness.pause(b.id());
    for n in 0..10 {
        within("send", lane.send(frame(n, 10))).await.expect("the lane is open");
    }
    tokio::time::sleep(harness.peer_timeout() / 2).await;
    assert!(b.log(|log| log.lanes.is_empty()));
    harness.resume(b.id());
    b.until("all frames", |log| log.numbers(LaneId::DATA) == (0..10).collect::<Vec<_>>()).await;

    harness.pause(b.id());
    a.until("a times out", |log| log.downs(b.id()) == [harness.silent_reason()]).await;
    assert!(b.log(|log| log.downs(a.id()).is_empty()), "a paused node reports no events");
    harness.resume(b.id());
    b.until("b detects the disconnect", |log| log.downs(a.id()).len() == 1).await;
}

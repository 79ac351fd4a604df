use std::time::Duration;

use bytes::Bytes;
use macula_proto::{Frame, FrameKind};

use super::*;
use crate::quic::testing::*;
use crate::{CloseReason, LineFaults, Transport as _};

async fn send(from: &Node, to: &Node, n: u32) {
    let lane = from.transport.lane(to.id(), LaneId::DATA).await.unwrap();
    lane.send(numbered(n, 100)).await.unwrap();
}

#[tokio::test]
async fn frames_on_a_new_connection_come_after_those_on_the_one_before() {
    // The slow receiver is still handling the old connection's frames when the new ones arrive.
    let a = start(config());
    let b = start_slow(config(), Duration::from_millis(5));
    a.knows(&b);
    for n in 0..40 {
        if n > 0 && n % 10 == 0 {
            let link = a.transport.inner.pool.lock().current(&b.id()).unwrap();
            a.transport.inner.begin_drain(&link, CloseReason::Evicted);
        }
        send(&a, &b, n).await;
    }
    for n in 0..40 {
        assert_eq!(b.until_lane_number().await, n);
    }
}

#[tokio::test]
async fn a_dead_connection_does_not_hold_up_the_next_one_for_long() {
    let lines = LineFaults::default();
    let mut config_before = config();
    config_before.line_faults = Some(lines.clone());
    let mut config_after = config_of(config_before.identity.clone());
    config_after.instance = config_before.instance;
    let before = start(config_before);
    let b = start(config());
    send(before.knows(&b), &b, 1).await;
    assert_eq!(b.until_lane_number().await, 1);

    // Simulate the same process moving to another address.
    lines.cut(b.addr());
    let after = start(config_after);
    let lane = after.knows(&b).transport.lane(b.id(), LaneId::DATA).await.unwrap();
    lane.send(Frame::new(FrameKind::LANE_FOLLOWS, &(), Bytes::new()).unwrap()).await.unwrap();
    lane.send(numbered(2, 100)).await.unwrap();
    assert_eq!(b.until_lane_number().await, 2);
}

use bytes::Bytes;
use macula_proto::{FrameKind, wire};

use super::*;

fn frame(n: u32) -> Frame {
    Frame::new(FrameKind::PUBLISH, &wire::LaneOpen { lane: n }, Bytes::from(vec![0; 100])).unwrap()
}

#[test]
fn a_full_queue_gives_the_frame_back() {
    let (sender, mut queue) = lane_queue(150);
    sender.try_send(frame(1)).unwrap();
    assert_eq!(sender.try_send(frame(2)), Err(LaneError::Full(frame(2))));
    let mut batch = Vec::new();
    assert_eq!(queue.take(&mut batch), 1);
    sender.try_send(frame(2)).unwrap();
}

#[test]
fn one_large_frame_does_not_displace_its_neighbours() {
    let (sender, mut queue) = lane_queue(250);
    let payload = Bytes::from(vec![0; 2 * FRAME_BYTES_MAX]);
    let large = Frame::new(FrameKind::PUBLISH, &wire::LaneOpen { lane: 0 }, payload).unwrap();
    for _ in 0..2 {
        for frame in [frame(1), large.clone(), frame(2)] {
            sender.try_send(frame).unwrap();
        }
        assert!(matches!(sender.try_send(large.clone()), Err(LaneError::Full(_))));
        assert_eq!(queue.take(&mut Vec::new()), 3);
    }
}

#[tokio::test]
async fn blocked_sender_resumes_when_drained_and_fails_when_closed() {
    let (sender, mut queue) = lane_queue(1);
    sender.send(frame(1)).await.unwrap();
    let waiting = tokio::spawn({
        let sender = sender.clone();
        async move { sender.send(frame(2)).await }
    });
    tokio::task::yield_now().await;
    let mut batch = Vec::new();
    queue.next_batch(&mut batch).await;
    waiting.await.unwrap().unwrap();
    queue.next_batch(&mut batch).await;
    assert_eq!(batch, [frame(1), frame(2)]);
    drop(queue);
    assert_eq!(sender.send(frame(3)).await, Err(LaneError::Closed(frame(3))));
}

#[tokio::test(start_paused = true)]
async fn deferred_frames_wait_for_the_first_deadline_or_an_urgent_frame() {
    use std::time::Duration;

    let frame = |bytes| Frame::new(FrameKind::PUBLISH, &(), vec![0; bytes].into()).unwrap();
    let after = |seconds| Instant::now() + Duration::from_secs(seconds);
    let (lane, mut queue) = lane_queue(1 << 20);
    for (second, waited) in [(Some((10, 20)), 10), (Some((DEFERRED_BYTES_MAX, 20)), 1), (None, 1)] {
        let begun = Instant::now();
        lane.try_send_by(frame(10), after(10)).unwrap();
        let sending = async {
            tokio::time::sleep_until(after(1)).await;
            match second {
                Some((bytes, seconds)) => lane.try_send_by(frame(bytes), after(seconds)).unwrap(),
                None => lane.try_send(frame(10)).unwrap(),
            }
        };
        let mut batch = Vec::new();
        let (count, ()) = tokio::join!(queue.next_batch(&mut batch), sending);
        assert_eq!((count, begun.elapsed().as_secs()), (2, waited));
    }
}

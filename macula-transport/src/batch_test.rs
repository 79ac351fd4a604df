use macula_proto::{Series, SeriesKinds, wire};

use super::*;

fn frame(payload_bytes: usize) -> Frame {
    Frame::new(FrameKind::PUBLISH, &wire::LaneOpen { lane: 1 }, Bytes::from(vec![7; payload_bytes])).unwrap()
}

#[test]
fn small_frames_share_a_buffer_and_large_payloads_are_not_copied() {
    let mut batch = FrameBatch::default();
    let large = frame(COPY_BYTES_MAX);
    for frame in [frame(10), frame(10), large.clone(), frame(10)] {
        batch.push(frame);
    }
    let bytes = 3 * frame(10).wire_len() + large.wire_len();
    assert_eq!(batch.counts(), [Count { kind: FrameKind::PUBLISH, frames: 4, bytes }]);
    let chunks = batch.into_chunks();
    assert_eq!(chunks.len(), 4);
    assert_eq!(chunks[2].as_ptr(), large.payload().as_ptr());
}

#[test]
fn in_place_encoding_matches_frame_encoding() {
    let header = wire::LaneOpen { lane: 1 };
    for payload_bytes in [0, 10, COPY_BYTES_MAX] {
        let mut made = FrameBatch::default();
        let mut put = FrameBatch::default();
        let frame = frame(payload_bytes);
        let wire_len = put.push_new(FrameKind::PUBLISH, &header, frame.payload().clone());
        assert_eq!(wire_len, Ok(frame.wire_len()));
        made.push(frame);
        assert_eq!(put.counts(), made.counts());
        assert_eq!(put.into_chunks(), made.into_chunks());
    }
}

#[test]
fn messages_of_one_series_share_a_frame_until_something_else_comes_between() {
    let kinds = SeriesKinds { one: FrameKind::PUBLISH, many: FrameKind::PUBLISH_SERIES };
    let series = Series::new(kinds, &[], 5, &[]).unwrap();
    let payload = Bytes::from_static(b"four");
    let mut batch = FrameBatch::default();
    for number in [1, 2, 3, 5, 6] {
        batch.push_part(&series.part(number, &payload).unwrap());
    }
    batch.push(frame(10));
    batch.push_part(&series.part(7, &payload).unwrap());
    let large = Bytes::from(vec![0; COPY_BYTES_MAX]);
    batch.push_part(&series.part(8, &large).unwrap());
    let bytes = batch.bytes();
    let frames = batch.into_frames();
    let payloads: Vec<usize> = frames.iter().map(|frame| frame.payload().len()).collect();
    assert_eq!(payloads, [3 * 5, 2 * 5, 10, 5, COPY_BYTES_MAX]);
    assert_eq!(frames.iter().map(Frame::wire_len).sum::<usize>(), bytes);
}

#[test]
fn buffers_stay_within_their_size() {
    let mut batch = FrameBatch::default();
    (0..100).for_each(|_| batch.push(frame(1_000)));
    let chunks = batch.into_chunks();
    assert!(chunks.iter().all(|chunk| chunk.len() <= BUFFER_BYTES_MAX));
    assert_eq!(chunks.iter().map(Bytes::len).sum::<usize>(), frame(1_000).wire_len() * 100);
}

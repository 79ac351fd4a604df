use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

#[test]
fn bytes_arrive_once_and_in_order_although_streams_are_lost() {
    let data = Bytes::from_iter((0..4 * WINDOW_BYTES).map(|at| (at % 251) as u8));
    for seed in 0..50 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut ends = [Window::default(), Window::default()];
        let mut in_flight = [VecDeque::new(), VecDeque::new()];
        let mut unwritten = [data.clone(), data.slice(..1_000)];
        let mut read = [Vec::new(), Vec::new()];
        for _ in 0..10_000 {
            let at = rng.random_range(0..2);
            let bytes = rng.random_range(1..=CHUNK_BYTES_MAX);
            match rng.random_range(0..81) {
                0..20 if ends[at].has_room() => {
                    ends[at].write(unwritten[at].split_to(bytes.min(unwritten[at].len())));
                }
                0..40 => in_flight[1 - at].extend(ends[at].next_frame()),
                40..60 => read[at].extend_from_slice(&ends[at].read(bytes).unwrap_or_default()),
                60..80 => {
                    if let Some((header, payload)) = in_flight[at].pop_front() {
                        ends[at].on_frame(&header, payload).unwrap();
                    }
                }
                _ => {
                    in_flight = Default::default();
                    for at in [0, 1] {
                        let greeting = ends[1 - at].greeting();
                        ends[at].on_greeting(&greeting).unwrap();
                    }
                }
            }
        }
        assert!(read[1] == data && read[0] == data[..1_000], "seed {seed}");
        assert_eq!(ends.map(|mut end| end.read(1)), [Some(Bytes::new()), Some(Bytes::new())]);
    }
}

#[test]
fn a_peer_cannot_exceed_the_window_or_invent_chunks() {
    let mut end = Window::default();
    assert!(end.on_frame(&Forward { consumed: 1, ..Forward::default() }, Bytes::new()).is_err());
    assert!(end.on_greeting(&Forward { received: 1, ..Forward::default() }).is_err());
    let chunk = Bytes::from(vec![0; CHUNK_BYTES_MAX]);
    let accepted = (0..100).filter(|_| end.on_frame(&Forward::default(), chunk.clone()).is_ok()).count();
    assert_eq!(accepted, WINDOW_BYTES / CHUNK_BYTES_MAX);
}

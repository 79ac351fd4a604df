use std::cell::Cell;
use std::time::Duration;

use macula_proto::{NodeId, wire};
use tokio::time::advance;

use super::queue::{COPY_BYTES, RETENTION};
use super::*;
use crate::store::{Offset, ReaderId};

const PEER: NodeId = NodeId::from_bytes([1; 32]);
const MESSAGE_BYTES: usize = 10_000;
const LIMIT_BYTES: usize = 2 * MESSAGE_BYTES;

/// A publisher and a subscriber whose `N` readers have the same entries.
struct Uplink<const N: usize> {
    sent: SentCopies,
    kept: KeptCopies,
    /// The last ordinal that each reader has released.
    cursors: [Cell<u64>; N],
}

struct Stream<'a, const N: usize> {
    uplink: &'a Uplink<N>,
    reader: ReaderId,
    sender: CopySender<'a>,
}

impl<const N: usize> Uplink<N> {
    fn new() -> Self {
        Self { sent: SentCopies::default(), kept: KeptCopies::default(), cursors: [0; N].map(Cell::new) }
    }

    fn open(&self, reader: ReaderId) -> Stream<'_, N> {
        Stream { uplink: self, reader, sender: self.sent.open(PEER, reader, LIMIT_BYTES) }
    }
}

impl<const N: usize> Stream<'_, N> {
    /// Returns the batch of the entries with these ordinals and sizes, unless it has to wait.
    fn send_all(&self, entries: &[(u64, usize)]) -> Option<Vec<wire::DurableEntry>> {
        let entry = |&(ordinal, bytes): &(u64, usize)| {
            let message = vec![ordinal as u8; bytes].into();
            wire::DurableEntry { sequence: ordinal, ordinal, message, ..Default::default() }
        };
        let referrers_of = |(_, ordinal)| {
            let others = (0..N as ReaderId).filter(|reader| *reader != self.reader);
            others
                .map(|reader| Referrer { reader, offset: Offset { ordinal, ..Offset::default() } })
                .collect()
        };
        let lag_of = |it: &Referrer| {
            let messages = it.offset.ordinal.saturating_sub(self.uplink.cursors[it.reader as usize].get());
            (messages > 0).then_some(messages * MESSAGE_BYTES as u64)
        };
        let mut batch = Vec::from_iter(entries.iter().map(entry));
        self.sender.abridge(&mut batch, &referrers_of, &lag_of).then_some(batch)
    }

    fn send(&self, ordinal: u64) -> Option<Vec<wire::DurableEntry>> {
        self.send_all(&[(ordinal, MESSAGE_BYTES)])
    }

    fn store(&self, mut batch: Vec<wire::DurableEntry>) {
        let ordinal = batch[0].ordinal;
        assert!(self.uplink.kept.restore(PEER, &mut batch, MESSAGE_BYTES));
        assert!(batch[0].message == vec![ordinal as u8; MESSAGE_BYTES]);
        self.uplink.kept.keep(PEER, self.reader, LIMIT_BYTES, &batch, Duration::ZERO);
        self.uplink.cursors[self.reader as usize].set(ordinal);
        self.sender.acknowledge(ordinal);
    }

    /// Sends and stores an entry, and returns whether its message has crossed.
    fn forward(&self, ordinal: u64) -> bool {
        let batch = self.send(ordinal).expect("the batch need not wait");
        let has_message = !batch[0].is_reference;
        self.store(batch);
        has_message
    }
}

#[tokio::test(start_paused = true)]
async fn a_reference_waits_for_its_copy_and_frees_it() {
    let uplink = Uplink::<2>::new();
    let [first, second] = [0, 1].map(|reader| uplink.open(reader));
    let original = first.send(1).unwrap();
    assert!(second.send(1).is_none());
    first.store(original);
    drop(first);
    assert!(!second.forward(1));
    assert!(second.forward(2));
    assert!(!uplink.open(0).forward(2));
    assert_eq!(uplink.kept.bytes(), 0);
}

#[tokio::test(start_paused = true)]
async fn an_alarm_does_not_wait_for_the_picture_beside_its_copy() {
    let uplink = Uplink::<2>::new();
    let [history, alarms] = [0, 1].map(|reader| uplink.open(reader));
    history.send_all(&[(1, 100), (2, 1_000_000)]).unwrap();
    assert!(!alarms.send_all(&[(1, 100)]).unwrap()[0].is_reference);
}

#[tokio::test(start_paused = true)]
async fn a_stream_at_its_limit_waits_only_for_one_that_is_open_and_close() {
    let uplink = Uplink::<2>::new();
    let [fast, slow] = [0, 1].map(|reader| uplink.open(reader));
    assert!(fast.forward(1) && fast.forward(2));
    assert!(fast.send(3).is_none());
    assert!(!slow.forward(1));
    assert!(fast.forward(3));
    assert!(fast.send(4).is_none());
    drop(slow);
    assert!((4..30).all(|ordinal| fast.forward(ordinal)));
    let _far_behind = uplink.open(1);
    assert!(fast.forward(30));
    assert_eq!(uplink.kept.bytes(), 2 * (COPY_BYTES + MESSAGE_BYTES));
}

#[tokio::test(start_paused = true)]
async fn a_full_subscription_does_not_end_the_sharing_among_the_others() {
    let uplink = Uplink::<3>::new();
    let [first, second] = [0, 1].map(|reader| uplink.open(reader));
    assert!((1..30).all(|ordinal| first.forward(ordinal) && !second.forward(ordinal)));
}

#[tokio::test(start_paused = true)]
async fn messages_are_sent_again_if_their_copies_are_lost_or_may_not_have_arrived() {
    let uplink = Uplink::<2>::new();
    let [first, second] = [0, 1].map(|reader| uplink.open(reader));
    assert!(first.forward(1) && first.forward(2));
    assert!(!KeptCopies::default().restore(PEER, &mut second.send(1).unwrap(), MESSAGE_BYTES));
    drop(second);
    let second = uplink.open(1);
    assert!(second.forward(1) && second.forward(2));

    first.send(3).unwrap();
    drop(first);
    assert!(second.forward(3));
}

#[tokio::test(start_paused = true)]
async fn both_sides_forget_an_unused_copy() {
    let uplink = Uplink::<2>::new();
    assert!(uplink.open(0).forward(1));
    advance(RETENTION).await;
    uplink.kept.expire();
    assert_eq!(uplink.kept.bytes(), 0);
    assert!(uplink.open(1).forward(1));
}

#[tokio::test(start_paused = true)]
async fn a_publisher_cannot_exceed_the_limits_of_memory_and_expansion() {
    let kept = KeptCopies::default();
    let entry = |sequence| wire::DurableEntry { sequence, ..Default::default() };
    for sequence in 1..=10 {
        let message = vec![0; MESSAGE_BYTES].into();
        let batch = [wire::DurableEntry { message, references: u32::MAX, ..entry(sequence) }];
        kept.keep(PEER, 0, LIMIT_BYTES, &batch, Duration::ZERO);
        assert!(kept.bytes() < LIMIT_BYTES + MESSAGE_BYTES);
    }
    let restore = |peer, count| {
        let mut references = vec![wire::DurableEntry { is_reference: true, ..entry(10) }; count];
        kept.restore(peer, &mut references, 2 * MESSAGE_BYTES)
    };
    assert!(restore(PEER, 2) && !restore(PEER, 3) && !restore(NodeId::from_bytes([2; 32]), 1));

    let limits = Vec::from_iter((0..100).map(|reader| kept.grant(PEER, reader)));
    assert_eq!([limits[0], limits[99]], [4 << 20, 512 << 10]);
}

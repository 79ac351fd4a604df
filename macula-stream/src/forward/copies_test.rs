use std::cell::Cell;

use tokio::time::{advance, sleep};

use super::*;

const PEER: NodeId = NodeId::from_bytes([1; 32]);
const MESSAGE_BYTES: usize = STREAM_BYTES_MAX / 2;

/// One of two streams whose readers have the same entries.
struct Stream<'a> {
    sender: CopySender<'a>,
    receiver: CopyReceiver<'a>,
    /// The last ordinal that each reader has released.
    cursors: &'a [Cell<u64>; 2],
}

#[derive(Default)]
struct Uplink {
    sent: SentCopies,
    kept: KeptCopies,
    cursors: [Cell<u64>; 2],
}

impl Uplink {
    fn open(&self, reader: ReaderId) -> Stream<'_> {
        Stream {
            sender: self.sent.open(PEER, reader),
            receiver: self.kept.open(PEER),
            cursors: &self.cursors,
        }
    }

    fn kept_bytes(&self) -> usize {
        self.kept.0.lock().values().flat_map(BTreeMap::values).map(|stream| stream.bytes).sum()
    }
}

impl Stream<'_> {
    fn send(&self, ordinal: u64) -> Result<wire::DurableEntry, Deferred> {
        let message = vec![ordinal as u8; MESSAGE_BYTES].into();
        let mut batch = [wire::DurableEntry { sequence: ordinal, ordinal, message, ..Default::default() }];
        let is_queued = |(id, ordinal): Referrer| self.cursors[id as usize].get() < ordinal;
        self.sender.abridge(
            &mut batch,
            &|(_, ordinal)| vec![(1 - self.sender.reader, ordinal)],
            &is_queued,
        )?;
        Ok(batch[0].clone())
    }

    fn store(&self, entry: wire::DurableEntry) {
        let ordinal = entry.ordinal;
        let mut batch = [entry];
        self.receiver.keep(&batch, Duration::ZERO);
        assert!(self.receiver.restore(&mut batch, 2 * MESSAGE_BYTES));
        assert!(batch[0].message == vec![ordinal as u8; MESSAGE_BYTES]);
        self.cursors[self.sender.reader as usize].set(ordinal);
        self.sender.acknowledge(ordinal);
    }

    /// Sends and stores an entry, and returns whether its message has crossed.
    fn forward(&self, ordinal: u64) -> bool {
        let entry = self.send(ordinal).unwrap();
        let has_message = !entry.message.is_empty();
        self.store(entry);
        has_message
    }
}

#[tokio::test(start_paused = true)]
async fn a_reference_waits_for_its_copy_and_frees_it() {
    let uplink = Uplink::default();
    let [first, second] = [0, 1].map(|reader| uplink.open(reader));
    let original = first.send(1).unwrap();
    assert!(second.send(1).is_err());
    first.store(original);
    assert!(!second.forward(1));
    assert!(second.forward(2));
    assert!(!first.forward(2));
    assert_eq!(uplink.kept_bytes(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_stream_waits_for_a_slow_one_but_not_for_a_stalled_one() {
    let uplink = Uplink::default();
    let [fast, slow] = [0, 1].map(|reader| uplink.open(reader));
    assert!(fast.forward(1) && fast.forward(2));
    assert!(fast.send(3).is_err());
    assert!(!slow.forward(1));
    assert!(fast.forward(3));
    assert!(fast.send(4).is_err());
    advance(STALL_TIMEOUT).await;
    assert!((4..10).all(|ordinal| fast.forward(ordinal)));
    assert_eq!(uplink.kept_bytes(), 2 * (COPY_BYTES + MESSAGE_BYTES));
    assert_eq!([2, 3, 4].map(|ordinal| slow.forward(ordinal)), [false, false, true]);
}

#[tokio::test(start_paused = true)]
async fn a_message_is_sent_again_if_its_copy_is_gone() {
    let uplink = Uplink::default();
    let [first, second] = [0, 1].map(|reader| uplink.open(reader));
    assert!(first.forward(1));
    first.receiver.clear();
    assert!(!second.receiver.restore(&mut [second.send(1).unwrap()], 2 * MESSAGE_BYTES));
    drop(second);
    let second = uplink.open(1);
    assert!(second.forward(1));

    first.send(2).unwrap();
    drop(first);
    assert!(second.forward(2));
    drop(second);
    assert!(uplink.sent.peers.lock().is_empty() && uplink.kept.0.lock().is_empty());
}

#[tokio::test(start_paused = true)]
async fn both_sides_forget_an_unused_copy() {
    let uplink = Uplink::default();
    let [first, second] = [0, 1].map(|reader| uplink.open(reader));
    assert!(first.forward(1));
    first.receiver.retain_during(sleep(2 * RETENTION)).await;
    assert_eq!(uplink.kept_bytes(), 0);
    assert!(second.forward(1));
}

#[tokio::test(start_paused = true)]
async fn a_publisher_cannot_exceed_the_limits_of_memory_and_expansion() {
    let uplink = Uplink::default();
    let receiver = uplink.kept.open(PEER);
    let entry = |sequence| wire::DurableEntry { sequence, ordinal: sequence, ..Default::default() };
    for sequence in 1..=10 {
        let message = vec![0; MESSAGE_BYTES].into();
        receiver
            .keep(&[wire::DurableEntry { message, references: u32::MAX, ..entry(sequence) }], Duration::ZERO);
        assert!(uplink.kept_bytes() < STREAM_BYTES_MAX + MESSAGE_BYTES);
    }
    let references = |count| vec![wire::DurableEntry { is_reference: true, ..entry(10) }; count];
    assert!(!uplink.kept.open(NodeId::from_bytes([2; 32])).restore(&mut references(1), 2 * MESSAGE_BYTES));
    assert!(receiver.restore(&mut references(2), 2 * MESSAGE_BYTES));
    assert!(!receiver.restore(&mut references(3), 2 * MESSAGE_BYTES));
}

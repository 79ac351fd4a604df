use std::collections::BTreeMap;

use macula_proto::Contact;
use proptest::prelude::*;

use super::*;

fn content(publisher: u8, sequence: u64, payload: Payload) -> Content {
    Content {
        realm: Realm::default(),
        topic: "a.b".parse().unwrap(),
        payload,
        publisher: NodeId::from_bytes([publisher; 32]),
        epoch: u64::from(publisher) << 40,
        sequence,
        retained_as: 0,
        outbox_position: Bytes::new(),
        published_at: None,
        time: None,
    }
}

fn record(publisher: u8, value: Bytes, announced: u64) -> Record {
    let announcer = Contact { id: NodeId::from_bytes([publisher; 32]), addrs: Vec::new() };
    let key = retained_at(&Realm::default(), &"a.b".parse().unwrap());
    Record { key, announcer, value, sequence: announced }
}

fn read(record: &Record) -> Option<Claim> {
    Claim::read(&Realm::default(), &"a.b".parse().unwrap(), record)
}

#[test]
fn value_round_trips() {
    let payload = Payload::new("21.5").content_type("text/plain").header("unit", "celsius");
    let sent = content(1, 3, payload);
    let value = Rank::default().to_record(&sent).unwrap();
    let read = read(&record(1, value.clone(), 9)).unwrap().value.unwrap();
    assert_eq!((read.payload, read.epoch, read.sequence, read.retained_as), (sent.payload, 1 << 40, 3, 3));
    let elsewhere = Claim::read(&Realm::default(), &"a.c".parse().unwrap(), &record(1, value, 9));
    assert!(elsewhere.is_none());
}

#[test]
fn value_is_limited_to_record_size() {
    let rank = Rank { time: 1_800_000_000_000, replaces: vec![7; REPLACES_MAX] };
    let of = |bytes| rank.to_record(&content(1, 1, Payload::new(vec![0; bytes])));
    let largest = (900..RETAINED_BYTES_MAX).rev().find(|bytes| of(*bytes).is_ok()).unwrap();
    assert_eq!(of(largest).unwrap().len(), RETAINED_BYTES_MAX, "ordering metadata is dropped to fit");
    assert_eq!(of(largest + 1), Err(TooLarge(RETAINED_BYTES_MAX + 1)));
}

/// An operation on the topic.
#[derive(Debug, Clone, Copy)]
enum Step {
    Publish,
    Clear,
    /// The periodic re-announcement of a record.
    AnnounceAgain,
}

fn any_step() -> impl Strategy<Value = Step> {
    prop_oneof![Just(Step::Publish), Just(Step::Clear), Just(Step::AnnounceAgain)]
}

/// The records of one topic.
#[derive(Default)]
struct Topic {
    records: BTreeMap<u8, Record>,
    /// The real time, as opposed to the nodes' skewed clocks.
    now: u64,
    last: Option<u64>,
}

impl Topic {
    /// Applies a step. `clock` is the node's local time, or `None` for a node of the first release.
    fn take(&mut self, publisher: u8, step: Step, clock: Option<u64>) {
        self.now += 1_000;
        let claims: Vec<Claim> = self.records.values().filter_map(read).collect();
        let written = content(publisher, self.now, Payload::new("v"));
        let rank = clock.map(|clock| Rank::after(&claims, &written.publisher, UnixMillis(clock)));
        let value = match (step, rank) {
            (Step::AnnounceAgain, _) => {
                if let Some(record) = self.records.get_mut(&publisher) {
                    record.sequence = self.now;
                }
                return;
            }
            // The first release cannot clear another node's value.
            (Step::Clear, None) => return,
            (Step::Clear, Some(rank)) => {
                self.last = None;
                rank.to_tombstone(&written)
            }
            (Step::Publish, rank) => {
                self.last = Some(self.now);
                rank.unwrap_or_default().to_record(&written).unwrap()
            }
        };
        self.records.insert(publisher, record(publisher, value, self.now));
    }

    fn shown(&self) -> Option<u64> {
        let claims: Vec<Claim> = self.records.values().filter_map(read).collect();
        last_value(claims.iter()).map(|content| content.sequence)
    }
}

proptest! {
    /// The latest write wins, however skewed the nodes' clocks are.
    #[test]
    fn latest_writer_wins(
        clocks: [u64; 4],
        steps in prop::collection::vec((0_u8..4, any_step()), 1..40),
    ) {
        let mut topic = Topic { now: 1_800_000_000_000, ..Topic::default() };
        for (publisher, step) in steps {
            topic.take(publisher, step, Some(clocks[usize::from(publisher)]));
            prop_assert_eq!(topic.shown(), topic.last);
        }
    }

    /// Node 0 runs the first release, which neither reads other records nor sets a timestamp.
    #[test]
    fn latest_writer_wins_with_first_release_node(
        steps in prop::collection::vec((0_u8..4, any_step()), 1..40),
    ) {
        let mut topic = Topic { now: 1_800_000_000_000, ..Topic::default() };
        for (publisher, step) in steps {
            let clock = (publisher > 0).then_some(topic.now + 1_000);
            topic.take(publisher, step, clock);
            prop_assert_eq!(topic.shown(), topic.last);
        }
    }

    #[test]
    fn garbage_never_yields_another_topic(bytes: Vec<u8>) {
        if let Some(value) = read(&record(1, bytes.into(), 1)).and_then(|claim| claim.value) {
            prop_assert_eq!(value.topic.as_str(), "a.b");
        }
    }
}

#[test]
fn empty_record_is_rejected() {
    assert!(read(&record(1, Bytes::new(), 9)).is_none());
}

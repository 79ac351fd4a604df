//! Captures and consumers in the state machine.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::{NodeId, UnixMillis};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::limits::OPEN_ENTRIES_MAX;
use super::*;

const ANNA: NodeId = NodeId::from_bytes([1; 32]);
const BERT: NodeId = NodeId::from_bytes([2; 32]);
const TIMEOUT_MS: u64 = 30_000;

/// A group in which Anna captures into a log.
#[derive(Default)]
struct Fixture {
    objects: Objects,
    effects: Effects,
    clock: u64,
    requests: u64,
}

fn log() -> LogName {
    "orders".parse().unwrap()
}

fn texts(numbers: Range<u64>) -> Vec<Bytes> {
    numbers.map(|number| Bytes::from(number.to_string())).collect()
}

fn open_capture(nonce: u64, floor: u64) -> QueueOperation {
    QueueOperation::OpenCapture { nonce: Nonce(nonce), floor, pattern: Some("orders.#".into()) }
}

impl Fixture {
    fn new() -> Self {
        let mut fixture = Self::default();
        fixture.apply(Command::RaiseVersion { version: GroupVersion::THIRD });
        assert_eq!(fixture.operate(ANNA, open_capture(1, 0)), Answer::Done);
        fixture
    }

    /// Applies a command, and checks that the command, its answer and the state survive encoding.
    fn apply(&mut self, command: Command) -> Answer {
        assert_eq!(Command::decode(command.encode().into()).as_ref(), Ok(&command));
        let at = LogIndex(self.objects.last_index().0 + 1);
        let answer = self.objects.apply(at, command, &mut self.effects);
        assert_eq!(Answer::decode(answer.encode().into()).as_ref(), Ok(&answer));
        assert_eq!(Objects::decode(&self.objects.encode()).as_ref(), Ok(&self.objects));
        answer
    }

    fn ask(&mut self, by: NodeId, request: Request) -> Answer {
        self.apply(Command::Asked { by, stamp: UnixMillis(self.clock), request })
    }

    fn operate(&mut self, by: NodeId, operation: QueueOperation) -> Answer {
        self.ask(by, Request::Queue { log: log(), operation })
    }

    fn capture(&mut self, nonce: u64, missed: u64, sequences: Range<u64>) -> Answer {
        let first = sequences.start;
        self.operate(
            ANNA,
            QueueOperation::Capture { nonce: Nonce(nonce), first, missed, entries: texts(sequences) },
        )
    }

    /// Returns all entries that were ever written to a log.
    fn written(&self, name: &LogName) -> Vec<Bytes> {
        let id = self.objects.log(name).map(|log| log.id);
        let entry = |write: &LogWrite| match write {
            LogWrite::Put { log, entry, .. } if Some(*log) == id => Some(entry.clone()),
            _ => None,
        };
        self.effects.writes.iter().filter_map(entry).collect()
    }

    fn session(&mut self) -> SessionId {
        let nonce = Nonce(self.objects.last_index().0);
        match self.ask(BERT, Request::OpenSession { nonce, ttl: Duration::from_secs(1) }) {
            Answer::SessionOpened { session, .. } => session,
            other => panic!("{other:?}"),
        }
    }

    fn open_consumer(&mut self, attempts: u32) -> Answer {
        let options = ConsumerOptions { attempts: Some(attempts), ..ConsumerOptions::default() };
        self.operate(BERT, QueueOperation::OpenConsumer { name: "shipping".parse().unwrap(), options })
    }

    fn info(&self) -> ConsumerInfo {
        self.objects.consumers(&log(), UnixMillis(self.clock)).remove(0)
    }

    fn pull(&mut self, session: SessionId, count: u32) -> Vec<Handout> {
        self.pull_outcome(session, count).handouts
    }

    /// Pulls twice with the same request id, as after a lost reply.
    fn pull_outcome(&mut self, session: SessionId, count: u32) -> PullOutcome {
        self.requests += 1;
        let request = RequestId(self.requests);
        let consumer = self.info().id;
        let pull = QueueOperation::Pull { consumer, session, request, count };
        let [first, second] = [pull.clone(), pull].map(|pull| {
            assert_eq!(self.operate(BERT, pull), Answer::Done);
            self.objects.pull_outcome(&log(), consumer, session, request)
        });
        assert_eq!(first, second);
        first
    }

    fn settle(&mut self, handout: Handout, is_done: bool) {
        let settle = QueueOperation::Settle { consumer: self.info().id, is_done, handouts: vec![handout] };
        assert_eq!(self.operate(BERT, settle), Answer::Done);
    }
}

#[test]
fn version_2_refuses_captures() {
    let mut fixture = Fixture::default();
    fixture.apply(Command::RaiseVersion { version: GroupVersion::SECOND });
    let refused = Refusal::Version { needed: GroupVersion::THIRD, present: GroupVersion::SECOND };
    assert_eq!(fixture.operate(ANNA, open_capture(1, 0)), Answer::Refused(refused));
    assert_eq!(fixture.objects.log(&log()), None);
}

#[test]
fn capture_skips_what_it_has_and_counts_a_gap_once() {
    let mut fixture = Fixture::new();
    fixture.capture(1, 0, 1..4);
    fixture.capture(1, 0, 2..6);
    fixture.capture(1, 2, 8..9);
    fixture.capture(1, 2, 8..9);
    assert_eq!(fixture.written(&log()), [texts(1..6), texts(8..9)].concat());
    let info = fixture.objects.capture(&log()).unwrap();
    assert_eq!((info.stored, info.missed), (6, 2));
}

#[test]
fn restored_disk_reuses_numbers_only_above_its_floor() {
    let mut fixture = Fixture::new();
    fixture.capture(1, 0, 1..10);
    fixture.operate(ANNA, open_capture(2, 3));
    assert_eq!(fixture.capture(1, 0, 10..11), Answer::Refused(Refusal::CaptureReopened));
    fixture.capture(2, 0, 2..6);
    fixture.operate(ANNA, open_capture(2, 3));
    fixture.capture(2, 0, 2..6);
    assert_eq!(fixture.written(&log()), [texts(1..10), texts(4..6)].concat());
}

#[test]
fn log_has_one_capturing_node() {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.operate(BERT, open_capture(2, 0)), Answer::Refused(Refusal::CaptureTaken));
    let close = |own_only| QueueOperation::CloseCapture { own_only };
    assert_eq!(fixture.operate(BERT, close(true)), Answer::Ended(Ended::Nothing));
    assert_eq!(fixture.operate(BERT, close(false)), Answer::Ended(Ended::Held));
    assert_eq!(fixture.capture(1, 0, 1..2), Answer::Refused(Refusal::CaptureUnknown));
    assert_eq!(fixture.operate(BERT, open_capture(2, 0)), Answer::Done);
}

#[test]
fn failed_entry_waits_for_the_retry_delay_and_stale_failures_are_ignored() {
    let mut fixture = Fixture::new();
    fixture.capture(1, 0, 1..2);
    assert_eq!(fixture.open_consumer(0), Answer::Refused(Refusal::ConsumerOptions));
    fixture.open_consumer(5);
    let session = fixture.session();
    let first = fixture.pull(session, 1)[0];
    fixture.settle(first, false);
    assert!(fixture.pull(session, 1).is_empty());
    fixture.clock += 1_000;
    assert_eq!(fixture.pull(session, 1), [Handout { offset: LogOffset(0), attempt: 2 }]);
    fixture.settle(first, false);
    assert_eq!(fixture.info().in_flight, 1);
}

#[test]
fn open_entries_are_bounded_and_trimmed_ones_are_reported() {
    let mut fixture = Fixture::new();
    fixture.capture(1, 0, 1..1_001);
    fixture.capture(1, 0, 1_001..2_001);
    fixture.open_consumer(5);
    let session = fixture.session();
    let handouts = fixture.pull(session, u32::MAX);
    assert_eq!((handouts.len(), fixture.info().ready), (OPEN_ENTRIES_MAX, 0));
    fixture.ask(
        ANNA,
        Request::Retain { log: log(), retention: Retention { entries: 1, ..Retention::default() } },
    );
    fixture.settle(handouts[0], true);
    fixture.clock += TIMEOUT_MS;
    let outcome = fixture.pull_outcome(session, 9);
    assert_eq!(outcome.handouts, [Handout { offset: LogOffset(1_999), attempt: 1 }]);
    assert_eq!(outcome.missed, 1_998);
    assert_eq!(fixture.pull_outcome(session, 9), PullOutcome::default());
    assert_eq!(fixture.info().missed, 1_998);
}

/// Workers succeed, fail, stall and crash at random. Each entry must end up acknowledged or, after exactly
/// the allowed number of attempts, in the dead-letter log once.
#[test]
fn every_entry_is_acknowledged_or_becomes_one_dead_letter() {
    const ENTRIES: u64 = 30;
    const ATTEMPTS: u32 = 3;
    let target: LogName = "orders.shipping.dead".parse().unwrap();
    for seed in 0..30 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut fixture = Fixture::new();
        fixture.capture(1, 0, 1..ENTRIES + 1);
        fixture.open_consumer(ATTEMPTS);
        let mut session = fixture.session();
        let mut attempts = BTreeMap::<LogOffset, u32>::new();
        let mut finished = BTreeSet::new();
        let mut dead = Vec::new();
        for _ in 0..1_000 {
            let ready = fixture.info().ready;
            let count = random.random_range(1..6_u32);
            let handouts = fixture.pull(session, count);
            assert_eq!(handouts.len() as u64, ready.min(count.into()), "seed {seed}");
            for handout in handouts {
                let Handout { offset, attempt } = handout;
                assert!(!finished.contains(&offset), "seed {seed}");
                let before = attempts.entry(offset).or_default();
                let expected = if *before < ATTEMPTS { *before + 1 } else { 0 };
                assert_eq!(attempt, expected, "seed {seed}");
                *before = attempt.max(*before);
                match random.random_range(0..3_u32) {
                    0 => {}
                    _ if attempt == 0 => {
                        let entry = Bytes::from(offset.to_string());
                        dead.push(entry.clone());
                        let consumer = fixture.info().id;
                        let letter =
                            QueueOperation::DeadLetter { consumer, offset, target: target.clone(), entry };
                        fixture.operate(BERT, letter.clone());
                        fixture.operate(BERT, letter);
                        finished.insert(offset);
                    }
                    1 => fixture.settle(handout, false),
                    _ => {
                        fixture.settle(handout, true);
                        finished.insert(offset);
                    }
                }
            }
            let info = fixture.info();
            let lowest = (0..ENTRIES).find(|offset| !finished.contains(&LogOffset(*offset)));
            assert_eq!(info.position.0, lowest.unwrap_or(ENTRIES), "seed {seed}");
            assert_eq!(info.lag, ENTRIES - finished.len() as u64, "seed {seed}");
            if info.lag == 0 {
                break;
            }
            fixture.clock += random.random_range(0..TIMEOUT_MS / 2);
            if random.random_bool(0.1) {
                fixture.ask(BERT, Request::CloseSession { session });
                assert_eq!(fixture.info().in_flight, 0, "seed {seed}");
                session = fixture.session();
            }
        }
        assert_eq!(fixture.info().lag, 0, "seed {seed}");
        assert_eq!(fixture.written(&target), dead, "seed {seed}");
    }
}

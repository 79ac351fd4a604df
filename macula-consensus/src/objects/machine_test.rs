use std::time::Duration;

use bytes::Bytes;
use macula_proto::{NodeId, UnixMillis};

use super::super::limits::{Bounded, DISMISSED_MAX, Limits};
use super::super::*;

/// The objects, with the index and effects of the last command.
struct Fixture {
    objects: Objects,
    index: u64,
    stamp: u64,
    effects: Effects,
}

fn node(n: u8) -> NodeId {
    NodeId::from_bytes([n; 32])
}

fn token(text: &str) -> FencingToken {
    text.parse().unwrap()
}

fn election() -> ElectionName {
    "match.making".parse().unwrap()
}

fn lock() -> LockName {
    "inventory".parse().unwrap()
}

fn log() -> LogName {
    "orders".parse().unwrap()
}

impl Default for Fixture {
    fn default() -> Self {
        Self::with_limits(Limits::ALL)
    }
}

impl Fixture {
    fn with_limits(limits: Limits) -> Self {
        Self { objects: Objects::with_limits(limits), index: 0, stamp: 0, effects: Effects::default() }
    }

    fn apply(&mut self, command: Command) -> Answer {
        self.index += 1;
        self.effects = Effects::default();
        self.objects.apply(LogIndex(self.index), command, &mut self.effects)
    }

    fn ask(&mut self, by: u8, request: Request) -> Answer {
        self.apply(Command::Asked { by: node(by), stamp: UnixMillis(self.stamp), request })
    }

    fn open(&mut self, by: u8, nonce: u64) -> SessionId {
        let ttl = Duration::from_secs(1);
        let answer = self.ask(by, Request::OpenSession { nonce: Nonce(nonce), ttl });
        let Answer::SessionOpened { session, .. } = answer else { panic!("{answer:?}") };
        session
    }

    fn campaign(&mut self, by: u8, session: SessionId, request: u64, value: &'static str) -> Answer {
        let election = election();
        let request = RequestId(request);
        let value = Bytes::from_static(value.as_bytes());
        self.ask(by, Request::Campaign { session, election, request, value })
    }

    fn acquire(&mut self, by: u8, session: SessionId, request: u64, mode: LockMode, wait: bool) -> Answer {
        let lock = lock();
        let request = RequestId(request);
        self.ask(by, Request::Acquire { session, lock, request, mode, wait })
    }

    fn release(&mut self, by: u8, session: SessionId, acquired: u64) -> Answer {
        let lock = lock();
        let acquired = RequestId(acquired);
        self.ask(by, Request::Release { session, lock, acquired })
    }

    fn writer(&mut self, by: u8, nonce: u64) -> WriterId {
        let answer = self.ask(by, Request::OpenWriter { log: log(), nonce: Nonce(nonce) });
        let Answer::WriterOpened { writer, .. } = answer else { panic!("{answer:?}") };
        writer
    }

    fn append(&mut self, by: u8, writer: WriterId, sequence: u64, entries: &[&'static str]) -> Answer {
        let entries = entries.iter().map(|entry| Bytes::from_static(entry.as_bytes())).collect();
        let log = log();
        let sequence = WriterSequence(sequence);
        self.ask(by, Request::Append { log, writer, sequence, entries })
    }

    fn retain(&mut self, retention: Retention) -> Answer {
        // Adapt the request to the group's version, as the leader does.
        let retain = self.objects.adapt(Request::Retain { log: log(), retention });
        self.ask(1, retain)
    }

    fn bounds(&self) -> (u64, u64) {
        let info = self.objects.log(&log()).expect("the log is there");
        (info.first.0, info.next.0)
    }
}

fn granted(text: &str) -> Answer {
    Answer::Standing(GrantStatus::Granted(token(text)))
}

fn waiting(ahead: u64) -> Answer {
    Answer::Standing(GrantStatus::Waiting { ahead })
}

fn appended(first: u64, next: u64, repeated: bool) -> Answer {
    Answer::Appended { first: LogOffset(first), next: LogOffset(next), repeated }
}

const ANNA: u8 = 1;
const BERT: u8 = 2;

#[test]
fn only_the_current_holder_passes_a_fence_that_was_never_issued() {
    let mut fixture = Fixture::default();
    fixture.apply(Command::RaiseVersion { version: GroupVersion::NEWEST });
    let writer = fixture.writer(ANNA, 1);
    let made_up = token("1798761600.123");
    let entries = vec![Bytes::new()];
    fixture.ask(
        ANNA,
        Request::AppendFenced { token: made_up, log: log(), writer, sequence: WriterSequence(1), entries },
    );
    let session = fixture.open(ANNA, 7);
    assert_eq!(fixture.acquire(ANNA, session, 1, LockMode::Exclusive, false), granted("0.5"));
    assert_eq!(fixture.objects.admit_token(&log(), token("0.5")), Ok(made_up));
    assert_eq!(fixture.objects.admit_token(&log(), made_up), Err(Refusal::TokenUnknown(made_up)));
    fixture.release(ANNA, session, 1);
    assert_eq!(
        fixture.objects.admit_token(&log(), token("0.5")),
        Ok(token("0.5")),
        "the log then refuses it"
    );
}

#[test]
fn same_nonce_returns_the_same_open_session() {
    let mut fixture = Fixture::default();
    let first = fixture.open(ANNA, 7);
    assert_eq!(fixture.open(ANNA, 7), first);
    assert!(fixture.effects.changes.is_empty(), "nothing new was opened");
    assert_ne!(fixture.open(BERT, 7), first, "nonces are scoped by node");
    assert_eq!(fixture.ask(ANNA, Request::CloseSession { session: first }), Answer::Ended(Ended::Held));
    assert_eq!(fixture.ask(ANNA, Request::CloseSession { session: first }), Answer::Ended(Ended::Nothing));
    assert_ne!(fixture.open(ANNA, 7), first);
}

#[test]
fn session_is_usable_only_by_its_owner() {
    let mut fixture = Fixture::default();
    let session = fixture.open(ANNA, 1);
    let foreign = Answer::Refused(Refusal::SessionForeign(session));
    assert_eq!(fixture.campaign(BERT, session, 1, "b"), foreign);
    assert_eq!(fixture.acquire(BERT, session, 1, LockMode::Exclusive, true), foreign);
    assert_eq!(fixture.ask(BERT, Request::CloseSession { session }), foreign);
    assert_eq!(fixture.objects.counts().places, 0);
}

#[test]
fn candidates_lead_in_order() {
    let mut fixture = Fixture::default();
    let sessions: Vec<SessionId> = (1..=3).map(|n| fixture.open(n, 1)).collect();
    assert_eq!(fixture.campaign(1, sessions[0], 1, "a"), granted("0.4"));
    assert_eq!(fixture.campaign(2, sessions[1], 1, "b"), waiting(0));
    assert_eq!(fixture.campaign(3, sessions[2], 1, "c"), waiting(1));
    let resign = Request::Resign { session: sessions[0], election: election(), campaign: RequestId(1) };
    assert_eq!(fixture.ask(1, resign), Answer::Ended(Ended::Held));
    let leader = Leader { session: sessions[1], owner: node(2), value: "b".into(), token: token("0.7") };
    assert_eq!(fixture.objects.leader(&election()), Some(leader.clone()));
    let told = Change::Election { at: LogIndex(7), election: election(), leader: Some(leader) };
    assert_eq!(fixture.effects.changes, [told]);
    assert_eq!(
        fixture.campaign(3, sessions[2], 1, "c"),
        waiting(0),
        "a duplicate returns the current status"
    );
}

#[test]
fn expiry_grants_the_next_live_candidate() {
    let mut fixture = Fixture::default();
    let sessions: Vec<SessionId> = (1..=3).map(|n| fixture.open(n, 1)).collect();
    for (n, session) in (1..).zip(&sessions) {
        fixture.campaign(n, *session, 1, "x");
    }
    let gone = vec![sessions[0], sessions[1], SessionId::default()];
    assert_eq!(fixture.apply(Command::Expire { sessions: gone }), Answer::Done);
    let leader = fixture.objects.leader(&election()).expect("the election should have a leader");
    assert_eq!((leader.session, leader.token), (sessions[2], token("0.7")));
    assert_eq!(
        fixture.effects.changes.len(),
        3,
        "one new leader, two sessions: {:?}",
        fixture.effects.changes
    );
    fixture.apply(Command::Expire { sessions: vec![sessions[2]] });
    assert_eq!(fixture.objects.counts(), Counts::default(), "an empty election has no state");
}

#[test]
fn value_update_keeps_the_queue_position() {
    let mut fixture = Fixture::default();
    let anna = fixture.open(ANNA, 1);
    let bert = fixture.open(BERT, 1);
    fixture.campaign(ANNA, anna, 1, "a");
    fixture.campaign(BERT, bert, 1, "b");
    assert_eq!(fixture.campaign(ANNA, anna, 2, "a2"), granted("0.3"), "the token stays");
    assert_eq!(fixture.effects.changes.len(), 1);
    assert_eq!(fixture.campaign(ANNA, anna, 3, "a2"), granted("0.3"));
    assert!(fixture.effects.changes.is_empty(), "an unchanged value is not reported");
    assert_eq!(fixture.campaign(BERT, bert, 2, "b2"), waiting(0));
    let values: Vec<Bytes> =
        fixture.objects.candidates(&election(), 0, 9).into_iter().map(|candidate| candidate.value).collect();
    assert_eq!(values, ["a2", "b2"]);
    assert_eq!(fixture.objects.candidates(&election(), 1, 9).len(), 1, "from the second on");
}

#[test]
fn late_requests_do_not_revive_ended_grants() {
    let mut fixture = Fixture::default();
    let anna = fixture.open(ANNA, 1);
    fixture.campaign(ANNA, anna, 1, "a");
    let resign = Request::Resign { session: anna, election: election(), campaign: RequestId(1) };
    fixture.ask(ANNA, resign.clone());
    let over = |number| Answer::Refused(Refusal::RequestOver(RequestId(number)));
    assert_eq!(fixture.campaign(ANNA, anna, 1, "a"), over(1));
    assert_eq!(fixture.campaign(ANNA, anna, 2, "a"), granted("0.5"));
    assert_eq!(
        fixture.ask(ANNA, resign),
        Answer::Ended(Ended::Nothing),
        "a late resignation applies only to the first campaign"
    );
    assert!(fixture.objects.leader(&election()).is_some());
    assert_eq!(fixture.release(ANNA, anna, 3), Answer::Ended(Ended::Nothing));
    assert_eq!(fixture.acquire(ANNA, anna, 3, LockMode::Exclusive, true), over(3), "the release overtook it");
    fixture.acquire(ANNA, anna, 5_000, LockMode::Exclusive, true);
    let late = Answer::Refused(Refusal::RequestLate(RequestId(4)));
    assert_eq!(fixture.acquire(ANNA, anna, 4, LockMode::Exclusive, true), late);
}

#[test]
fn lock_is_fair_and_batches_shared_grants() {
    use LockMode::{Exclusive, Shared};
    let mut fixture = Fixture::default();
    let anna = fixture.open(ANNA, 1);
    assert_eq!(fixture.acquire(ANNA, anna, 1, Shared, true), granted("0.2"));
    assert_eq!(fixture.acquire(ANNA, anna, 2, Shared, true), granted("0.3"));
    assert_eq!(fixture.acquire(ANNA, anna, 3, Exclusive, true), waiting(0));
    assert_eq!(fixture.acquire(ANNA, anna, 4, Shared, true), waiting(1), "the queue is FIFO");
    assert_eq!(fixture.acquire(ANNA, anna, 5, Shared, false), Answer::Standing(GrantStatus::Busy));
    assert_eq!(fixture.acquire(ANNA, anna, 6, Shared, true), waiting(2));
    assert_eq!(fixture.release(ANNA, anna, 1), Answer::Ended(Ended::Held));
    assert_eq!(fixture.acquire(ANNA, anna, 3, Exclusive, true), waiting(0), "the other one still shares it");
    assert_eq!(fixture.release(ANNA, anna, 2), Answer::Ended(Ended::Held));
    assert_eq!(fixture.acquire(ANNA, anna, 3, Exclusive, true), granted("0.10"));
    assert_eq!(fixture.release(ANNA, anna, 3), Answer::Ended(Ended::Held));
    assert_eq!(fixture.acquire(ANNA, anna, 4, Shared, true), granted("0.12"));
    assert_eq!(fixture.acquire(ANNA, anna, 6, Shared, true), granted("0.12"), "granted together");
    fixture.release(ANNA, anna, 4);
    fixture.release(ANNA, anna, 6);
    assert_eq!(fixture.objects.lock(&lock()), None);
}

#[test]
fn withdrawal_unblocks_later_waiters() {
    use LockMode::{Exclusive, Shared};
    let mut fixture = Fixture::default();
    let anna = fixture.open(ANNA, 1);
    let bert = fixture.open(BERT, 1);
    fixture.acquire(ANNA, anna, 1, Shared, true);
    fixture.acquire(BERT, bert, 1, Exclusive, true);
    fixture.acquire(ANNA, anna, 2, Shared, true);
    let withdraw =
        |session, acquired| Request::Withdraw { session, lock: lock(), acquired: RequestId(acquired) };
    assert_eq!(fixture.ask(BERT, withdraw(bert, 1)), Answer::Ended(Ended::Waited));
    assert_eq!(fixture.acquire(ANNA, anna, 2, Shared, true), granted("0.6"));
    assert_eq!(fixture.ask(ANNA, withdraw(anna, 2)), granted("0.6"), "a granted request cannot be withdrawn");
    let held = fixture.objects.lock_requests(&lock(), 0, 9);
    assert_eq!(held.iter().map(|held| held.request.0).collect::<Vec<_>>(), [1, 2]);
}

#[test]
fn lock_is_not_reentrant() {
    let mut fixture = Fixture::default();
    let anna = fixture.open(ANNA, 1);
    fixture.acquire(ANNA, anna, 1, LockMode::Exclusive, true);
    assert_eq!(
        fixture.acquire(ANNA, anna, 2, LockMode::Exclusive, false),
        Answer::Standing(GrantStatus::Busy)
    );
    assert_eq!(fixture.acquire(ANNA, anna, 3, LockMode::Shared, true), waiting(0));
}

#[test]
fn appends_are_deduplicated() {
    let mut fixture = Fixture::default();
    let writer = fixture.writer(ANNA, 1);
    assert_eq!(fixture.writer(ANNA, 1), writer);
    assert_eq!(fixture.append(ANNA, writer, 1, &["a", "b"]), appended(0, 2, false));
    assert_eq!(fixture.append(ANNA, writer, 1, &["a", "b"]), appended(0, 2, true));
    assert!(fixture.effects.writes.is_empty(), "{:?}", fixture.effects);
    let gap = Refusal::SequenceGap { expected: WriterSequence(2) };
    assert_eq!(fixture.append(ANNA, writer, 3, &["d"]), Answer::Refused(gap));
    assert_eq!(fixture.append(ANNA, writer, 2, &["c"]), appended(2, 3, false));
    let over = Refusal::SequenceOver { last: WriterSequence(2) };
    assert_eq!(fixture.append(ANNA, writer, 1, &["a", "b"]), Answer::Refused(over));
    assert_eq!(fixture.append(BERT, writer, 3, &["x"]), Answer::Refused(Refusal::WriterForeign(writer)));
    assert_eq!(
        fixture.append(ANNA, writer, 0, &["x"]),
        Answer::Refused(Refusal::SequenceOver { last: WriterSequence(2) })
    );
    assert_eq!(fixture.bounds(), (0, 3));
}

#[test]
fn evicted_writer_is_refused() {
    let mut fixture = Fixture::with_limits(Limits { writers: 3, writers_of_node: 2, ..Limits::ALL });
    let first = fixture.writer(ANNA, 1);
    let second = fixture.writer(ANNA, 2);
    fixture.append(ANNA, first, 1, &["a"]);
    // At the per-node limit, the node's least recently used writer is evicted.
    let third = fixture.writer(ANNA, 3);
    assert_eq!(fixture.append(ANNA, second, 1, &["b"]), Answer::Refused(Refusal::WriterUnknown(second)));
    assert_eq!(fixture.append(ANNA, first, 1, &["a"]), appended(0, 1, true));
    // At the per-log limit, the least recently used writer overall is evicted.
    let fourth = fixture.writer(BERT, 1);
    let fifth = fixture.writer(3, 1);
    assert_eq!(fixture.append(ANNA, third, 1, &["c"]), Answer::Refused(Refusal::WriterUnknown(third)));
    for (by, writer, first) in [(BERT, fourth, 1), (3, fifth, 2)] {
        assert_eq!(fixture.append(by, writer, 1, &["d"]), appended(first, first + 1, false));
    }
}

#[test]
fn retention_keeps_the_limit_plus_at_most_a_chunk() {
    let mut fixture = Fixture::default();
    let writer = fixture.writer(ANNA, 1);
    fixture.retain(Retention { entries: 32, ..Retention::default() });
    for sequence in 1..=100 {
        fixture.append(ANNA, writer, sequence, &["entry"]);
        let (first, next) = fixture.bounds();
        assert!((32.min(next)..=34).contains(&(next - first)), "{first} to {next}");
    }
    fixture.retain(Retention { bytes: 50, ..Retention::default() });
    let kept = fixture.objects.log(&log()).unwrap().bytes;
    assert!((50..=60).contains(&kept), "{kept} bytes");
    let (first, _) = fixture.bounds();
    let id = fixture.objects.log(&log()).unwrap().id;
    assert_eq!(fixture.effects.writes, [LogWrite::Trim { log: id, up_to: LogOffset(first) }]);
}

#[test]
fn entries_age_by_monotonic_timestamps() {
    let mut fixture = Fixture::default();
    let writer = fixture.writer(ANNA, 1);
    fixture.retain(Retention { age: Some(Duration::from_secs(16)), ..Retention::default() });
    assert_eq!(fixture.objects.trim_due(), None);
    for (sequence, stamp) in [(1, 10_000), (2, 5_000), (3, 12_000)] {
        fixture.stamp = stamp;
        fixture.append(ANNA, writer, sequence, &["x"]);
    }
    assert_eq!(fixture.objects.trim_due(), Some(UnixMillis(26_000)), "an earlier timestamp is clamped");
    fixture.apply(Command::Trim { stamp: UnixMillis(25_999) });
    assert_eq!(fixture.bounds(), (0, 3));
    fixture.apply(Command::Trim { stamp: UnixMillis(26_000) });
    assert_eq!(fixture.bounds(), (2, 3));
    fixture.apply(Command::Trim { stamp: UnixMillis(1) });
    assert_eq!(fixture.objects.trim_due(), Some(UnixMillis(28_000)));
    fixture.apply(Command::Trim { stamp: UnixMillis(60_000) });
    assert_eq!((fixture.bounds(), fixture.objects.trim_due()), ((3, 3), None));
    fixture.stamp = 61_000;
    assert_eq!(fixture.append(ANNA, writer, 4, &["y"]), appended(3, 4, false), "offsets continue");
}

#[test]
fn dropped_log_restarts_at_offset_zero() {
    let mut fixture = Fixture::default();
    let writer = fixture.writer(ANNA, 1);
    fixture.append(ANNA, writer, 1, &["a"]);
    let id = fixture.objects.log(&log()).unwrap().id;
    assert_eq!(fixture.ask(BERT, Request::DropLog { log: log() }), Answer::Ended(Ended::Held));
    assert_eq!(fixture.effects.writes, [LogWrite::Drop { log: id }]);
    assert_eq!(fixture.append(ANNA, writer, 2, &["b"]), Answer::Refused(Refusal::LogUnknown));
    let again = fixture.writer(ANNA, 1);
    assert_ne!(fixture.objects.log(&log()).unwrap().id, id);
    assert_eq!(fixture.append(ANNA, writer, 2, &["b"]), Answer::Refused(Refusal::WriterUnknown(writer)));
    assert_eq!(fixture.append(ANNA, again, 1, &["b"]), appended(0, 1, false));
}

#[test]
fn new_epoch_ends_sessions_and_raises_tokens() {
    let mut fixture = Fixture::default();
    let anna = fixture.open(ANNA, 1);
    let bert = fixture.open(BERT, 1);
    fixture.campaign(ANNA, anna, 1, "a");
    fixture.acquire(BERT, bert, 1, LockMode::Exclusive, true);
    let writer = fixture.writer(ANNA, 1);
    // The recovered group begins at a lower index.
    fixture.index = 1;
    let refused = fixture.apply(Command::Trim { stamp: UnixMillis(0) });
    assert_eq!(refused, Answer::Refused(Refusal::IndexPast { given: LogIndex(2), last: LogIndex(5) }));
    assert_eq!(fixture.apply(Command::RaiseEpoch { epoch: Epoch(1) }), Answer::Done);
    let counts = fixture.objects.counts();
    assert_eq!((counts.sessions, counts.elections, counts.locks, counts.logs), (0, 0, 0, 1));
    assert_eq!(
        fixture.apply(Command::RaiseEpoch { epoch: Epoch(1) }),
        Answer::Refused(Refusal::EpochPast(Epoch(1)))
    );
    assert_eq!(fixture.campaign(ANNA, anna, 2, "a"), Answer::Refused(Refusal::SessionUnknown(anna)));
    let open = Request::OpenSession { nonce: Nonce(1), ttl: Duration::from_secs(1) };
    assert_eq!(fixture.ask(ANNA, open.clone()), Answer::Refused(Refusal::Recovering));
    assert_eq!(fixture.apply(Command::Resume { epoch: Epoch(0) }), Answer::Done);
    assert_eq!(
        fixture.ask(ANNA, open),
        Answer::Refused(Refusal::Recovering),
        "resuming another epoch has no effect"
    );
    assert_eq!(fixture.apply(Command::Resume { epoch: Epoch(1) }), Answer::Done);
    let again = fixture.open(ANNA, 1);
    assert_eq!(fixture.campaign(ANNA, again, 1, "a"), granted("1.11"));
    assert!(token("1.11") > token("0.3"));
    assert_eq!(fixture.append(ANNA, writer, 1, &["a"]), appended(0, 1, false), "logs and their writers stay");
}

#[test]
fn dismissed_nodes_are_remembered_until_readmitted_or_evicted() {
    let mut fixture = Fixture::default();
    let node = |number: usize| NodeId::from_bytes([number.to_be_bytes(); 4].concat().try_into().unwrap());
    let first = node(1);
    let second = node(2);
    let dismissed = |fixture: &Fixture| fixture.objects.dismissed().copied().collect::<Vec<_>>();
    for node in [first, second, first] {
        fixture.apply(Command::Dismiss { node });
    }
    assert_eq!(dismissed(&fixture), [second, first]);
    let restored = Objects::decode(&fixture.objects.encode()).unwrap();
    assert_eq!(restored, fixture.objects);
    fixture.apply(Command::Readmit { node: second });
    assert_eq!(dismissed(&fixture), [first]);
    for number in 3..DISMISSED_MAX + 3 {
        fixture.apply(Command::Dismiss { node: node(number) });
    }
    assert_eq!((dismissed(&fixture).len(), dismissed(&fixture)[0]), (DISMISSED_MAX, node(3)));
}

#[test]
fn outgrow_raises_the_epoch_and_keeps_sessions() {
    let mut fixture = Fixture::default();
    let session = fixture.open(ANNA, 1);
    let before = fixture.objects.epoch();
    fixture.apply(Command::Outgrow { epoch: Epoch(7) });
    assert!(before < Epoch(7) && fixture.objects.epoch() == Epoch(8));
    fixture.apply(Command::Outgrow { epoch: Epoch(3) });
    assert_eq!(fixture.objects.epoch(), Epoch(8), "the epoch never decreases");
    assert!(
        !fixture.objects.is_recovering() && fixture.objects.session(session).is_some(),
        "sessions are unaffected"
    );
}

#[test]
fn each_limit_has_its_own_refusal() {
    let small = Limits {
        sessions: 3,
        sessions_of_node: 2,
        places: 4,
        places_of_node: 3,
        candidates: 2,
        waiters: 2,
        value_bytes_of_node: 4,
        logs: 2,
        logs_of_node: 1,
        retained_entries: 2_000_000,
        ..Limits::ALL
    };
    let mut fixture = Fixture::with_limits(small);
    let full = |of, bound| Answer::Refused(Refusal::Full { of, bound });
    let open = |nonce| Request::OpenSession { nonce: Nonce(nonce), ttl: Duration::from_secs(1) };
    let anna = fixture.open(ANNA, 1);
    let other = fixture.open(ANNA, 2);
    assert_eq!(fixture.ask(ANNA, open(3)), full(Bounded::SessionsOfNode, 2));
    let bert = fixture.open(BERT, 1);
    assert_eq!(fixture.ask(3, open(1)), full(Bounded::Sessions, 3));
    fixture.campaign(ANNA, anna, 1, "1234");
    fixture.ask(ANNA, Request::CloseSession { session: other });
    assert!(matches!(fixture.ask(ANNA, open(4)), Answer::SessionOpened { .. }), "there is room again");
    assert_eq!(fixture.campaign(ANNA, anna, 2, "12345"), full(Bounded::ValueBytesOfNode, 4));
    let all = Limits { value_bytes: 4, ..small };
    fixture.objects.limits = all;
    assert_eq!(fixture.campaign(BERT, bert, 8, "b"), full(Bounded::ValueBytesOfAll, 4));
    fixture.objects.limits = small;
    fixture.campaign(BERT, bert, 1, "b");
    let third = fixture.objects.sessions(None, 9).last().unwrap().session;
    assert_eq!(fixture.campaign(ANNA, third, 1, ""), full(Bounded::Candidates, 2));
    fixture.acquire(ANNA, anna, 3, LockMode::Exclusive, true);
    fixture.acquire(ANNA, anna, 4, LockMode::Exclusive, true);
    assert_eq!(fixture.acquire(ANNA, anna, 5, LockMode::Exclusive, true), full(Bounded::Waiters, 2));
    let elsewhere = |session, request| Request::Acquire {
        session,
        lock: "other".parse().unwrap(),
        request: RequestId(request),
        mode: LockMode::Shared,
        wait: true,
    };
    assert_eq!(fixture.ask(BERT, elsewhere(bert, 9)), full(Bounded::Places, 4));
    fixture.release(ANNA, anna, 4);
    assert!(matches!(fixture.ask(ANNA, elsewhere(anna, 6)), Answer::Standing(GrantStatus::Granted(_))));
    let resign = Request::Resign { session: bert, election: election(), campaign: RequestId(1) };
    fixture.ask(BERT, resign);
    assert_eq!(fixture.ask(ANNA, elsewhere(anna, 7)), full(Bounded::PlacesOfNode, 3));
    fixture.writer(ANNA, 1);
    let create = |name: &str| Request::OpenWriter { log: name.parse().unwrap(), nonce: Nonce(1) };
    assert_eq!(fixture.ask(ANNA, create("a")), full(Bounded::LogsOfNode, 1));
    fixture.ask(BERT, create("b"));
    assert_eq!(fixture.ask(3, create("c")), full(Bounded::Logs, 2));
    let entries = Retention { entries: 2_000_001, ..Retention::default() };
    let given = 2_000_001;
    let bound = 2_000_000;
    let too_large = Refusal::TooLarge { of: Bounded::RetainedEntries, given, bound };
    assert_eq!(fixture.retain(entries), Answer::Refused(too_large));
    let bytes = Retention { bytes: small.retained_bytes, ..Retention::default() };
    assert_eq!(fixture.retain(bytes), full(Bounded::RetainedBytes, small.retained_bytes));
}

#[test]
fn decoded_command_has_the_same_effect() {
    let odd = Duration::from_micros(1_234_567);
    let retention = Retention { entries: 7, bytes: 700, age: Some(odd) };
    let requests = [
        Request::OpenSession { nonce: Nonce(1), ttl: odd },
        Request::OpenSession { nonce: Nonce(2), ttl: Duration::from_micros(99_999) },
        Request::OpenWriter { log: log(), nonce: Nonce(1) },
        Request::Retain { log: log(), retention },
        Request::Retain {
            log: log(),
            retention: Retention { age: Some(Duration::from_nanos(1)), ..retention },
        },
        Request::Retain { log: log(), retention: Retention { age: Some(Duration::MAX), ..retention } },
    ];
    let mut proposed = Fixture::default();
    let mut read = Fixture::default();
    for request in requests {
        let command = Command::Asked { by: node(ANNA), stamp: UnixMillis(5), request };
        let again = Command::decode(command.encode().into()).unwrap();
        assert_eq!(proposed.apply(command), read.apply(again));
        assert_eq!(proposed.objects, read.objects);
    }
}

#[test]
fn lists_are_paginated() {
    let mut fixture = Fixture::default();
    let anna = fixture.open(ANNA, 1);
    let name = |n: u32| format!("e.{n}").parse::<ElectionName>().unwrap();
    for n in 0..5 {
        let request = RequestId(u64::from(n) + 1);
        fixture
            .ask(ANNA, Request::Campaign { session: anna, election: name(n), request, value: Bytes::new() });
    }
    let mut seen = Vec::new();
    let mut after = None;
    loop {
        let page = fixture.objects.elections(after.as_ref(), 2);
        let Some(last) = page.last() else { break };
        assert!(page.len() <= 2);
        after = Some(last.election.clone());
        seen.extend(page.into_iter().map(|info| info.election));
    }
    assert_eq!(seen, (0..5).map(name).collect::<Vec<_>>());
    assert_eq!(fixture.objects.session(anna).unwrap().elections, 5);
}

//! Logs in the newest group version: unlimited retention, ages, fencing and upgrades.

use std::time::Duration;

use bytes::Bytes;
use macula_proto::{NodeId, UnixMillis};
use proptest::collection::vec;
use proptest::prelude::*;

use super::limits::APPEND_BYTES_MAX;
use super::*;

const HOUR: u64 = 3_600_000;

/// A day in 2026, in Unix milliseconds.
const TODAY: u64 = 1_797_000_000_000;

/// A log with one writer.
struct Fixture {
    objects: Objects,
    writer: WriterId,
    sequence: u64,
    clock: u64,
}

fn log() -> LogName {
    "orders".parse().unwrap()
}

impl Fixture {
    fn of_version(version: GroupVersion) -> Self {
        let mut fixture =
            Self { objects: Objects::default(), writer: WriterId::default(), sequence: 0, clock: TODAY };
        fixture.apply(Command::RaiseVersion { version });
        let opened = fixture.ask(Request::OpenWriter { log: log(), nonce: Nonce(1) });
        let Answer::WriterOpened { writer, .. } = opened else { panic!("{opened:?}") };
        fixture.writer = writer;
        fixture
    }

    fn newest() -> Self {
        Self::of_version(GroupVersion::NEWEST)
    }

    fn apply(&mut self, command: Command) -> Answer {
        let at = LogIndex(self.objects.last_index().0 + 1);
        self.objects.apply(at, command, &mut Effects::default())
    }

    fn ask(&mut self, request: Request) -> Answer {
        let by = NodeId::from_bytes([1; 32]);
        let stamp = UnixMillis(self.clock);
        self.apply(Command::Asked { by, stamp, request })
    }

    fn append(&mut self, entries: usize, bytes: usize) {
        self.sequence += 1;
        let writer = self.writer;
        let sequence = WriterSequence(self.sequence);
        let entries = vec![Bytes::from(vec![7; bytes]); entries];
        let answer = self.ask(Request::Append { log: log(), writer, sequence, entries });
        assert!(matches!(answer, Answer::Appended { repeated: false, .. }), "{answer:?}");
    }

    fn fenced(&mut self, token: &str) -> Answer {
        let writer = self.writer;
        let sequence = WriterSequence(self.sequence + 1);
        let token = token.parse().unwrap();
        let entries = vec![Bytes::from_static(b"entry")];
        let append = Request::AppendFenced { token, log: log(), writer, sequence, entries };
        let answer = self.ask(append);
        self.sequence += u64::from(matches!(answer, Answer::Appended { .. }));
        answer
    }

    /// Sets the retention, adapted to the group's version as the leader would.
    fn retain(&mut self, retention: Retention) {
        let retain = self.objects.adapt(Request::Retain { log: log(), retention });
        assert_eq!(self.ask(retain), Answer::Done);
    }

    fn info(&self) -> LogInfo {
        self.objects.log(&log()).unwrap()
    }

    fn kept(&self) -> u64 {
        self.info().next.0 - self.info().first.0
    }

    /// Advances time and applies trims when they are due.
    fn pass(&mut self, time: u64) {
        let end = self.clock + time;
        while let Some(UnixMillis(due)) = self.objects.trim_due().filter(|due| due.0 <= end) {
            self.clock = due.max(self.clock);
            assert!(self.objects.is_trim_due(UnixMillis(self.clock)));
            self.apply(Command::Trim { stamp: UnixMillis(self.clock) });
        }
        self.clock = end;
    }
}

#[test]
fn log_is_unlimited_by_default() {
    let mut fixture = Fixture::newest();
    for _ in 0..80 {
        fixture.append(1, APPEND_BYTES_MAX);
    }
    for _ in 0..1_100 {
        fixture.append(1_000, 1);
    }
    assert_eq!((fixture.info().first.0, fixture.kept()), (0, 1_100_080));
    assert_eq!(fixture.info().retention, Retention::default());
    assert_eq!(Objects::decode(&fixture.objects.encode()), Ok(fixture.objects));
}

#[test]
fn long_log_can_be_limited_later() {
    let mut fixture = Fixture::newest();
    for _ in 0..500 {
        fixture.append(100, 10);
    }
    fixture.retain(Retention { entries: 20_000, ..Retention::default() });
    assert_eq!(fixture.kept(), 20_000);
    fixture.retain(Retention { bytes: 100_000, ..Retention::default() });
    assert!((10_000..14_000).contains(&fixture.kept()), "{} entries", fixture.kept());
    fixture.retain(Retention::default());
    let kept = fixture.kept();
    fixture.append(1_000, 900);
    assert_eq!(fixture.kept(), kept + 1_000, "the limits are lifted");
}

#[test]
fn entry_limit_is_exact_since_version_2() {
    for (version, is_exact) in [(GroupVersion::FIRST, false), (GroupVersion::NEWEST, true)] {
        let mut fixture = Fixture::of_version(version);
        for bytes in 1..=300 {
            fixture.append(300, bytes);
        }
        fixture.retain(Retention { entries: 1_000, ..Retention::default() });
        assert_eq!(fixture.kept() == 1_000, is_exact, "{} entries", fixture.kept());
        for _ in 0..1_000 {
            fixture.append(7, 100);
        }
        assert_eq!((fixture.info().next.0, fixture.kept() == 1_000), (97_000, is_exact));
        assert!(!is_exact || fixture.info().bytes == 100_000, "{} bytes", fixture.info().bytes);
        assert_eq!(Objects::decode(&fixture.objects.encode()), Ok(fixture.objects));
    }
}

#[test]
fn version_2_has_no_combined_size_limit() {
    let mut fixture = Fixture::newest();
    fixture.retain(Retention { bytes: u64::MAX - 1, ..Retention::default() });
    for nonce in 0..3 {
        let log = format!("other.{nonce}").parse().unwrap();
        let opened = fixture.ask(Request::OpenWriter { log, nonce: Nonce(nonce) });
        assert!(matches!(opened, Answer::WriterOpened { .. }), "{opened:?}");
    }
    assert_eq!(Objects::decode(&fixture.objects.encode()), Ok(fixture.objects));
}

#[test]
fn cached_retention_ages_match_a_restored_state() {
    let mut fixture = Fixture::of_version(GroupVersion::FIRST);
    let log = |number: u64| -> LogName { format!("other.{number}").parse().unwrap() };
    for number in 1..=3 {
        fixture.ask(Request::OpenWriter { log: log(number), nonce: Nonce(1) });
        for seconds in [9, number] {
            let age = Some(Duration::from_secs(seconds));
            let retention = Retention { entries: 10, bytes: 1_000 * seconds, age };
            assert_eq!(fixture.ask(Request::Retain { log: log(number), retention }), Answer::Done);
        }
    }
    fixture.ask(Request::DropLog { log: log(1) });
    // Decoding recomputes the cached values from scratch.
    let restored = |fixture: &Fixture| Objects::decode(&fixture.objects.encode());
    assert_eq!(restored(&fixture), Ok(fixture.objects.clone()));
    fixture.apply(Command::RaiseVersion { version: GroupVersion::NEWEST });
    assert_eq!(restored(&fixture), Ok(fixture.objects.clone()));
}

#[test]
fn default_limits_end_with_version_1() {
    let mut fixture = Fixture::of_version(GroupVersion::FIRST);
    assert_eq!(fixture.info().retention, Retention::default(), "default limits are hidden");
    assert!(!fixture.objects.wants_version());
    for _ in 0..18 {
        fixture.append(1, APPEND_BYTES_MAX);
    }
    assert!(fixture.objects.wants_version(), "a long log needs the upgrade");
    fixture.apply(Command::RaiseVersion { version: GroupVersion::NEWEST });
    for _ in 0..80 {
        fixture.append(1, APPEND_BYTES_MAX);
    }
    assert_eq!(fixture.kept(), 98);
}

#[test]
fn explicit_limits_survive_an_upgrade() {
    let retention = Retention { entries: 1_000_000, bytes: 5_000, age: None };
    let mut fixture = Fixture::of_version(GroupVersion::FIRST);
    fixture.retain(retention);
    let seen = Retention { entries: 999_999, ..retention };
    assert_eq!(fixture.info().retention, seen, "one million is reserved for `no limit`");
    fixture.apply(Command::RaiseVersion { version: GroupVersion::NEWEST });
    assert_eq!(fixture.info().retention, seen);
}

#[test]
fn long_version_1_log_gets_larger_limits() {
    let mut fixture = Fixture::of_version(GroupVersion::FIRST);
    for _ in 0..18 {
        fixture.append(1, APPEND_BYTES_MAX);
    }
    let longer = fixture.objects.lengthened(&log()).unwrap();
    assert_eq!(fixture.ask(longer), Answer::Done);
    assert_eq!(fixture.objects.lengthened(&log()), None, "the limits are raised only once");
    for _ in 0..80 {
        fixture.append(1, APPEND_BYTES_MAX);
    }
    assert_eq!((fixture.kept(), fixture.info().retention), (98, Retention::default()));
    fixture.retain(Retention { age: Some(Duration::from_secs(60)), ..Retention::default() });
    assert_eq!(fixture.kept(), 98, "the raised limits remain");
}

#[test]
fn entries_expire_by_age() {
    let mut fixture = Fixture::newest();
    fixture.retain(Retention { age: Some(Duration::from_millis(24 * HOUR)), ..Retention::default() });
    fixture.append(1, 1);
    fixture.pass(12 * HOUR);
    fixture.append(1, 1);
    fixture.pass(11 * HOUR);
    assert_eq!(fixture.kept(), 2);
    fixture.pass(2 * HOUR);
    assert_eq!(fixture.kept(), 1);
    fixture.pass(12 * HOUR);
    assert_eq!((fixture.kept(), fixture.objects.trim_due()), (0, None));
}

#[test]
fn clock_jumps_neither_expire_nor_pin_entries() {
    const YEARS: u64 = 10 * 365 * 24 * HOUR;
    let mut fixture = Fixture::newest();
    fixture.retain(Retention { age: Some(Duration::from_millis(24 * HOUR)), ..Retention::default() });
    fixture.append(1, 1);
    fixture.clock += YEARS;
    fixture.append(1, 1);
    assert!(fixture.objects.is_trim_due(UnixMillis(fixture.clock + HOUR)));
    assert_eq!(fixture.apply(Command::Trim { stamp: UnixMillis(fixture.clock) }), Answer::Done);
    assert_eq!(fixture.kept(), 2, "both were appended today");
    fixture.clock -= YEARS;
    assert!(fixture.objects.is_trim_due(UnixMillis(fixture.clock)), "the clock was set back");
    fixture.append(1, 1);
    assert_eq!(fixture.kept(), 3);
    let restored = Objects::decode(&fixture.objects.encode()).unwrap();
    assert_eq!(restored, fixture.objects);
    fixture.pass(22 * HOUR);
    assert_eq!(fixture.kept(), 3);
    fixture.pass(3 * HOUR);
    assert_eq!(fixture.kept(), 0);
}

#[test]
fn stale_token_is_refused() {
    let mut fixture = Fixture::newest();
    assert!(matches!(fixture.fenced("0.7"), Answer::Appended { .. }));
    assert!(matches!(fixture.fenced("0.7"), Answer::Appended { .. }), "the same leader again");
    assert!(matches!(fixture.fenced("0.9"), Answer::Appended { .. }));
    let refused = Refusal::Fenced { given: "0.7".parse().unwrap(), seen: "0.9".parse().unwrap() };
    assert_eq!(fixture.fenced("0.7"), Answer::Refused(refused));
    fixture.append(1, 1);
    assert!(matches!(fixture.fenced("1.2"), Answer::Appended { .. }), "the epoch takes precedence");
    assert_eq!(fixture.kept(), 5);
}

#[test]
fn version_1_refuses_fenced_appends() {
    let mut fixture = Fixture::of_version(GroupVersion::FIRST);
    let before = fixture.info();
    let refused = Refusal::Version { needed: GroupVersion(2), present: GroupVersion::FIRST };
    assert_eq!(fixture.fenced("0.7"), Answer::Refused(refused));
    assert_eq!(fixture.info(), before);
}

#[test]
fn older_and_unknown_versions_are_ignored() {
    let mut fixture = Fixture::newest();
    for version in [GroupVersion::FIRST, GroupVersion(GroupVersion::NEWEST.0 + 1)] {
        assert_eq!(fixture.apply(Command::RaiseVersion { version }), Answer::Done);
        assert_eq!(fixture.objects.version(), GroupVersion::NEWEST);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 100, failure_persistence: None, ..ProptestConfig::default() })]

    /// An append is accepted if and only if its token is at least as new as all earlier ones.
    #[test]
    fn accepted_tokens_never_decrease(tokens in vec((0..3u64, 0..6u64, any::<bool>()), 1..40)) {
        let mut fixture = Fixture::newest();
        let mut newest = FencingToken::default();
        for (epoch, index, restored) in tokens {
            let token = FencingToken::new(Epoch(epoch), LogIndex(index));
            let got_in = matches!(fixture.fenced(&token.to_string()), Answer::Appended { .. });
            prop_assert_eq!(got_in, token >= newest);
            newest = newest.max(token);
            if restored {
                fixture.objects = Objects::decode(&fixture.objects.encode()).unwrap();
            }
        }
    }
}

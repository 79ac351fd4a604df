//! Logs under the newest version: no limits, ages, tokens; and what becomes of logs when a group gets there.

use std::time::Duration;

use bytes::Bytes;
use macula_proto::{NodeId, UnixMillis};
use proptest::collection::vec;
use proptest::prelude::*;

use super::limits::APPEND_BYTES_MAX;
use super::*;

const HOUR: u64 = 3_600_000;

/// Some day in 2026, in milliseconds.
const TODAY: u64 = 1_797_000_000_000;

/// One log with one writer.
struct Bench {
    objects: Objects,
    writer: WriterId,
    sequence: u64,
    clock: u64,
}

fn log() -> LogName {
    "orders".parse().unwrap()
}

impl Bench {
    fn of_version(version: GroupVersion) -> Self {
        let mut bench =
            Self { objects: Objects::default(), writer: WriterId::default(), sequence: 0, clock: TODAY };
        bench.apply(Command::RaiseVersion { version });
        let opened = bench.ask(Request::OpenWriter { log: log(), nonce: Nonce(1) });
        let Answer::WriterOpened { writer, .. } = opened else { panic!("{opened:?}") };
        bench.writer = writer;
        bench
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

    /// As the leader sends it.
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

    /// Time goes on, with a leader that does what is due.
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
fn a_log_that_nobody_limited_keeps_everything() {
    let mut bench = Bench::newest();
    for _ in 0..80 {
        bench.append(1, APPEND_BYTES_MAX);
    }
    for _ in 0..1_100 {
        bench.append(1_000, 1);
    }
    assert_eq!((bench.info().first.0, bench.kept()), (0, 1_100_080));
    assert_eq!(bench.info().retention, Retention::default());
    assert_eq!(Objects::decode(&bench.objects.encode()), Ok(bench.objects));
}

#[test]
fn a_long_log_can_be_limited_later() {
    let mut bench = Bench::newest();
    for _ in 0..500 {
        bench.append(100, 10);
    }
    bench.retain(Retention { entries: 20_000, ..Retention::default() });
    assert_eq!(bench.kept(), 20_000);
    bench.retain(Retention { bytes: 100_000, ..Retention::default() });
    assert!((10_000..14_000).contains(&bench.kept()), "{} entries", bench.kept());
    bench.retain(Retention::default());
    let kept = bench.kept();
    bench.append(1_000, 900);
    assert_eq!(bench.kept(), kept + 1_000, "the limits are lifted");
}

#[test]
fn a_log_keeps_the_number_of_entries_that_it_is_told_to_keep() {
    for (version, is_exact) in [(GroupVersion::FIRST, false), (GroupVersion::NEWEST, true)] {
        let mut bench = Bench::of_version(version);
        for bytes in 1..=300 {
            bench.append(300, bytes);
        }
        bench.retain(Retention { entries: 1_000, ..Retention::default() });
        assert_eq!(bench.kept() == 1_000, is_exact, "{} entries", bench.kept());
        for _ in 0..1_000 {
            bench.append(7, 100);
        }
        assert_eq!((bench.info().next.0, bench.kept() == 1_000), (97_000, is_exact));
        assert!(!is_exact || bench.info().bytes == 100_000, "{} bytes", bench.info().bytes);
        assert_eq!(Objects::decode(&bench.objects.encode()), Ok(bench.objects));
    }
}

#[test]
fn there_is_no_limit_for_all_logs_together_where_one_may_have_none() {
    let mut bench = Bench::newest();
    bench.retain(Retention { bytes: u64::MAX - 1, ..Retention::default() });
    for nonce in 0..3 {
        let log = format!("other.{nonce}").parse().unwrap();
        let opened = bench.ask(Request::OpenWriter { log, nonce: Nonce(nonce) });
        assert!(matches!(opened, Answer::WriterOpened { .. }), "{opened:?}");
    }
    assert_eq!(Objects::decode(&bench.objects.encode()), Ok(bench.objects));
}

#[test]
fn what_all_logs_keep_is_known_without_a_look_at_each() {
    let mut bench = Bench::of_version(GroupVersion::FIRST);
    let log = |number: u64| -> LogName { format!("other.{number}").parse().unwrap() };
    for number in 1..=3 {
        bench.ask(Request::OpenWriter { log: log(number), nonce: Nonce(1) });
        for seconds in [9, number] {
            let age = Some(Duration::from_secs(seconds));
            let retention = Retention { entries: 10, bytes: 1_000 * seconds, age };
            assert_eq!(bench.ask(Request::Retain { log: log(number), retention }), Answer::Done);
        }
    }
    bench.ask(Request::DropLog { log: log(1) });
    // Who restores it adds up from nothing.
    let restored = |bench: &Bench| Objects::decode(&bench.objects.encode());
    assert_eq!(restored(&bench), Ok(bench.objects.clone()));
    bench.apply(Command::RaiseVersion { version: GroupVersion::NEWEST });
    assert_eq!(restored(&bench), Ok(bench.objects.clone()));
}

#[test]
fn limits_that_nobody_set_end_with_the_first_version() {
    let mut bench = Bench::of_version(GroupVersion::FIRST);
    assert_eq!(bench.info().retention, Retention::default(), "nobody sees a limit that nobody set");
    assert!(!bench.objects.wants_version());
    for _ in 0..18 {
        bench.append(1, APPEND_BYTES_MAX);
    }
    assert!(bench.objects.wants_version(), "it gets long");
    bench.apply(Command::RaiseVersion { version: GroupVersion::NEWEST });
    for _ in 0..80 {
        bench.append(1, APPEND_BYTES_MAX);
    }
    assert_eq!(bench.kept(), 98);
}

#[test]
fn limits_that_somebody_set_outlive_the_first_version() {
    let retention = Retention { entries: 1_000_000, bytes: 5_000, age: None };
    let mut bench = Bench::of_version(GroupVersion::FIRST);
    bench.retain(retention);
    let seen = Retention { entries: 999_999, ..retention };
    assert_eq!(bench.info().retention, seen, "a million stands for no limit there");
    bench.apply(Command::RaiseVersion { version: GroupVersion::NEWEST });
    assert_eq!(bench.info().retention, seen);
}

#[test]
fn while_a_member_knows_only_the_first_version_a_long_log_keeps_more() {
    let mut bench = Bench::of_version(GroupVersion::FIRST);
    for _ in 0..18 {
        bench.append(1, APPEND_BYTES_MAX);
    }
    let longer = bench.objects.lengthened(&log()).unwrap();
    assert_eq!(bench.ask(longer), Answer::Done);
    assert_eq!(bench.objects.lengthened(&log()), None, "once");
    for _ in 0..80 {
        bench.append(1, APPEND_BYTES_MAX);
    }
    assert_eq!((bench.kept(), bench.info().retention), (98, Retention::default()));
    bench.retain(Retention { age: Some(Duration::from_secs(60)), ..Retention::default() });
    assert_eq!(bench.kept(), 98, "its other bounds stay");
}

#[test]
fn entries_get_old_while_the_group_works() {
    let mut bench = Bench::newest();
    bench.retain(Retention { age: Some(Duration::from_millis(24 * HOUR)), ..Retention::default() });
    bench.append(1, 1);
    bench.pass(12 * HOUR);
    bench.append(1, 1);
    bench.pass(11 * HOUR);
    assert_eq!(bench.kept(), 2);
    bench.pass(2 * HOUR);
    assert_eq!(bench.kept(), 1);
    bench.pass(12 * HOUR);
    assert_eq!((bench.kept(), bench.objects.trim_due()), (0, None));
}

#[test]
fn a_clock_that_leaps_makes_no_entry_old_and_keeps_none_for_ever() {
    const YEARS: u64 = 10 * 365 * 24 * HOUR;
    let mut bench = Bench::newest();
    bench.retain(Retention { age: Some(Duration::from_millis(24 * HOUR)), ..Retention::default() });
    bench.append(1, 1);
    bench.clock += YEARS;
    bench.append(1, 1);
    assert!(bench.objects.is_trim_due(UnixMillis(bench.clock + HOUR)));
    assert_eq!(bench.apply(Command::Trim { stamp: UnixMillis(bench.clock) }), Answer::Done);
    assert_eq!(bench.kept(), 2, "both were appended today");
    bench.clock -= YEARS;
    assert!(bench.objects.is_trim_due(UnixMillis(bench.clock)), "the clock was set back");
    bench.append(1, 1);
    assert_eq!(bench.kept(), 3);
    let restored = Objects::decode(&bench.objects.encode()).unwrap();
    assert_eq!(restored, bench.objects);
    bench.pass(22 * HOUR);
    assert_eq!(bench.kept(), 3);
    bench.pass(3 * HOUR);
    assert_eq!(bench.kept(), 0);
}

#[test]
fn an_entry_with_an_older_token_than_another_one_is_refused() {
    let mut bench = Bench::newest();
    assert!(matches!(bench.fenced("0.7"), Answer::Appended { .. }));
    assert!(matches!(bench.fenced("0.7"), Answer::Appended { .. }), "the same leader again");
    assert!(matches!(bench.fenced("0.9"), Answer::Appended { .. }));
    let refused = Refusal::Fenced { given: "0.7".parse().unwrap(), seen: "0.9".parse().unwrap() };
    assert_eq!(bench.fenced("0.7"), Answer::Refused(refused));
    bench.append(1, 1);
    assert!(matches!(bench.fenced("1.2"), Answer::Appended { .. }), "the epoch counts first");
    assert_eq!(bench.kept(), 5);
}

#[test]
fn the_first_version_knows_no_tokens_and_changes_nothing_for_one() {
    let mut bench = Bench::of_version(GroupVersion::FIRST);
    let before = bench.info();
    let refused = Refusal::Version { needed: GroupVersion(2), present: GroupVersion::FIRST };
    assert_eq!(bench.fenced("0.7"), Answer::Refused(refused));
    assert_eq!(bench.info(), before);
}

#[test]
fn a_version_never_goes_back_and_none_is_taken_that_is_not_known() {
    let mut bench = Bench::newest();
    for version in [GroupVersion::FIRST, GroupVersion(GroupVersion::NEWEST.0 + 1)] {
        assert_eq!(bench.apply(Command::RaiseVersion { version }), Answer::Done);
        assert_eq!(bench.objects.version(), GroupVersion::NEWEST);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 100, failure_persistence: None, ..ProptestConfig::default() })]

    /// Of the entries that got in with a token, none is older than one before it; and none was refused without need.
    #[test]
    fn tokens_of_entries_never_go_back(tokens in vec((0..3u64, 0..6u64, any::<bool>()), 1..40)) {
        let mut bench = Bench::newest();
        let mut newest = FencingToken::default();
        for (epoch, index, restored) in tokens {
            let token = FencingToken::new(Epoch(epoch), LogIndex(index));
            let got_in = matches!(bench.fenced(&token.to_string()), Answer::Appended { .. });
            prop_assert_eq!(got_in, token >= newest);
            newest = newest.max(token);
            if restored {
                bench.objects = Objects::decode(&bench.objects.encode()).unwrap();
            }
        }
    }
}

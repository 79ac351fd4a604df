use serde_json::json;

use super::*;

const NOTHING: [&str; 0] = [];

/// A server of one site.
struct Fixture {
    table: WillTable,
    now: Instant,
    are_jobs_failing: bool,
}

impl Fixture {
    fn new() -> Self {
        let start = Instant::now();
        Self { table: WillTable::new(start), now: start + RETURN_GRACE, are_jobs_failing: false }
    }

    fn update(&mut self, gateway: u8, run: u64, added: Vec<ExportedWill>) {
        self.table.update(0, id(gateway), WillUpdate { run, added, ..WillUpdate::default() }).unwrap();
    }

    /// Follows the deadlines for `secs`, and returns each job with its second.
    fn run(&mut self, secs: u64, present: &[u8]) -> Vec<String> {
        let start = self.now;
        let end = start + Duration::from_secs(secs);
        let mut log = Vec::new();
        while self.now < end {
            let review = self.table.review(self.now, &|it| present.iter().any(|n| id(*n) == *it), false);
            log.extend((review.expired_wills > 0).then(|| format!("lose {}", review.expired_wills)));
            let Some(job) = review.jobs.first() else {
                self.now = review.deadline.unwrap_or(end).min(end);
                continue;
            };
            let task = match &job.task {
                Task::Publish(wills) => {
                    wills.iter().fold("publish ".to_owned(), |text, it| text + &it.will.topic)
                }
                Task::HandOver(wills) | Task::PassInherited(wills) => {
                    format!("hand {} to {}", wills.len(), job.gateway.as_bytes()[0])
                }
                Task::Report(topics) => {
                    format!("report [{}] to {}", topics.concat(), job.gateway.as_bytes()[0])
                }
            };
            log.push(format!("{} {task}", self.now.duration_since(start).as_secs()));
            self.table.finish(job, !self.are_jobs_failing, self.now);
        }
        log
    }
}

fn id(number: u8) -> NodeId {
    NodeId::from_bytes([number; 32])
}

/// Returns a will, which is retained if its topic is a capital letter.
fn will(topic: char, delay_secs: u64) -> ExportedWill {
    let retain = topic.is_uppercase();
    let will =
        json!({ "topic": topic, "payload": "", "quality": 1, "retain": retain, "delay_secs": delay_secs });
    ExportedWill { key: topic.into(), will: serde_json::from_value(will).unwrap() }
}

#[test]
fn a_will_waits_for_the_grace_period_and_for_its_delay() {
    let mut server = Fixture::new();
    server.update(1, 1, vec![will('a', 0), will('b', 100), will('c', u64::MAX)]);
    assert_eq!([server.run(14, &[]), server.run(60, &[1])], [NOTHING; 2]);
    assert_eq!(server.run(600, &[]), ["15 publish a", "100 publish b"]);
    assert_eq!(server.run(600, &[1]), ["0 report [ab] to 1"]);
}

#[test]
fn a_site_is_missing_with_its_last_gateway_and_each_gets_the_report() {
    let mut server = Fixture::new();
    server.update(1, 1, vec![will('a', 0)]);
    server.update(2, 1, vec![will('b', 0), will('c', 0)]);
    server.update(3, 1, vec![will('c', 0), will('d', 0)]);
    assert_eq!([server.run(600, &[2, 3]), server.run(60, &[3])], [NOTHING; 2]);
    assert_eq!(server.run(600, &[]), ["15 publish bc", "15 publish d"]);
    server.update(4, 1, Vec::new());
    assert_eq!(server.run(600, &[1, 4]), ["0 report [bcd] to 1", "0 report [bcd] to 4"]);
}

#[test]
fn a_quick_restart_publishes_the_wills_that_the_gateway_has_lost() {
    let mut server = Fixture::new();
    server.update(1, 1, vec![will('a', 0), will('B', 0), will('c', 0)]);
    server.update(1, 2, vec![will('c', 0)]);
    assert_eq!(server.run(600, &[1]), ["0 publish a", "0 report [a] to 1"]);
}

#[test]
fn a_new_board_gets_the_wills_of_the_one_that_it_replaces() {
    for (secs_before, secs_after, expected) in
        [(10, 0, &["5 hand 2 to 2"][..]), (0, 60, &["15 hand 2 to 2"]), (0, 600, &[]), (600, 0, &[])]
    {
        let mut server = Fixture::new();
        server.update(1, 1, vec![will('A', 0), will('b', 30)]);
        if secs_before > 0 {
            server.update(2, 1, Vec::new());
            assert_eq!(server.run(secs_before, &[1, 2]), NOTHING);
        }
        server.table.retire(server.now, &|it| *it == id(1));
        if secs_after > 0 {
            assert_eq!(server.run(secs_after, &[]), NOTHING);
            server.update(2, 1, Vec::new());
        }
        assert_eq!(server.run(600, &[2]), expected, "{secs_before} {secs_after}");
    }
}

#[test]
fn a_new_board_that_fails_before_the_handover_has_the_wills_of_both_published() {
    let mut server = Fixture::new();
    server.update(1, 1, vec![will('A', 0), will('B', 300), will('d', 0)]);
    server.update(2, 1, vec![will('A', 0), will('c', 0)]);
    server.table.retire(server.now, &|it| *it == id(1));
    server.are_jobs_failing = true;
    assert!(server.run(60, &[2]).iter().all(|line| line.ends_with("hand 3 to 2")));
    server.are_jobs_failing = false;
    assert_eq!(server.run(600, &[]), ["15 publish AcBd"]);
    assert_eq!(server.run(600, &[2]), ["0 report [AcBd] to 2", "0 hand 1 to 2"]);
}

#[test]
fn the_wills_that_a_new_board_does_not_take_are_counted() {
    let mut server = Fixture { are_jobs_failing: true, ..Fixture::new() };
    server.update(1, 1, vec![will('A', 0), will('b', 30)]);
    server.update(2, 1, Vec::new());
    server.table.retire(server.now, &|it| *it == id(1));
    let mut log = server.run(600, &[2]);
    log.retain(|line| !line.contains("hand 2 to 2"));
    assert_eq!(log, ["lose 2"]);
}

#[test]
fn a_failed_will_is_retried_until_its_site_returns() {
    let mut server = Fixture { are_jobs_failing: true, ..Fixture::new() };
    server.update(1, 1, vec![will('a', 0)]);
    assert_eq!(server.run(25, &[]), ["15 publish a", "17 publish a", "21 publish a"]);
    assert_eq!(server.run(3, &[1]), ["0 report [a] to 1", "2 report [a] to 1"]);
}

#[test]
fn an_oversized_overtaken_or_baseless_request_changes_nothing() {
    let mut server = Fixture::new();
    let mut send = |version, added, removed| {
        server.table.update(0, id(1), WillUpdate { version, added, removed, ..WillUpdate::default() })
    };
    assert_eq!(send(1, vec![will('b', 0)], Some(Vec::new())), Ok(None));
    assert_eq!(send(3, vec![will('a', 0)], None), Ok(Some('a'.into())));
    send(2, Vec::new(), None).unwrap_err();
    send(4, vec![will('b', 0); WILLS_MAX], Some(Vec::new())).unwrap_err();
    let mut large = will('b', 0);
    large.will.topic = "b".repeat(BYTES_MAX);
    send(5, vec![large], None).unwrap_err();
    assert_eq!(server.run(60, &[]), ["15 publish a"]);
}

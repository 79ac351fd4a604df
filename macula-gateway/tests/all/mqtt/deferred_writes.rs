//! Messages that a gateway keeps in its durable subscription or in memory instead of writing them to `gateway.redb` one by one.

use std::fs;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::outages::{MINUTE, SECOND, Sites, clean, expect, expect_nothing, persistent, publish, subscriber};
use super::probe::Probe;

/// Publishes one message a second, and returns how many of them were followed by a change of `file`.
async fn count_writes(
    file: &Path,
    sensor: &mut Probe,
    mut reader: Option<&mut Probe>,
    numbers: Range<u32>,
) -> usize {
    let mut content = fs::read(file).unwrap();
    let mut writes = 0;
    for number in numbers {
        let begun = Instant::now();
        publish(sensor, number..number + 1).await;
        assert!(begun.elapsed() < SECOND / 5, "the publisher must not wait for a deferred write");
        sleep(SECOND / 2).await;
        if let Some(reader) = &mut reader {
            expect(reader, number..number + 1).await;
        }
        sleep(SECOND / 2).await;
        let before = std::mem::replace(&mut content, fs::read(file).unwrap());
        writes += usize::from(before != content);
    }
    writes
}

pub(super) fn copy_directory(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let kind = entry.file_type().unwrap();
        if kind.is_dir() {
            copy_directory(&entry.path(), &to.join(entry.file_name()));
        } else if kind.is_file() {
            fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn readings_of_another_node_share_few_commits() {
    let sites = Sites::new(10_000);
    let [server, home] = sites.start().await;
    let mut archiver = subscriber(&server, persistent("archiver")).await;
    let mut sensor = clean("sensor").to(&home).await;
    sleep(MINUTE).await;
    let file = sites.data_dir(0).join("gateway.redb.journal");
    let writes = count_writes(&file, &mut sensor, Some(&mut archiver), 0..90).await;
    assert!(writes <= 3, "{writes} commits for a connected client");

    drop(archiver);
    sleep(SECOND).await;
    let writes = count_writes(&file, &mut sensor, None, 90..180).await;
    assert!((2..=5).contains(&writes), "{writes} commits for an offline client");
    expect(&mut persistent("archiver").to(&server).await, 90..180).await;
}

#[tokio::test(start_paused = true)]
async fn a_message_survives_a_crash_before_its_deferred_write() {
    // With the short queue, most messages go to the spill.
    for queue_messages_max in [10_000, 4] {
        let sites = Sites::new(queue_messages_max);
        let [server] = sites.start().await;
        let sensor = sites.mesh.node(sites.builder(1)).await;
        sensor.arrived().await;
        drop(subscriber(&server, persistent("archiver")).await);
        sleep(MINUTE).await;
        for number in 0..45 {
            let message = macula::Publish::new(&format!("n.{number}"), "").unwrap();
            let acknowledged = sensor.publish_acknowledged(message, 10 * SECOND).await.unwrap();
            assert_eq!(acknowledged.taken, [server.node().node_id()]);
            sleep(SECOND).await;
        }
        let backlogs = server.node().operator().backlogs();
        assert!(
            backlogs.iter().any(|backlog| backlog.is_local && backlog.messages > 0),
            "nothing is deferred"
        );

        let at_crash = tempfile::tempdir().unwrap();
        copy_directory(&sites.data_dir(0), at_crash.path());
        sites.mesh.crash(server).await;
        fs::remove_dir_all(sites.data_dir(0)).unwrap();
        copy_directory(at_crash.path(), &sites.data_dir(0));
        let server = sites.restart_first().await;
        let mut archiver = persistent("archiver").to(&server).await;
        expect(&mut archiver, 0..45).await;
        expect_nothing(&mut archiver).await;
    }
}

/// Publishes a message that `reader` acknowledges after `delay`, and returns how long the publisher has waited.
async fn time_to_puback(sensor: &mut Probe, reader: &mut Probe, number: u32, delay: Duration) -> Duration {
    sleep(2 * SECOND).await;
    let begun = Instant::now();
    let publishing = async {
        publish(sensor, number..number + 1).await;
        begun.elapsed()
    };
    let reading = async {
        sleep(delay).await;
        expect(reader, number..number + 1).await;
    };
    tokio::join!(publishing, reading).0
}

#[tokio::test(start_paused = true)]
async fn a_publisher_waits_only_for_a_prompt_subscriber() {
    let sites = Sites::new(10_000);
    let [gateway] = sites.start().await;
    let mut reader = subscriber(&gateway, persistent("reader")).await;
    let mut sensor = clean("sensor").to(&gateway).await;
    // The subscriber's delay and the publisher's wait, in milliseconds. A write takes two.
    for (number, (delay, wait)) in (0..).zip([(100, 100), (900, 152), (900, 2), (100, 2), (100, 100)]) {
        let waited = time_to_puback(&mut sensor, &mut reader, number, Duration::from_millis(delay)).await;
        assert_eq!(waited.as_millis(), wait, "message {number}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_burst_with_one_message_in_flight_does_not_wait_for_its_subscriber() {
    let sites = Sites::new(10_000);
    let [gateway] = sites.start().await;
    let mut reader = subscriber(&gateway, persistent("reader")).await;
    let mut sensor = clean("sensor").to(&gateway).await;
    let delay = SECOND / 10;
    let publishing = async {
        publish(&mut sensor, 0..8).await;
        let begun = Instant::now();
        publish(&mut sensor, 8..40).await;
        assert!(begun.elapsed() < delay, "{:?}", begun.elapsed());
    };
    let reading = async {
        for numbers in (0..8).map(|number| number..number + 1).chain(std::iter::once(8..40)) {
            sleep(delay).await;
            expect(&mut reader, numbers).await;
        }
    };
    tokio::join!(publishing, reading);
    assert_eq!(time_to_puback(&mut sensor, &mut reader, 40, delay).await, delay);
}

#[tokio::test(start_paused = true)]
async fn a_message_that_a_prompt_subscriber_ignores_is_on_disk_at_its_puback() {
    // With a session at another gateway, the message also passes through the outbox.
    for has_remote_session in [false, true] {
        let sites = Sites::new(10_000);
        let [home, server] = sites.start().await;
        if has_remote_session {
            drop(subscriber(&server, persistent("archiver")).await);
        }
        let _reader = subscriber(&home, persistent("reader")).await;
        sleep(MINUTE).await;
        publish(&mut clean("sensor").to(&home).await, 0..1).await;

        let restarted = Sites::new(10_000);
        copy_directory(&sites.data_dir(0), &restarted.data_dir(0));
        let home = restarted.restart_first().await;
        expect(&mut persistent("reader").to(&home).await, 0..1).await;
    }
}

//! Captures and consumers while the group changes its leader.

use std::ops::Range;

use macula_testkit::scaled;
use tokio::time::sleep;

use super::*;
use crate::objects::{ConsumerName, ConsumerOptions, Nonce};

/// Duration of a disk sync, which leaves time for a fault between the steps of a commit.
const SYNC_TIME: Duration = Duration::from_millis(4);

const ENTRIES: u64 = 6;

#[derive(Clone, Copy)]
enum Fault {
    Transfer,
    PowerCut,
}

impl Fault {
    /// Waits for `delay`, ends the leadership of the current leader, and waits for its successor.
    async fn inject(self, mesh: &mut Mesh, delay: Duration) {
        let leader = mesh.group_leader().unwrap();
        sleep(delay).await;
        match self {
            Self::Transfer => {
                mesh.node(leader).manage(&Realm::default(), Manage::Transfer(None)).await.unwrap();
            }
            Self::PowerCut => mesh.kill(leader).await,
        }
        mesh.until(|mesh| mesh.group_leader().is_some_and(|successor| successor != leader)).await;
    }
}

/// Starts three voters, and returns them with a follower's handle to the log.
async fn three_voters(seed: u64) -> (Mesh, Log<MemoryTransport, MemoryStore>) {
    let mesh = Mesh::founded(seed, 2).await;
    mesh.until_three_vote().await;
    for host in &mesh.hosts {
        host.disk.set_sync_time(SYNC_TIME);
    }
    let log = mesh.log((mesh.group_leader().unwrap() + 1) % 3);
    (mesh, log)
}

fn texts(numbers: Range<u64>) -> Vec<Bytes> {
    numbers.map(|number| Bytes::from(number.to_string())).collect()
}

async fn capture_during(fault: Fault) {
    for moment in (0..8).step_by(scaled(3, 1)) {
        let (mut mesh, log) = three_voters(70 + moment).await;
        let nonce = Nonce(1);
        let open = async || log.open_capture(nonce, 0, Some("orders.#".into())).await;
        wait_for_within(TIMEOUT, "the capture opens", open).await;
        let capturing = async {
            for sequence in 1..=ENTRIES {
                let store = async || log.capture(nonce, sequence, 0, texts(sequence..sequence + 1)).await;
                wait_for_within(TIMEOUT, "the message is stored", store).await;
            }
        };
        tokio::join!(capturing, fault.inject(&mut mesh, Duration::from_millis(3 * moment)));
        let info = log.capture_info().await.unwrap().unwrap();
        assert_eq!((info.stored, info.missed), (ENTRIES, 0), "moment {moment}");

        // The capturing node restarts without its acknowledgements, and has received one more message.
        log.open_capture(Nonce(2), ENTRIES, None).await.unwrap();
        log.capture(Nonce(2), 1, 0, texts(1..ENTRIES + 2)).await.unwrap();
        let page = log.read(LogOffset(0)).await.unwrap();
        let stored: Vec<Bytes> = page.entries.into_iter().map(|entry| entry.entry).collect();
        assert_eq!(stored, texts(1..ENTRIES + 2), "moment {moment}");
    }
}

async fn consume_during(fault: Fault) {
    for moment in (0..8).step_by(scaled(3, 1)) {
        let (mut mesh, log) = three_voters(80 + moment).await;
        let name: ConsumerName = "shipping".parse().unwrap();
        let timeout = Duration::from_secs(2);
        let options = ConsumerOptions { timeout: Some(timeout), ..ConsumerOptions::default() };
        wait_for_within(TIMEOUT, "the consumer opens", async || log.open_consumer(&name, options).await)
            .await;
        for number in 0..ENTRIES {
            log.append(number.to_string()).await.unwrap();
        }
        let working = async {
            let mut processed = Vec::new();
            for _ in 0..ENTRIES {
                let pull = async || log.pull(&name, 1, TIMEOUT / 2).await;
                let mut batch = wait_for_within(TIMEOUT, "a pull succeeds", pull).await;
                let job = batch.jobs.pop().expect("an unprocessed entry should be delivered");
                let settle = async || log.settle(&[job.receipt], true).await;
                wait_for_within(TIMEOUT, "the entry is acknowledged", settle).await;
                processed.push(job.payload);
            }
            processed
        };
        let (mut processed, ()) =
            tokio::join!(working, fault.inject(&mut mesh, Duration::from_millis(5 * moment)));
        processed.sort_unstable();
        assert_eq!(processed, texts(0..ENTRIES), "moment {moment}");

        let redelivered = log.pull(&name, 1, 2 * timeout).await.unwrap().jobs;
        assert!(redelivered.is_empty(), "moment {moment}: {redelivered:?}");
        let info = log.consumers().await.unwrap().remove(0);
        assert_eq!(
            (info.position, info.lag, info.dead_letters),
            (LogOffset(ENTRIES), 0, 0),
            "moment {moment}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn capture_stores_each_message_once_across_a_leader_change() {
    capture_during(Fault::Transfer).await;
}

#[tokio::test(start_paused = true)]
async fn capture_stores_each_message_once_across_a_power_cut_of_the_leader() {
    capture_during(Fault::PowerCut).await;
}

#[tokio::test(start_paused = true)]
async fn consumer_finishes_each_entry_once_across_a_leader_change() {
    consume_during(Fault::Transfer).await;
}

#[tokio::test(start_paused = true)]
async fn consumer_finishes_each_entry_once_across_a_power_cut_of_the_leader() {
    consume_during(Fault::PowerCut).await;
}

fn readings(site: &str, count: usize) -> Vec<Bytes> {
    let topic = format!("sites.{site}.meter").parse().unwrap();
    let message = CapturedMessage::new(topic, NodeId::from_bytes([1; 32]), vec![b'7'; 100].into());
    vec![message.to_entry(); count]
}

async fn offsets(log: &Log<MemoryTransport, MemoryStore>) -> Vec<u64> {
    let mut offsets: Vec<u64> = Vec::new();
    loop {
        let page = log.read(LogOffset(offsets.last().map_or(0, |last| last + 1))).await.unwrap();
        if page.entries.is_empty() {
            return offsets;
        }
        offsets.extend(page.entries.iter().map(|entry| entry.offset.0));
    }
}

/// Returns a log of 20 kB with two readings of the shop around 2,000 of the van.
async fn flooded_log(seed: u64) -> (Mesh, Log<MemoryTransport, MemoryStore>) {
    let (mesh, log) = three_voters(seed).await;
    log.open_consumer(&"slow".parse().unwrap(), ConsumerOptions::default()).await.unwrap();
    log.retain(crate::Retention { bytes: 20_000, ..Default::default() }).await.unwrap();
    log.share_by_site("sites").await.unwrap();
    for (site, count) in [("shop", 1), ("van", 1_000), ("shop", 1), ("van", 1_000)] {
        log.append_all(readings(site, count)).await.unwrap();
    }
    sleep(Duration::from_secs(2)).await;
    (mesh, log)
}

#[tokio::test(start_paused = true)]
async fn a_flooding_site_loses_only_its_own_entries_under_each_leader() {
    let (mut mesh, log) = flooded_log(90).await;
    let kept = offsets(&log).await;
    assert_eq!(kept[..2], [0, 1_001]);
    assert!((100..130).contains(&kept.len()) && kept.ends_with(&[2_001]), "{kept:?}");
    let usage = log.usage().await.unwrap();
    assert!((19_000..=20_000).contains(&usage.log.bytes), "{usage:?}");
    let sites: Vec<_> = usage.sites.iter().map(|it| (it.site.as_str(), it.entries, it.is_full)).collect();
    assert_eq!(sites, [("shop", 2, false), ("van", kept.len() as u64 - 2, true)]);

    Fault::Transfer.inject(&mut mesh, Duration::ZERO).await;
    assert_eq!(offsets(&log).await, kept);
    log.delete_site("shop").await.unwrap();
    log.append_all(readings("shop", 1)).await.unwrap();
    sleep(Duration::from_secs(2)).await;
    assert_eq!(offsets(&log).await, [&kept[2..], &[2_002]].concat());
    assert_eq!(log.info().await.unwrap().unwrap().first.0, kept[2]);
}

#[tokio::test(start_paused = true)]
async fn a_consumer_gets_what_remains_of_a_shared_log_and_counts_the_rest() {
    let (_mesh, log) = flooded_log(91).await;
    let name = "slow".parse().unwrap();
    let batch = log.pull(&name, 256, Duration::ZERO).await.unwrap();
    let pulled: Vec<u64> = batch.jobs.iter().map(|job| job.entry.offset.0).collect();
    assert_eq!(pulled, offsets(&log).await);
    assert_eq!(batch.missed, 2_002 - pulled.len() as u64);

    // Entries that are deleted while they are open do not stay so.
    let receipts: Vec<_> = batch.jobs.iter().map(|job| job.receipt).collect();
    log.settle(&receipts, false).await.unwrap();
    log.delete_site("van").await.unwrap();
    sleep(Duration::from_secs(2)).await;
    let batch = log.pull(&name, 256, Duration::ZERO).await.unwrap();
    assert_eq!((batch.jobs.len(), batch.missed), (2, pulled.len() as u64 - 2));
    assert_eq!(log.consumers().await.unwrap()[0].lag, 2);
}

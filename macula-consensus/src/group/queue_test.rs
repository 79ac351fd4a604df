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

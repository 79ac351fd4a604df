//! Tails, workers and observers of a quiet group.

use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::*;
use crate::objects::{ConsumerName, ConsumerOptions, Refusal};

/// Time within which an entry must reach a waiter.
const PROMPT: Duration = Duration::from_millis(50);

/// The wait of each pull, as in `macula_ctl log consume`.
const PULL_WAIT: Duration = Duration::from_secs(30);

/// The leader, a voter and a node outside the group.
const WAITING_NODES: [usize; 3] = [0, 1, 3];

type Waiter = AbortOnDropHandle<Result<LogOffset, CoordinationError>>;

fn consumer(at: usize) -> ConsumerName {
    format!("shipping{at}").parse().unwrap()
}

impl Mesh {
    /// Waits for the entry at `from`. Starts over with a new tail at intervals, like a caller with a timeout.
    fn follow(&self, at: usize, from: u64) -> Waiter {
        let log = self.log(at);
        AbortOnDropHandle::new(tokio::spawn(async move {
            loop {
                if let Ok(entry) = timeout(PULL_WAIT * 2, log.tail(LogOffset(from)).next()).await {
                    return Ok(entry?.offset);
                }
            }
        }))
    }

    /// Opens the node's own consumer at the end of the log.
    async fn open_consumer(&self, at: usize, retry_delay: Option<Duration>) {
        let options = ConsumerOptions { from: Some(LogOffset(u64::MAX)), retry_delay, ..Default::default() };
        self.log(at).open_consumer(&consumer(at), options).await.unwrap();
    }

    /// Waits for a job from the node's own consumer, and acknowledges it.
    fn work(&self, at: usize) -> Waiter {
        let log = self.log(at);
        AbortOnDropHandle::new(tokio::spawn(async move {
            loop {
                if let Some(job) = log.pull(&consumer(at), 1, PULL_WAIT).await?.jobs.pop() {
                    log.settle(&[job.receipt], true).await?;
                    return Ok(job.entry.offset);
                }
            }
        }))
    }

    /// Starts a tail and a worker on each of `nodes`, and waits until the group is quiet again.
    async fn wait_on(&self, nodes: &[usize]) -> Vec<Waiter> {
        let mut waiters = Vec::new();
        for &at in nodes {
            self.open_consumer(at, None).await;
            waiters.extend([self.follow(at, 1), self.work(at)]);
        }
        sleep(SETTLING * 10).await;
        assert!(self.is_quiet());
        waiters
    }

    /// Returns the number of frames that all nodes have sent.
    fn frames(&self) -> u64 {
        let sent = |at| {
            let text = self.transport_metrics(at);
            let counters = text.lines().filter(|line| line.starts_with("transport_frames_sent_total"));
            counters.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum::<u64>()
        };
        (0..self.hosts.len()).map(sent).sum()
    }
}

async fn assert_received(waiters: Vec<Waiter>, limit: Duration) {
    let received = timeout(limit, futures_util::future::join_all(waiters)).await;
    for offset in received.expect("every waiter should receive the entry") {
        assert_eq!(offset.unwrap().unwrap(), LogOffset(1));
    }
}

#[tokio::test(start_paused = true)]
async fn waiters_cost_almost_nothing_and_get_an_entry_at_once() {
    let mesh = Mesh::of_homes(20, 1).await;
    let _observers = WAITING_NODES.map(|at| mesh.election(at));
    let waiters = mesh.wait_on(&WAITING_NODES).await;
    let frames = mesh.frames();
    let before: Vec<_> = (0..4).map(|at| mesh.usage(at)).collect();
    sleep(HOUR / 2).await;
    // Only the heartbeats of a quiet group, and the probes and offers of the node outside it.
    let frames = mesh.frames() - frames;
    assert!((1..=50).contains(&frames), "{frames} frames");
    for (at, (bytes_before, batches_before)) in before.into_iter().enumerate() {
        let (bytes, batches) = mesh.usage(at);
        assert!(bytes - bytes_before < [5_000, 1_000, 1_000, 3_500][at], "node {at}: {bytes} bytes");
        assert_eq!(batches, batches_before, "node {at}");
    }
    mesh.log(2).append("second").await.unwrap();
    assert_received(waiters, PROMPT).await;
}

#[tokio::test(start_paused = true)]
async fn waiters_move_to_the_successor_of_a_dead_leader() {
    let mut mesh = Mesh::of_homes(21, 1).await;
    let waiters = mesh.wait_on(&[1, 3]).await;
    mesh.kill(0).await;
    sleep(SETTLING * 3).await;
    assert!(mesh.group_leader().is_some() && mesh.is_quiet());
    mesh.log(2).append("second").await.unwrap();
    assert_received(waiters, PROMPT).await;
}

#[tokio::test(start_paused = true)]
async fn waiters_get_the_write_that_replaces_an_unreachable_leader() {
    for writer in [2, 3] {
        let mesh = Mesh::of_homes(22, 1).await;
        let on_voter = mesh.wait_on(&[1]).await;
        let outside = mesh.wait_on(&[3]).await;
        let leader = mesh.node(0).me();
        let others: Vec<_> = (1..4).map(|at| mesh.node(at).me()).collect();
        mesh.network.partition_sides(&[leader], &others);
        sleep(Duration::from_secs(5)).await;
        mesh.log(writer).append("second").await.unwrap();
        assert_received(on_voter, Duration::from_millis(500)).await;
        if writer != 3 {
            // A node outside the group that makes no request depends on the failure detector.
            mesh.membership.roster.lock().gone.insert(leader);
        }
        assert_received(outside, Duration::from_secs(2)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn tail_of_a_busy_log_replaces_its_source_without_the_failure_detector() {
    let mesh = Mesh::of_homes(23, 1).await;
    let mut tail = mesh.log(3).tail(LogOffset(1));
    sleep(SETTLING * 10).await;
    mesh.log(1).append("second").await.unwrap();
    tail.next().await.unwrap();
    assert!(timeout(Duration::from_millis(500), tail.next()).await.is_err());
    let others: Vec<_> = (1..4).map(|at| mesh.node(at).me()).collect();
    mesh.network.partition_sides(&[mesh.node(0).me()], &others);
    mesh.log(1).append("third").await.unwrap();
    assert_eq!(timeout(Duration::from_secs(3), tail.next()).await.unwrap().unwrap().offset, LogOffset(2));
}

#[tokio::test(start_paused = true)]
async fn waiters_survive_a_restart_of_the_leader_that_nobody_reports() {
    let mut mesh = Mesh::of_homes(24, 1).await;
    let waiters = mesh.wait_on(&[1, 3]).await;
    mesh.stop(0).await;
    mesh.start(0);
    sleep(SETTLING * 3).await;
    assert!(mesh.is_quiet());
    mesh.log(2).append("second").await.unwrap();
    assert_received(waiters, PROMPT).await;
}

#[tokio::test(start_paused = true)]
async fn waiters_get_an_entry_that_arrives_in_a_snapshot() {
    let mesh = Mesh::of_homes(30, 1).await;
    let waiters = mesh.wait_on(&[1]).await;
    let others = [0, 2, 3].map(|at| mesh.node(at).me());
    mesh.network.partition_sides(&[mesh.node(1).me()], &others);
    mesh.log(0).append("second").await.unwrap();
    let leader = mesh.node(0).members().remove(0);
    let last = leader.status().applied;
    leader.write_image().await.unwrap();
    leader.wait_until(TIMEOUT, |status| status.image >= last).await.unwrap();
    leader.shorten_log(last.unwrap()).await.unwrap();
    sleep(SETTLING).await;
    mesh.network.heal_all();
    assert_received(waiters, Duration::from_secs(5)).await;
    assert!(mesh.hosts[1].member().unwrap().image >= last);
}

#[tokio::test(start_paused = true)]
async fn observer_moves_to_the_successor_of_a_dead_leader() {
    let mut mesh = Mesh::of_homes(25, 1).await;
    let observer = mesh.election(3);
    sleep(SETTLING * 10).await;
    mesh.kill(0).await;
    sleep(Duration::from_secs(8)).await;
    mesh.election(1).campaign(Bytes::new()).await.unwrap();
    sleep(PROMPT).await;
    assert_eq!(observer.leader().map(|leader| leader.owner), Some(mesh.node(1).me()));
}

#[tokio::test(start_paused = true)]
async fn group_is_quiet_until_a_retry_is_due() {
    let mesh = Mesh::of_homes(26, 1).await;
    let retry_delay = Duration::from_secs(200);
    mesh.open_consumer(1, Some(retry_delay)).await;
    let log = mesh.log(2);
    log.append("second").await.unwrap();
    let job = log.pull(&consumer(1), 1, PULL_WAIT).await.unwrap().jobs.remove(0);
    let worker = mesh.work(1);
    sleep(Duration::from_secs(3)).await;
    log.settle(&[job.receipt], false).await.unwrap();
    sleep(retry_delay - Duration::from_secs(1)).await;
    assert!(mesh.is_quiet() && !worker.is_finished());
    assert_received(vec![worker], Duration::from_secs(2)).await;
}

#[tokio::test(start_paused = true)]
async fn worker_learns_that_its_consumer_was_deleted() {
    let mesh = Mesh::of_homes(27, 1).await;
    let worker = mesh.wait_on(&[3]).await.pop().unwrap();
    mesh.log(2).delete_consumer(&consumer(3)).await.unwrap();
    let result = timeout(PROMPT, worker).await.unwrap().unwrap();
    assert!(matches!(result, Err(CoordinationError::Refused(Refusal::ConsumerUnknown))), "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn tail_waits_quietly_for_a_deleted_log_and_reports_its_replacement() {
    let mesh = Mesh::of_homes(28, 1).await;
    let mut tail = mesh.log(3).tail(LogOffset(0));
    tail.next().await.unwrap();
    mesh.log(2).delete().await.unwrap();
    assert!(timeout(SETTLING, tail.next()).await.is_err() && mesh.is_quiet());
    mesh.log(2).append("again").await.unwrap();
    let rewound = timeout(PROMPT, tail.next()).await.unwrap();
    assert!(matches!(rewound, Err(CoordinationError::LogRewound { .. })), "{rewound:?}");
    assert_eq!(tail.next().await.unwrap().entry, "again");
}

#[tokio::test(start_paused = true)]
async fn pull_without_a_wait_asks_the_group() {
    let mesh = Mesh::of_homes(29, 1).await;
    drop(mesh.wait_on(&[3]).await);
    assert!(mesh.log(3).pull(&consumer(3), 1, Duration::ZERO).await.unwrap().jobs.is_empty());
    assert!(!mesh.is_quiet());
}

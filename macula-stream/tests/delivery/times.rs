//! Times of publication on a board without a hardware clock, and explicit acknowledgement.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_core::Stream as _;
use macula_proto::{Realm, UnixMillis};
use macula_pubsub::Message;
use macula_stream::{ClockTrust, Delivery, DurableSubscription, WallClock};
use macula_testkit::in_time;
use tokio::time::{Instant, sleep};

use crate::mesh::{Mesh, options, publish, subscribe};

#[derive(Debug)]
struct RunningClock {
    started: Instant,
    start_ms: u64,
    trust: ClockTrust,
}

impl WallClock for RunningClock {
    fn now(&self) -> UnixMillis {
        UnixMillis(self.start_ms + u64::try_from(self.started.elapsed().as_millis()).unwrap())
    }

    fn trust(&self) -> ClockTrust {
        self.trust
    }
}

fn clock(start_ms: u64, trust: ClockTrust) -> Arc<dyn WallClock> {
    Arc::new(RunningClock { started: Instant::now(), start_ms, trust })
}

async fn next(subscription: &mut DurableSubscription) -> Message {
    match in_time("a message", poll_fn(|context| Pin::new(&mut *subscription).poll_next(context))).await {
        Some(Ok(Delivery::Message(message))) => message,
        other => panic!("{other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn a_time_is_right_unless_its_run_never_met_a_trusted_clock() {
    let truth = clock(1_800_000_000_000, ClockTrust::Likely);
    let mut mesh = Mesh::new(1);
    mesh.wall_clock = Some(truth.clone());
    let mut archive = subscribe(&mesh.start(1), "archive", "meter").await;
    let mut times = Vec::new();
    for run in 0..3 {
        mesh.wall_clock = Some(clock(0, ClockTrust::Unknown));
        let board = mesh.start(2);
        if run == 0 {
            mesh.connect(2, 1).await;
            sleep(Duration::from_secs(5)).await;
        }
        mesh.network.partition(crate::mesh::id(1), crate::mesh::id(2));
        times.push(truth.now());
        publish(&board, "meter", "21.5").await.unwrap();
        sleep(Duration::from_secs(600)).await;
        if run < 2 {
            mesh.cut_power(2).await;
        }
    }
    mesh.network.heal_all();
    mesh.connect(2, 1).await;
    for (run, expected) in times.into_iter().enumerate() {
        let time = next(&mut archive).await.time.unwrap();
        assert_eq!(time.is_uncertain, run == 1, "run {run}");
        assert!(time.is_uncertain || time.at.0.abs_diff(expected.0) < 100, "run {run}: {time:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_dropped_message_returns_if_acknowledgements_are_explicit() {
    let mut mesh = Mesh::new(2);
    let node = mesh.start(1);
    let open = async || {
        let options = options("archive").explicit_ack();
        node.subscribe(&Realm::default(), "meter".parse().unwrap(), options).await.unwrap()
    };
    let mut archive = open().await;
    for text in ["1", "2"] {
        publish(&node, "meter", text).await.unwrap();
    }
    next(&mut archive).await.acknowledge();
    let time = next(&mut archive).await.time;
    drop(archive);
    sleep(Duration::from_secs(60)).await;
    let again = next(&mut open().await).await;
    assert_eq!((&again.payload[..], again.time), (&b"2"[..], time));
}

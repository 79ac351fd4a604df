//! Times of publication on a board without a hardware clock, and explicit acknowledgement.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use futures_core::Stream as _;
use macula_proto::{NodeId, Realm, UnixMillis};
use macula_pubsub::{Message, Payload, Scope, ScopeRules};
use macula_stream::expiry::{self, LIFETIME};
use macula_stream::{ClockTrust, Delivery, DurableSubscription, Visibility, WallClock};
use macula_testkit::in_time;
use macula_transport::memory::Faults;
use tokio::time::{Instant, sleep};

use crate::mesh::{Mesh, id, options, publish, record, subscribe};

const NOW: u64 = 1_800_000_000_000;
const HOUR: u64 = 3_600_000;

#[derive(Debug)]
struct RunningClock {
    started: Instant,
    start_ms: AtomicU64,
    trust: ClockTrust,
}

impl WallClock for RunningClock {
    fn now(&self) -> UnixMillis {
        UnixMillis(self.start_ms.load(Relaxed) + u64::try_from(self.started.elapsed().as_millis()).unwrap())
    }

    fn trust(&self) -> ClockTrust {
        self.trust
    }
}

fn clock(start_ms: u64, trust: ClockTrust) -> Arc<RunningClock> {
    Arc::new(RunningClock { started: Instant::now(), start_ms: start_ms.into(), trust })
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
        mesh.network.partition(id(1), id(2));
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

#[tokio::test(start_paused = true)]
async fn a_connected_board_notices_that_the_server_was_corrected() {
    for wrong in [NOW - HOUR, NOW + HOUR] {
        let truth = clock(NOW, ClockTrust::Never);
        let of_server = clock(wrong, ClockTrust::Likely);
        let mut mesh = Mesh::new(3);
        mesh.wall_clock = Some(of_server.clone());
        let mut archive = subscribe(&mesh.start(1), "archive", "meter").await;
        mesh.wall_clock = Some(truth.clone());
        let board = mesh.start(2);
        mesh.connect(2, 1).await;
        publish(&board, "meter", "before").await.unwrap();
        next(&mut archive).await;
        assert_eq!(board.clock().skew().map(|(peer, _)| peer), Some(id(1)));

        of_server.start_ms.store(NOW, Relaxed);
        sleep(Duration::from_secs(5)).await;
        assert_eq!(board.clock().skew(), None);
        publish(&board, "meter", "after").await.unwrap();
        let time = next(&mut archive).await.time.unwrap();
        assert!(!time.is_uncertain);
        assert!(time.at.0.abs_diff(truth.now().0) < 1_000, "{time:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_board_keeps_the_servers_time_when_it_forwards_to_a_wrong_neighbour() {
    let truth = clock(NOW, ClockTrust::Likely);
    let mut mesh = Mesh::new(5);
    mesh.wall_clock = Some(truth.clone());
    let mut archive = subscribe(&mesh.start(1), "archive", "meter").await;
    let scope =
        Scope::new(Realm::default(), &"sites".parse().unwrap(), "van", ScopeRules::default()).unwrap();
    (2..=3).for_each(|n| scope.set_member(id(n), true));
    mesh.scope = Some(Arc::new(scope));
    mesh.wall_clock = Some(clock(0, ClockTrust::Unknown));
    let board = mesh.start(2);
    mesh.connect(2, 1).await;
    publish(&board, "meter", "before").await.unwrap();
    next(&mut archive).await;

    mesh.wall_clock = Some(clock(NOW + HOUR, ClockTrust::Likely));
    let mut lights = subscribe(&mesh.start(3), "lights", "sites.van.door").await;
    mesh.connect(2, 3).await;
    publish(&board, "sites.van.door", "open").await.unwrap();
    next(&mut lights).await;
    publish(&board, "meter", "after").await.unwrap();
    let time = next(&mut archive).await.time.unwrap();
    assert!(!time.is_uncertain && time.at.0.abs_diff(truth.now().0) < 1_000, "{time:?}");
}

#[tokio::test(start_paused = true)]
async fn the_age_of_a_message_does_not_depend_on_clocks_that_agree() {
    use ClockTrust::{Always, Likely, Unknown};
    for (wrong, trust) in [(0, Unknown), (NOW - HOUR, Likely), (NOW + HOUR, Likely), (NOW - HOUR, Always)] {
        for (from, to) in [(1, 2), (2, 1)] {
            let mut mesh = Mesh::new(4);
            mesh.wall_clock = Some(clock(NOW, Likely));
            mesh.start(1);
            let of_board = clock(wrong, trust);
            mesh.wall_clock = Some(of_board.clone());
            mesh.start(2);
            subscribe(mesh.node(to), "archive", "meter").await;
            mesh.connect(from, to).await;
            mesh.cut_power(to).await;
            record(mesh.node(from), "meter", Payload::new("21.5").header(LIFETIME, "100"), true).unwrap();
            sleep(Duration::from_secs(30)).await;
            of_board.start_ms.fetch_add(5 * HOUR, Relaxed);
            mesh.wall_clock = Some(if to == 1 { clock(NOW, Likely) } else { of_board });
            let mut archive = subscribe(&mesh.start(to), "archive", "meter").await;
            mesh.connect(from, to).await;
            sleep(Duration::from_secs(20)).await;
            let remaining = expiry::read(&next(&mut archive).await.headers, LIFETIME).unwrap().as_secs();
            assert!((47..=51).contains(&remaining), "{remaining} with {wrong} {trust:?} from {from}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_board_keeps_the_time_of_its_server_when_it_meets_a_wrong_clock() {
    let mut mesh = Mesh::new(1);
    for (node, start, trust) in
        [(1, NOW, ClockTrust::Likely), (2, 0, ClockTrust::Unknown), (3, NOW + HOUR, ClockTrust::Likely)]
    {
        mesh.wall_clock = Some(clock(start, trust));
        mesh.start(node);
    }
    for peer in [1, 3] {
        mesh.connect(2, peer).await;
        sleep(Duration::from_secs(1)).await;
    }
    let time = mesh.node(2).now();
    assert!(!time.is_uncertain && time.at.0.abs_diff(NOW) < 10_000, "{time:?}");
}

#[tokio::test(start_paused = true)]
async fn a_board_keeps_the_time_of_an_absent_server_when_it_meets_a_wrong_neighbour() {
    let mut mesh = Mesh::new(1);
    mesh.wall_clock = Some(clock(NOW, ClockTrust::Likely));
    mesh.start(1);
    let scope =
        Scope::new(Realm::default(), &"sites".parse().unwrap(), "van", ScopeRules::default()).unwrap();
    (2..=3).for_each(|n| scope.set_member(id(n), true));
    mesh.scope = Some(Arc::new(scope));
    mesh.wall_clock = Some(clock(0, ClockTrust::Unknown));
    let board = mesh.start(2);
    mesh.connect(2, 1).await;
    sleep(Duration::from_secs(5)).await;
    mesh.cut_power(1).await;
    sleep(Duration::from_secs(60)).await;

    mesh.wall_clock = Some(clock(NOW + HOUR, ClockTrust::Likely));
    mesh.start(3);
    mesh.connect(2, 3).await;
    sleep(Duration::from_secs(5)).await;
    let time = board.now();
    assert!(!time.is_uncertain && time.at.0.abs_diff(NOW) < HOUR / 2, "{time:?}");
}

#[derive(Debug)]
struct AllSites;

impl Visibility for AllSites {
    fn is_hidden_from(&self, _owner: &NodeId, _peer: &NodeId) -> bool {
        false
    }

    fn generation(&self) -> u64 {
        0
    }

    fn is_site(&self, _node: &NodeId) -> bool {
        true
    }
}

#[tokio::test(start_paused = true)]
async fn a_board_takes_the_time_from_its_own_site_and_not_from_another() {
    for is_same_site in [true, false] {
        let mut mesh = Mesh::new(1);
        mesh.visibility = Some(Arc::new(AllSites));
        mesh.wall_clock = Some(clock(NOW + HOUR, ClockTrust::Likely));
        let mut lights = subscribe(&mesh.start(3), "lights", "sites.van.door").await;
        let mut rules = ScopeRules::default();
        rules.export.push("door".parse().unwrap());
        let scope = Scope::new(Realm::default(), &"sites".parse().unwrap(), "van", rules).unwrap();
        scope.set_member(id(3), is_same_site);
        mesh.scope = Some(Arc::new(scope));
        mesh.wall_clock = Some(clock(NOW, ClockTrust::Unknown));
        let board = mesh.start(2);
        mesh.connect(2, 3).await;
        sleep(Duration::from_secs(5)).await;
        publish(&board, "sites.van.door", "open").await.unwrap();
        next(&mut lights).await;
        let time = board.now();
        assert_eq!((time.at.0 >= NOW + HOUR, time.is_uncertain), (is_same_site, !is_same_site), "{time:?}");
    }
}

/// Starts a server with the subscription `archive` and a board, and connects them.
async fn server_and_board(
    server: &Arc<RunningClock>,
    board: &Arc<RunningClock>,
) -> (Mesh, DurableSubscription) {
    let mut mesh = Mesh::new(1);
    mesh.wall_clock = Some(server.clone());
    let archive = subscribe(&mesh.start(1), "archive", "meter").await;
    mesh.wall_clock = Some(board.clone());
    mesh.start(2);
    mesh.connect(2, 1).await;
    sleep(Duration::from_secs(1)).await;
    (mesh, archive)
}

async fn is_reading_uncertain(mesh: &Mesh, archive: &mut DurableSubscription) -> bool {
    publish(mesh.node(2), "meter", "21.5").await.unwrap();
    next(archive).await.time.unwrap().is_uncertain
}

#[tokio::test(start_paused = true)]
async fn a_corrected_server_no_longer_confirms_a_clock_that_was_as_wrong() {
    let [server, board] = [(); 2].map(|()| clock(NOW + 20_000, ClockTrust::Likely));
    let (mesh, mut archive) = server_and_board(&server, &board).await;
    assert!(!is_reading_uncertain(&mesh, &mut archive).await);
    server.start_ms.store(NOW, Relaxed);
    sleep(Duration::from_secs(5)).await;
    assert!(is_reading_uncertain(&mesh, &mut archive).await);
    board.start_ms.store(NOW, Relaxed);
    assert!(!is_reading_uncertain(&mesh, &mut archive).await);
}

#[tokio::test(start_paused = true)]
async fn a_comparison_that_may_have_been_slow_confirms_no_clock() {
    let [server, board] = [NOW, NOW + 8_000].map(|start| clock(start, ClockTrust::Likely));
    let (mesh, mut archive) = server_and_board(&server, &board).await;
    assert!(is_reading_uncertain(&mesh, &mut archive).await);
}

#[tokio::test(start_paused = true)]
async fn a_restart_does_not_settle_a_dispute() {
    let [server, board] = [NOW, NOW + 20_000].map(|start| clock(start, ClockTrust::Likely));
    let (mut mesh, mut archive) = server_and_board(&server, &board).await;
    assert!(is_reading_uncertain(&mesh, &mut archive).await);
    archive.commit().await.unwrap();
    sleep(Duration::from_secs(90)).await;
    mesh.cut_power(2).await;
    assert!(mesh.start(2).now().is_uncertain);

    mesh.cut_power(2).await;
    board.start_ms.store(NOW, Relaxed);
    mesh.start(2);
    mesh.connect(2, 1).await;
    assert!(!is_reading_uncertain(&mesh, &mut archive).await);
}

#[tokio::test(start_paused = true)]
async fn a_correction_of_a_few_seconds_settles_a_dispute() {
    let [server, board] = [NOW, NOW + 6_000].map(|start| clock(start, ClockTrust::Likely));
    let (mesh, _archive) = server_and_board(&server, &board).await;
    assert!(mesh.node(1).now().is_uncertain);
    board.start_ms.store(NOW, Relaxed);
    sleep(Duration::from_secs(5)).await;
    assert!(!mesh.node(1).now().is_uncertain);
}

#[tokio::test(start_paused = true)]
async fn a_time_that_was_held_up_on_its_way_is_sent_again() {
    let server = clock(NOW - HOUR, ClockTrust::Likely);
    let (mesh, _archive) = server_and_board(&server, &clock(0, ClockTrust::Unknown)).await;
    mesh.network.set_faults(Faults { latency: Duration::from_secs(20), ..Faults::lan() });
    server.start_ms.store(NOW, Relaxed);
    sleep(Duration::from_secs(3)).await;
    mesh.network.set_faults(Faults::lan());
    sleep(Duration::from_secs(60)).await;
    let time = mesh.node(2).now();
    assert!(!time.is_uncertain && time.at.0.abs_diff(server.now().0) < 1_000, "{time:?}");
}

#[tokio::test(start_paused = true)]
async fn a_reading_from_before_a_restart_is_uncertain_if_it_is_dated_in_the_future() {
    let server = clock(NOW + HOUR, ClockTrust::Likely);
    let (mut mesh, mut archive) = server_and_board(&server, &clock(0, ClockTrust::Unknown)).await;
    mesh.network.partition(id(1), id(2));
    publish(mesh.node(2), "meter", "21.5").await.unwrap();
    mesh.cut_power(2).await;
    server.start_ms.store(NOW, Relaxed);
    mesh.network.heal_all();
    mesh.start(2);
    mesh.connect(2, 1).await;
    assert!(next(&mut archive).await.time.unwrap().is_uncertain);
}

#[tokio::test(start_paused = true)]
async fn a_board_doubts_the_time_of_a_server_that_returns_with_an_earlier_one() {
    let server = clock(NOW + HOUR, ClockTrust::Likely);
    let (mut mesh, mut archive) = server_and_board(&server, &clock(NOW - HOUR, ClockTrust::Unknown)).await;
    assert!(!is_reading_uncertain(&mesh, &mut archive).await);
    archive.commit().await.unwrap();
    sleep(Duration::from_secs(90)).await;
    let borrowed = clock(server.now().0, ClockTrust::Never);
    drop(archive);
    mesh.cut_power(1).await;
    sleep(Duration::from_secs(90)).await;

    server.start_ms.store(NOW, Relaxed);
    mesh.wall_clock = Some(server.clone());
    let mut archive = subscribe(&mesh.start(1), "archive", "meter").await;
    mesh.connect(2, 1).await;
    assert!(is_reading_uncertain(&mesh, &mut archive).await);
    assert!(mesh.node(2).now().at.0.abs_diff(borrowed.now().0) < 1_000, "the time remains the best estimate");

    server.start_ms.store(NOW + HOUR, Relaxed);
    sleep(Duration::from_secs(5)).await;
    assert!(!is_reading_uncertain(&mesh, &mut archive).await);
}

//! Tests of temporary outages and dead connections, using real sockets with paused time.

use macula_proto::Contact;
use tokio::time::{Instant, sleep};

use super::*;
use crate::quic::testing::*;
use crate::{HangUp as _, LaneId, LineFaults, Target, TokioClock, Transport as _};

/// Keeps a 1 ms timer running to limit how far paused time advances at once. tokio jumps to the next timer
/// even if a packet has just arrived.
fn limit_clock_jumps() {
    tokio::spawn(async {
        loop {
            sleep(Duration::from_millis(1)).await;
        }
    });
}

fn start_with(faults: &LineFaults, listen: &str) -> Node {
    let mut config = config();
    config.listen = listen.parse().unwrap();
    config.line_faults = Some(faults.clone());
    config.clock = Arc::new(TokioClock::default());
    start(config)
}

#[tokio::test(start_paused = true)]
async fn frames_arrive_in_order_soon_after_outage() {
    limit_clock_jumps();
    for cut_secs in [12, 40] {
        let lines = [LineFaults::default(), LineFaults::default()];
        let [a, b] = [0, 1].map(|at: usize| start_with(&lines[at], "127.0.0.1:0"));
        let lane = a.knows(&b).transport.lane(b.id(), LaneId::DATA).await.unwrap();
        lane.send(numbered(0, 1_000)).await.unwrap();
        assert_eq!(b.until_lane_number().await, 0);
        lines[0].cut(b.addr());
        lines[1].cut(a.addr());
        let sent = cut_secs * 10;
        for n in 1..=sent {
            lane.send(numbered(n, 1_000)).await.unwrap();
            if n % 50 == 0 {
                // Simulate a caller that suspects the peer has failed.
                a.transport.hang_up_if_dead(&b.id());
            }
            sleep(Duration::from_millis(100)).await;
        }
        lines.iter().for_each(LineFaults::heal);
        let whole = Instant::now();
        assert_eq!(b.until_lane_number().await, 1);
        assert!(whole.elapsed() <= Duration::from_secs(2), "{cut_secs} s: {:?}", whole.elapsed());
        for n in 2..=sent {
            assert_eq!(b.until_lane_number().await, n);
        }
        assert_eq!(
            a.transport.peers()[0].frames_sent,
            u64::from(sent) + 1,
            "the original connection was kept"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_connection_to_an_address_that_its_peer_has_left_is_given_up() {
    limit_clock_jumps();
    let lines = LineFaults::default();
    let a = start_with(&lines, "[::]:0");
    let b = start_with(&LineFaults::default(), "[::]:0");
    let [old, new] = ["127.0.0.1", "::1"].map(|ip| SocketAddr::new(ip.parse().unwrap(), b.addr().port()));
    a.transport.connect(Target::Addr(old)).await.unwrap();
    // Wait until everything is acknowledged.
    sleep(Duration::from_secs(1)).await;
    lines.cut(old);
    a.book.learn(&Contact::new(b.id(), new));
    a.transport.hang_up_if_dead(&b.id());
    assert_eq!(a.until_down(&b).await, CloseReason::GivenUp);
    assert_ne!(a.transport.connect(Target::Id(b.id())).await.unwrap().remote, old);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_shuts_down_does_not_wait_for_a_peer_that_has_just_died() {
    limit_clock_jumps();
    let lines = [LineFaults::default(), LineFaults::default()];
    let [a, b] = [0, 1].map(|at: usize| start_with(&lines[at], "127.0.0.1:0"));
    let lane = a.knows(&b).transport.lane(b.id(), LaneId::DATA).await.unwrap();
    lane.send(numbered(0, 1_000)).await.unwrap();
    assert_eq!(b.until_lane_number().await, 0);
    lines[0].cut(b.addr());
    lines[1].cut(a.addr());
    lane.send(numbered(1, 1_000)).await.unwrap();
    let begun = Instant::now();
    a.stop().await;
    assert!(begun.elapsed() < Duration::from_secs(3), "{:?}", begun.elapsed());
}

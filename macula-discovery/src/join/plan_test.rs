//! Tests of the bootstrap plan in virtual time.

use proptest::prelude::*;

use super::*;

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

fn seed(n: u8) -> BootstrapTarget {
    BootstrapTarget::Seed(format!("s{n}.example:4000").parse().unwrap())
}

fn peer(n: u8) -> BootstrapTarget {
    BootstrapTarget::Peer(NodeId::from_bytes([n; 32]))
}

fn at(since_start: Duration) -> Timestamp {
    Timestamp::from_start(since_start)
}

fn plan(targets: &[BootstrapTarget]) -> BootstrapPlan {
    let mut plan = BootstrapPlan::new(PlanConfig::default(), 1);
    for target in targets {
        assert!(plan.add(Timestamp::ZERO, target.clone()));
    }
    plan
}

fn poll(plan: &mut BootstrapPlan, now: Timestamp) -> Vec<BootstrapTarget> {
    let mut out = vec![];
    plan.poll(now, &mut out);
    out
}

/// Runs the plan until `end` and returns its attempts. An attempt succeeds if `reached` returns true for its
/// target.
fn run(
    plan: &mut BootstrapPlan,
    mut now: Timestamp,
    end: Timestamp,
    reached: impl Fn(&BootstrapTarget) -> bool,
) -> Vec<(Timestamp, BootstrapTarget)> {
    let mut attempts = vec![];
    loop {
        for target in poll(plan, now) {
            match reached(&target) {
                true => plan.on_success(now, &target),
                false => plan.on_failure(now, &target),
            }
            attempts.push((now, target));
        }
        match plan.deadline() {
            Some(next) if next <= end => now = now.max(next),
            _ => return attempts,
        }
    }
}

#[test]
fn seeds_precede_peers_and_concurrency_is_limited() {
    let mut plan = plan(&[peer(9), peer(8), seed(1), seed(2), peer(7)]);
    assert_eq!(poll(&mut plan, Timestamp::ZERO), [seed(1), seed(2), peer(9), peer(8)]);
    assert_eq!(poll(&mut plan, Timestamp::ZERO), []);
    plan.on_failure(Timestamp::ZERO, &seed(1));
    assert_eq!(poll(&mut plan, Timestamp::ZERO), [peer(7)]);
}

#[test]
fn lost_seed_is_retried_at_once_and_then_ever_less_often() {
    let mut plan = plan(&[seed(1), seed(2)]);
    plan.on_members(Timestamp::ZERO, 8);
    run(&mut plan, Timestamp::ZERO, at(SECOND), |_| true);
    plan.on_lost_seeds(at(SECOND), &[seed(1)]);
    let attempts = run(&mut plan, at(SECOND), at(4 * MINUTE), |_| false);
    assert!(attempts.len() >= 238 && attempts.iter().all(|(_, target)| *target == seed(1)), "{attempts:?}");
    run(&mut plan, at(4 * MINUTE), at(240 * MINUTE), |target| *target == seed(2));
    let attempts = run(&mut plan, at(240 * MINUTE), at(300 * MINUTE), |target| *target == seed(2));
    assert!(attempts.iter().filter(|(_, target)| *target == seed(1)).count() <= 12, "{attempts:?}");
}

#[test]
fn slow_attempts_release_their_slots() {
    let mut plan = plan(&[1, 2, 3, 4, 5, 6].map(peer));
    assert_eq!(poll(&mut plan, Timestamp::ZERO), [1, 2, 3, 4].map(peer));
    assert_eq!(plan.deadline(), Some(at(SECOND)));
    assert_eq!(poll(&mut plan, at(SECOND / 2)), []);
    assert_eq!(poll(&mut plan, at(SECOND)), [5, 6].map(peer));
    assert_eq!(plan.deadline(), Some(at(2 * MINUTE)));
}

#[test]
fn failures_back_off_exponentially_up_to_limit() {
    let mut plan = plan(&[peer(1)]);
    let attempts = run(&mut plan, Timestamp::ZERO, at(10 * MINUTE), |_| false);
    let delays: Vec<_> = attempts.windows(2).map(|pair| pair[1].0 - pair[0].0).collect();
    assert!(delays[0] <= SECOND / 2 && delays[0] >= SECOND / 4, "{delays:?}");
    assert!(delays.iter().all(|delay| *delay <= 30 * SECOND), "{delays:?}");
    assert!(delays[6..].iter().all(|delay| *delay >= 15 * SECOND), "{delays:?}");
    assert!((20..60).contains(&attempts.len()), "{}", attempts.len());
}

#[test]
fn node_that_starts_without_its_uplink_backs_off_as_in_an_outage() {
    let mut plan = plan(&[seed(1)]);
    let attempts = run(&mut plan, Timestamp::ZERO, at(10 * MINUTE), |_| false);
    for pair in attempts.windows(2).skip(5) {
        let limit = (pair[0].0.since(Timestamp::ZERO) / 10).clamp(10 * SECOND, 30 * SECOND);
        assert!((limit / 2..=limit).contains(&(pair[1].0 - pair[0].0)), "{pair:?}");
    }
}

#[test]
fn reachable_seed_is_retried_while_alone() {
    let mut plan = plan(&[seed(1)]);
    let attempts = run(&mut plan, Timestamp::ZERO, at(MINUTE), |_| true);
    assert!((12..=25).contains(&attempts.len()), "{}", attempts.len());
}

#[test]
fn joined_node_retries_seeds_but_not_saved_peers() {
    let mut plan = plan(&[seed(1), seed(2), peer(1)]);
    plan.on_members(Timestamp::ZERO, 5);
    let attempts = run(&mut plan, Timestamp::ZERO, at(60 * MINUTE), |target| *target == seed(1));
    assert!(attempts.iter().all(|(_, target)| !is_peer(target)));
    let of = |seed: BootstrapTarget| attempts.iter().filter(|(_, target)| *target == seed).count();
    assert!((6..=13).contains(&of(seed(1))), "{}", of(seed(1)));
    assert!(
        (12..=26).contains(&of(seed(2))),
        "an unreachable seed is retried faster at first: {}",
        of(seed(2))
    );
}

#[test]
fn losing_all_members_resets_backoff() {
    let mut plan = plan(&[seed(1), peer(1)]);
    plan.on_members(Timestamp::ZERO, 5);
    run(&mut plan, Timestamp::ZERO, at(60 * MINUTE), |_| true);
    let now = at(60 * MINUTE);
    plan.on_members(now, 0);
    assert_eq!(plan.mesh_state(), MeshState::Alone);
    let attempts = run(&mut plan, now, now + SECOND / 2, |_| true);
    let targets: Vec<_> = attempts.iter().map(|(_, target)| target.clone()).collect();
    assert!(targets.contains(&seed(1)) && targets.contains(&peer(1)), "{targets:?}");
}

#[test]
fn shrunk_mesh_retries_seeds_until_size_is_accepted() {
    let mut plan = plan(&[seed(1)]);
    plan.on_members(Timestamp::ZERO, 100);
    run(&mut plan, Timestamp::ZERO, at(MINUTE), |_| true);
    plan.on_members(at(MINUTE), 80);
    assert_eq!(plan.mesh_state(), MeshState::Joined, "normal churn is ignored");
    plan.on_members(at(MINUTE), 50);
    assert_eq!(plan.mesh_state(), MeshState::Shrunk);
    let attempts = run(&mut plan, at(MINUTE), at(15 * MINUTE), |_| true);
    assert!((28..=60).contains(&attempts.len()), "{}", attempts.len());
    assert!(run(&mut plan, at(15 * MINUTE), at(17 * MINUTE), |_| true).len() <= 8);
    assert_eq!(plan.mesh_state(), MeshState::Joined, "the smaller size is normal after 15 minutes");
    assert!(run(&mut plan, at(17 * MINUTE), at(37 * MINUTE), |_| true).len() <= 5);
}

#[test]
fn recovered_mesh_returns_to_joined_state() {
    let mut plan = plan(&[seed(1)]);
    plan.on_members(Timestamp::ZERO, 4);
    plan.on_members(at(SECOND), 2);
    assert_eq!(plan.mesh_state(), MeshState::Shrunk);
    plan.on_members(at(2 * SECOND), 4);
    assert_eq!(plan.mesh_state(), MeshState::Joined);
}

#[test]
fn lost_uplink_is_redialled_although_the_node_has_neighbours() {
    let mut plan = plan(&[seed(1), peer(1), peer(2)]);
    plan.on_members(Timestamp::ZERO, 1);
    plan.on_uplink(Timestamp::ZERO, Uplink::Lost { since: Timestamp::ZERO }, vec![peer(1)]);
    let mut last_minutes = Vec::new();
    for now in (0..3_600).map(|second| at(second * SECOND)) {
        for target in poll(&mut plan, now) {
            plan.on_silence(now, &target);
            last_minutes.extend((now >= at(50 * MINUTE)).then_some(target));
        }
    }
    let of = |wanted| last_minutes.iter().filter(|target| **target == wanted).count();
    assert_eq!((of(peer(1)), of(peer(2))), (600, 0));
    assert!((10..=20).contains(&of(seed(1))), "{}", of(seed(1)));
    let refused = run(&mut plan, at(60 * MINUTE), at(70 * MINUTE), |_| false);
    assert!(refused.len() <= 42, "a hub that refuses the node is not hammered: {}", refused.len());
}

#[test]
fn dead_seed_is_retried_rarely_with_an_uplink_and_often_until_any_seed_answers() {
    let attempts = |uplink, from: Duration, to: Duration| {
        let mut plan = plan(&[seed(1)]);
        plan.on_members(Timestamp::ZERO, 1);
        plan.on_uplink(Timestamp::ZERO, uplink, Vec::new());
        run(&mut plan, Timestamp::ZERO, at(to), |_| false)
            .iter()
            .filter(|(time, _)| *time >= at(from))
            .count()
    };
    assert!(attempts(Uplink::Working, 24 * 60 * MINUTE, 48 * 60 * MINUTE) <= 8);
    assert!(attempts(Uplink::Unknown, 5 * MINUTE, 10 * MINUTE) >= 10);
}

#[test]
fn unreported_attempt_times_out() {
    let mut plan = plan(&[seed(1)]);
    assert_eq!(poll(&mut plan, Timestamp::ZERO), [seed(1)]);
    assert_eq!(plan.deadline(), Some(at(2 * MINUTE)));
    assert_eq!(poll(&mut plan, at(2 * MINUTE)), []);
    assert!(plan.deadline().unwrap() <= at(2 * MINUTE + SECOND));
}

#[test]
fn targets_can_be_added_and_removed() {
    let mut plan = plan(&[]);
    assert_eq!(plan.deadline(), None);
    assert!(plan.add(at(SECOND), seed(1)) && !plan.add(at(SECOND), seed(1)));
    assert_eq!(poll(&mut plan, at(SECOND)), [seed(1)]);
    assert!(plan.remove(&seed(1)) && !plan.remove(&seed(1)));
    plan.on_failure(at(SECOND), &seed(1));
    assert_eq!((poll(&mut plan, at(MINUTE)), plan.deadline()), (vec![], None));
}

proptest! {
    /// The plan never busy-loops, stalls or exceeds its concurrency limit.
    #[test]
    fn plan_always_progresses_within_limits(
        steps in prop::collection::vec((0u64..100_000, 0usize..4, any::<bool>()), 1..200), rng_seed: u64,
    ) {
        let mut plan = BootstrapPlan::new(PlanConfig::default(), rng_seed);
        for n in 0..6 {
            plan.add(Timestamp::ZERO, if n % 2 == 0 { seed(n) } else { peer(n) });
        }
        let mut now = Timestamp::ZERO;
        let mut in_flight = Vec::new();
        for (pass, members, reached) in steps {
            now = now + Duration::from_millis(pass);
            plan.on_members(now, members);
            plan.poll(now, &mut in_flight);
            prop_assert!(in_flight.len() <= 4, "at most four attempts at once");
            let deadline = plan.deadline();
            prop_assert!(deadline.is_some_and(|at| at <= now + 10 * MINUTE), "{:?}", deadline);
            if in_flight.len() < 4 {
                prop_assert!(deadline > Some(now), "a poll with free slots starts all due targets");
            }
            for target in in_flight.drain(..) {
                if reached { plan.on_success(now, &target) } else { plan.on_failure(now, &target) }
            }
        }
    }
}

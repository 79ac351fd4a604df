//! The sans-IO state machine that schedules join attempts.
//!
//! ```text
//!                first member               over a quarter of the members lost
//!   Alone ─────────────────────▶ Joined ─────────────────────────────────────▶ Shrunk
//!     ▲                           │  ▲                                          │ │
//!     │                           │  └── members return, or `shrunk_for` ends ──┘ │
//!     └───────────────────────────┴───────────── no members left ─────────────────┘
//! ```
//!
//! While the node is alone, it tries its seeds and saved peers with exponential backoff. After joining, it no
//! longer tries saved peers. It keeps retrying its seeds, because that is the only way for two partitions
//! that have forgotten each other to reconnect. These retries are frequent if the mesh has shrunk, and rare
//! otherwise. A seed whose node has gone is retried at once, because a first node that restarts without its data
//! knows no peers, and works as a mesh of its own until one of them dials it.
//!
//! The member count does not show that a site with several nodes is cut off. The joiner therefore also reports
//! the state of the uplink, and while that is lost, the hubs and seeds are retried in any of these states.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use macula_proto::{NodeId, Timestamp};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::anchors::Uplink;
use crate::Seed;

/// Maximum pause between dials to a hub that does not answer. The transport replaces most with a small probe.
const HUB_PAUSE_MAX: Duration = Duration::from_secs(1);

/// While the uplink is lost, seeds are retried at this fraction of the outage so far, within the limits below.
/// Each attempt may cost a DNS lookup.
const OUTAGE_SHARE: u32 = 10;
const OUTAGE_INTERVAL_MIN: Duration = Duration::from_secs(10);
const OUTAGE_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// Until a seed has answered, seeds are retried at this fraction of the uptime. The node may have joined only its
/// neighbours.
const UPTIME_SHARE: u32 = 20;

/// Pause between attempts at a seed whose node has just gone.
const LOST_SEED_PAUSE: Duration = Duration::from_secs(1);

/// Time within which such a seed is expected back. The pause then grows with the delay, as the one for [`UPTIME_SHARE`] does.
const RESTART_TIME_MAX: Duration = Duration::from_secs(600);

/// Number of members that may all dial a lost seed within [`LOST_SEED_PAUSE`]. In a larger mesh, each dials less often.
const LOST_SEED_DIALLERS: usize = 8;

/// Maximum backoff for a dead seed while the uplink works, such as a server's former address in a ticket.
const SPARE_SEED_INTERVAL: Duration = Duration::from_secs(6 * 3_600);

/// Timing parameters of a [`BootstrapPlan`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlanConfig {
    /// Delay after a target's first failure, doubled for each further failure. Defaults to 500 ms.
    pub backoff_min: Duration,
    /// Maximum backoff while the node is alone or the mesh has shrunk. Defaults to 30 s.
    pub backoff_max: Duration,
    /// Delay before a reachable seed is retried while the node is still alone. Defaults to 5 s.
    pub alone_interval: Duration,
    /// Retry interval for a reachable seed after the mesh has shrunk. Defaults to 30 s.
    pub shrunk_interval: Duration,
    /// Interval between attempts to reach each seed once the node has joined. This is also the maximum
    /// backoff after joining. Defaults to 10 min.
    pub joined_interval: Duration,
    /// Time after which the reduced member count becomes the new baseline. Defaults to 15 min.
    pub shrunk_for: Duration,
    /// Maximum number of concurrent attempts. Defaults to 4.
    pub attempts_max: usize,
    /// Time after which a running attempt no longer counts towards `attempts_max`, so that dead saved peers
    /// do not delay the other targets. Defaults to 1 s.
    pub attempt_patience: Duration,
    /// Time after which an attempt without a reported outcome counts as failed. Defaults to 2 min.
    pub attempt_timeout: Duration,
}

impl Default for PlanConfig {
    fn default() -> Self {
        Self {
            backoff_min: Duration::from_millis(500),
            backoff_max: Duration::from_secs(30),
            alone_interval: Duration::from_secs(5),
            shrunk_interval: Duration::from_secs(30),
            joined_interval: Duration::from_secs(600),
            shrunk_for: Duration::from_secs(900),
            attempts_max: 4,
            attempt_patience: Duration::from_secs(1),
            attempt_timeout: Duration::from_secs(120),
        }
    }
}

/// A node or address to join through. Seeds are tried before saved peers.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum BootstrapTarget {
    /// A seed, which must be resolved before dialing.
    Seed(Seed),
    /// A peer saved by the previous run. Its addresses are in the address book.
    Peer(NodeId),
    /// The address of a node discovered by multicast.
    Nearby(SocketAddr),
}

impl fmt::Display for BootstrapTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Seed(seed) => write!(f, "seed {seed}"),
            Self::Peer(id) => write!(f, "{}, a peer of the last run", id.short()),
            Self::Nearby(addr) => write!(f, "{addr}, on the local network"),
        }
    }
}

/// The state of the mesh as seen by the local node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MeshState {
    /// The node knows no other member.
    Alone,
    /// More than a quarter of the members were lost recently, which may indicate a partition.
    Shrunk,
    /// The node has peers, and the mesh has its usual size.
    Joined,
}

/// Decides which bootstrap targets to dial, and when.
///
/// Call [`poll`](Self::poll) at each [`deadline`](Self::deadline) and after calling any other method. Report
/// the outcome for each returned target exactly once, with [`on_success`](Self::on_success) or
/// [`on_failure`](Self::on_failure). Call [`on_members`](Self::on_members) whenever the membership changes.
///
/// ```
/// use macula_discovery::{BootstrapPlan, BootstrapTarget, PlanConfig};
/// use macula_proto::Timestamp;
///
/// let seed = BootstrapTarget::Seed("seed.example.org:4000".parse()?);
/// let mut plan = BootstrapPlan::new(PlanConfig::default(), 7);
/// plan.add(Timestamp::ZERO, seed.clone());
/// let mut out = vec![];
/// plan.poll(Timestamp::ZERO, &mut out);
/// assert_eq!(out, [seed.clone()]);
/// plan.on_failure(Timestamp::ZERO, &seed);
/// assert!(plan.deadline() > Some(Timestamp::ZERO));
/// # Ok::<(), macula_discovery::SeedError>(())
/// ```
#[derive(Debug)]
pub struct BootstrapPlan {
    config: PlanConfig,
    targets: BTreeMap<BootstrapTarget, TargetState>,
    /// Number of targets added so far. Targets due at the same time are tried in insertion order.
    added: u64,
    members: usize,
    /// Highest recent member count.
    members_peak: usize,
    shrunk_since: Option<Timestamp>,
    uplink: Uplink,
    /// The hubs to dial, which are none unless the uplink is lost.
    lost_hubs: Vec<BootstrapTarget>,
    /// The peers that are retried even while the node has members.
    missing_servers: Vec<BootstrapTarget>,
    /// Time at which the first seed was added.
    first_seed_at: Option<Timestamp>,
    has_seed_answered: bool,
    rng: StdRng,
}

#[derive(Debug)]
struct TargetState {
    order: u64,
    failures: u32,
    /// Whether at least one attempt has finished, successfully or not.
    tried: bool,
    due: Timestamp,
    /// Start time of the running attempt, if any.
    in_flight: Option<Timestamp>,
    /// Time since which the node that answered at this seed has been gone.
    lost_at: Option<Timestamp>,
}

impl BootstrapPlan {
    /// Creates a plan without targets or members. `seed` initializes the random jitter.
    pub fn new(config: PlanConfig, seed: u64) -> Self {
        Self {
            config,
            targets: BTreeMap::new(),
            added: 0,
            members: 0,
            members_peak: 0,
            shrunk_since: None,
            uplink: Uplink::Unknown,
            lost_hubs: Vec::new(),
            missing_servers: Vec::new(),
            first_seed_at: None,
            has_seed_answered: false,
            rng: StdRng::seed_from_u64(seed),
        }
    }

    /// Adds a target that is due immediately, and returns whether it was new.
    ///
    /// The caller must bound the number of targets; see [`SEEDS_MAX`](crate::SEEDS_MAX) and
    /// [`PEERS_MAX`](crate::PEERS_MAX).
    pub fn add(&mut self, now: Timestamp, target: BootstrapTarget) -> bool {
        if self.targets.contains_key(&target) {
            return false;
        }
        if is_seed(&target) {
            self.first_seed_at.get_or_insert(now);
        }
        let attempts = TargetState {
            order: self.added,
            failures: 0,
            tried: false,
            due: now,
            in_flight: None,
            lost_at: None,
        };
        self.targets.insert(target, attempts);
        self.added += 1;
        true
    }

    /// Removes a target and returns whether it was present. Outcomes reported for it later are ignored.
    pub fn remove(&mut self, target: &BootstrapTarget) -> bool {
        self.targets.remove(target).is_some()
    }

    /// Returns whether the plan contains `target`.
    pub fn has(&self, target: &BootstrapTarget) -> bool {
        self.targets.contains_key(target)
    }

    /// Reports how many other members are alive.
    pub fn on_members(&mut self, now: Timestamp, members: usize) {
        let before = self.mesh_state();
        self.members = members;
        self.members_peak = self.members_peak.max(members);
        self.shrunk_since = match (self.looks_shrunk(), self.shrunk_since) {
            (false, _) => None,
            (true, since) => since.or(Some(now)),
        };
        match (before, self.mesh_state()) {
            (MeshState::Alone, _) | (_, MeshState::Joined) | (MeshState::Shrunk, MeshState::Shrunk) => {}
            (_, MeshState::Alone) => self.reset_backoff(now, self.config.backoff_min),
            (_, MeshState::Shrunk) => self.reset_backoff(now, self.config.shrunk_interval),
        }
    }

    /// Reports the state of the uplink, and the hubs to dial while it is lost.
    pub(super) fn on_uplink(&mut self, now: Timestamp, uplink: Uplink, lost_hubs: Vec<BootstrapTarget>) {
        if matches!(uplink, Uplink::Lost { .. }) && uplink != self.uplink {
            self.reset_backoff(now, self.config.backoff_min);
        }
        self.uplink = uplink;
        self.lost_hubs = lost_hubs;
    }

    /// Reports the absent servers. Like saved peers, they stay in the plan after they have returned.
    pub(super) fn on_missing_servers(&mut self, now: Timestamp, servers: &[NodeId]) {
        self.missing_servers.clear();
        for &id in servers {
            self.add(now, BootstrapTarget::Peer(id));
            self.missing_servers.push(BootstrapTarget::Peer(id));
        }
    }

    /// Reports the seeds that have answered, but whose nodes are suspected or no longer members.
    pub(super) fn on_lost_seeds(&mut self, now: Timestamp, lost: &[BootstrapTarget]) {
        let pause = self.lost_seed_pause(Duration::ZERO);
        for (target, attempts) in &mut self.targets {
            // A node with hubs follows the state of its uplink instead.
            if self.uplink != Uplink::Unknown || !lost.contains(target) {
                attempts.lost_at = None;
            } else if attempts.lost_at.is_none() {
                attempts.lost_at = Some(now);
                attempts.failures = 0;
                attempts.due = attempts.due.min(now + pause.mul_f64(self.rng.random_range(0.0..=1.0)));
            }
        }
    }

    fn lost_seed_pause(&self, outage: Duration) -> Duration {
        let turns = self.members.div_ceil(LOST_SEED_DIALLERS).max(1);
        let delay = outage.saturating_sub(RESTART_TIME_MAX);
        (delay / UPTIME_SHARE).max(LOST_SEED_PAUSE).saturating_mul(u32::try_from(turns).unwrap_or(u32::MAX))
    }

    pub(super) fn is_missing_server(&self, target: &BootstrapTarget) -> bool {
        self.missing_servers.contains(target)
    }

    /// Records a successful attempt and schedules the next one.
    pub fn on_success(&mut self, now: Timestamp, target: &BootstrapTarget) {
        let delay = match self.mesh_state() {
            MeshState::Alone => self.config.alone_interval,
            MeshState::Shrunk => self.config.shrunk_interval,
            MeshState::Joined => self.config.joined_interval,
        };
        self.has_seed_answered |= is_seed(target);
        // An attempt also succeeds on a connection that has gone silent.
        let delay = self.outage_interval(now).map_or(delay, |interval| interval.min(delay));
        self.report(now, target, delay, |_| 0);
    }

    /// Records a failed attempt and schedules a retry with backoff.
    pub fn on_failure(&mut self, now: Timestamp, target: &BootstrapTarget) {
        self.back_off(now, target, self.backoff_max(now, target));
    }

    /// Like [`on_failure`](Self::on_failure), for an attempt that got no response.
    pub(super) fn on_silence(&mut self, now: Timestamp, target: &BootstrapTarget) {
        let delay_max =
            if self.lost_hubs.contains(target) { HUB_PAUSE_MAX } else { self.backoff_max(now, target) };
        self.back_off(now, target, delay_max);
    }

    /// Appends the targets that should be dialed now to `out`.
    pub fn poll(&mut self, now: Timestamp, out: &mut Vec<BootstrapTarget>) {
        if self.shrunk_since.is_some_and(|since| now.since(since) >= self.config.shrunk_for) {
            (self.shrunk_since, self.members_peak) = (None, self.members);
        }
        for target in self.timed_out(now) {
            self.on_failure(now, &target);
        }
        let holds_slot = |since: Timestamp| now.since(since) < self.config.attempt_patience;
        let in_flight = self.targets.values().filter_map(|attempts| attempts.in_flight);
        let in_flight = in_flight.filter(|since| holds_slot(*since)).count();
        let mesh_state = self.mesh_state();
        let sought = [&self.lost_hubs[..], &self.missing_servers];
        let is_due = |target: &BootstrapTarget, attempts: &TargetState| {
            attempts.in_flight.is_none() && attempts.due <= now && worth_trying(mesh_state, sought, target)
        };
        let mut due: Vec<_> =
            self.targets.iter_mut().filter(|(target, attempts)| is_due(target, attempts)).collect();
        macula_proto::sort::by_key(&mut due, |(target, attempts)| {
            (is_peer(target), attempts.due, attempts.order)
        });
        for (target, attempts) in due.into_iter().take(self.config.attempts_max.saturating_sub(in_flight)) {
            attempts.in_flight = Some(now);
            out.push(target.clone());
        }
    }

    /// Returns the time at which [`poll`](Self::poll) must next be called, or `None` if nothing is scheduled.
    pub fn deadline(&self) -> Option<Timestamp> {
        let mesh_state = self.mesh_state();
        let mut in_flight: Vec<Timestamp> =
            self.targets.values().filter_map(|attempts| attempts.in_flight).collect();
        macula_proto::sort::by(&mut in_flight, |a, b| b.cmp(a));
        // If `attempts_max` attempts are running, the next one can start once the oldest of them has run for
        // `attempt_patience`.
        let latest = self.config.attempts_max.checked_sub(1).and_then(|nth| in_flight.get(nth));
        let slot_free_at = latest.map_or(Timestamp::ZERO, |since| *since + self.config.attempt_patience);
        let timed_out = in_flight.iter().map(|since| *since + self.config.attempt_timeout);
        let waiting = self.targets.iter().filter(|(target, attempts)| {
            attempts.in_flight.is_none()
                && worth_trying(mesh_state, [&self.lost_hubs, &self.missing_servers], target)
        });
        let normal = self.shrunk_since.map(|since| since + self.config.shrunk_for);
        waiting.map(|(_, attempts)| attempts.due.max(slot_free_at)).chain(timed_out).chain(normal).min()
    }

    /// Returns whether at least one attempt has finished for every target.
    pub fn has_tried_all(&self) -> bool {
        self.targets.values().all(|attempts| attempts.tried)
    }

    /// Returns the current state of the mesh.
    pub fn mesh_state(&self) -> MeshState {
        match self.members {
            0 => MeshState::Alone,
            _ if self.shrunk_since.is_some() => MeshState::Shrunk,
            _ => MeshState::Joined,
        }
    }

    /// Returns whether more than a quarter of the members were lost. The threshold is high enough to ignore
    /// normal churn in a large mesh.
    fn looks_shrunk(&self) -> bool {
        self.members.saturating_mul(4) < self.members_peak.saturating_mul(3)
    }

    fn back_off(&mut self, now: Timestamp, target: &BootstrapTarget, delay_max: Duration) {
        let Some(attempts) = self.targets.get(target) else { return };
        let doubled = 1u32.checked_shl(attempts.failures).unwrap_or(u32::MAX);
        let delay = match attempts.lost_at {
            Some(lost_at) => self.lost_seed_pause(now.since(lost_at)),
            None => self.config.backoff_min.saturating_mul(doubled),
        };
        let delay = delay.min(delay_max);
        self.report(now, target, delay, |failures| failures.saturating_add(1));
    }

    fn backoff_max(&self, now: Timestamp, target: &BootstrapTarget) -> Duration {
        let PlanConfig { backoff_max, joined_interval, .. } = self.config;
        if let Some(interval) =
            self.outage_interval(now).filter(|_| is_seed(target) || self.lost_hubs.contains(target))
        {
            return interval;
        }
        match (self.mesh_state(), self.first_seed_at) {
            // A node that starts without its uplink looks for its seeds as often as one that has lost it.
            (MeshState::Alone, Some(since)) if !self.has_seed_answered && is_seed(target) => {
                (now.since(since) / OUTAGE_SHARE).max(OUTAGE_INTERVAL_MIN).min(backoff_max)
            }
            (MeshState::Alone, _) => backoff_max,
            _ if self.uplink == Uplink::Working && is_seed(target) => SPARE_SEED_INTERVAL,
            (MeshState::Shrunk, _) => backoff_max,
            (MeshState::Joined, Some(since)) if !self.has_seed_answered && is_seed(target) => {
                (now.since(since) / UPTIME_SHARE).max(backoff_max).min(joined_interval)
            }
            (MeshState::Joined, _) => joined_interval,
        }
    }

    /// Returns the maximum interval between attempts if the uplink is lost.
    fn outage_interval(&self, now: Timestamp) -> Option<Duration> {
        let Uplink::Lost { since } = self.uplink else { return None };
        Some((now.since(since) / OUTAGE_SHARE).clamp(OUTAGE_INTERVAL_MIN, OUTAGE_INTERVAL_MAX))
    }

    /// Resets the backoff and makes every target due within `span`. The delay is randomized so that nodes
    /// reacting to the same event do not all dial at once.
    fn reset_backoff(&mut self, now: Timestamp, span: Duration) {
        for attempts in self.targets.values_mut() {
            attempts.failures = 0;
            attempts.due = attempts.due.min(now + span.mul_f64(self.rng.random_range(0.0..=1.0)));
        }
    }

    fn report(
        &mut self,
        now: Timestamp,
        target: &BootstrapTarget,
        delay: Duration,
        failures: fn(u32) -> u32,
    ) {
        let delay = delay.mul_f64(self.rng.random_range(0.5..=1.0));
        let Some(attempts) = self.targets.get_mut(target) else { return };
        attempts.failures = failures(attempts.failures);
        attempts.tried = true;
        attempts.due = now + delay;
        attempts.in_flight = None;
    }

    fn timed_out(&self, now: Timestamp) -> Vec<BootstrapTarget> {
        let timed_out = |since: Timestamp| now.since(since) >= self.config.attempt_timeout;
        let timed_out = self.targets.iter().filter(|(_, attempts)| attempts.in_flight.is_some_and(timed_out));
        timed_out.map(|(target, _)| target.clone()).collect()
    }
}

/// Returns whether `target` should be dialed in this state. Saved peers that are not `sought` are useful only
/// while the node is alone, because the membership layer has newer information after a join.
fn worth_trying(mesh_state: MeshState, sought: [&[BootstrapTarget]; 2], target: &BootstrapTarget) -> bool {
    mesh_state == MeshState::Alone || !is_peer(target) || sought.iter().any(|peers| peers.contains(target))
}

fn is_seed(target: &BootstrapTarget) -> bool {
    matches!(target, BootstrapTarget::Seed(_))
}

fn is_peer(target: &BootstrapTarget) -> bool {
    matches!(target, BootstrapTarget::Peer(_))
}

#[cfg(test)]
#[path = "plan_test.rs"]
mod tests;

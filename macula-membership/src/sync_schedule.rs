//! Decides when to run anti-entropy, and with which member.
//!
//! The interval is short after startup or heavy churn, and then doubles (as in Trickle, RFC 6206 §4.2). A hub answers every
//! heartbeat with a hash of its member list, so its dependants only sync if they have missed an update.

use std::collections::BTreeMap;
use std::time::Duration;

use macula_proto::{Backoff, NodeId, Timestamp};
use rand::RngExt;
use rand::rngs::StdRng;

use crate::SwimConfig;
use crate::roster::Roster;
use crate::topology::Topology;

/// Pages with up to this many updates are also gossiped. Larger pages come from a join or a healing
/// partition. They would flood the gossip queue, so they spread through further syncs instead.
pub(crate) const GOSSIPED_PER_PAGE_MAX: usize = 32;

/// Sync early when more than half of the gossip queue is in use. Gossip sends about 60 updates per second,
/// each several times, so a sync is faster at that point.
const BACKLOG_SHARE: usize = 2;

/// Sync early when more than a quarter of the members changed since the last sync, as after a partition.
/// Gossip leaves gaps under such churn.
const CHURN_SHARE: usize = 4;

/// Divisor of the configured interval for the first sync after heavy churn.
const CHURN_INTERVAL_DIVISOR: u32 = 4;

/// Largest mesh that uses the configured sync interval without scaling.
const UNSCALED_MEMBERS: usize = 32;

/// Number of consecutive differing hashes that start a sync. A single one may precede an update in flight.
const MISMATCHES_MIN: u32 = 2;

/// Bounds of the delay between syncs that leave the hashes different, which doubles each time.
const REPAIR_BACKOFF: Backoff = Backoff::new(Duration::from_secs(15), Duration::from_secs(3_600));

#[derive(Debug)]
pub(crate) struct SyncSchedule {
    config: SwimConfig,
    /// Time of the next periodic sync, and the delay that follows it.
    next: Timestamp,
    pause: Duration,
    /// Version of the member list at the last sync.
    version: u64,
    /// The peer of the latest complete sync, until its connection closes.
    synced_with: Option<NodeId>,
    /// Number of consecutive differing hashes from each hub whose latest hash differed.
    mismatches: BTreeMap<NodeId, u32>,
    /// Current backoff between the syncs that hashes cause, and the earliest time of the next one.
    repair_delay: Duration,
    repair_at: Timestamp,
}

/// The way in which a periodic sync compares the member lists.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Comparison {
    Sync(NodeId),
    /// An extra heartbeat, whose answer starts a sync at once if the hub's hash differs.
    Heartbeat(NodeId),
}

impl SyncSchedule {
    pub(crate) fn new(config: SwimConfig, first: Timestamp) -> Self {
        Self {
            next: first,
            pause: config.protocol_period,
            version: 0,
            synced_with: None,
            mismatches: BTreeMap::new(),
            repair_delay: Duration::ZERO,
            repair_at: Timestamp::default(),
            config,
        }
    }

    pub(crate) const fn deadline(&self) -> Timestamp {
        self.next
    }

    pub(crate) const fn on_synced(&mut self, peer: NodeId) {
        self.synced_with = Some(peer);
    }

    pub(crate) fn on_link_down(&mut self, id: NodeId) {
        self.synced_with.take_if(|peer| *peer == id);
    }

    /// Chooses a random neighbour for the periodic sync. Intervals start short, because a new member has an incomplete list
    /// and is known to few others. After the first sync, a hub is only asked if its hash differs.
    pub(crate) fn on_timeout(
        &mut self,
        now: Timestamp,
        topology: &Topology,
        rng: &mut StdRng,
    ) -> Option<Comparison> {
        self.next = now + self.pause.mul_f64(rng.random_range(0.75..1.25));
        let is_catching_up = self.pause < self.config.sync_interval;
        let is_first = self.pause <= self.config.protocol_period;
        self.pause = Backoff::new(Duration::ZERO, self.pause_max(topology.roster())).after(self.pause);
        self.version = topology.roster().version();
        let mut neighbours = topology.overlay().neighbours().to_vec();
        neighbours.retain(|id| is_catching_up || !topology.is_hub(id));
        if neighbours.is_empty() {
            return None;
        }
        let partner = neighbours[rng.random_range(0..neighbours.len())];
        let has_synced = !is_first || self.synced_with == Some(partner);
        if !has_synced || !topology.is_hub(&partner) || !topology.links().contains(&partner) {
            return Some(Comparison::Sync(partner));
        }
        self.mismatches.insert(partner, MISMATCHES_MIN - 1);
        self.repair_delay = Duration::ZERO;
        self.repair_at = now;
        Some(Comparison::Heartbeat(partner))
    }

    /// Compares a hub's hash with this node's, and returns whether to sync because they keep differing.
    pub(crate) fn on_list_hash(
        &mut self,
        now: Timestamp,
        topology: &Topology,
        from: NodeId,
        hash: u64,
    ) -> bool {
        if hash == 0 || !topology.is_hub(&from) {
            return false;
        }
        let mismatches = self.mismatches.entry(from).or_default();
        *mismatches = if hash == topology.roster().list_hash() { 0 } else { mismatches.saturating_add(1) };
        let is_due = *mismatches >= MISMATCHES_MIN && now >= self.repair_at;
        self.mismatches.retain(|hub, count| *count > 0 && topology.is_hub(hub));
        if self.mismatches.is_empty() {
            self.repair_delay = Duration::ZERO;
            self.repair_at = now;
        } else if is_due {
            self.repair_delay = REPAIR_BACKOFF.after(self.repair_delay);
            self.repair_at = now + self.repair_delay;
        }
        is_due
    }

    /// Resets the sync interval to that of a new member.
    pub(crate) fn restart(&mut self, now: Timestamp) {
        self.pause = self.config.protocol_period;
        self.version = 0;
        self.next = self.next.min(now + self.config.protocol_period);
    }

    /// Schedules the next sync earlier if gossip is backlogged, such as when thousands of nodes join at once.
    /// Heavy churn also resets the backoff.
    pub(crate) fn expedite(
        &mut self,
        now: Timestamp,
        roster: &Roster,
        queued_updates: usize,
        rng: &mut StdRng,
    ) {
        let interval = self.config.sync_interval;
        if queued_updates > self.config.news_max / BACKLOG_SHARE {
            let soon = interval.mul_f64(rng.random_range(0.2..0.5));
            self.next = self.next.min(now + soon);
        }
        let changes = roster.version() - self.version;
        let churn_threshold = (roster.len() / CHURN_SHARE).max(GOSSIPED_PER_PAGE_MAX);
        if self.pause >= interval && changes > churn_threshold as u64 {
            self.pause = interval / CHURN_INTERVAL_DIVISOR;
            let soon = self.pause.mul_f64(rng.random_range(0.75..1.25));
            self.next = self.next.min(now + soon);
        }
    }

    /// Returns the configured sync interval, scaled for the size of the mesh.
    fn pause_max(&self, roster: &Roster) -> Duration {
        let ratio = roster.present() as f64 / UNSCALED_MEMBERS as f64;
        let scale = if ratio > 1.0 { ratio.log2().ceil() + 1.0 } else { 1.0 };
        self.config.sync_interval.mul_f64(scale)
    }
}

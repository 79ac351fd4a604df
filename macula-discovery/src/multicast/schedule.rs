//! The sans-IO state machine that decides when to send beacons and which senders to dial.
//!
//! An isolated node sends beacons with exponential backoff and dials the sender of every beacon it receives.
//! A mesh member replies to isolated nodes, and otherwise sends a beacon only if no other member has done so
//! recently. A mesh of any size therefore sends about two beacons per minute, and a new node gets one or two
//! replies.
//!
//! Two meshes merge when they receive each other's beacons. Each member waits for a random delay, and dials
//! the beacon's sender only if that sender is still not a member.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use macula_proto::{Backoff, Timestamp};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// Maximum number of non-members tracked for dialing. Further senders are ignored until an entry is removed.
const CANDIDATES_MAX: usize = 32;

/// Initial beacon interval of an isolated node. Doubles after each beacon.
const ALONE_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// Maximum interval between beacons once the node has joined a mesh. The minimum is half of this.
const JOINED_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// Maximum random delay before a reply. The first reply suppresses those of the other members.
const REPLY_DELAY_MAX: Duration = Duration::from_millis(200);

/// Minimum time between sending a beacon and sending the next reply, regardless of how many queries arrive.
const REPLY_INTERVAL_MIN: Duration = Duration::from_millis(250);

/// Maximum random delay before a member dials a node of another mesh.
const MERGE_DELAY_MAX: Duration = Duration::from_secs(5);

/// Time from the start in which a node dials any mesh at once, although it has met other new nodes.
const STARTUP_PERIOD: Duration = Duration::from_secs(2);

/// How long a member waits for a new node to join on its own before dialing that node.
const NEWCOMER_GRACE: Duration = Duration::from_secs(10);

/// Extra delay for link-local IPv6 addresses, so that a sender's IPv4 address is tried first.
const LINK_LOCAL_DELAY: Duration = Duration::from_millis(300);

/// Time without a beacon after which a candidate is removed.
const CANDIDATE_TTL: Duration = Duration::from_secs(150);

/// A node that sent a beacon but is not a known member.
#[derive(Debug)]
struct Candidate {
    instance: u64,
    last_seen: Timestamp,
    /// Earliest time to dial the candidate.
    due: Timestamp,
}

/// Schedules outgoing beacons and tracks the nodes to dial.
///
/// Call [`poll`](Self::poll) at each [`deadline`](Self::deadline) and one of the `on_*` methods for each
/// received beacon that is in scope, then [`addrs_to_dial`](Self::addrs_to_dial).
#[derive(Debug)]
pub(super) struct BeaconSchedule {
    candidates: BTreeMap<SocketAddr, Candidate>,
    /// Time of the next beacon, unless another member sends one first.
    next_send: Timestamp,
    last_sent: Option<Timestamp>,
    started: Timestamp,
    interval: Duration,
    was_alone: bool,
    rng: StdRng,
}

impl BeaconSchedule {
    pub(super) fn new(now: Timestamp, seed: u64) -> Self {
        let rng = StdRng::seed_from_u64(seed);
        Self {
            candidates: BTreeMap::new(),
            next_send: now,
            last_sent: None,
            started: now,
            interval: ALONE_BACKOFF.min,
            was_alone: true,
            rng,
        }
    }

    /// Handles a beacon from another member by postponing this node's next beacon, which would be redundant.
    pub(super) fn on_member(&mut self, now: Timestamp) {
        self.next_send = now + self.joined_interval();
    }

    /// Schedules a reply to a query.
    pub(super) fn on_query(&mut self, now: Timestamp) {
        let earliest = self.last_sent.map_or(now, |last_sent| last_sent + REPLY_INTERVAL_MIN).max(now);
        self.next_send = self.next_send.min(earliest + self.jitter(REPLY_DELAY_MAX));
    }

    /// Handles a beacon from a non-member. `is_alone` describes the sender and `am_alone` the local node.
    pub(super) fn on_non_member(
        &mut self,
        now: Timestamp,
        from: SocketAddr,
        instance: u64,
        is_alone: bool,
        am_alone: bool,
    ) {
        if is_alone && !am_alone {
            self.on_query(now);
        }
        let wait = match (am_alone, is_alone) {
            (true, _) => Duration::ZERO,
            (false, true) => NEWCOMER_GRACE + self.jitter(MERGE_DELAY_MAX),
            (false, false) if now.since(self.started) < STARTUP_PERIOD => Duration::ZERO,
            (false, false) => self.jitter(MERGE_DELAY_MAX),
        };
        let due = now + wait + if from.is_ipv6() { LINK_LOCAL_DELAY } else { Duration::ZERO };
        let is_full = self.candidates.len() >= CANDIDATES_MAX;
        match self.candidates.get_mut(&from) {
            Some(existing) if existing.instance == instance => {
                (existing.last_seen, existing.due) = (now, existing.due.min(due));
            }
            None if is_full => {}
            _ => {
                self.candidates.insert(from, Candidate { instance, last_seen: now, due });
            }
        }
    }

    /// Returns whether to send a beacon now. A node that has just lost all its peers sends immediately.
    pub(super) fn poll(&mut self, now: Timestamp, am_alone: bool) -> bool {
        let was_alone = std::mem::replace(&mut self.was_alone, am_alone);
        if now < self.next_send && (was_alone || !am_alone) {
            return false;
        }
        self.last_sent = Some(now);
        self.next_send = now + if am_alone { self.interval } else { self.joined_interval() };
        self.interval = if am_alone { ALONE_BACKOFF.after(self.interval) } else { ALONE_BACKOFF.min };
        true
    }

    /// Returns when to call [`poll`](Self::poll) and [`addrs_to_dial`](Self::addrs_to_dial) next.
    pub(super) fn deadline(&self, now: Timestamp) -> Timestamp {
        let due = self.candidates.values().map(|candidate| candidate.due).filter(|due| *due > now);
        due.fold(self.next_send, Timestamp::min)
    }

    /// Returns the addresses that should be dialed now, after removing candidates that have joined or
    /// expired.
    pub(super) fn addrs_to_dial(
        &mut self,
        now: Timestamp,
        is_member: impl Fn(u64) -> bool,
    ) -> Vec<SocketAddr> {
        self.candidates.retain(|_, candidate| {
            now.since(candidate.last_seen) < CANDIDATE_TTL
                && !(candidate.due <= now && is_member(candidate.instance))
        });
        self.candidates.iter().filter(|(_, candidate)| candidate.due <= now).map(|(addr, _)| *addr).collect()
    }

    fn joined_interval(&mut self) -> Duration {
        JOINED_INTERVAL_MAX / 2 + self.jitter(JOINED_INTERVAL_MAX / 2)
    }

    fn jitter(&mut self, longest: Duration) -> Duration {
        longest.mul_f64(self.rng.random_range(0.0..=1.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn at(since_start: Duration) -> Timestamp {
        Timestamp::from_start(since_start)
    }

    fn addr(n: u8) -> SocketAddr {
        SocketAddr::from(([192, 0, 2, n], 4000))
    }

    /// Returns the times at which `node` sends beacons until `end`.
    fn send_times(
        node: &mut BeaconSchedule,
        mut now: Timestamp,
        end: Timestamp,
        am_alone: bool,
    ) -> Vec<Timestamp> {
        let mut times = Vec::new();
        while now <= end {
            if node.poll(now, am_alone) {
                times.push(now);
            }
            now = node.deadline(now);
        }
        times
    }

    #[test]
    fn lone_node_sends_immediately_then_backs_off() {
        let mut node = BeaconSchedule::new(Timestamp::ZERO, 1);
        let times = send_times(&mut node, Timestamp::ZERO, at(60 * SECOND), true);
        assert_eq!(times, [0, 1, 3, 7, 15, 31].map(|second| at(second * SECOND)));
        assert!(!node.poll(at(60 * SECOND), false), "no beacon is due after joining");
        assert!(node.poll(at(60 * SECOND), true), "a beacon is due after losing all peers");
    }

    #[test]
    fn new_node_gets_one_reply_and_dials_sender() {
        let mut members: Vec<_> = (0..50).map(|seed| BeaconSchedule::new(Timestamp::ZERO, seed)).collect();
        members.iter_mut().for_each(|member| assert!(member.poll(Timestamp::ZERO, false)));
        let now = at(10 * SECOND);
        members.iter_mut().for_each(|member| member.on_non_member(now, addr(1), 7, true, false));
        let first = members.iter().map(|member| member.deadline(now)).min().unwrap();
        assert!(first.since(now) <= REPLY_DELAY_MAX);
        let sends: Vec<_> = members.iter_mut().map(|member| member.poll(first, false)).collect();
        assert_eq!(sends.iter().filter(|sends| **sends).count(), 1);
        members.iter_mut().for_each(|member| member.on_member(first));
        assert!(
            members.iter().all(|member| member.deadline(first).since(first) > SECOND),
            "one reply suppresses the others"
        );
        assert!(members.iter_mut().all(|member| member.addrs_to_dial(at(15 * SECOND), |_| false).is_empty()));

        let mut newcomer = BeaconSchedule::new(now, 99);
        newcomer.on_non_member(first, addr(2), 8, false, true);
        assert_eq!(newcomer.addrs_to_dial(first, |_| false), [addr(2)]);
        assert_eq!(newcomer.addrs_to_dial(first, |instance| instance == 8), []);
    }

    #[test]
    fn new_nodes_that_have_met_each_other_dial_a_mesh_at_once() {
        let mut newcomer = BeaconSchedule::new(Timestamp::ZERO, 1);
        newcomer.on_non_member(at(REPLY_DELAY_MAX), addr(2), 8, false, false);
        assert_eq!(newcomer.addrs_to_dial(at(REPLY_DELAY_MAX), |_| false), [addr(2)]);
    }

    #[test]
    fn few_members_dial_when_meshes_merge() {
        let mut members: Vec<_> = (0..100).map(|seed| BeaconSchedule::new(Timestamp::ZERO, seed)).collect();
        members.iter_mut().for_each(|member| member.on_non_member(at(10 * SECOND), addr(1), 7, false, false));
        // Assume that gossip reaches all members half a second after the first one connects.
        let converged =
            members.iter().map(|member| member.candidates[&addr(1)].due).min().unwrap() + SECOND / 2;
        let early =
            members.iter_mut().filter_map(|member| member.addrs_to_dial(converged, |_| false).pop()).count();
        assert!((1..25).contains(&early), "{early}");
        let late = members
            .iter_mut()
            .filter_map(|member| member.addrs_to_dial(at(16 * SECOND), |instance| instance == 7).pop());
        assert_eq!(late.count(), 0);
    }

    #[test]
    fn beacon_flood_keeps_replies_and_memory_bounded() {
        let mut node = BeaconSchedule::new(Timestamp::ZERO, 1);
        let mut sent = 0;
        let mut now = Timestamp::ZERO;
        for n in 0..10_000_u32 {
            now = now + Duration::from_millis(1);
            node.on_non_member(now, SocketAddr::from((n.to_be_bytes(), 4000)), n.into(), true, false);
            sent += u32::from(node.poll(now, false));
        }
        assert!((10..=41).contains(&sent), "{sent}");
        assert_eq!(node.candidates.len(), CANDIDATES_MAX);
        assert!(node.addrs_to_dial(now + CANDIDATE_TTL, |_| false).is_empty());
        assert!(node.candidates.is_empty());
    }
}

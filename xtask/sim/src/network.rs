//! The simulated network, which tracks links and decides the delay or loss of each message.
//!
//! ```text
//!                 dialled               one end crashed
//!   no link ───────────────▶ live ───────────────────────────────▶ half-open
//!      ▲                      │ idle, evicted, or timed out            │ timed out, or reset by
//!      └──────────────────────┴────────────────────────────────────────┘ the restarted end
//! ```
//!
//! Each end keeps its own link state. A link is live while both ends have it.

mod relays;

use std::time::Duration;

use macula_proto::Timestamp;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use self::relays::Relay;
pub(crate) use self::relays::{RelayTraffic, SiteTraffic};
use crate::NodeIndex;
use crate::faults::{Faults, Partition};

/// Delay caused by one retransmission.
const RETRANSMIT_DELAY: Duration = Duration::from_millis(200);

/// Retransmissions after which a packet always gets through, so that loss alone never breaks a connection.
const RETRANSMITS_MAX: u32 = 8;

#[derive(Debug)]
pub(crate) struct Network {
    faults: Faults,
    /// Link ends by node index, each list sorted by peer.
    ends: Vec<Vec<End>>,
    /// Empty if all nodes reach each other directly.
    relays: Vec<Relay>,
    site_traffic: SiteTraffic,
    rng: StdRng,
}

/// Two nodes in ascending order.
type Pair = (NodeIndex, NodeIndex);

/// One node's state for a link.
#[derive(Clone, Copy, Debug)]
struct End {
    peer: NodeIndex,
    /// Time of the last send in either direction.
    used: Timestamp,
    /// Arrival time of the last ordered datagram sent from this end.
    last: Timestamp,
}

/// The outcome of sending a datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Delivery {
    /// Delivered at `at`, with a duplicate at `again`.
    Arrives { at: Timestamp, again: Option<Timestamp> },
    /// Dropped by loss or by a partition.
    Lost,
    /// The sender has no link to the receiver.
    NoLink,
    /// Only the sender still has the link.
    HalfOpen,
}

impl Network {
    pub(crate) fn new(faults: Faults, seed: u64) -> Self {
        Self {
            faults,
            ends: Vec::new(),
            relays: Vec::new(),
            site_traffic: SiteTraffic::default(),
            rng: StdRng::seed_from_u64(seed),
        }
    }

    pub(crate) const fn faults(&self) -> &Faults {
        &self.faults
    }

    pub(crate) const fn faults_mut(&mut self) -> &mut Faults {
        &mut self.faults
    }

    /// Returns whether `one` has a link to `other`, which may be half-open.
    pub(crate) fn is_linked(&self, one: NodeIndex, other: NodeIndex) -> bool {
        self.end(one, other).is_some()
    }

    /// Returns whether both ends have the link.
    pub(crate) fn is_live(&self, one: NodeIndex, other: NodeIndex) -> bool {
        self.is_linked(one, other) && self.is_linked(other, one)
    }

    /// Establishes a link, replacing any half-open one.
    pub(crate) fn link(&mut self, now: Timestamp, one: NodeIndex, other: NodeIndex) {
        for (node, peer) in [(one, other), (other, one)] {
            if self.ends.len() <= node.as_usize() {
                self.ends.resize_with(node.as_usize() + 1, Vec::new);
            }
            let ends = &mut self.ends[node.as_usize()];
            let fresh = End { peer, used: now, last: now };
            match ends.binary_search_by_key(&peer, |end| end.peer) {
                Ok(at) => ends[at] = fresh,
                Err(at) => ends.insert(at, fresh),
            }
        }
    }

    /// Removes the link to `other` on the side of `one` only.
    pub(crate) fn forget(&mut self, one: NodeIndex, other: NodeIndex) {
        if let Some(ends) = self.ends.get_mut(one.as_usize())
            && let Ok(at) = ends.binary_search_by_key(&other, |end| end.peer)
        {
            ends.remove(at);
        }
    }

    /// Drops all link state of a stopped node. Returns the peers that are left with a half-open link.
    pub(crate) fn abandon(&mut self, node: NodeIndex) -> Vec<NodeIndex> {
        let ends = self.ends.get_mut(node.as_usize()).map(std::mem::take).unwrap_or_default();
        let peers = ends.into_iter().map(|end| end.peer);
        peers.filter(|peer| self.is_linked(*peer, node)).collect()
    }

    /// Returns the peers to which `node` has a link.
    pub(crate) fn peers(&self, node: NodeIndex) -> Vec<NodeIndex> {
        self.ends_of(node).iter().map(|end| end.peer).collect()
    }

    /// Returns the number of links of `node`.
    pub(crate) fn degree(&self, node: NodeIndex) -> usize {
        self.ends_of(node).len()
    }

    /// Returns the peer of the least recently used link of `node`.
    pub(crate) fn least_used(&self, node: NodeIndex) -> Option<NodeIndex> {
        self.ends_of(node).iter().min_by_key(|end| end.used).map(|end| end.peer)
    }

    /// Returns the links that cross `partition`.
    pub(crate) fn across(&self, partition: &Partition) -> Vec<Pair> {
        self.links(|one, end| partition.separates(one, end.peer))
    }

    /// Returns the links that have been unused since `since`.
    pub(crate) fn idle(&self, since: Timestamp) -> Vec<Pair> {
        self.links(|_, end| end.used < since)
    }

    /// Returns each live or half-open link that matches `wanted`, once.
    fn links(&self, wanted: impl Fn(NodeIndex, &End) -> bool) -> Vec<Pair> {
        let nodes = NodeIndex::each(0..self.ends.len() as u32);
        let ends = nodes.flat_map(|node| self.ends_of(node).iter().map(move |end| (node, end)));
        let once = |(node, end): &(NodeIndex, &End)| *node < end.peer || !self.is_linked(end.peer, *node);
        let wanted = ends.filter(|(node, end)| wanted(*node, end)).filter(once);
        wanted.map(|(node, end)| pair(node, end.peer)).collect()
    }

    fn ends_of(&self, node: NodeIndex) -> &[End] {
        self.ends.get(node.as_usize()).map_or(&[], Vec::as_slice)
    }

    fn end(&self, node: NodeIndex, peer: NodeIndex) -> Option<&End> {
        let ends = self.ends_of(node);
        ends.binary_search_by_key(&peer, |end| end.peer).ok().map(|at| &ends[at])
    }

    fn end_mut(&mut self, node: NodeIndex, peer: NodeIndex) -> Option<&mut End> {
        let ends = self.ends.get_mut(node.as_usize())?;
        ends.binary_search_by_key(&peer, |end| end.peer).ok().map(|at| &mut ends[at])
    }

    /// Marks a link as used at both ends.
    fn touch(&mut self, now: Timestamp, from: NodeIndex, to: NodeIndex) {
        for (node, peer) in [(from, to), (to, from)] {
            if let Some(end) = self.end_mut(node, peer) {
                end.used = now;
            }
        }
    }

    /// Returns whether a partition or the lack of a relay currently blocks messages from `from` to `to`.
    pub(crate) fn is_cut(&self, now: Timestamp, from: NodeIndex, to: NodeIndex) -> bool {
        self.faults.partitions.iter().any(|cut| cut.time.contains(&now) && cut.stops(from, to))
            || self.is_relayed(from, to) && self.relay_between(now, from, to).is_none()
    }

    /// Returns whether both directions are unblocked, as a connection requires.
    pub(crate) fn is_open(&self, now: Timestamp, one: NodeIndex, other: NodeIndex) -> bool {
        !self.is_cut(now, one, other) && !self.is_cut(now, other, one)
    }

    /// Decides the outcome of sending a datagram.
    pub(crate) fn datagram(&mut self, now: Timestamp, from: NodeIndex, to: NodeIndex) -> Delivery {
        let cut = self.is_cut(now, from, to);
        let lost = self.happens(self.faults.loss);
        let delay = self.path_latency(from, to);
        let ordered = !self.happens(self.faults.reordering);
        let again = self.happens(self.faults.duplication).then(|| now + self.latency() * 2);
        let live = self.is_linked(to, from);
        if !self.is_linked(from, to) {
            return Delivery::NoLink;
        }
        self.touch(now, from, to);
        if cut || lost {
            return Delivery::Lost;
        }
        if !live {
            return Delivery::HalfOpen;
        }
        let mut at = now + delay;
        if ordered && let Some(end) = self.end_mut(from, to) {
            at = at.max(end.last);
            end.last = at;
        }
        Delivery::Arrives { at, again }
    }

    /// Draws the delay of a stream message, including retransmissions.
    pub(crate) fn stream_delay(&mut self, now: Timestamp, from: NodeIndex, to: NodeIndex) -> Duration {
        self.touch(now, from, to);
        let mut delay = self.path_latency(from, to);
        for _ in 0..RETRANSMITS_MAX {
            if !self.happens(self.faults.loss) {
                break;
            }
            delay += RETRANSMIT_DELAY;
        }
        delay
    }

    fn path_latency(&mut self, from: NodeIndex, to: NodeIndex) -> Duration {
        let legs = if self.is_relayed(from, to) { 2 } else { 1 };
        (0..legs).map(|_| self.latency()).sum()
    }

    /// Draws a latency from a triangular distribution. Integer nanoseconds keep the result
    /// platform-independent.
    fn latency(&mut self) -> Duration {
        let Faults { latency_min, latency_mean, .. } = self.faults;
        let spread =
            u64::try_from(latency_mean.saturating_sub(latency_min).as_nanos()).unwrap_or(u64::MAX / 4);
        let extra = self.rng.random_range(0..=spread) + self.rng.random_range(0..=spread);
        latency_min + Duration::from_nanos(extra)
    }

    fn happens(&mut self, share: f64) -> bool {
        share > 0.0 && self.rng.random_bool(share.min(1.0))
    }
}

fn pair(one: NodeIndex, other: NodeIndex) -> Pair {
    (one.min(other), one.max(other))
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: NodeIndex = NodeIndex(0);
    const B: NodeIndex = NodeIndex(1);

    fn linked(faults: Faults) -> Network {
        let mut network = Network::new(faults, 7);
        network.link(Timestamp::ZERO, A, B);
        network
    }

    fn arrivals(network: &mut Network, count: usize) -> Vec<Timestamp> {
        let fates = (0..count).map(|_| network.datagram(Timestamp::ZERO, A, B));
        fates
            .filter_map(|fate| if let Delivery::Arrives { at, .. } = fate { Some(at) } else { None })
            .collect()
    }

    #[test]
    fn datagrams_are_ordered_unless_reordering_is_enabled() {
        assert!(arrivals(&mut linked(Faults::default()), 200).is_sorted());
        let reordering = Faults { reordering: 0.5, ..Faults::default() };
        assert!(!arrivals(&mut linked(reordering), 200).is_sorted());
    }

    #[test]
    fn loss_matches_the_configured_rate() {
        let count = arrivals(&mut linked(Faults { loss: 0.2, ..Faults::default() }), 10_000).len();
        assert!((7_800..8_200).contains(&count), "{count}");
    }

    #[test]
    fn latency_matches_the_configured_mean() {
        let mut network = linked(Faults { reordering: 1.0, ..Faults::default() });
        let sum: Duration = arrivals(&mut network, 10_000).iter().map(|at| at.since_start()).sum();
        let mean = sum / 10_000;
        assert!((9_800..10_200).contains(&mean.as_micros()), "{mean:?}");
    }

    #[test]
    fn link_is_live_while_both_ends_have_it() {
        let mut network = linked(Faults::default());
        assert!(network.is_live(A, B));
        assert_eq!(network.abandon(A), [B]);
        assert_eq!((network.is_linked(A, B), network.is_linked(B, A)), (false, true));
        assert_eq!(network.datagram(Timestamp::ZERO, B, A), Delivery::HalfOpen);
        assert_eq!(network.datagram(Timestamp::ZERO, A, B), Delivery::NoLink);
        network.forget(B, A);
        assert_eq!(network.datagram(Timestamp::ZERO, B, A), Delivery::NoLink);
        assert_eq!((network.degree(A), network.degree(B)), (0, 0));
    }

    #[test]
    fn least_recently_used_link_is_tracked() {
        let mut network = linked(Faults::default());
        let c = NodeIndex(2);
        let later = Timestamp::ZERO + Duration::from_secs(1);
        network.link(later, A, c);
        assert_eq!(network.least_used(A), Some(B));
        network.datagram(later + Duration::from_secs(1), B, A);
        assert_eq!(network.least_used(A), Some(c));
    }
}

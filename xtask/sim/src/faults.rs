//! Network fault configuration.

use std::ops::Range;
use std::time::Duration;

use macula_proto::Timestamp;

use crate::NodeIndex;

/// Latency and faults of the simulated network. The default is a healthy wide-area network.
///
/// All faults apply to datagrams. Streams and dials are retransmitted, so loss only delays them, but
/// partitions block them too.
#[derive(Clone, Debug, PartialEq)]
pub struct Faults {
    /// Minimum one-way latency.
    pub latency_min: Duration,
    /// Mean one-way latency, at least `latency_min`. The maximum is twice the mean minus `latency_min`.
    pub latency_mean: Duration,
    /// Probability that a message is lost, from 0 to 1.
    pub loss: f64,
    /// Probability that a datagram is duplicated, from 0 to 1.
    pub duplication: f64,
    /// Probability that a datagram is exempt from per-link ordering, from 0 to 1.
    pub reordering: f64,
    /// Scheduled partitions.
    pub partitions: Vec<Partition>,
}

impl Default for Faults {
    fn default() -> Self {
        Self {
            latency_min: Duration::from_millis(2),
            latency_mean: Duration::from_millis(10),
            loss: 0.0,
            duplication: 0.0,
            reordering: 0.0,
            partitions: Vec::new(),
        }
    }
}

/// A temporary partition between a range of nodes and all others.
#[derive(Clone, Debug, PartialEq)]
pub struct Partition {
    /// Interval during which the partition is active.
    pub time: Range<Timestamp>,
    /// The nodes on one side; all others are on the other.
    pub side: Range<NodeIndex>,
    /// The blocked direction.
    pub stops: Direction,
}

/// The direction in which a [`Partition`] blocks messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// Messages to and from [`Partition::side`].
    Both,
    /// Messages from [`Partition::side`].
    Outgoing,
    /// Messages to [`Partition::side`].
    Incoming,
}

impl Partition {
    /// Returns whether messages from `from` to `to` are blocked while the partition is active.
    pub fn stops(&self, from: NodeIndex, to: NodeIndex) -> bool {
        let leaves = self.side.contains(&from);
        let enters = self.side.contains(&to);
        match self.stops {
            Direction::Both => leaves != enters,
            Direction::Outgoing => leaves && !enters,
            Direction::Incoming => enters && !leaves,
        }
    }

    /// Returns whether the two nodes are on different sides.
    pub fn separates(&self, one: NodeIndex, other: NodeIndex) -> bool {
        self.side.contains(&one) != self.side.contains(&other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_way_partition_blocks_one_direction() {
        let node = NodeIndex;
        let with =
            |stops| Partition { time: Timestamp::ZERO..Timestamp::ZERO, side: node(0)..node(2), stops };
        let stopped = |stops| {
            let partition = with(stops);
            [(0, 5), (5, 0), (0, 1), (5, 6)].map(|(from, to)| partition.stops(node(from), node(to)))
        };
        assert_eq!(stopped(Direction::Both), [true, true, false, false]);
        assert_eq!(stopped(Direction::Outgoing), [true, false, false, false]);
        assert_eq!(stopped(Direction::Incoming), [false, true, false, false]);
    }
}

//! A concurrency limit for expensive requests. A per-peer limit keeps one peer from taking all the capacity.

use macula_proto::NodeId;
use parking_lot::Mutex;

/// Limits the number of concurrent operations, both in total and per peer.
#[derive(Debug)]
pub struct FairLimiter {
    max: usize,
    per_peer_max: usize,
    /// The holder of each outstanding permit.
    holders: Mutex<Vec<NodeId>>,
}

/// A permit from a [`FairLimiter`], released on drop.
#[derive(Debug)]
#[must_use = "the permit is released when it is dropped"]
pub struct FairPermit<'a> {
    limiter: &'a FairLimiter,
    peer: NodeId,
}

impl FairLimiter {
    /// Creates a limiter with `max` permits, of which one peer may hold at most `per_peer_max`.
    pub const fn new(max: usize, per_peer_max: usize) -> Self {
        Self { max, per_peer_max, holders: Mutex::new(Vec::new()) }
    }

    /// Acquires a permit, or returns `None` if the total or per-peer limit has been reached.
    pub fn begin(&self, peer: NodeId) -> Option<FairPermit<'_>> {
        let mut holders = self.holders.lock();
        let held = holders.iter().filter(|other| **other == peer).count();
        if held >= self.per_peer_max || holders.len() >= self.max {
            return None;
        }
        holders.push(peer);
        Some(FairPermit { limiter: self, peer })
    }
}

impl Drop for FairPermit<'_> {
    fn drop(&mut self) {
        let mut holders = self.limiter.holders.lock();
        if let Some(at) = holders.iter().position(|peer| *peer == self.peer) {
            holders.swap_remove(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_peer_cannot_take_all_permits() {
        let limiter = FairLimiter::new(3, 2);
        let peer = |n| NodeId::from_bytes([n; 32]);
        let greedy = [limiter.begin(peer(1)), limiter.begin(peer(1))];
        assert!(greedy.iter().all(Option::is_some) && limiter.begin(peer(1)).is_none());
        let other = limiter.begin(peer(2));
        assert!(other.is_some() && limiter.begin(peer(3)).is_none(), "the total limit is three");
        drop(greedy);
        assert!(limiter.begin(peer(1)).is_some());
    }
}

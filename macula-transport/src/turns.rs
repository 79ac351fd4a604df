//! Places for peers that ask for something expensive, of which none gets all.

use macula_proto::NodeId;
use parking_lot::Mutex;

/// A limited number of places.
#[derive(Debug)]
pub struct Turns {
    max: usize,
    of_peer_max: usize,
    /// Who has one, once for each.
    taken: Mutex<Vec<NodeId>>,
}

/// A place, until it is dropped.
#[derive(Debug)]
#[must_use = "it is given back when it is dropped"]
pub struct Turn<'a> {
    turns: &'a Turns,
    peer: NodeId,
}

impl Turns {
    /// `max` places, of which each peer has at most `of_peer_max`.
    pub const fn new(max: usize, of_peer_max: usize) -> Self {
        Self { max, of_peer_max, taken: Mutex::new(Vec::new()) }
    }

    /// Takes a place; `None` if the peer has its share, or all are taken.
    pub fn begin(&self, peer: NodeId) -> Option<Turn<'_>> {
        let mut taken = self.taken.lock();
        let of_peer = taken.iter().filter(|other| **other == peer).count();
        if of_peer >= self.of_peer_max || taken.len() >= self.max {
            return None;
        }
        taken.push(peer);
        Some(Turn { turns: self, peer })
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let mut taken = self.turns.taken.lock();
        if let Some(at) = taken.iter().position(|peer| *peer == self.peer) {
            taken.swap_remove(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_peer_does_not_take_all_places() {
        let turns = Turns::new(3, 2);
        let peer = |n| NodeId::from_bytes([n; 32]);
        let greedy = [turns.begin(peer(1)), turns.begin(peer(1))];
        assert!(greedy.iter().all(Option::is_some) && turns.begin(peer(1)).is_none());
        let other = turns.begin(peer(2));
        assert!(other.is_some() && turns.begin(peer(3)).is_none(), "three in all");
        drop(greedy);
        assert!(turns.begin(peer(1)).is_some());
    }
}

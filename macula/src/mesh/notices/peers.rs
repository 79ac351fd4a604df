//! Schedules exchanges with peers, without I/O. A notice goes to each peer at most once, and never back to
//! its sender.

use std::collections::BTreeMap;
use std::time::Duration;

use macula_proto::{NodeId, Timestamp};

use super::Notice;

/// Maximum number of notices queued per peer. On overflow the two nodes synchronize instead.
const NEWS_MAX: usize = 256;

/// Maximum number of concurrent outbound exchanges.
const ERRANDS_MAX: usize = 16;

/// Maximum number of concurrent inbound exchanges per peer.
const SERVED_MAX: u32 = 2;

/// Delay before synchronizing after a failed exchange.
const RETRY: Duration = Duration::from_secs(5);

/// Interval between synchronizations with a connected peer, in case a notice was lost.
const COMPARE_EVERY: Duration = Duration::from_secs(600);

/// Maximum number of invalid notices per peer in each [`FAULTS_WINDOW`]. A peer that exceeds it is refused
/// until the next window. Each verification takes about 0.2 ms.
const FAULTS_MAX: u32 = 256;

const FAULTS_WINDOW: Duration = Duration::from_secs(60);

/// The connected nodes that exchange notices.
#[derive(Debug, Default)]
pub(super) struct Peers {
    peers: BTreeMap<NodeId, Peer>,
    under_way: usize,
}

#[derive(Debug, Default)]
struct Peer {
    news: Vec<Notice>,
    /// When the next synchronization is due.
    compare_at: Option<Timestamp>,
    /// Whether the first synchronization is outstanding. Pushed notices are deferred until it completes,
    /// since closing the mesh, for example, would exclude nodes whose certificates have not arrived yet.
    is_unheard: bool,
    /// Whether this node dialled, which makes it responsible for periodic synchronization.
    is_mine: bool,
    is_busy: bool,
    /// Whether the peer has no authority. It initiates an exchange once it has one.
    is_deaf: bool,
    served: u32,
    faults: u32,
    faults_since: Timestamp,
}

/// An exchange to run with a peer.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Errand {
    /// Synchronize the complete tables.
    Compare,
    /// Send these notices.
    Tell(Vec<Notice>),
}

/// The result of an exchange.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Done,
    Failed,
    /// The peer does not serve gossip streams.
    Deaf,
}

impl Peers {
    pub(super) fn connected(&mut self, now: Timestamp, id: NodeId, dialled: bool) {
        let compare_at = dialled.then_some(now);
        let peer = Peer { is_mine: dialled, is_unheard: dialled, compare_at, ..Peer::default() };
        self.peers.insert(id, peer);
    }

    pub(super) fn disconnected(&mut self, id: &NodeId) {
        self.peers.remove(id);
    }

    /// Queues a notice for all peers except `from`. Returns the number of peers that it was queued for.
    pub(super) fn tell(&mut self, now: Timestamp, notice: &Notice, from: Option<NodeId>) -> usize {
        let others = self.peers.iter_mut().filter(|(id, peer)| Some(**id) != from && !peer.is_deaf);
        let mut told = 0;
        for (_, peer) in others {
            if peer.news.len() < NEWS_MAX {
                peer.news.push(notice.clone());
                told += 1;
            } else {
                peer.news.clear();
                peer.compare_at = Some(now);
            }
        }
        told
    }

    /// Removes a notice from the queue of the peer that just sent it.
    pub(super) fn knows(&mut self, id: &NodeId, notice: &Notice) {
        if let Some(peer) = self.peers.get_mut(id) {
            peer.news.retain(|waiting| waiting.hash() != notice.hash());
        }
    }

    /// Schedules synchronization with all peers after the authorities changed. `is_new` means that this node
    /// had no authority before.
    pub(super) fn compare_with_all(&mut self, now: Timestamp, is_new: bool) {
        for peer in self.peers.values_mut().filter(|peer| !peer.is_deaf) {
            peer.compare_at = Some(now);
            peer.is_unheard |= is_new;
        }
    }

    /// Returns whether to ignore a peer's pushed notices because the first synchronization is outstanding. If
    /// so, schedules another one to fetch them.
    pub(super) fn postpones(&mut self, now: Timestamp, id: &NodeId) -> bool {
        let Some(peer) = self.peers.get_mut(id).filter(|peer| peer.is_unheard) else { return false };
        // Preserve the retry delay if the last attempt failed.
        peer.compare_at.get_or_insert(now);
        true
    }

    /// Reschedules all outbound exchanges that were in progress.
    pub(super) fn begin_again(&mut self, now: Timestamp) {
        self.under_way = 0;
        for peer in self.peers.values_mut().filter(|peer| peer.is_busy) {
            (peer.is_busy, peer.compare_at) = (false, Some(now));
        }
    }

    /// Returns the next due exchange, if the concurrency limit allows. The caller must report its outcome to
    /// [`done`](Self::done).
    pub(super) fn next(&mut self, now: Timestamp) -> Option<(NodeId, Errand)> {
        if self.under_way >= ERRANDS_MAX {
            return None;
        }
        let is_due = |peer: &Peer| !peer.news.is_empty() || peer.compare_at.is_some_and(|at| at <= now);
        let mut due =
            self.peers.iter_mut().filter(|(_, peer)| !peer.is_busy && !peer.is_deaf && is_due(peer));
        let (id, peer) = due.next()?;
        peer.is_busy = true;
        self.under_way += 1;
        let news = std::mem::take(&mut peer.news);
        let errand = match peer.compare_at.take_if(|at| *at <= now) {
            Some(_) => Errand::Compare,
            None => Errand::Tell(news),
        };
        Some((*id, errand))
    }

    pub(super) fn done(&mut self, now: Timestamp, id: &NodeId, outcome: Outcome) {
        self.under_way = self.under_way.saturating_sub(1);
        let Some(peer) = self.peers.get_mut(id) else { return };
        peer.is_busy = false;
        // Keep deferring if the exchange failed or another one is scheduled.
        peer.is_unheard &= outcome == Outcome::Failed || peer.compare_at.is_some();
        match outcome {
            Outcome::Done if peer.is_mine && peer.compare_at.is_none() => {
                peer.compare_at = Some(now + COMPARE_EVERY);
            }
            Outcome::Done => {}
            Outcome::Failed => peer.compare_at = Some(now + RETRY),
            Outcome::Deaf => {
                (peer.is_deaf, peer.compare_at) = (true, None);
                peer.news.clear();
            }
        }
    }

    /// Returns when the next synchronization is due.
    pub(super) fn deadline(&self) -> Option<Timestamp> {
        let idle = self.peers.values().filter(|peer| !peer.is_busy && !peer.is_deaf);
        idle.filter_map(|peer| peer.compare_at).min()
    }

    /// Returns whether a peer may start an exchange. If so, the caller must call [`served`](Self::served)
    /// afterwards.
    pub(super) fn serve(&mut self, now: Timestamp, id: &NodeId) -> bool {
        let Some(peer) = self.peers.get_mut(id) else { return false };
        peer.is_deaf = false;
        if now.since(peer.faults_since) >= FAULTS_WINDOW {
            (peer.faults, peer.faults_since) = (0, now);
        }
        let may = peer.served < SERVED_MAX && peer.faults < FAULTS_MAX;
        peer.served += u32::from(may);
        may
    }

    pub(super) fn served(&mut self, id: &NodeId) {
        if let Some(peer) = self.peers.get_mut(id) {
            peer.served = peer.served.saturating_sub(1);
        }
    }

    /// Counts an invalid notice, and returns whether the peer is still within its limit.
    pub(super) fn fault(&mut self, id: &NodeId) -> bool {
        let Some(peer) = self.peers.get_mut(id) else { return false };
        peer.faults += 1;
        peer.faults < FAULTS_MAX
    }
}

#[cfg(test)]
#[path = "peers_test.rs"]
mod tests;

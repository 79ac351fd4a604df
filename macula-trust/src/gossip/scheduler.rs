//! Schedules exchanges with peers, without I/O. A notice goes to each peer at most once, and never back to
//! its sender.

use std::collections::BTreeMap;
use std::time::Duration;

use macula_proto::{NodeId, Timestamp};

use super::Notice;

/// Maximum number of notices queued per peer. On overflow, the queue is replaced by a full synchronization.
const PENDING_MAX: usize = 256;

/// Maximum number of concurrent outbound exchanges.
const OUTBOUND_MAX: usize = 16;

/// Maximum number of concurrent inbound exchanges per peer.
const INBOUND_MAX: u32 = 2;

/// Delay before synchronizing after a failed exchange.
const RETRY: Duration = Duration::from_secs(5);

/// Interval between synchronizations with a connected peer, in case a notice was lost.
const SYNC_INTERVAL: Duration = Duration::from_secs(600);

/// Maximum number of invalid notices per peer in each [`FAULTS_WINDOW`]. A peer that exceeds it is refused
/// until the next window. Each verification takes about 0.2 ms.
const FAULTS_MAX: u32 = 256;

const FAULTS_WINDOW: Duration = Duration::from_secs(60);

/// Gossip state of all connected peers.
#[derive(Debug, Default)]
pub(super) struct Scheduler {
    peers: BTreeMap<NodeId, Peer>,
    in_progress: usize,
}

#[derive(Debug, Default)]
struct Peer {
    pending: Vec<Notice>,
    /// When the next synchronization is due.
    sync_at: Option<Timestamp>,
    /// Whether the first synchronization is outstanding. Pushed notices are deferred until it completes.
    /// Otherwise a notice that closes the mesh could exclude nodes whose certificates have not arrived yet.
    awaits_first_sync: bool,
    /// Whether this node opened the connection, which makes it responsible for periodic synchronization.
    is_dialler: bool,
    is_busy: bool,
    /// Whether the peer rejects gossip because it trusts no authority yet. The peer initiates an exchange
    /// once it does.
    is_unsupported: bool,
    served: u32,
    faults: u32,
    faults_since: Timestamp,
}

/// An exchange to run with a peer.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Exchange {
    /// Synchronize the complete tables.
    Sync,
    /// Send these notices.
    Push(Vec<Notice>),
}

/// The result of an exchange.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Done,
    Failed,
    /// The peer does not serve gossip streams.
    Unsupported,
}

impl Scheduler {
    pub(super) fn connected(&mut self, now: Timestamp, id: NodeId, dialled: bool) {
        let sync_at = dialled.then_some(now);
        let peer = Peer { is_dialler: dialled, awaits_first_sync: dialled, sync_at, ..Peer::default() };
        self.peers.insert(id, peer);
    }

    pub(super) fn disconnected(&mut self, id: &NodeId) {
        self.peers.remove(id);
    }

    /// Queues a notice for the peers that `needs_it` selects. Returns the number of peers that it was queued for.
    pub(super) fn push(
        &mut self,
        now: Timestamp,
        notice: &Notice,
        needs_it: impl Fn(&NodeId) -> bool,
    ) -> usize {
        let others = self.peers.iter_mut().filter(|(id, peer)| needs_it(id) && !peer.is_unsupported);
        let mut queued = 0;
        for (_, peer) in others {
            if peer.pending.len() < PENDING_MAX {
                peer.pending.push(notice.clone());
                queued += 1;
            } else {
                peer.pending.clear();
                peer.sync_at = Some(now);
            }
        }
        queued
    }

    /// Records that peer `id` already has `notice`, and removes the notice from that peer's queue.
    pub(super) fn knows(&mut self, id: &NodeId, notice: &Notice) {
        if let Some(peer) = self.peers.get_mut(id) {
            peer.pending.retain(|waiting| waiting.hash() != notice.hash());
        }
    }

    /// Schedules synchronization with all peers after the authorities or the segments changed. `is_new` means that this node
    /// had no authority before.
    pub(super) fn sync_with_all(&mut self, now: Timestamp, is_new: bool) {
        for peer in self.peers.values_mut().filter(|peer| !peer.is_unsupported) {
            peer.sync_at = Some(now);
            peer.awaits_first_sync |= is_new;
        }
    }

    /// Returns whether to ignore a peer's pushed notices because the first synchronization is outstanding. If
    /// so, schedules another synchronization to fetch them.
    pub(super) fn postpones(&mut self, now: Timestamp, id: &NodeId) -> bool {
        let Some(peer) = self.peers.get_mut(id).filter(|peer| peer.awaits_first_sync) else { return false };
        // Preserve the retry delay if the last attempt failed.
        peer.sync_at.get_or_insert(now);
        true
    }

    /// Reschedules all outbound exchanges that were in progress.
    pub(super) fn reschedule_all(&mut self, now: Timestamp) {
        self.in_progress = 0;
        for peer in self.peers.values_mut().filter(|peer| peer.is_busy) {
            (peer.is_busy, peer.sync_at) = (false, Some(now));
        }
    }

    /// Returns the next due exchange, if the concurrency limit allows. The caller must report its outcome to
    /// [`done`](Self::done).
    pub(super) fn next(&mut self, now: Timestamp) -> Option<(NodeId, Exchange)> {
        if self.in_progress >= OUTBOUND_MAX {
            return None;
        }
        let is_due = |peer: &Peer| !peer.pending.is_empty() || peer.sync_at.is_some_and(|at| at <= now);
        let mut due =
            self.peers.iter_mut().filter(|(_, peer)| !peer.is_busy && !peer.is_unsupported && is_due(peer));
        let (id, peer) = due.next()?;
        peer.is_busy = true;
        self.in_progress += 1;
        let pending = std::mem::take(&mut peer.pending);
        let exchange_kind = match peer.sync_at.take_if(|at| *at <= now) {
            Some(_) => Exchange::Sync,
            None => Exchange::Push(pending),
        };
        Some((*id, exchange_kind))
    }

    pub(super) fn done(&mut self, now: Timestamp, id: &NodeId, outcome: Outcome) {
        self.in_progress = self.in_progress.saturating_sub(1);
        let Some(peer) = self.peers.get_mut(id) else { return };
        peer.is_busy = false;
        // Keep deferring pushed notices if the exchange failed or another synchronization is scheduled.
        peer.awaits_first_sync &= outcome == Outcome::Failed || peer.sync_at.is_some();
        match outcome {
            Outcome::Done if peer.is_dialler && peer.sync_at.is_none() => {
                peer.sync_at = Some(now + SYNC_INTERVAL);
            }
            Outcome::Done => {}
            Outcome::Failed => peer.sync_at = Some(now + RETRY),
            Outcome::Unsupported => {
                (peer.is_unsupported, peer.sync_at) = (true, None);
                peer.pending.clear();
            }
        }
    }

    /// Returns when the next synchronization is due, or `None` if it first has to wait for [`done`](Self::done).
    pub(super) fn deadline(&self) -> Option<Timestamp> {
        if self.in_progress >= OUTBOUND_MAX {
            return None;
        }
        let idle = self.peers.values().filter(|peer| !peer.is_busy && !peer.is_unsupported);
        idle.filter_map(|peer| peer.sync_at).min()
    }

    /// Returns whether a peer may start an exchange. If so, the caller must call [`served`](Self::served)
    /// afterwards.
    pub(super) fn serve(&mut self, now: Timestamp, id: &NodeId) -> bool {
        let Some(peer) = self.peers.get_mut(id) else { return false };
        peer.is_unsupported = false;
        if now.since(peer.faults_since) >= FAULTS_WINDOW {
            (peer.faults, peer.faults_since) = (0, now);
        }
        let may = peer.served < INBOUND_MAX && peer.faults < FAULTS_MAX;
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
#[path = "scheduler_test.rs"]
mod tests;

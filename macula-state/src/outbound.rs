//! The main task of [`SharedState`], which runs timers and sends queued messages.
//!
//! All messages to a peer are sent in order on one transport lane of one connection. If the connection was
//! closed for being idle, all messages were delivered and a new connection is opened when needed. After any
//! other close, the last messages may have been lost, so the replica is told to resynchronize.

use std::collections::BTreeSet;
use std::time::Duration;

use macula_proto::erase::boxed;
use macula_proto::{NodeId, Realm};
use macula_transport::{CloseReason, LaneError, LaneId, LaneSender, PeerEvent, Transport};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};
use tokio_util::sync::CancellationToken;

use super::message::Message;
use super::service::SharedState;

const TICK: Duration = Duration::from_secs(1);

/// Delay before retrying an unreachable peer.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// Time allowed at shutdown for flushing the last changes to the disk and to peers.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(2_500);

/// The sending state for one peer.
#[derive(Default)]
pub(super) struct PeerLink {
    /// The transport lane to the peer. It is reset whenever messages may have been lost.
    lane: Option<LaneSender>,
    is_busy: bool,
    paused_until: Option<Instant>,
}

/// A guard for a send task. If it is dropped before completion, the peer is reported as lost and retried
/// after a delay.
struct SendGuard<T: Transport> {
    state: SharedState<T>,
    node: NodeId,
    is_done: bool,
}

impl<T: Transport> SendGuard<T> {
    const fn end(&mut self) {
        self.is_done = true;
    }
}

impl<T: Transport> Drop for SendGuard<T> {
    fn drop(&mut self) {
        if !self.is_done {
            self.state.lost(&self.node);
        }
        if let Some(link) = self.state.inner.links.lock().get_mut(&self.node) {
            link.is_busy = false;
            if !self.is_done {
                link.lane = None;
                link.paused_until = Some(Instant::now() + RECONNECT_DELAY);
            }
        }
    }
}

impl<T: Transport> SharedState<T> {
    /// Replicates and persists shared state until `stop` is cancelled, then flushes the last changes to the
    /// disk and to peers.
    pub async fn run(&self, stop: CancellationToken) {
        let mut tasks = JoinSet::new();
        let work = async {
            tokio::join!(self.send(&mut tasks), self.save(), self.shrink_file(), self.maintain_blobs())
        };
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            _ = work => {}
        }
        self.inner.realms.values().for_each(|realm_state| realm_state.replica.lock().peers.flush());
        let last = async {
            tokio::join!(self.save_all(), self.send_all(&mut tasks));
            // Send the acknowledgements for what was just saved.
            self.send_all(&mut tasks).await;
            self.close_store().await;
        };
        if timeout(SHUTDOWN_TIMEOUT, last).await.is_err() {
            tracing::warn!("timed out flushing the last shared state changes to disk and to other nodes");
        }
        self.end_saving();
    }

    /// Runs the timers and sends queued messages. Never returns.
    async fn send(&self, tasks: &mut JoinSet<()>) {
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                // The task's guard has already recorded the outcome.
                Some(_) = tasks.join_next() => {}
                _ = ticks.tick() => self.tick(),
                () = self.inner.to_send.notified() => {}
            }
            self.send_waiting(tasks);
        }
    }

    async fn send_all(&self, tasks: &mut JoinSet<()>) {
        self.send_waiting(tasks);
        while self.is_sending() && tasks.join_next().await.is_some() {
            self.send_waiting(tasks);
        }
    }

    /// Returns whether a send is in progress to a connected node or to a replica that is not departing.
    /// Dialling a departed node would only time out.
    fn is_sending(&self) -> bool {
        let mut dialled = Vec::new();
        for (node, link) in self.inner.links.lock().iter().filter(|(_, link)| link.is_busy) {
            if link.lane.is_some() || self.inner.transport.is_connected(node) {
                return true;
            }
            dialled.push(*node);
        }
        self.inner
            .realms
            .values()
            .any(|realm_state| dialled.iter().any(|node| realm_state.replica.lock().stays(node)))
    }

    /// Spawns a send task for each peer that has queued messages and is neither busy nor paused.
    fn send_waiting(&self, tasks: &mut JoinSet<()>) {
        let waiting: BTreeSet<NodeId> = self
            .inner
            .realms
            .values()
            .flat_map(|realm_state| realm_state.replica.lock().peers.waiting().collect::<Vec<_>>())
            .collect();
        let mut links = self.inner.links.lock();
        let now = Instant::now();
        links.retain(|_, link| {
            link.paused_until = link.paused_until.filter(|until| *until > now);
            link.is_busy || link.lane.is_some() || link.paused_until.is_some()
        });
        let begin = |node: &NodeId| {
            let link = links.entry(*node).or_default();
            let is_free = !link.is_busy && link.paused_until.is_none();
            link.is_busy |= is_free;
            is_free
        };
        let begun: Vec<NodeId> = waiting.into_iter().filter(begin).collect();
        // Unlock first: a runtime that is shutting down drops a spawned task immediately, and the task's
        // `SendGuard` then takes this lock.
        drop(links);
        for node in begun {
            let mut sending = SendGuard { state: self.clone(), node, is_done: false };
            tasks.spawn(boxed(async move {
                if sending.state.send_to(node).await.is_some() {
                    sending.end();
                }
            }));
        }
    }

    /// Sends to a peer until its outboxes are empty. Returns `None` if messages may have been lost.
    async fn send_to(&self, node: NodeId) -> Option<()> {
        let mut lane = self.lane(node).await?;
        loop {
            let messages = self.take(node);
            if messages.is_empty() {
                return Some(());
            }
            for (realm, message) in messages {
                let frame = message.to_frame(realm).inspect_err(|cause| {
                    tracing::error!(peer = %node, %cause, "shared state message is too large for a frame");
                });
                let Ok(mut frame) = frame else { continue };
                while let Err(LaneError::Closed(back) | LaneError::Full(back)) = lane.send(frame).await {
                    if self.inner.links.lock().get(&node).is_some_and(|link| link.lane.is_some()) {
                        return None;
                    }
                    lane = self.lane(node).await?;
                    frame = back;
                }
            }
        }
    }

    /// Returns the lane to a peer. It is cached until [`on_peer`](Self::on_peer) reports how its connection
    /// ended.
    async fn lane(&self, node: NodeId) -> Option<LaneSender> {
        let known = self.inner.links.lock().get(&node).and_then(|link| link.lane.clone());
        if known.is_some() {
            return known;
        }
        let lane = self.inner.transport.lane(node, LaneId::STATE).await.ok()?;
        self.inner.links.lock().entry(node).or_default().lane = Some(lane.clone());
        Some(lane)
    }

    /// Takes the queued messages for a peer, omitting the objects that it may not see.
    fn take(&self, node: NodeId) -> Vec<(&Realm, Message)> {
        let mut all = Vec::new();
        for (realm, realm_state) in &self.inner.realms {
            let messages = realm_state.replica.lock().peers.take(&node);
            let mut hidden = BTreeSet::new();
            for message in messages {
                let object = message.object().cloned();
                match self.as_seen_by(node, realm, message) {
                    Some(message) => all.push((realm, message)),
                    None => hidden.extend(object),
                }
            }
            if !hidden.is_empty() {
                realm_state.replica.lock().withhold_from(&node, &hidden);
                // Wake the writers that are waiting for this peer's acknowledgement.
                realm_state.activity.send_modify(|activity| *activity += 1);
            }
        }
        all
    }

    /// Handles a connection event. Messages in flight may be lost when a connection closes.
    pub fn on_peer(&self, event: &PeerEvent) {
        if let PeerEvent::Up(peer) = event {
            self.note_release(peer);
        }
        let PeerEvent::Down { id, reason } = event else { return };
        let is_all_delivered = matches!(reason, CloseReason::Idle | CloseReason::Evicted);
        if let Some(link) = self.inner.links.lock().get_mut(id)
            && (is_all_delivered || !link.is_busy)
        {
            link.lane = None;
        }
        if matches!(reason, CloseReason::Shutdown) {
            for realm_state in self.inner.realms.values() {
                realm_state.replica.lock().on_leaving(self.inner.now(), *id);
                realm_state.activity.send_modify(|activity| *activity += 1);
            }
        }
        if !is_all_delivered {
            self.lost(id);
        }
        if matches!(reason, CloseReason::Shutdown) {
            self.inner.realms.values().for_each(|realm_state| realm_state.replica.lock().resync.cancel(id));
        }
    }
}

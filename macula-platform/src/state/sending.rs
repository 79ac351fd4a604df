//! The task behind [`SharedState`]: what is due, and what is to be sent.
//!
//! All that a node is told goes over one lane of one connection, in order. A connection that was closed because nobody used it has delivered
//! everything, and a new one takes its place. After any other end, what was sent last may be lost: the replica is told.

use std::collections::BTreeSet;
use std::time::Duration;

use macula_proto::{NodeId, Realm};
use macula_transport::{CloseReason, LaneError, LaneId, LaneSender, PeerEvent, Transport};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};
use tokio_util::sync::CancellationToken;

use super::message::Message;
use super::service::SharedState;

const TICK: Duration = Duration::from_secs(1);

/// A node that could not be reached is left alone for so long.
const PAUSE: Duration = Duration::from_secs(1);

/// How long what changed last may take to get to the disk and to other nodes when this one ends.
const END_MAX: Duration = Duration::from_millis(2_500);

/// The way to one node.
#[derive(Default)]
pub(super) struct Line {
    /// Of the connection over which all was sent since something was lost.
    lane: Option<LaneSender>,
    is_busy: bool,
    paused_until: Option<Instant>,
}

/// Sends to a node. If that fails, or is dropped before it is done, the node is left alone for a while.
struct Sending<T: Transport> {
    state: SharedState<T>,
    node: NodeId,
    is_done: bool,
}

impl<T: Transport> Sending<T> {
    const fn end(&mut self) {
        self.is_done = true;
    }
}

impl<T: Transport> Drop for Sending<T> {
    fn drop(&mut self) {
        if !self.is_done {
            self.state.lost(&self.node);
        }
        if let Some(line) = self.state.inner.lines.lock().get_mut(&self.node) {
            line.is_busy = false;
            if !self.is_done {
                (line.lane, line.paused_until) = (None, Some(Instant::now() + PAUSE));
            }
        }
    }
}

impl<T: Transport> SharedState<T> {
    /// Takes part until told to stop: then all that changed goes to the disk, and to other nodes.
    pub async fn run(&self, stop: CancellationToken) {
        let mut tasks = JoinSet::new();
        let both = async { tokio::join!(self.send(&mut tasks), self.save()) };
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            _ = both => {}
        }
        let last = async {
            tokio::join!(self.save_all(), self.send_all(&mut tasks));
            // That it is saved, for those who asked.
            self.send_all(&mut tasks).await;
            self.close_store().await;
        };
        if timeout(END_MAX, last).await.is_err() {
            tracing::warn!("not all that changed last in shared state got to the disk and to other nodes");
        }
        self.end_saving();
    }

    /// Does what is due, and sends what waits, for ever.
    async fn send(&self, tasks: &mut JoinSet<()>) {
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                // Its line says what became of it.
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

    /// Returns whether something is being sent to a connected node, or to a keeper that stays. Dialling a node that has departed would
    /// only time out.
    fn is_sending(&self) -> bool {
        let mut dialled = Vec::new();
        for (node, line) in self.inner.lines.lock().iter().filter(|(_, line)| line.is_busy) {
            if line.lane.is_some() || self.inner.transport.is_connected(node) {
                return true;
            }
            dialled.push(*node);
        }
        self.inner.realms.values().any(|part| dialled.iter().any(|node| part.replica.lock().stays(node)))
    }

    /// Begins to send to all nodes for which something waits, and that can be reached.
    fn send_waiting(&self, tasks: &mut JoinSet<()>) {
        let waiting: BTreeSet<NodeId> = self
            .inner
            .realms
            .values()
            .flat_map(|part| part.replica.lock().waiting().collect::<Vec<_>>())
            .collect();
        let mut lines = self.inner.lines.lock();
        let now = Instant::now();
        lines.retain(|_, line| {
            line.paused_until = line.paused_until.filter(|until| *until > now);
            line.is_busy || line.lane.is_some() || line.paused_until.is_some()
        });
        let begin = |node: &NodeId| {
            let line = lines.entry(*node).or_default();
            let is_free = !line.is_busy && line.paused_until.is_none();
            line.is_busy |= is_free;
            is_free
        };
        let begun: Vec<NodeId> = waiting.into_iter().filter(begin).collect();
        // A runtime that is shut down drops a task at once, which locks them.
        drop(lines);
        for node in begun {
            let mut sending = Sending { state: self.clone(), node, is_done: false };
            tasks.spawn(async move {
                if sending.state.send_to(node).await.is_some() {
                    sending.end();
                }
            });
        }
    }

    /// Sends all that waits for a node, also what comes meanwhile. `None` if something may be lost.
    async fn send_to(&self, node: NodeId) -> Option<()> {
        let mut lane = self.lane(node).await?;
        loop {
            let messages = self.take(node);
            if messages.is_empty() {
                return Some(());
            }
            for (realm, message) in messages {
                let frame = message.to_frame(realm).inspect_err(|cause| {
                    tracing::error!(peer = %node, %cause, "shared state does not fit a message");
                });
                let Ok(mut frame) = frame else { continue };
                while let Err(LaneError::Closed(back) | LaneError::Full(back)) = lane.send(frame).await {
                    if self.inner.lines.lock().get(&node).is_some_and(|line| line.lane.is_some()) {
                        return None;
                    }
                    (lane, frame) = (self.lane(node).await?, back);
                }
            }
        }
    }

    /// The lane to a node. It stays the same until [`on_peer`](Self::on_peer) says what became of its connection.
    async fn lane(&self, node: NodeId) -> Option<LaneSender> {
        let known = self.inner.lines.lock().get(&node).and_then(|line| line.lane.clone());
        if known.is_some() {
            return known;
        }
        let lane = self.inner.transport.lane(node, LaneId::STATE).await.ok()?;
        self.inner.lines.lock().entry(node).or_default().lane = Some(lane.clone());
        Some(lane)
    }

    /// What waits for a node, without what it may not see.
    fn take(&self, node: NodeId) -> Vec<(&Realm, Message)> {
        let mut all = Vec::new();
        for (realm, part) in &self.inner.realms {
            let messages = part.replica.lock().take(&node);
            let mut hidden = BTreeSet::new();
            for message in messages {
                let object = message.object().cloned();
                match self.as_seen_by(node, realm, message) {
                    Some(message) => all.push((realm, message)),
                    None => hidden.extend(object),
                }
            }
            if !hidden.is_empty() {
                part.replica.lock().kept_from(&node, &hidden);
                // Whoever waits for copies need not wait for this one.
                part.heard.send_modify(|heard| *heard += 1);
            }
        }
        all
    }

    /// A connection came or went. What was under way to a node may be lost with it.
    pub fn on_peer(&self, event: &PeerEvent) {
        let PeerEvent::Down { id, reason } = event else { return };
        let is_all_delivered = matches!(reason, CloseReason::Idle | CloseReason::Evicted);
        if let Some(line) = self.inner.lines.lock().get_mut(id)
            && (is_all_delivered || !line.is_busy)
        {
            line.lane = None;
        }
        if matches!(reason, CloseReason::Shutdown) {
            for part in self.inner.realms.values() {
                part.replica.lock().on_leaving(self.inner.now(), *id);
                part.heard.send_modify(|heard| *heard += 1);
            }
        }
        if !is_all_delivered {
            self.lost(id);
        }
    }
}

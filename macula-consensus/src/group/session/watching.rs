//! The server and client sides of watch streams.

use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Frame, NodeId, report};
use macula_transport::{ResetCode, StreamRx, StreamTx, Transport};
use parking_lot::Mutex;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::group::session::client::Client;
use crate::group::session::feed::{Interest, change_in, change_out, covers_log};
use crate::group::wire::message::GroupInfo;
use crate::group::wire::server::Responder;
use crate::objects::Change;
use crate::raft::Group;
use crate::{GroupId, LogStore};

/// Delay between attempts to open a watch.
const PAUSE: Duration = Duration::from_millis(100);

/// Time without contact with the leader or a quorum after which a member stops serving watches.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(1);

/// Interval at which a member that has lost contact checks whether contact is restored.
const RECHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Time that a watch on a draining connection overlaps with its replacement.
const OVERLAP: Duration = Duration::from_secs(1);

/// Interval at which a node checks whether it still needs its watch.
const USE_CHECK_INTERVAL: Duration = Duration::from_secs(10);

impl<T: Transport, S: LogStore> Responder<T, S> {
    /// Streams changes and returns the reset code: [`ResetCode::UNKNOWN`] if this node is not a member or may
    /// have missed changes, and [`ResetCode::OVERLOADED`] if the watcher must resubscribe after
    /// lagging or a policy change.
    pub(crate) async fn stream_changes(
        &self,
        from: NodeId,
        first: Frame,
        tx: &mut T::Tx,
        rx: &mut T::Rx,
    ) -> ResetCode {
        let Ok((_, group_id, more)) = Interest::from_frame(&first) else { return ResetCode::PROTOCOL };
        let Some(group) =
            self.agent.member().map(|member| member.group).filter(|group| group.id() == group_id)
        else {
            return ResetCode::UNKNOWN;
        };
        let mut changes = group.watch();
        let gap = wait_for_gap(&group);
        tokio::pin!(gap);
        let mut interest = Interest::default();
        let gate = &self.agent.env.gate;
        let generation = gate.generation();
        if let Err(code) = add(&mut interest, self.agent.guard.allowed(from, more), &group, tx).await {
            return code;
        }
        loop {
            tokio::select! {
                frame = rx.recv() => {
                    let Ok(Some(frame)) = frame else { return ResetCode::CANCELLED };
                    let Ok((_, _, more)) = Interest::from_frame(&frame) else { return ResetCode::PROTOCOL };
                    if let Err(code) = add(&mut interest, self.agent.guard.allowed(from, more), &group, tx).await {
                        return code;
                    }
                }
                () = group.ended() => return ResetCode::UNKNOWN,
                () = &mut gap => return ResetCode::UNKNOWN,
                change = changes.recv() => match change {
                    Ok(change) if !interest.wants(&change) => {}
                    // The policy changed, so the subscriptions must be checked again.
                    Ok(_) if gate.generation() != generation => return ResetCode::OVERLOADED,
                    Ok(change) => if let Err(code) = send(&change, tx).await { return code },
                    Err(RecvError::Lagged(_)) => return ResetCode::OVERLOADED,
                    Err(RecvError::Closed) => return ResetCode::UNKNOWN,
                },
            }
        }
    }
}

/// Completes when this member's changes are no longer complete: it has lost contact, or has installed a snapshot
/// since this call.
fn wait_for_gap<S: LogStore>(group: &Group<S>) -> impl Future<Output = ()> {
    let mut snapshots = group.watch_snapshots();
    async move {
        tokio::select! {
            () = wait_for_lost_contact(group) => {}
            _ = snapshots.changed() => {}
        }
    }
}

/// Completes when this member's state may be stale.
async fn wait_for_lost_contact<S: LogStore>(group: &Group<S>) {
    let mut roles = group.roles();
    loop {
        let silence = group.time_since_contact();
        if silence >= CONTACT_TIMEOUT {
            return;
        }
        // A sole voter is always up to date and needs no timer.
        let is_alone = silence.is_zero() && group.lead().voters == [group.me()];
        tokio::select! {
            changed = roles.changed() => if !changed { return },
            () = tokio::time::sleep(CONTACT_TIMEOUT - silence), if !is_alone => {}
        }
    }
}

/// Completes when the member regains contact with the leader or a quorum, or has stopped.
async fn wait_for_contact<S: LogStore>(group: &Group<S>) {
    let reading_interest = async {
        while group.time_since_contact() >= CONTACT_TIMEOUT {
            tokio::time::sleep(RECHECK_INTERVAL).await;
        }
    };
    tokio::select! {
        () = group.ended() => {}
        () = reading_interest => {}
    }
}

/// Adds subscriptions and sends their current state.
async fn add<S: LogStore>(
    interest: &mut Interest,
    more: Interest,
    group: &Group<S>,
    tx: &mut impl StreamTx,
) -> Result<(), ResetCode> {
    let present = group.with_objects(|objects| more.present(objects));
    if !interest.add(more) {
        return Err(ResetCode::PROTOCOL);
    }
    for change in present {
        send(&change, tx).await?;
    }
    Ok(())
}

async fn send(change: &Change, tx: &mut impl StreamTx) -> Result<(), ResetCode> {
    let frame = change_out(change).map_err(|_| ResetCode::PROTOCOL)?;
    tx.send(frame).await.map_err(|_| ResetCode::CANCELLED)
}

impl<T: Transport, S: LogStore> Client<T, S> {
    /// Keeps the watched state up to date until `stop` is cancelled.
    pub(crate) async fn watch(self: Arc<Self>, stop: CancellationToken) {
        while !stop.is_cancelled() {
            let watching = async {
                let mut fresh = self.watched.fresh();
                while self.interest().is_empty() && fresh.changed().await.is_ok() {}
                tokio::select! {
                    () = self.watch_once() => {}
                    () = self.until_unwatched() => {}
                    () = self.agent.wait_for_group_change() => {}
                }
                self.watched.end();
                tokio::time::sleep(PAUSE).await;
            };
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                () = watching => {}
            }
        }
    }

    /// Completes when nothing is watched any more, in a mesh where an open stream costs traffic.
    async fn until_unwatched(&self) {
        loop {
            tokio::time::sleep(USE_CHECK_INTERVAL).await;
            if self.session_now().session.is_none()
                && self.agent.saves_traffic()
                && !self.watched.retain_used()
            {
                return;
            }
        }
    }

    /// Receives changes from the local replica or a remote member, until that source ends.
    async fn watch_once(&self) {
        let Some(member) = self.agent.member() else { return self.watch_remote().await };
        if member.group.time_since_contact() < CONTACT_TIMEOUT {
            return self.watch_local(&member.group).await;
        }
        tokio::select! {
            () = self.watch_remote() => {}
            () = wait_for_contact(&member.group) => {}
        }
    }

    /// Watches through a remote member, preferably the leader.
    async fn watch_remote(&self) {
        let info = self.agent.info();
        let me = self.agent.me();
        let Some(GroupInfo { group, leader, voters, .. }) = info else { return };
        let is_open = |node: &NodeId| *node != me && !self.agent.env.peers.is_gone(node);
        let is_reached = |node: &NodeId| !self.agent.is_unreachable(node);
        let leader = leader.map(|leader| leader.node).filter(is_reached);
        let voters: Vec<NodeId> = voters.iter().map(|voter| voter.node).filter(is_open).collect();
        let reached: Vec<NodeId> = voters.iter().copied().filter(is_reached).collect();
        // Reachability information may be stale, so fall back to all voters.
        let others = if reached.is_empty() { &voters } else { &reached };
        let node = leader.filter(is_open).or_else(|| self.agent.sample(others, 1).pop());
        if let Some(node) = node {
            self.watch_at(node, group).await;
        }
    }

    fn apply_change(&self, change: &Change) {
        let has_other_leader = self.watched.on_change(change);
        if let Change::Election { election, leader, .. } = change
            && has_other_leader
        {
            let leader = leader.as_ref().map_or_else(|| "nobody".into(), |leader| leader.owner.to_string());
            let events = &self.agent.events;
            let realm = &self.agent.realm;
            report!(
                events,
                Debug,
                "election_led",
                "an election's leader changed",
                realm = realm,
                election = election,
                leader = leader
            );
        }
    }

    /// Returns all of this node's subscriptions.
    fn interest(&self) -> Interest {
        Interest { session: self.session_now().session, ..self.watched.all() }
    }

    /// Watches the local replica.
    async fn watch_local(&self, group: &Group<S>) {
        self.watched.begin(group.id());
        let gap = wait_for_gap(group);
        tokio::pin!(gap);
        let mut changes = group.watch();
        let mut fresh = self.watched.fresh();
        let mut more = self.interest();
        loop {
            if !more.is_empty() {
                for change in group.with_objects(|objects| more.present(objects)) {
                    self.apply_change(&change);
                }
                more = Interest::default();
            }
            tokio::select! {
                biased;
                // The replica was abandoned or replaced.
                () = group.ended() => return,
                () = &mut gap => return,
                change = changes.recv() => match change {
                    Ok(change) => self.apply_change(&change),
                    Err(RecvError::Lagged(_)) => more = self.interest(),
                    Err(RecvError::Closed) => return,
                },
                changed = fresh.changed() => match changed {
                    Ok(()) => more = self.watched.take_fresh(),
                    Err(_) => return,
                },
            }
        }
    }

    /// Watches through `node`, and moves to the new connection whenever the old one starts draining.
    async fn watch_at(&self, node: NodeId, group: GroupId) {
        let mut stream = self.watch_stream(node, group).await;
        while let Some((tx, mut rx)) = stream {
            // A new stream starts with the state of elections and logs, but does not repeat lock grants.
            let overlap = tokio::time::timeout(OVERLAP, async move {
                // The member ends the watch when this half is dropped.
                let _tx = tx;
                while let Ok(Some(frame)) = rx.recv().await {
                    if let Ok(change @ Change::Lock { .. }) = change_in(&frame) {
                        self.apply_change(&change);
                    }
                }
            });
            let mut next = std::pin::pin!(self.watch_stream(node, group));
            stream = tokio::select! {
                ended = &mut next => ended,
                _ = overlap => next.await,
            };
        }
    }

    /// Receives changes on one stream. Returns the stream if it is still open but its connection is draining.
    async fn watch_stream(&self, node: NodeId, group: GroupId) -> Option<(T::Tx, T::Rx)> {
        let mut fresh = self.watched.fresh();
        let mut frames = self.interest().to_frames(&self.agent.realm, group).ok()?.into_iter();
        let first = frames.next()?;
        let Ok((mut tx, mut rx)) = self.agent.env.transport.stream(node, first).await else {
            self.agent.state.lock().participation.forget_leader();
            return None;
        };
        let draining = tx.draining();
        self.watched.begin(group);
        let sending_changes = async {
            loop {
                for frame in frames.by_ref() {
                    if tx.send(frame).await.is_err() {
                        return;
                    }
                }
                if fresh.changed().await.is_err() {
                    return;
                }
                let more = self.watched.take_fresh();
                if more.is_empty() {
                    continue;
                }
                let Ok(more) = more.to_frames(&self.agent.realm, group) else { return };
                frames = more.into_iter();
            }
        };
        let heard = Mutex::new(Instant::now());
        let listening = async {
            while let Ok(Some(frame)) = rx.recv().await {
                *heard.lock() = Instant::now();
                match change_in(&frame) {
                    Ok(Change::Log { log, .. }) if !covers_log(&frame) => {
                        self.watched.with_log(&log, |watched| watched.invalidate(false));
                    }
                    Ok(change) => self.apply_change(&change),
                    Err(cause) => return tracing::debug!(peer = %node, %cause, "received a malformed change"),
                }
            }
            self.agent.state.lock().participation.forget_leader();
        };
        tokio::select! {
            () = sending_changes => return None,
            () = listening => return None,
            () = self.messenger.until_lost(node, || *heard.lock()) => return None,
            () = draining.cancelled() => {}
        }
        Some((tx, rx))
    }
}

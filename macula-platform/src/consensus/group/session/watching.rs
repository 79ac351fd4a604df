//! Watching a group's objects: the side that is told, and the side that tells.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Frame, NodeId, report};
use macula_transport::{ResetCode, StreamRx, StreamTx, Transport};
use parking_lot::Mutex;
use tokio::sync::broadcast::error::RecvError;
use tokio_util::sync::CancellationToken;

use crate::consensus::group::member::agent::Agent;
use crate::consensus::group::session::client::Client;
use crate::consensus::group::session::feed::{Interest, change_in, change_out};
use crate::consensus::group::wire::message::GroupInfo;
use crate::consensus::objects::Change;
use crate::consensus::raft::Group;
use crate::consensus::{GroupId, LogStore};

/// Between two tries to find somebody who tells.
const PAUSE: Duration = Duration::from_millis(100);

/// A member that knows nothing newer for so long leaves it to others to tell of changes.
const OUT_OF_TOUCH: Duration = Duration::from_secs(1);

/// How often one that is out of touch looks whether it still is.
const LOOK_AGAIN: Duration = Duration::from_millis(100);

/// Streams on which one node is told at a time, at most: it needs one, and has another for a moment when it begins anew.
const STREAMS_OF_NODE_MAX: usize = 4;

/// What each node that is told of changes has, once for each of its streams.
pub(crate) type Watchers = Mutex<BTreeMap<NodeId, Arc<()>>>;

impl<T: Transport, S: LogStore> Agent<T, S> {
    /// Tells a node what it watches, as long as it does.
    pub(crate) async fn serve_watch(&self, from: NodeId, first: Frame, mut tx: T::Tx, mut rx: T::Rx) {
        let code = match self.admit_watcher(from) {
            Some(_stream) => self.tell_changes(from, first, &mut tx, &mut rx).await,
            None => ResetCode::OVERLOADED,
        };
        tx.reset(code);
        rx.stop(code);
    }

    /// `None`: the node has as many streams as it may.
    fn admit_watcher(&self, node: NodeId) -> Option<Arc<()>> {
        let mut watchers = self.watchers.lock();
        watchers.retain(|_, streams| Arc::strong_count(streams) > 1);
        let streams = watchers.entry(node).or_default();
        (Arc::strong_count(streams) <= STREAMS_OF_NODE_MAX).then(|| streams.clone())
    }

    /// Until something else is to be done. Returns what the node is told then: if this one is no member, or others may know more,
    /// [`ResetCode::UNKNOWN`]; if it lagged behind and has to begin anew, or policy has changed, [`ResetCode::OVERLOADED`].
    async fn tell_changes(&self, from: NodeId, first: Frame, tx: &mut T::Tx, rx: &mut T::Rx) -> ResetCode {
        let Ok((_, asked, more)) = Interest::from_frame(&first) else { return ResetCode::PROTOCOL };
        let Some(group) = self.member().map(|member| member.group).filter(|group| group.id() == asked) else {
            return ResetCode::UNKNOWN;
        };
        let mut changes = group.watch();
        let out_of_touch = until_out_of_touch(&group);
        tokio::pin!(out_of_touch);
        let mut interest = Interest::default();
        let gate = &self.env.gate;
        let generation = gate.generation();
        if let Err(code) = add(&mut interest, self.allowed(from, more), &group, tx).await {
            return code;
        }
        loop {
            tokio::select! {
                frame = rx.recv() => {
                    let Ok(Some(frame)) = frame else { return ResetCode::CANCELLED };
                    let Ok((_, _, more)) = Interest::from_frame(&frame) else { return ResetCode::PROTOCOL };
                    if let Err(code) = add(&mut interest, self.allowed(from, more), &group, tx).await {
                        return code;
                    }
                }
                () = group.ended() => return ResetCode::UNKNOWN,
                () = &mut out_of_touch => return ResetCode::UNKNOWN,
                change = changes.recv() => match change {
                    Ok(change) if !interest.wants(&change) => {}
                    // It may see more now, or less.
                    Ok(_) if gate.generation() != generation => return ResetCode::OVERLOADED,
                    Ok(change) => if let Err(code) = send(&change, tx).await { return code },
                    Err(RecvError::Lagged(_)) => return ResetCode::OVERLOADED,
                    Err(RecvError::Closed) => return ResetCode::UNKNOWN,
                },
            }
        }
    }
}

/// Returns when others may know more of the group than this member.
async fn until_out_of_touch<S: LogStore>(group: &Group<S>) {
    let mut roles = group.roles();
    loop {
        let silence = group.out_of_touch();
        if silence >= OUT_OF_TOUCH {
            return;
        }
        // The only voter depends on nobody, and needs no timer.
        let is_alone = silence.is_zero() && group.lead().voters.len() == 1;
        tokio::select! {
            changed = roles.changed() => if !changed { return },
            () = tokio::time::sleep(OUT_OF_TOUCH - silence), if !is_alone => {}
        }
    }
}

/// Returns when a member that was out of touch is not any more, or is no member.
async fn until_in_touch<S: LogStore>(group: &Group<S>) {
    let looking = async {
        while group.out_of_touch() >= OUT_OF_TOUCH {
            tokio::time::sleep(LOOK_AGAIN).await;
        }
    };
    tokio::select! {
        () = group.ended() => {}
        () = looking => {}
    }
}

/// Takes in what somebody wants to watch as well, and tells how it is now.
async fn add<S: LogStore>(
    interest: &mut Interest,
    more: Interest,
    group: &Group<S>,
    tx: &mut impl StreamTx,
) -> Result<(), ResetCode> {
    let present = group.look(|objects| more.present(objects));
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
    /// Keeps this node told of what it watches, until told to stop.
    pub(crate) async fn watch(self: Arc<Self>, stop: CancellationToken) {
        while !stop.is_cancelled() {
            let watching = async {
                let mut fresh = self.watched.fresh();
                while self.interest().is_empty() && fresh.changed().await.is_ok() {}
                self.watch_once().await;
                tokio::time::sleep(PAUSE).await;
            };
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                () = watching => {}
            }
        }
    }

    /// Watches at one member until that ends.
    async fn watch_once(&self) {
        let Some(member) = self.agent.member() else { return self.watch_elsewhere().await };
        if member.group.out_of_touch() < OUT_OF_TOUCH {
            return self.watch_here(&member.group).await;
        }
        tokio::select! {
            () = self.watch_elsewhere() => {}
            () = until_in_touch(&member.group) => {}
        }
    }

    /// Watches at another member: at the leader, if it is known and can be reached.
    async fn watch_elsewhere(&self) {
        let info = self.agent.info();
        let me = self.agent.me();
        let Some(GroupInfo { group, leader, voters, .. }) = info else { return };
        let is_open = |node: &NodeId| *node != me && !self.agent.env.peers.is_gone(node);
        let is_reached = |node: &NodeId| !self.agent.is_out_of_reach(node);
        let leader = leader.map(|leader| leader.node).filter(is_reached);
        let voters: Vec<NodeId> = voters.iter().map(|voter| voter.node).filter(is_open).collect();
        let reached: Vec<NodeId> = voters.iter().copied().filter(is_reached).collect();
        // What is known of a cut may be out of date.
        let others = if reached.is_empty() { &voters } else { &reached };
        let node = leader.filter(is_open).or_else(|| self.agent.sample(others, 1).pop());
        if let Some(node) = node {
            self.watch_at(node, group).await;
        }
    }

    fn take_in(&self, change: &Change) {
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
                "an election has another leader",
                realm = realm,
                election = election,
                leader = leader
            );
        }
    }

    /// All that this node watches.
    fn interest(&self) -> Interest {
        Interest { session: self.session_now().session, ..self.watched.all() }
    }

    /// This node is a member, and looks at its own objects.
    async fn watch_here(&self, group: &Group<S>) {
        self.watched.begin(group.id());
        let out_of_touch = until_out_of_touch(group);
        tokio::pin!(out_of_touch);
        let mut changes = group.watch();
        let mut fresh = self.watched.fresh();
        let mut more = self.interest();
        loop {
            if !more.is_empty() {
                for change in group.look(|objects| more.present(objects)) {
                    self.take_in(&change);
                }
                more = Interest::default();
            }
            tokio::select! {
                biased;
                // This node gave up its part, or has another one.
                () = group.ended() => return,
                () = &mut out_of_touch => return,
                change = changes.recv() => match change {
                    Ok(change) => self.take_in(&change),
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

    async fn watch_at(&self, node: NodeId, group: GroupId) {
        let mut fresh = self.watched.fresh();
        let Ok(frames) = self.interest().to_frames(&self.agent.realm, group) else { return };
        let mut frames = frames.into_iter();
        let Some(first) = frames.next() else { return };
        let Ok((mut tx, mut rx)) = self.agent.env.transport.stream(node, first).await else {
            self.agent.state.lock().place.forget_leader();
            return;
        };
        self.watched.begin(group);
        let telling = async {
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
        let listening = async {
            while let Ok(Some(frame)) = rx.recv().await {
                match change_in(&frame) {
                    Ok(change) => self.take_in(&change),
                    Err(cause) => return tracing::debug!(peer = %node, %cause, "a change that is none"),
                }
            }
            self.agent.state.lock().place.forget_leader();
        };
        tokio::select! {
            () = telling => {}
            () = listening => {}
            () = self.agent.until_lost(node) => {}
        }
    }
}

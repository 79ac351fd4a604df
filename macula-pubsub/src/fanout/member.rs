//! A subscriber's membership in trees.
//!
//! ```text
//!   subscribed ── invited, or asked for a link ──▶ joining ── linked for a while ──▶ announced
//!       ▲                                             ▲  └── all links lost ◀────────────┘ │
//!       │                                             └────────────────────────────────────┘
//!       └── left ◀── grace period ◀── withdrawn ◀── too few subscribers remain
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use macula_dht::Directory;
use macula_proto::erase::boxed;
use macula_proto::{Access, Action, Contact, Frame, FrameKind, NodeId, Realm, Timestamp};
use macula_transport::Transport;
use rand::{Rng as _, RngExt as _};

use super::key::TreeKey;
use super::membership::Member;
use super::wire::{self, ControlFrame, TreeContent};
use super::{State, Trees};
use crate::Pattern;
use crate::fanout::tree::{ControlMessage, LinkInfo, Tree};
use crate::message::Incoming;
use crate::metrics::RefuseReason;

/// Minimum time a node stays linked before announcing its membership, so that the tree can stabilize.
/// Randomized up to twice this value.
pub(super) const ANNOUNCE_DELAY: Duration = Duration::from_secs(3);

/// Minimum interval between checks that a tree is still needed. Randomized up to twice this value.
const REVIEW_INTERVAL: Duration = Duration::from_secs(300);

/// Interval between directory lookups for peers while a node has no links.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(10);

/// Interval at which tree memberships are reconciled with subscriptions.
pub(super) const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);

/// Status of a tree that this node is a member of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TreeInfo {
    /// The tree's realm.
    pub realm: Realm,
    /// The exact pattern that the tree's members subscribe to.
    pub pattern: Pattern,
    /// This node's links, sorted by peer id.
    pub links: Vec<LinkInfo>,
    /// Whether this node has announced its membership. Until it does, publishers send it copies directly.
    pub is_announced: bool,
    /// Hop count of the most recently received message.
    pub last_hops: u32,
}

impl<T: Transport, D: Directory> Trees<T, D> {
    pub(crate) fn trees(&self) -> Vec<TreeInfo> {
        let Some(fanout) = self.fanout.get() else { return Vec::new() };
        let state = fanout.state.lock();
        let info = |(key, member): (&TreeKey, &Member)| TreeInfo {
            realm: key.realm.clone(),
            pattern: key.pattern.clone(),
            links: member.tree.links(),
            is_announced: member.is_announced,
            last_hops: member.last_hops,
        };
        state.members.iter().map(info).collect()
    }

    /// Handles a tree protocol frame.
    pub(crate) fn on_tree_frame(self: &Arc<Self>, from: NodeId, frame: Frame) -> Result<(), RefuseReason> {
        if self.fanout.get().is_none() {
            return Err(RefuseReason::UnknownKind);
        }
        if frame.kind() == FrameKind::TREE_MESSAGE {
            return self.on_tree_message(from, frame);
        }
        let (key, control_frame) = wire::read_control(from, &frame).ok_or(RefuseReason::Malformed)?;
        if !self.core.config.realms.contains(&key.realm) {
            return Err(RefuseReason::Realm);
        }
        match control_frame {
            // The sender needs no permission check, since an invitation only takes effect if this node
            // subscribes to the pattern.
            ControlFrame::Invite(others) => self.on_invitation(&key, others),
            ControlFrame::Message(sender, message) => self.on_control(&sender, &key, message),
        }
    }

    /// Passes a message received directly from its publisher through the reorder buffers of its trees.
    /// Returns `false` if this node is not a member of any of those trees.
    pub(crate) fn stage(self: &Arc<Self>, incoming: &Incoming) -> bool {
        let Some(fanout) = self.fanout.get().filter(|_| !incoming.positions.is_empty()) else { return false };
        let now = self.core.clock.now();
        let mut state = fanout.state.lock();
        let mut is_staged = false;
        for position in &incoming.positions {
            let key = TreeKey { realm: incoming.content.realm.clone(), pattern: position.pattern.clone() };
            let Some(member) = state.members.get_mut(&key) else { continue };
            let tree_content = TreeContent::direct(incoming.content.clone(), incoming.scope.clone());
            let mut out = Vec::new();
            member.tree.on_direct(now, wire::gossip(position, tree_content), &mut out);
            self.execute(&mut state, &key, out);
            is_staged = true;
        }
        self.plan(&mut state);
        is_staged
    }

    /// Runs tree maintenance. Never returns.
    pub(crate) async fn maintain_trees(self: &Arc<Self>) {
        let Some(fanout) = self.fanout.get() else { return std::future::pending().await };
        loop {
            let pause = self.run_due_maintenance();
            tokio::select! {
                biased;
                () = fanout.woken.notified() => {}
                () = tokio::time::sleep(pause.max(Duration::from_millis(1))) => {}
            }
        }
    }

    /// Leaves all trees and notifies their neighbours.
    pub(crate) fn leave_trees(self: &Arc<Self>) {
        let Some(fanout) = self.fanout.get() else { return };
        let mut state = fanout.state.lock();
        let keys: Vec<TreeKey> = state.members.keys().cloned().collect();
        keys.iter().for_each(|key| self.leave_tree(&mut state, key));
        state.publications.clear();
    }

    /// Drops the links to nodes that have died or left.
    pub(crate) fn drop_departed_peers(self: &Arc<Self>) {
        let Some(fanout) = self.fanout.get() else { return };
        let now = self.core.clock.now();
        let mut state = fanout.state.lock();
        for member in state.members.values_mut() {
            let gone = member.tree.links().into_iter().filter(|link| self.core.routes.is_gone(&link.peer));
            gone.collect::<Vec<_>>().iter().for_each(|link| member.tree.on_lost(now, &link.peer));
        }
        self.plan(&mut state);
    }

    /// Wakes the maintenance task if a deadline now falls before its next scheduled run.
    pub(super) fn plan(&self, state: &mut State) {
        let first = state.members.values().filter_map(|member| member.tree.deadline()).min();
        if let (Some(first), Some(fanout)) = (first, self.fanout.get())
            && first < state.planned
        {
            state.planned = first;
            fanout.woken.notify_one();
        }
    }

    /// Looks up more peers in the directory, for a member that has no links and no candidates.
    pub(super) fn discover_peers(self: &Arc<Self>, state: &mut State, key: &TreeKey) {
        let now = self.core.clock.now();
        if let Some(member) = state.members.get_mut(key)
            && member.next_discovery <= now
        {
            member.next_discovery = now + DISCOVERY_INTERVAL;
            let trees = self.clone();
            let key = key.clone();
            self.core.tasks.spawn(boxed(async move { _ = trees.look_up_peers(&key).await }));
        }
    }

    fn on_tree_message(self: &Arc<Self>, from: NodeId, frame: Frame) -> Result<(), RefuseReason> {
        let Some(fanout) = self.fanout.get() else { return Err(RefuseReason::UnknownKind) };
        let (key, gossip) = wire::read_message(frame, fanout.verifier.as_ref())?;
        let content = gossip.body.content();
        self.core.check_incoming(content)?;
        self.core.metrics.received.inc();
        self.core.metrics.message_bytes.observe(content.payload.bytes.len());
        let now = self.core.clock.now();
        let mut state = fanout.state.lock();
        if from != content.publisher {
            self.check_sender(&mut state, from, &key)?;
        }
        if let Some(member) = state.members.get_mut(&key) {
            let mut out = Vec::new();
            member.last_hops = gossip.hops;
            member.tree.on_gossip(now, from, gossip, &mut out);
            self.execute(&mut state, &key, out);
            self.plan(&mut state);
            return Ok(());
        }
        // The sender wrongly believes that this node is a member of the tree.
        let leave = Contact { id: from, addrs: Vec::new() };
        self.send_unlinked(&key, &leave, &ControlMessage::Leave);
        drop(state);
        if content.publisher != self.core.me {
            self.deliver_from_tree(&gossip.body, false);
        }
        Ok(())
    }

    fn on_invitation(self: &Arc<Self>, key: &TreeKey, others: Vec<Contact>) -> Result<(), RefuseReason> {
        let Some(fanout) = self.fanout.get() else { return Ok(()) };
        self.invited(&mut fanout.state.lock(), key, others);
        Ok(())
    }

    /// Joins a tree at the invitation of a publisher that has too many subscribers to send each a direct
    /// copy.
    pub(super) fn invited(&self, state: &mut State, key: &TreeKey, others: Vec<Contact>) {
        let is_member = state.members.contains_key(key);
        state.left.remove(key);
        if self.ensure_member(state, key)
            && let Some(member) = state.members.get_mut(key)
            && (!is_member || member.tree.linked_since().is_none())
        {
            member.tree.learn(self.core.clock.now(), others);
            self.plan(state);
        }
    }

    fn on_control(
        self: &Arc<Self>,
        from: &Contact,
        key: &TreeKey,
        message: ControlMessage,
    ) -> Result<(), RefuseReason> {
        let Some(fanout) = self.fanout.get() else { return Ok(()) };
        let now = self.core.clock.now();
        let mut state = fanout.state.lock();
        self.check_sender(&mut state, from.id, key)?;
        let is_linked = state.members.get(key).is_some_and(|member| member.tree.is_linked(&from.id));
        if let ControlMessage::Want { spans, .. } = &message
            && !is_linked
            && spans.iter().any(|span| span.stream.origin == self.core.me)
        {
            // The sender gets direct copies from this node, and is requesting the ones that it missed.
            self.answer_own(&state, key, from, spans);
            return Ok(());
        }
        if message == ControlMessage::Leave {
            self.replace_entry(&mut state, key, &from.id);
        }
        let asks = matches!(message, ControlMessage::Ask { .. });
        if asks && !self.ensure_member(&mut state, key) {
            self.send_unlinked(key, from, &ControlMessage::Refuse { others: Vec::new() });
            return Ok(());
        }
        let Some(member) = state.members.get_mut(key) else {
            // The sender was a neighbour before this node restarted.
            if matches!(message, ControlMessage::Have(_)) {
                self.send_unlinked(key, from, &ControlMessage::Leave);
            }
            return Ok(());
        };
        let mut out = Vec::new();
        member.tree.on_control(now, from, message, &mut out);
        self.execute(&mut state, key, out);
        self.plan(&mut state);
        Ok(())
    }

    /// Checks that `peer` may send frames for this tree. If the gate's decisions can be cached, neighbours
    /// are accepted without a check, since [`drop_forbidden`](Self::drop_forbidden) removes the forbidden
    /// ones.
    fn check_sender(&self, state: &mut State, peer: NodeId, key: &TreeKey) -> Result<(), RefuseReason> {
        self.drop_forbidden(state);
        let is_linked = || state.members.get(key).is_some_and(|member| member.tree.is_linked(&peer));
        if self.core.gate.is_counting() && is_linked() { Ok(()) } else { self.check_member(peer, key) }
    }

    /// Checks that `peer` may subscribe to the tree's pattern, as every member must.
    fn check_member(&self, peer: NodeId, key: &TreeKey) -> Result<(), RefuseReason> {
        let action = Action::Subscribe(key.pattern.as_str());
        let access = Access { peer, realm: &key.realm, action };
        self.core.gate.admit(access).map_err(|_| RefuseReason::Forbidden)
    }

    /// After a policy change, drops the links to peers that may no longer subscribe.
    pub(super) fn drop_forbidden(&self, state: &mut State) {
        let generation = self.core.gate.generation();
        if std::mem::replace(&mut state.gate_generation, generation) == generation {
            return;
        }
        let now = self.core.clock.now();
        for (key, member) in &mut state.members {
            let links = member.tree.links().into_iter().map(|link| link.peer);
            let forbidden = links.filter(|peer| self.check_member(*peer, key).is_err());
            forbidden.collect::<Vec<_>>().iter().for_each(|peer| member.tree.on_lost(now, peer));
        }
    }

    /// Sends a control message to a node that is not a neighbour.
    fn send_unlinked(self: &Arc<Self>, key: &TreeKey, to: &Contact, message: &ControlMessage) {
        if let Ok(frame) = wire::control(key, &self.core.transport.local(), message) {
            self.queue_frame(&self.core.routes.link(to), frame, |_| {});
        }
    }

    /// Becomes a member of a tree, if this node subscribes to its pattern and is below `trees_max`. Returns
    /// whether it is now a member.
    pub(super) fn ensure_member(&self, state: &mut State, key: &TreeKey) -> bool {
        let now = self.core.clock.now();
        if state.members.contains_key(key) {
            return true;
        }
        state.left.retain(|_, at| now.since(*at) < REVIEW_INTERVAL);
        let is_wanted = self.core.local.has_plain(&key.realm, &key.pattern) && !self.core.local.is_closed();
        if !is_wanted || state.left.contains_key(key) || state.members.len() >= self.core.config.trees_max {
            return false;
        }
        let config = self.core.config.tree.clone();
        let metrics = self.core.metrics.tree.clone();
        let seed = state.rng.next_u64();
        let later = |rng: &mut rand::rngs::StdRng, least: Duration| rng.random_range(least..2 * least);
        let member = Member {
            tree: Tree::new(now, self.core.transport.local(), config, metrics, seed),
            senders: BTreeMap::new(),
            is_announced: false,
            announce_delay: later(&mut state.rng, ANNOUNCE_DELAY),
            leaves_at: None,
            reviewed_at: now + later(&mut state.rng, REVIEW_INTERVAL),
            next_discovery: now,
            last_hops: 0,
            links: 0,
        };
        tracing::debug!(pattern = %key.pattern, "joined a tree");
        state.members.insert(key.clone(), member);
        self.core.metrics.trees.set(state.members.len() as i64);
        true
    }

    fn leave_tree(self: &Arc<Self>, state: &mut State, key: &TreeKey) {
        let Some(member) = state.members.get_mut(key) else { return };
        let mut out = Vec::new();
        member.tree.leave(&mut out);
        self.execute(state, key, out);
        state.members.remove(key);
        self.announce_tree(key, false);
        self.core.metrics.trees.set(state.members.len() as i64);
        tracing::debug!(pattern = %key.pattern, "left a tree");
    }

    /// Updates the tree membership flag in this node's interest record.
    pub(super) fn announce_tree(&self, key: &TreeKey, is_in: bool) {
        let changed =
            self.core.announcer.with(|interests| interests.set_tree(&key.realm, &key.pattern, is_in));
        self.core.announcer.sync_later(changed);
    }

    /// Runs all due maintenance, and returns the time until the next run.
    fn run_due_maintenance(self: &Arc<Self>) -> Duration {
        let Some(fanout) = self.fanout.get() else { return MAINTENANCE_INTERVAL };
        self.retry_entries(fanout);
        let now = self.core.clock.now();
        let mut state = fanout.state.lock();
        self.drop_forbidden(&mut state);
        let ttl = self.core.config.cache_ttl;
        state.publications.retain(|_, publication| now.since(publication.used) <= ttl);
        let keys: Vec<TreeKey> = state.members.keys().cloned().collect();
        for key in keys {
            let mut out = Vec::new();
            if let Some(member) = state.members.get_mut(&key) {
                member.tree.on_timeout(now, &mut out);
            }
            self.execute(&mut state, &key, out);
            self.maintain_tree(&mut state, now, &key);
        }
        let first = state.members.values().filter_map(|member| member.tree.deadline()).min();
        state.planned =
            first.map_or(now + MAINTENANCE_INTERVAL, |first| first.min(now + MAINTENANCE_INTERVAL));
        state.planned.since(now)
    }

    fn maintain_tree(self: &Arc<Self>, state: &mut State, now: Timestamp, key: &TreeKey) {
        let Some(member) = state.members.get_mut(key) else { return };
        let is_over = member.leaves_at.is_some_and(|at| at <= now);
        if is_over || !self.core.local.has_plain(&key.realm, &key.pattern) {
            if is_over {
                state.left.insert(key.clone(), now);
            }
            return self.leave_tree(state, key);
        }
        member.tree.mark_private(|peer| self.core.routes.is_private(peer));
        let links = member.tree.links();
        if member.senders.len() > links.len() {
            member.senders.retain(|peer, _| links.iter().any(|link| link.peer == *peer));
        }
        if member.tree.is_unlisted() && links.len() < member.links {
            // A neighbour has left, which may have made room for this node's record in the directory.
            member.reviewed_at = now;
        }
        member.links = links.len();
        let linked = member.tree.linked_since().map(|since| now.since(since));
        let should_announce =
            member.leaves_at.is_none() && linked.is_some_and(|linked| linked >= member.announce_delay);
        if should_announce != member.is_announced && (should_announce || linked.is_none()) {
            member.is_announced = should_announce;
            self.announce_tree(key, should_announce);
        }
        if member.reviewed_at <= now {
            member.reviewed_at = now + state.rng.random_range(REVIEW_INTERVAL..2 * REVIEW_INTERVAL);
            self.core.tasks.spawn(boxed(self.clone().review(key.clone())));
        }
    }
}

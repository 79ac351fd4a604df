//! Executes the effects produced by the tree state machines.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use macula_dht::Directory;
use macula_proto::erase::boxed;
use macula_proto::{Contact, Frame, NodeId};
use macula_transport::Transport;

use super::key::TreeKey;
use super::wire::{self, TreeContent};
use super::{State, Trees};
use crate::deliver::alias::CachedHeader;
use crate::fanout::tree::{ControlMessage, Effect, Gossip};
use crate::message::Incoming;
use crate::send::link::{Link, Offered, Sent};

impl<T: Transport, D: Directory> Trees<T, D> {
    /// Executes `effects` and any that they trigger. Returns the number of copies pushed to peers.
    pub(super) fn execute(
        self: &Arc<Self>,
        state: &mut State,
        tree: &TreeKey,
        effects: Vec<Effect<TreeContent>>,
    ) -> usize {
        let mut effects = VecDeque::from(effects);
        let mut pushed = 0;
        while let Some(effect) = effects.pop_front() {
            let mut more = Vec::new();
            match effect {
                Effect::Tell { to, word: message } => {
                    self.send_to_neighbour(state, tree, &to, &message, &mut more);
                }
                Effect::Push { to, parcel: gossip } => {
                    pushed += self.push(state, tree, &to, &gossip, &mut more);
                }
                Effect::Deliver(gossip) => {
                    let is_unlisted = state.members.get(tree).is_some_and(|member| member.tree.is_unlisted());
                    self.deliver_from_tree(&gossip.body, is_unlisted);
                }
                Effect::Alone => self.discover_peers(state, tree),
            }
            effects.extend(more);
        }
        pushed
    }

    fn send_to_neighbour(
        self: &Arc<Self>,
        state: &mut State,
        tree: &TreeKey,
        to: &Contact,
        message: &ControlMessage,
        more: &mut Vec<Effect<TreeContent>>,
    ) {
        let Ok(frame) = wire::control(tree, &self.core.transport.local(), message) else { return };
        let link = self.link_of(state, tree, to);
        if !self.queue_for_neighbour(tree, &link, frame)
            && let Some(member) = state.members.get_mut(tree)
        {
            member.tree.on_slow(self.core.clock.now(), &to.id, more);
        }
    }

    fn push(
        self: &Arc<Self>,
        state: &mut State,
        tree: &TreeKey,
        to: &[NodeId],
        gossip: &Gossip<TreeContent>,
        more: &mut Vec<Effect<TreeContent>>,
    ) -> usize {
        let Some(Ok(frame)) = wire::message(gossip) else { return 0 };
        let mut pushed = 0;
        for peer in to {
            let link = self.link_of(state, tree, &Contact { id: *peer, addrs: Vec::new() });
            if self.queue_for_neighbour(tree, &link, frame.clone()) {
                pushed += 1;
            } else if let Some(member) = state.members.get_mut(tree) {
                self.core.metrics.tree_slow.inc();
                member.tree.on_slow(self.core.clock.now(), peer, more);
            }
        }
        pushed
    }

    /// Returns the link to `to`, which stays cached while the peer is a neighbour.
    fn link_of(&self, state: &mut State, tree: &TreeKey, to: &Contact) -> Arc<Link> {
        let Some(member) = state.members.get_mut(tree) else { return self.core.routes.link(to) };
        member.senders.entry(to.id).or_insert_with(|| self.core.routes.link(to)).clone()
    }

    fn queue_for_neighbour(self: &Arc<Self>, tree: &TreeKey, link: &Arc<Link>, frame: Frame) -> bool {
        let tree = tree.clone();
        let peer = link.peer();
        self.queue_frame(link, frame, move |trees| trees.link_failed(&tree, &peer))
    }

    /// Queues a frame on a link, returning `false` if the link's queue is full. Calls `failed` if connecting
    /// fails or times out.
    pub(super) fn queue_frame(
        self: &Arc<Self>,
        link: &Arc<Link>,
        frame: Frame,
        failed: impl FnOnce(&Arc<Self>) + Send + 'static,
    ) -> bool {
        let sent = match link.offer(frame, false, &self.core.transport, &self.core.tasks) {
            Offered::Sent => return true,
            Offered::Full | Offered::Unsupported => return false,
            Offered::Waits(_, sent) => sent,
        };
        let trees = self.clone();
        self.core.tasks.spawn(boxed(async move {
            let sent = tokio::time::timeout(trees.core.config.dial_timeout, sent).await;
            if !matches!(sent, Ok(Ok(Sent::Yes))) {
                failed(&trees);
            }
        }));
        true
    }

    fn link_failed(self: &Arc<Self>, tree: &TreeKey, peer: &NodeId) {
        let Some(fanout) = self.fanout.get() else { return };
        let mut state = fanout.state.lock();
        if let Some(member) = state.members.get_mut(tree) {
            member.tree.on_lost(self.core.clock.now(), peer);
            self.plan(&mut state);
        }
    }

    /// Delivers a tree message to local subscribers. Never waits for a full subscriber, because that would
    /// stall the tree.
    ///
    /// `is_unlisted` indicates that this node may have no record in the directory.
    pub(super) fn deliver_from_tree(self: &Arc<Self>, tree_content: &TreeContent, is_unlisted: bool) {
        let content = tree_content.content().clone();
        let mut scope = tree_content.scope().clone();
        if let Some(number) = tree_content.number() {
            // Nodes listed in the directory get acknowledged messages directly, so they ignore the tree copy.
            // A node that has only just been listed may get both copies, and delivers only the first.
            if !is_unlisted || !self.inbox.accept_tree_copy(&content, number) {
                return;
            }
            scope.handed_over = false;
        }
        let incoming = Incoming { content, wait: Duration::ZERO, scope, number: None, positions: Vec::new() };
        let mut cached =
            CachedHeader { is_relayed: !tree_content.is_direct(), ..CachedHeader::new(incoming) };
        cached.audience.renew(&self.core.local, &cached.incoming.content);
        self.inbox.deliver(&mut cached, None);
    }
}

//! The publisher side of trees.
//!
//! A publisher numbers its messages per tree. Unless it is a member itself, it sends each message to a few
//! members, called *entry nodes*, which forward it to the rest.

use std::sync::Arc;

use macula_dht::Directory;
use macula_proto::{Contact, NodeId};
use macula_transport::Transport;

use super::key::TreeKey;
use super::publication::{Publication, REPLAY_WINDOW};
use super::wire::{self, TreeContent};
use super::{Fanout, State, Trees};
use crate::fanout::tree::{Gossip, SPAN_NUMBERS_MAX, Span};
use crate::interest::subscribers::{Subscribers, TreeSubscribers};
use crate::message::{AckNumber, Content, POSITIONS_MAX, TreePosition};
use crate::metrics::DropReason;
use crate::send::link::Link;

/// The trees that one message is published to, and its position in each.
#[derive(Default)]
pub(crate) struct Spread {
    pub(crate) positions: Vec<TreePosition>,
    rosters: Vec<Arc<TreeSubscribers>>,
}

impl Spread {
    pub(crate) fn is_empty(&self) -> bool {
        self.positions.is_empty()
    }
}

impl<T: Transport, D: Directory> Trees<T, D> {
    /// Assigns a message its position in each matching tree. The caller must hold the topic's `Order` lock,
    /// so that positions increase together with sequence numbers.
    pub(crate) fn positions(&self, subscribers: &Subscribers, last_sequence: u64) -> Spread {
        let Some(fanout) = self.fanout.get().filter(|_| !subscribers.trees.is_empty()) else {
            return Spread::default();
        };
        let now = self.core.clock.now();
        let State { publications, rng, .. } = &mut *fanout.state.lock();
        let rosters: Vec<Arc<TreeSubscribers>> =
            subscribers.trees.iter().take(POSITIONS_MAX).cloned().collect();
        let position = |roster: &Arc<TreeSubscribers>| {
            let fresh =
                || Publication::new(now, roster.clone(), last_sequence > 0, &self.core.config.tree, rng);
            publications.entry(roster.tree.clone()).or_insert_with(fresh).position(now, roster)
        };
        Spread { positions: rosters.iter().map(position).collect(), rosters }
    }

    /// Sends a message into its trees and invites non-members. Returns the number of nodes it was handed to.
    ///
    /// `number` is set for acknowledged messages, which nodes listed in the directory also receive directly.
    pub(crate) fn spread(
        self: &Arc<Self>,
        content: &Content,
        spread: &Spread,
        number: Option<AckNumber>,
    ) -> usize {
        let Some(fanout) = self.fanout.get().filter(|_| !spread.is_empty()) else { return 0 };
        let payload_hash = wire::hash(&content.payload.bytes);
        let mut handed = 0;
        for (position, roster) in spread.positions.iter().zip(&spread.rosters) {
            let payload_hash = payload_hash.clone();
            let tree_content =
                TreeContent::seal(content.clone(), number, position, payload_hash, fanout.signer.as_ref());
            let mut state = fanout.state.lock();
            self.invite(&mut state, &roster.tree);
            handed += self.enter(&mut state, &roster.tree, wire::gossip(position, tree_content));
        }
        handed
    }

    /// Injects a message into a tree: through this node if it is a linked member, otherwise through entry
    /// nodes.
    fn enter(self: &Arc<Self>, state: &mut State, tree: &TreeKey, gossip: Gossip<TreeContent>) -> usize {
        self.drop_forbidden(state);
        let now = self.core.clock.now();
        if let Some(publication) = state.publications.get_mut(tree) {
            publication.cache.put(now, gossip.clone());
        }
        if let Some(member) = state.members.get_mut(tree) {
            let is_linked = member.tree.linked_since().is_some();
            let mut out = Vec::new();
            member.tree.publish(now, gossip.clone(), &mut out);
            let handed = self.execute(state, tree, out);
            self.plan(state);
            if is_linked {
                return handed;
            }
        }
        self.send_to_entries(state, tree, &gossip)
    }

    fn send_to_entries(
        self: &Arc<Self>,
        state: &mut State,
        tree: &TreeKey,
        gossip: &Gossip<TreeContent>,
    ) -> usize {
        let State { publications, rng, .. } = state;
        let Some(publication) = publications.get_mut(tree) else { return 0 };
        let entries = publication.entries(|peer| self.core.routes.is_private(peer), rng);
        let handed = entries.iter().filter(|link| self.send_to_entry(tree, link, gossip)).count();
        publication.note(self.core.clock.now(), gossip, handed > 0);
        self.core.metrics.tree.pushed.inc_by(handed as u64);
        handed
    }

    /// Retries messages that no entry node accepted.
    pub(super) fn retry_entries(self: &Arc<Self>, fanout: &Fanout) {
        let now = self.core.clock.now();
        let due =
            |(tree, publication): (&TreeKey, &mut Publication)| Some((tree.clone(), publication.due(now)?));
        let due: Vec<_> = fanout.state.lock().publications.iter_mut().filter_map(due).collect();
        for (tree, gossip) in due {
            let roster = self.roster(&tree, gossip.body.content());
            let mut state = fanout.state.lock();
            if let (Some(publication), Some(roster)) = (state.publications.get_mut(&tree), roster) {
                publication.renew(&roster);
            }
            self.send_to_entries(&mut state, &tree, &gossip);
        }
    }

    /// Returns the current subscribers of `tree`, taken from the cached route of the message's topic.
    fn roster(&self, tree: &TreeKey, content: &Content) -> Option<Arc<TreeSubscribers>> {
        let route = self.core.routes.known(&content.realm, &content.topic, self.core.clock.now())?;
        let mut order = route.order()?;
        let trees = &self.core.plan_for(&route, &mut order.plan).remote.trees;
        trees.iter().find(|roster| roster.tree == *tree).cloned()
    }

    fn send_to_entry(
        self: &Arc<Self>,
        tree: &TreeKey,
        link: &Arc<Link>,
        gossip: &Gossip<TreeContent>,
    ) -> bool {
        let Some(Ok(frame)) = wire::message(&Gossip { hops: 1, ..gossip.clone() }) else { return false };
        let tree = tree.clone();
        let peer = link.peer();
        let has_room = self.queue_frame(link, frame, move |trees| {
            trees.core.metrics.drop_copies(DropReason::PeerFailed, 1);
            if let Some(fanout) = trees.fanout.get() {
                trees.replace_entry(&mut fanout.state.lock(), &tree, &peer);
            }
        });
        if !has_room {
            self.core.metrics.drop_copies(DropReason::PeerFull, 1);
        }
        has_room
    }

    /// Replaces an entry node that is unreachable or has left, and replays recent messages to the
    /// replacement.
    pub(super) fn replace_entry(self: &Arc<Self>, state: &mut State, tree: &TreeKey, failed: &NodeId) {
        let State { publications, rng, .. } = &mut *state;
        let Some(publication) = publications.get_mut(tree) else { return };
        if publication.entries.remove(failed).is_none() {
            return;
        }
        let Some(link) = publication.draw(Some(failed), |peer| self.core.routes.is_private(peer), rng) else {
            return;
        };
        publication.entries.insert(link.peer(), link.clone());
        let mut recent_messages: Vec<_> =
            publication.cache.recent_messages(self.core.clock.now(), REPLAY_WINDOW).collect();
        recent_messages.reverse();
        for (stream, number) in recent_messages {
            if let Some(gossip) = publication.cache.get(stream, number) {
                self.send_to_entry(tree, &link, gossip);
            }
        }
    }

    fn invite(self: &Arc<Self>, state: &mut State, tree: &TreeKey) {
        let State { publications, rng, .. } = &mut *state;
        let Some(publication) = publications.get_mut(tree) else { return };
        if publication.roster.contacts.len() <= self.core.config.direct_max {
            // The tree is dissolving, so members that have left must not be invited back.
            return;
        }
        for link in publication.invite(self.core.clock.now()) {
            let others = publication.sample_peers(rng);
            if let Ok(frame) = wire::invitation(tree, &self.core.transport.local(), &others) {
                self.core.metrics.tree_invitations.inc();
                // The invitation queues behind the message just sent. If lost, it is repeated later.
                self.queue_frame(&link, frame, |_| {});
            }
        }
        // A publisher that also subscribes joins like any other node.
        let known = publication.sample_peers(rng);
        self.invited(state, tree, known);
    }

    /// Answers a request for messages that this node published.
    pub(super) fn answer_own(self: &Arc<Self>, state: &State, key: &TreeKey, to: &Contact, spans: &[Span]) {
        let Some(publication) = state.publications.get(key) else { return };
        let numbers =
            spans.iter().flat_map(|span| (span.first..=span.last).map(|number| (span.stream, number)));
        let wanted = numbers.take(SPAN_NUMBERS_MAX as usize);
        let link = self.core.routes.link(to);
        for gossip in wanted.filter_map(|(stream, number)| publication.cache.get(stream, number)) {
            self.core.metrics.tree.answered.inc();
            if let Some(Ok(frame)) = wire::message(&Gossip { hops: 1, answer: true, ..gossip.clone() }) {
                self.queue_frame(&link, frame, |_| {});
            }
        }
    }
}

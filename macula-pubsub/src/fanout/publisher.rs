//! The publisher side of trees.
//!
//! A publisher numbers its messages per tree. Unless it is a member itself, it sends each message to a few
//! members, called *entry nodes*, which forward it to the rest.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use macula_dht::Directory;
use macula_proto::{Contact, NodeId, Timestamp};
use macula_transport::Transport;
use rand::Rng;
use rand::seq::IteratorRandom as _;

use super::wire::{self, TreeContent};
use super::{Fanout, State, TreeKey};
use crate::deliver::acks::AckNumber;
use crate::fanout::tree::{CONTACTS_MAX, Cache, Gossip, SPAN_NUMBERS_MAX, Span, TreeConfig};
use crate::interest::subscribers::{Subscribers, TreeSubscribers};
use crate::message::{Content, POSITIONS_MAX, TreePosition};
use crate::metrics::DropReason;
use crate::pubsub::Inner;
use crate::send::link::Link;

/// Number of members through which a non-member publisher injects messages. Using several adds redundancy.
const ENTRIES: usize = 3;

/// Maximum age of the earlier messages that a member fetches when it first hears from a publisher.
const BACKFILL_WINDOW: Duration = Duration::from_secs(5);

/// Maximum age of the messages replayed to the replacement of a failed entry node.
const REPLAY_WINDOW: Duration = Duration::from_secs(10);

/// Delay before retrying a message that no entry node accepted.
const ENTRY_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Minimum interval between invitations to the same node.
const INVITE_INTERVAL: Duration = Duration::from_secs(30);

/// Maximum number of invitations sent per published message.
const INVITES_PER_MESSAGE_MAX: usize = 64;

/// The trees that one message is published to, and its position in each.
#[derive(Default)]
pub(crate) struct Spread {
    pub(crate) positions: Vec<TreePosition>,
    rosters: Vec<Arc<TreeSubscribers>>,
}

/// A publisher's state for one tree.
pub(super) struct Publication {
    run: u64,
    last: u64,
    cache: Cache<TreeContent>,
    /// The members through which messages enter the tree. Each is kept until it fails or leaves.
    entries: BTreeMap<NodeId, Arc<Link>>,
    /// The latest message that no entry node accepted, and when to retry it. Without a retry, members would
    /// not notice the loss until another message is published.
    pending_retry: Option<(Gossip<TreeContent>, Timestamp)>,
    roster: Arc<TreeSubscribers>,
    invited: BTreeMap<NodeId, Timestamp>,
    made: Timestamp,
    /// Whether messages on the topic were sent directly, without a position in the tree, before the tree was
    /// first used.
    continued: bool,
    pub(super) used: Timestamp,
}

impl Spread {
    pub(crate) fn is_empty(&self) -> bool {
        self.positions.is_empty()
    }
}

impl Publication {
    fn new(
        now: Timestamp,
        roster: Arc<TreeSubscribers>,
        continued: bool,
        config: &TreeConfig,
        rng: &mut impl Rng,
    ) -> Self {
        Self {
            run: rng.next_u64(),
            last: 0,
            cache: Cache::new(config.cache_messages, config.cache_bytes, config.cache_ttl),
            entries: BTreeMap::new(),
            pending_retry: None,
            roster,
            invited: BTreeMap::new(),
            made: now,
            continued,
            used: now,
        }
    }

    /// Replaces the list of subscribers, and drops entry nodes that are no longer members.
    fn renew(&mut self, roster: &Arc<TreeSubscribers>) {
        if !Arc::ptr_eq(&self.roster, roster) {
            self.roster = roster.clone();
            self.entries.retain(|id, _| roster.members.iter().any(|link| link.peer() == *id));
        }
    }

    /// Assigns a position to the next message.
    fn position(&mut self, now: Timestamp, roster: &Arc<TreeSubscribers>) -> TreePosition {
        self.renew(roster);
        self.last += 1;
        self.used = now;
        let since = self.cache.recent_messages(now, BACKFILL_WINDOW).map(|(_, number)| number).last();
        TreePosition {
            pattern: roster.tree.pattern.clone(),
            run: self.run,
            number: self.last,
            since: since.unwrap_or(self.last),
            continued: self.continued && now.since(self.made) <= BACKFILL_WINDOW,
        }
    }

    /// Picks a new entry node at random, preferring those that are not private, and then connected ones.
    fn draw(
        &self,
        but: Option<&NodeId>,
        is_private: impl Fn(&NodeId) -> bool,
        rng: &mut impl Rng,
    ) -> Option<Arc<Link>> {
        let unused = || {
            let members = self.roster.members.iter();
            members.filter(|link| !self.entries.contains_key(&link.peer()) && Some(&link.peer()) != but)
        };
        let all_private = unused().all(|link| is_private(&link.peer()));
        let free = || unused().filter(|link| all_private || !is_private(&link.peer()));
        let connected = free().filter(|link| link.pending_bytes().is_some()).choose(rng);
        connected.or_else(|| free().choose(rng)).cloned()
    }

    fn entries(&mut self, is_private: impl Fn(&NodeId) -> bool, rng: &mut impl Rng) -> Vec<Arc<Link>> {
        while self.entries.len() < ENTRIES
            && let Some(link) = self.draw(None, &is_private, rng)
        {
            self.entries.insert(link.peer(), link);
        }
        self.entries.values().cloned().collect()
    }

    /// Schedules or cancels a retry, depending on whether an entry node accepted the message.
    fn note(&mut self, now: Timestamp, gossip: &Gossip<TreeContent>, has_entered: bool) {
        if has_entered {
            self.pending_retry.take_if(|(before, _)| before.number <= gossip.number);
        } else {
            self.pending_retry = Some((gossip.clone(), now + ENTRY_RETRY_DELAY));
        }
    }

    /// Takes the message whose retry is due, if any.
    fn due(&mut self, now: Timestamp) -> Option<Gossip<TreeContent>> {
        let (gossip, _) = self.pending_retry.take_if(|(_, at)| *at <= now)?;
        (now.since(self.used) <= REPLAY_WINDOW).then_some(gossip)
    }

    /// Returns the nodes to invite now, and records them as invited.
    fn invite(&mut self, now: Timestamp) -> Vec<Arc<Link>> {
        self.invited.retain(|_, at| now.since(*at) < INVITE_INTERVAL);
        let outside = self.roster.outside.iter().filter(|link| !self.invited.contains_key(&link.peer()));
        let invited: Vec<Arc<Link>> = outside.take(INVITES_PER_MESSAGE_MAX).cloned().collect();
        self.invited.extend(invited.iter().map(|link| (link.peer(), now)));
        invited
    }

    /// Returns a random sample of the pattern's subscribers.
    fn sample_peers(&self, rng: &mut impl Rng) -> Vec<Contact> {
        self.roster.contacts.iter().cloned().sample(rng, CONTACTS_MAX)
    }
}

impl<T: Transport, D: Directory> Inner<T, D> {
    /// Assigns a message its position in each matching tree. The caller must hold the topic's `Order` lock,
    /// so that positions increase together with sequence numbers.
    pub(crate) fn positions(&self, subscribers: &Subscribers, last_sequence: u64) -> Spread {
        let Some(fanout) = self.fanout.get().filter(|_| !subscribers.trees.is_empty()) else {
            return Spread::default();
        };
        let now = self.clock.now();
        let State { publications, rng, .. } = &mut *fanout.state.lock();
        let rosters: Vec<Arc<TreeSubscribers>> =
            subscribers.trees.iter().take(POSITIONS_MAX).cloned().collect();
        let position = |roster: &Arc<TreeSubscribers>| {
            let fresh = || Publication::new(now, roster.clone(), last_sequence > 0, &self.config.tree, rng);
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
        let now = self.clock.now();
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
        let entries = publication.entries(|peer| self.routes.is_private(peer), rng);
        let handed = entries.iter().filter(|link| self.send_to_entry(tree, link, gossip)).count();
        publication.note(self.clock.now(), gossip, handed > 0);
        self.metrics.tree.pushed.inc_by(handed as u64);
        handed
    }

    /// Retries messages that no entry node accepted.
    pub(super) fn retry_entries(self: &Arc<Self>, fanout: &Fanout) {
        let now = self.clock.now();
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
        let route = self.routes.known(&content.realm, &content.topic, self.clock.now())?;
        let mut order = route.order()?;
        let trees = &self.plan_for(&route, &mut order.plan).remote.trees;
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
        let has_room = self.queue_frame(link, frame, move |inner| {
            inner.metrics.drop_copies(DropReason::PeerFailed, 1);
            if let Some(fanout) = inner.fanout.get() {
                inner.replace_entry(&mut fanout.state.lock(), &tree, &peer);
            }
        });
        if !has_room {
            self.metrics.drop_copies(DropReason::PeerFull, 1);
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
        let Some(link) = publication.draw(Some(failed), |peer| self.routes.is_private(peer), rng) else {
            return;
        };
        publication.entries.insert(link.peer(), link.clone());
        let mut recent_messages: Vec<_> =
            publication.cache.recent_messages(self.clock.now(), REPLAY_WINDOW).collect();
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
        if publication.roster.contacts.len() <= self.config.direct_max {
            // The tree is dissolving, so members that have left must not be invited back.
            return;
        }
        for link in publication.invite(self.clock.now()) {
            let others = publication.sample_peers(rng);
            if let Ok(frame) = wire::invitation(tree, &self.transport.local(), &others) {
                self.metrics.tree_invitations.inc();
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
        let link = self.routes.link(to);
        for gossip in wanted.filter_map(|(stream, number)| publication.cache.get(stream, number)) {
            self.metrics.tree.answered.inc();
            if let Some(Ok(frame)) = wire::message(&Gossip { hops: 1, answer: true, ..gossip.clone() }) {
                self.queue_frame(&link, frame, |_| {});
            }
        }
    }
}

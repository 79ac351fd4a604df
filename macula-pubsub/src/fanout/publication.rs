//! This node's state as a publisher to one tree.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Contact, NodeId, Timestamp};
use rand::Rng;
use rand::seq::IteratorRandom as _;

use super::tree::{CONTACTS_MAX, Cache, Gossip, TreeConfig};
use super::wire::TreeContent;
use crate::interest::subscribers::TreeSubscribers;
use crate::message::TreePosition;
use crate::send::link::Link;

/// Number of members through which a non-member publisher injects messages. Using several adds redundancy.
const ENTRIES: usize = 3;

/// Maximum age of the earlier messages that a member fetches when it first hears from a publisher.
const BACKFILL_WINDOW: Duration = Duration::from_secs(5);

/// Maximum age of the messages replayed to the replacement of a failed entry node.
pub(super) const REPLAY_WINDOW: Duration = Duration::from_secs(10);

/// Delay before retrying a message that no entry node accepted.
const ENTRY_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Minimum interval between invitations to the same node.
const INVITE_INTERVAL: Duration = Duration::from_secs(30);

/// Maximum number of invitations sent per published message.
const INVITES_PER_MESSAGE_MAX: usize = 64;

/// A publisher's state for one tree.
pub(super) struct Publication {
    run: u64,
    last: u64,
    pub(super) cache: Cache<TreeContent>,
    /// The members through which messages enter the tree. Each is kept until it fails or leaves.
    pub(super) entries: BTreeMap<NodeId, Arc<Link>>,
    /// The latest message that no entry node accepted, and when to retry it. Without a retry, members would
    /// not notice the loss until another message is published.
    pending_retry: Option<(Gossip<TreeContent>, Timestamp)>,
    pub(super) roster: Arc<TreeSubscribers>,
    invited: BTreeMap<NodeId, Timestamp>,
    made: Timestamp,
    /// Whether messages on the topic were sent directly, without a position in the tree, before the tree was
    /// first used.
    continued: bool,
    pub(super) used: Timestamp,
}

impl Publication {
    pub(super) fn new(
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
    pub(super) fn renew(&mut self, roster: &Arc<TreeSubscribers>) {
        if !Arc::ptr_eq(&self.roster, roster) {
            self.roster = roster.clone();
            self.entries.retain(|id, _| roster.members.iter().any(|link| link.peer() == *id));
        }
    }

    /// Assigns a position to the next message.
    pub(super) fn position(&mut self, now: Timestamp, roster: &Arc<TreeSubscribers>) -> TreePosition {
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
    pub(super) fn draw(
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

    pub(super) fn entries(
        &mut self,
        is_private: impl Fn(&NodeId) -> bool,
        rng: &mut impl Rng,
    ) -> Vec<Arc<Link>> {
        while self.entries.len() < ENTRIES
            && let Some(link) = self.draw(None, &is_private, rng)
        {
            self.entries.insert(link.peer(), link);
        }
        self.entries.values().cloned().collect()
    }

    /// Schedules or cancels a retry, depending on whether an entry node accepted the message.
    pub(super) fn note(&mut self, now: Timestamp, gossip: &Gossip<TreeContent>, has_entered: bool) {
        if has_entered {
            self.pending_retry.take_if(|(before, _)| before.number <= gossip.number);
        } else {
            self.pending_retry = Some((gossip.clone(), now + ENTRY_RETRY_DELAY));
        }
    }

    /// Takes the message whose retry is due, if any.
    pub(super) fn due(&mut self, now: Timestamp) -> Option<Gossip<TreeContent>> {
        let (gossip, _) = self.pending_retry.take_if(|(_, at)| *at <= now)?;
        (now.since(self.used) <= REPLAY_WINDOW).then_some(gossip)
    }

    /// Returns the nodes to invite now, and records them as invited.
    pub(super) fn invite(&mut self, now: Timestamp) -> Vec<Arc<Link>> {
        self.invited.retain(|_, at| now.since(*at) < INVITE_INTERVAL);
        let outside = self.roster.outside.iter().filter(|link| !self.invited.contains_key(&link.peer()));
        let invited: Vec<Arc<Link>> = outside.take(INVITES_PER_MESSAGE_MAX).cloned().collect();
        self.invited.extend(invited.iter().map(|link| (link.peer(), now)));
        invited
    }

    /// Returns a random sample of the pattern's subscribers.
    pub(super) fn sample_peers(&self, rng: &mut impl Rng) -> Vec<Contact> {
        self.roster.contacts.iter().cloned().sample(rng, CONTACTS_MAX)
    }
}

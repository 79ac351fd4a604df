//! Discovery of a tree's members, and joining a tree when the directory has no room for this node's record.
//!
//! ```text
//!                ┌─ listed: publishers see the record and send directly, or invite the node to a tree
//!   subscribe ───┤
//!                └─ unlisted: the node joins the tree on its own, through listed nodes
//! ```

use std::sync::Arc;
use std::time::Duration;

use macula_dht::{Announced, Directory, DirectoryError, Found};
use macula_proto::{Contact, Key, NodeId, Timestamp};
use macula_transport::Transport;
use rand::seq::IteratorRandom as _;

use super::key::TreeKey;
use super::member::ANNOUNCE_DELAY;
use super::wire::TreeContent;
use super::{Fanout, State, Trees};
use crate::deliver::local::Subscriber;
use crate::fanout::tree::Tree;
use crate::interest::keys;

/// Time that a new neighbour needs to announce that it is in the tree. Publishers with few subscribers only
/// learn of the tree from such announcements.
const NEIGHBOUR_ANNOUNCE_DELAY: Duration = ANNOUNCE_DELAY.saturating_mul(3);

/// Polling interval while waiting to join a tree.
const JOIN_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Timeout for joining a tree.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);

/// Time a node stays in a tree after withdrawing its membership, while publishers switch to direct copies.
const LEAVE_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// Number of other nodes that subscribe to a tree's pattern.
pub(super) struct SubscriberCount {
    /// Subscribers listed in the directory.
    listed: usize,
    /// Estimated total, including subscribers whose records the directory did not return.
    all: usize,
}

impl<T: Transport, D: Directory> Trees<T, D> {
    /// Makes a subscription reachable by publishers, either by announcing it in the directory or, if the
    /// directory key is full, by joining the pattern's tree.
    pub(crate) async fn announce_subscription(
        self: &Arc<Self>,
        subscriber: &Subscriber,
        key: &Key,
    ) -> Result<Announced, DirectoryError> {
        let realm = &subscriber.realm;
        let pattern = &subscriber.want.pattern;
        let announced = self.core.announcer.sync(key).await;
        if subscriber.want.group.is_some() {
            return announced;
        }
        let set_unlisted = |is_unlisted| {
            let changed =
                self.core.announcer.with(|interests| interests.set_unlisted(realm, pattern, is_unlisted));
            self.core.announcer.sync_later(changed);
        };
        let is_refused = matches!(announced, Err(DirectoryError::Refused(_)));
        if is_refused {
            set_unlisted(true);
        }
        if self.core.announcer.with(|interests| interests.is_listed(realm, pattern)) {
            return announced;
        }
        let tree = TreeKey { realm: realm.clone(), pattern: pattern.clone() };
        if self.join(&tree).await {
            return Ok(Announced::default());
        }
        if is_refused {
            // Another subscription to the same pattern may still need its record.
            set_unlisted(false);
            self.rely_on_tree(&tree, false);
        }
        Err(announced.err().unwrap_or_else(|| DirectoryError::Refused("the key is full".into())))
    }

    /// Joins a tree and waits until publishers reach this node through it. Returns `false` if there is no
    /// tree or it is unreachable.
    async fn join(self: &Arc<Self>, key: &TreeKey) -> bool {
        let ensure_member = |fanout: &&Fanout| {
            let mut state = fanout.state.lock();
            state.left.remove(key);
            self.ensure_member(&mut state, key)
        };
        let Some(fanout) = self.fanout.get().filter(ensure_member) else { return false };
        self.rely_on_tree(key, true);
        let Some(SubscriberCount { listed, all }) = self.look_up_peers(key).await else { return false };
        if all < self.core.config.direct_max / 2 {
            return false;
        }
        // With more than `direct_max` subscribers, publishers use the tree from their first message. Add one
        // because the publisher may itself be a listed subscriber.
        let is_crowded = listed > self.core.config.direct_max + 1;
        let is_reached = |tree: &Tree<TreeContent>, now: Timestamp| match is_crowded {
            true => tree.is_settled(now),
            false => tree.linked_since().is_some_and(|since| now.since(since) >= NEIGHBOUR_ANNOUNCE_DELAY),
        };
        let until = self.core.clock.now() + JOIN_TIMEOUT;
        loop {
            let now = self.core.clock.now();
            if fanout.state.lock().members.get(key).is_some_and(|member| is_reached(&member.tree, now)) {
                return true;
            }
            if now >= until {
                return false;
            }
            tokio::time::sleep(JOIN_POLL_INTERVAL).await;
        }
    }

    /// Sets whether publishers can reach this node only through the tree.
    fn rely_on_tree(self: &Arc<Self>, key: &TreeKey, is_unlisted: bool) {
        let Some(fanout) = self.fanout.get() else { return };
        let mut state = fanout.state.lock();
        let mut out = Vec::new();
        if let Some(member) = state.members.get_mut(key) {
            member.tree.set_unlisted(self.core.clock.now(), is_unlisted, &mut out);
            self.execute(&mut state, key, out);
        }
    }

    /// Looks up the tree's other subscribers in the directory, and adds some to the passive view.
    pub(super) async fn look_up_peers(&self, key: &TreeKey) -> Option<SubscriberCount> {
        let found = self.core.routes.find(key, &self.core.gate).await.ok()?;
        let others =
            subscribers(&found, key, self.core.me).filter(|other| !self.core.routes.is_gone(&other.id));
        let others: Vec<Contact> = others.collect();
        let listed = others.len();
        let all = listed * found.estimate.max(found.records.len()) / found.records.len().max(1);
        let mut state = self.fanout.get()?.state.lock();
        let State { members, rng, .. } = &mut *state;
        if let Some(member) = members.get_mut(key) {
            let some = others.into_iter().sample(rng, self.core.config.tree.known_max / 2);
            member.tree.learn(self.core.clock.now(), some);
        }
        self.plan(&mut state);
        Some(SubscriberCount { listed, all })
    }

    /// Checks whether a tree is still needed. If this node is not listed in the directory, tries to announce
    /// its record again instead.
    pub(super) async fn review(self: Arc<Self>, key: TreeKey) {
        if !self.core.announcer.with(|interests| interests.is_listed(&key.realm, &key.pattern)) {
            return self.announce_again(&key).await;
        }
        let Some(SubscriberCount { all, .. }) = self.look_up_peers(&key).await else { return };
        let Some(fanout) = self.fanout.get() else { return };
        let now = self.core.clock.now();
        let mut state = fanout.state.lock();
        let mut out = Vec::new();
        let Some(member) = state.members.get_mut(&key) else { return };
        if all < self.core.config.direct_max / 2 {
            member.leaves_at = Some(now + LEAVE_GRACE_PERIOD);
            member.is_announced = false;
            self.announce_tree(&key, false);
        } else {
            member.tree.change_link(now, &mut out);
            self.execute(&mut state, &key, out);
            self.plan(&mut state);
        }
    }

    /// Retries announcing this node's record, since new nodes can only find the tree through members that the
    /// directory lists.
    async fn announce_again(self: &Arc<Self>, key: &TreeKey) {
        let set_unlisted = |is_unlisted| {
            self.core
                .announcer
                .with(|interests| interests.set_unlisted(&key.realm, &key.pattern, is_unlisted))
        };
        let Some(at) = set_unlisted(false) else { return };
        if self.core.announcer.sync(&at).await.is_err() {
            return self.core.announcer.sync_later(set_unlisted(true));
        }
        // Messages published before this node was listed may still be on their way through the tree.
        tokio::time::sleep(LEAVE_GRACE_PERIOD).await;
        self.rely_on_tree(key, false);
    }
}

/// Returns the other nodes that subscribe to the tree's pattern.
fn subscribers(found: &Found, key: &TreeKey, me: NodeId) -> impl Iterator<Item = Contact> {
    let wants = move |record: &&macula_dht::Record| {
        let wants = keys::decode(&record.value).wants;
        wants.iter().any(|want| want.group.is_none() && want.pattern == key.pattern)
    };
    let others = found.records.iter().filter(move |record| record.announcer.id != me).filter(wants);
    others.map(|record| record.announcer.clone())
}

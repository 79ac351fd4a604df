//! Lists a topic's subscribers from the directory, for diagnosing delivery problems.

use std::collections::BTreeMap;
use std::time::Duration;

use macula_dht::{Directory, Record};
use macula_proto::{Access, Action, Forbidden, Name, NodeId, Realm};
use macula_transport::{Transport, deadline_in};

use crate::interest::abbreviation;
use crate::interest::keys::{self, Want};
use crate::pubsub::{Inner, PubSub};

/// A remote subscriber of a topic, with any reasons why this node does not send to it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KnownSubscriber {
    /// The subscriber's node id.
    pub node: NodeId,
    /// The node's interests that match the topic. Empty if the node is gone and its record is no longer
    /// available.
    pub wants: Vec<Want>,
    /// The policy error, if this node's policy forbids the subscription.
    pub forbidden: Option<Forbidden>,
    /// Whether the node has died or left.
    pub is_gone: bool,
}

impl<T: Transport, D: Directory> PubSub<T, D> {
    /// Returns the remote subscribers of a topic sorted by id, and the number of lookups that did not succeed
    /// within `within`.
    ///
    /// Publishing uses the same lookups, but skips nodes that are gone or forbidden.
    pub async fn known_subscribers(
        &self,
        realm: &Realm,
        topic: &Name,
        within: Duration,
    ) -> (Vec<KnownSubscriber>, usize) {
        let route = self.inner.route(realm, topic);
        let unresolved = route.ready(deadline_in(within)).await;
        let mut known = BTreeMap::new();
        for found in route.found() {
            found
                .records
                .iter()
                .for_each(|record| self.inner.note_subscriber(record, realm, topic, &mut known));
        }
        // Refreshing the send plan records which subscribers have died or left since the last message.
        if let Some(mut order) = route.order() {
            self.inner.core.plan_for(&route, &mut order.plan);
        }
        for node in route.lost().into_iter().filter(|node| self.inner.core.routes.is_gone(node)) {
            let gone = KnownSubscriber { node, wants: Vec::new(), forbidden: None, is_gone: true };
            known.entry(node).or_insert(gone);
        }
        (known.into_values().collect(), unresolved)
    }
}

impl<T: Transport, D: Directory> Inner<T, D> {
    fn note_subscriber(
        &self,
        record: &Record,
        realm: &Realm,
        topic: &Name,
        known: &mut BTreeMap<NodeId, KnownSubscriber>,
    ) {
        let node = record.announcer.id;
        let value = self.core.gate.unseal(realm, &record.key, &record.value).filter(|_| node != self.core.me);
        let mut wants = value.map(|value| keys::decode(&value).wants).unwrap_or_default();
        wants.retain_mut(|want| abbreviation::resolve(&mut want.pattern, topic));
        for want in wants {
            let action = Action::Subscribe(want.pattern.as_str());
            let access = Access { peer: node, realm, action };
            let refused = self
                .core
                .gate
                .check(access)
                .err()
                .filter(|_| !self.core.gate.allows_part(access, Some(topic)));
            let subscriber = known.entry(node).or_insert_with(|| KnownSubscriber {
                node,
                wants: Vec::new(),
                forbidden: None,
                is_gone: self.core.routes.is_gone(&node),
            });
            subscriber.forbidden = subscriber.forbidden.take().or(refused);
            subscriber.wants.push(want);
        }
    }
}

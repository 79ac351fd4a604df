//! Per-subscription queue status, as reported to operators.

use std::time::Duration;

use macula_proto::{NodeId, Realm};
use macula_pubsub::Group;

use crate::service::Shared;
use crate::store::{Ledger, Reader, ReaderId};

/// Status of the messages queued on this node for one durable subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Backlog {
    /// The subscription's name, which is unique per node and realm.
    pub name: String,
    /// The subscription's realm.
    pub realm: Realm,
    /// The subscribing node.
    pub owner: NodeId,
    /// Whether the subscription is on this node. Otherwise the backlog is part of the outbox.
    pub is_local: bool,
    /// The queue group that has yet to take these messages, if the backlog is for a group and not for a
    /// subscription. Such a backlog is local.
    pub group: Option<Group>,
    /// The subscribed patterns.
    pub patterns: Vec<String>,
    /// The filter that messages must pass, if any.
    pub filter: Option<String>,
    /// Number of queued messages.
    pub messages: u64,
    /// Number of messages that have matched so far. For a local subscription, this is the highest sequence number.
    pub matched: u64,
    /// The sequence number that precedes a local subscription's first message, and from which `matched` counts. Lower
    /// numbers belong to deleted subscriptions.
    pub sequence_base: u64,
    /// Size of the queued messages, including their topics and headers.
    pub bytes: u64,
    /// Age of the oldest queued message, if there is one.
    pub age: Option<Duration>,
    /// Number of messages that this node has dropped for the subscription.
    pub dropped: u64,
    /// Whether new messages are being refused, because of a limit or a disk error.
    pub is_full: bool,
    /// Whether a consumer is attached (for a local subscription) or the owner is online (for a remote one).
    pub is_active: bool,
    /// How long the subscription has been inactive, excluding this node's downtime.
    pub idle: Duration,
    /// Idle time after which the subscription expires.
    pub expiry: Duration,
}

impl Backlog {
    /// Returns whether a consumer of this local subscription can have reached `sequence`, where 0 is the start. Other
    /// positions come from a deleted subscription, or from before the node's disk was restored.
    pub fn has_position(&self, sequence: u64) -> bool {
        sequence == 0 || (self.sequence_base..=self.matched).contains(&sequence)
    }

    /// Returns whether the subscription has expired, in which case this node no longer stores messages for it.
    pub fn is_expired(&self) -> bool {
        self.idle >= self.expiry
    }
}

impl Shared {
    /// Returns all backlogs, sorted by realm, name and node.
    pub(crate) fn backlogs(&self) -> Vec<Backlog> {
        let ledger = self.store.ledger();
        let mut backlogs: Vec<Backlog> =
            ledger.readers().map(|(id, reader)| self.backlog(&ledger, id, reader)).collect();
        backlogs.sort_by(|a, b| (&a.realm, &a.name, a.owner).cmp(&(&b.realm, &b.name, b.owner)));
        backlogs
    }

    fn backlog(&self, ledger: &Ledger, id: ReaderId, reader: &Reader) -> Backlog {
        let Reader { destination, progress, .. } = reader;
        let definition = &destination.definition;
        let age = Duration::from_millis(self.clock.unix().0.saturating_sub(progress.oldest_stored_at));
        Backlog {
            name: definition.name.clone(),
            realm: Realm::from_wire(&destination.realm).unwrap_or_default(),
            owner: destination.remote_owner().unwrap_or(self.me),
            is_local: destination.is_local(),
            group: destination.group.parse().ok(),
            patterns: definition.patterns.clone(),
            filter: Some(definition.filter.clone()).filter(|filter| !filter.is_empty()),
            messages: reader.queued_messages(),
            matched: progress.ordinal,
            sequence_base: destination.base_ordinal,
            bytes: reader.queued_bytes(),
            age: Some(age).filter(|_| reader.queued_messages() > 0),
            dropped: progress.dropped,
            is_full: ledger.refusal(reader).is_some(),
            is_active: self.is_active(id, reader),
            idle: Duration::from_secs(progress.idle_secs),
            expiry: Duration::from_secs(destination.expiry_secs),
        }
    }

    pub(crate) fn is_active(&self, id: ReaderId, reader: &Reader) -> bool {
        match reader.destination.remote_owner() {
            Some(owner) => self.liveness.is_present(&owner),
            None => self.store.signal(id).is_some(),
        }
    }
}

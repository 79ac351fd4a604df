//! Describes the backlogs and losses of this node.

use std::time::Duration;

use macula_proto::{NodeId, Realm, UnixMillis, report};

use crate::DropReason;
use crate::backlog::{Backlog, Loss, Parked};
use crate::context::DeliveryContext;
use crate::interest::{Registry, Table, find_subscription};
use crate::store::{Destination, Ledger, Reader, ReaderId, StoredLoss};

impl Registry {
    /// Returns all backlogs, sorted by realm, name and node.
    pub(crate) fn backlogs(&self) -> Vec<Backlog> {
        let table = self.table.lock();
        let ledger = self.context.store.ledger();
        let listed =
            ledger.readers().filter(|(_, it)| it.destination.claims.is_none() || it.owed_messages() > 0);
        let mut backlogs: Vec<Backlog> =
            listed.map(|(id, reader)| self.backlog(&table, &ledger, id, reader)).collect();
        macula_proto::sort::by(&mut backlogs, |a, b| {
            (&a.realm, &a.name, a.owner).cmp(&(&b.realm, &b.name, b.owner))
        });
        backlogs
    }

    /// Returns the backlog of one local subscription.
    pub(crate) fn local_backlog(&self, realm: &Realm, name: &str) -> Option<Backlog> {
        let table = self.table.lock();
        let ledger = self.context.store.ledger();
        let id = find_subscription(&ledger, realm, name)?;
        Some(self.backlog(&table, &ledger, id, ledger.reader(id)?))
    }

    fn backlog(&self, table: &Table, ledger: &Ledger, id: ReaderId, reader: &Reader) -> Backlog {
        let Reader { destination, progress, .. } = reader;
        let definition = &destination.definition;
        let age =
            Duration::from_millis(self.context.clock.unix().0.saturating_sub(progress.oldest_stored_at));
        let owner = destination.remote_owner().unwrap_or(self.context.me);
        Backlog {
            name: definition.name.clone(),
            realm: Realm::from_wire(&destination.realm).unwrap_or_default(),
            owner,
            owner_name: table.name_of(&owner).map(String::from),
            is_local: destination.is_local(),
            group: destination.group.parse().ok(),
            patterns: if definition.is_proxy() {
                definition.patterns.clone()
            } else {
                crate::boundary::chosen_patterns(definition)
            },
            filter: Some(definition.filter.clone()).filter(|filter| !filter.is_empty()),
            messages: reader.owed_messages(),
            matched: progress.ordinal,
            sequence_base: destination.base_ordinal,
            delivered: progress.delivered_ordinal.max(progress.cursor.ordinal),
            bytes: reader.queued_bytes(),
            bytes_max: ledger.limits().bytes_max_for(definition),
            when_full: ledger.when_full(reader),
            parked: self.parked(destination),
            moved_to: destination.successor.as_ref().and_then(|_| Some(destination.target()?.0)),
            age: (reader.queued_messages() > 0).then_some(age),
            dropped: progress.dropped,
            is_full: !destination.is_closed && ledger.refusal(reader).is_some(),
            is_active: self.context.is_active(id, reader),
            idle: Duration::from_secs(progress.idle_secs),
            expiry: Duration::from_secs(destination.expiry_secs),
        }
    }

    fn parked(&self, destination: &Destination) -> Option<Parked> {
        if destination.claims.is_some() {
            return Some(Parked::Unclaimed);
        }
        if destination.is_closed && destination.successor.is_none() {
            return Some(if destination.is_stopped { Parked::Stopped } else { Parked::Unknown });
        }
        self.context.authorizer.check_subscription(destination).err().map(|_| Parked::Forbidden)
    }
}

impl DeliveryContext {
    pub(crate) fn losses(&self) -> Vec<Loss> {
        self.store.ledger().losses.iter().map(|stored| self.loss(stored)).collect()
    }

    pub(crate) fn take_losses(&self) -> Vec<Loss> {
        let stored = self.store.ledger().losses.take();
        stored.iter().map(|stored| self.loss(stored)).collect()
    }

    fn loss(&self, stored: &StoredLoss) -> Loss {
        Loss {
            name: stored.name.clone(),
            owner: NodeId::try_from(stored.owner.as_ref()).unwrap_or(self.me),
            reason: DropReason::from_word(&stored.reason).unwrap_or(DropReason::Missed),
            messages: stored.messages,
            last_at: stored.last_at.map_or_else(|| self.clock.unix(), UnixMillis),
        }
    }

    /// Logs a warning if an in-memory outbox still holds messages that will be lost on shutdown.
    pub(crate) fn report_unforwarded(&self) {
        let messages: u64 = self.store.ledger().readers().map(|(_, reader)| reader.queued_messages()).sum();
        if self.is_volatile && messages > 0 {
            report!(
                self.events,
                Warn,
                "durable_lost",
                "messages for durable subscriptions are lost, because this node has no data directory",
                messages = messages,
            );
        }
    }
}

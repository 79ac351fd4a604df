//! Gives up the backlogs for another node, on this node or on all of them.

use macula_proto::wire::{DurableAction, DurableOrder};
use macula_proto::{Name, NodeId, Realm};

use super::announcement::Announcement;
use super::directives::directive;
use super::registry::Registry;
use crate::store::{Destination, ReaderId};
use crate::{DropReason, DurableError};

/// The nodes that delete their messages.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reach {
    /// Only this node. The others keep theirs while they have room, but refuse no publisher.
    Local,
    Everywhere,
}

impl Registry {
    /// Drops this node's backlogs for one subscription of `owner`, or for all of them. If `owner` is absent, also tells
    /// the other nodes. Returns the number of messages that this node has dropped, and the new announcement.
    pub(crate) fn discard(
        &self,
        owner: NodeId,
        subscription: Option<(&Realm, &Name)>,
        reach: Reach,
    ) -> Result<(u64, Option<Announcement>), DurableError> {
        self.update(|table, ledger| {
            let mut found = match subscription {
                Some((realm, name)) => self.named(ledger, realm, owner, name)?,
                None => self.readers_of(ledger, owner).filter(|(_, it)| it.successor.is_none()).collect(),
            };
            found.retain(|(_, destination)| !destination.is_local());
            // A gateway that has lost its disk has a new subscription beside the parked one.
            let is_lost_proxy = |(_, it): &(ReaderId, &Destination)| it.is_closed && it.definition.is_proxy();
            if subscription.is_some()
                && self.context.liveness.is_present(&owner)
                && found.iter().any(is_lost_proxy)
            {
                found.retain(is_lost_proxy);
            }
            if let Some((_, name)) = subscription.filter(|_| found.is_empty()) {
                return Err(DurableError::NotFound(name.to_string()));
            }

            let action = match reach {
                Reach::Local => DurableAction::Release,
                Reach::Everywhere => DurableAction::Discard,
            };
            let owner_version = table.get(&owner).map_or(0, |announcement| announcement.list.version);
            let give_up = |id| DurableOrder { owner_version, ..directive(action, &owner, id) };
            let is_absent = owner != self.context.me && !self.context.liveness.is_present(&owner);
            let mut directives = Vec::from_iter((is_absent && subscription.is_none()).then(|| give_up(0)));
            for (_, destination) in &found {
                if destination.is_closed && reach == Reach::Everywhere {
                    directives.push(directive(DurableAction::Delete, &owner, destination.subscription));
                } else if is_absent && subscription.is_some() {
                    directives.push(give_up(destination.subscription));
                }
            }

            let readers: Vec<(ReaderId, bool)> =
                found.into_iter().map(|(id, it)| (id, it.is_closed)).collect();
            let mut messages = 0;
            for (id, is_closed) in readers {
                messages += ledger.drop_all(id, DropReason::Deleted);
                if is_closed {
                    self.context.remove(ledger, id, DropReason::Deleted);
                }
            }
            Ok((messages, self.issue(table, ledger, &directives)?))
        })
    }
}

//! Directives, with which a node deletes, discards, stops or moves a subscription on all nodes.
//!
//! The wire calls a directive a `DurableOrder`. It is part of its issuer's signed list, so it reaches nodes that are
//! offline or join later. Each node checks the issuer's rights under its own policy.

use std::collections::{BTreeMap, HashSet};

use macula_proto::wire::{DurableAction, DurableOrder};
use macula_proto::{Forbidden, NodeId, report};

use super::announcement::Announcement;
use super::table::Table;
use crate::context::DeliveryContext;
use crate::store::{Destination, Ledger, node_key};

/// Maximum number of directives in this node's list. A publisher that misses an evicted directive parks its backlog.
const OWN_DIRECTIVES_MAX: usize = 256;

/// The directives in all lists, with their issuers, by the [key](node_key) of the subscribing node and the subscription.
pub(super) struct Directives<'a> {
    context: &'a DeliveryContext,
    table: &'a Table,
    by_subject: BTreeMap<(u64, u64), Vec<(NodeId, DurableOrder)>>,
}

/// The combined effect of the valid directives about one subscription.
#[derive(Clone, Copy, Default)]
pub(super) struct Verdict {
    pub(super) is_deleted: bool,
    pub(super) is_discarded: bool,
    pub(super) is_released: bool,
    pub(super) is_stopped: bool,
    /// The node and the id of the subscription to which it has moved.
    pub(super) moved_to: Option<(NodeId, u64)>,
}

/// Creates a directive about a subscription of `owner`.
pub(super) fn directive(action: DurableAction, owner: &NodeId, subscription: u64) -> DurableOrder {
    DurableOrder {
        action: action.into(),
        owner: node_key(owner.as_bytes()),
        subscription,
        ..Default::default()
    }
}

/// Returns this node's current directives, followed by `new`, without those that are void or no longer fit.
pub(super) fn own_directives(
    context: &DeliveryContext,
    table: &Table,
    new: &[DurableOrder],
) -> Vec<DurableOrder> {
    let me = &context.me;
    let mut directives = table.get(me).map(|own| own.list.orders.clone()).unwrap_or_default();
    for directive in new {
        if directive.action() == DurableAction::Adopt {
            directives
                .retain(|earlier| earlier.action != directive.action || earlier.owner != directive.owner);
        }
        if !directives.contains(directive) {
            directives.push(*directive);
        }
    }
    directives.retain(|directive| !is_void(context, table, directive));
    // The directives that an operator has given about other nodes are the last to go.
    let me = node_key(me.as_bytes());
    let is_routine =
        |directive: &DurableOrder| directive.owner == me || directive.action() == DurableAction::Adopt;
    while directives.len() > OWN_DIRECTIVES_MAX {
        let earlier = &directives[..directives.len().saturating_sub(new.len())];
        directives.remove(earlier.iter().position(is_routine).unwrap_or(0));
    }
    directives
}

/// Returns whether a directive gives up the backlogs for a node that has returned or is forgotten. A node of an older
/// release does not dispute the directive, so its issuer has to withdraw it.
pub(super) fn is_void(context: &DeliveryContext, table: &Table, directive: &DurableOrder) -> bool {
    matches!(directive.action(), DurableAction::Discard | DurableAction::Release)
        && table.by_key(directive.owner).is_none_or(|announcement| {
            announcement.list.version > directive.owner_version
                || context.liveness.is_present(&announcement.owner)
        })
}

/// Returns the directives that `announcement` adds to its owner's list, about the subscriptions of other nodes.
pub(super) fn new_directives(table: &Table, announcement: &Announcement) -> Vec<(NodeId, DurableOrder)> {
    let earlier = table.get(&announcement.owner).into_iter().flat_map(|earlier| &earlier.list.orders);
    let earlier: HashSet<&DurableOrder> = earlier.collect();
    let is_new = |directive: &&DurableOrder| {
        directive.action() != DurableAction::Adopt
            && directive.owner != announcement.key()
            && !earlier.contains(directive)
    };
    announcement.list.orders.iter().filter(is_new).map(|directive| (announcement.owner, *directive)).collect()
}

impl<'a> Directives<'a> {
    pub(super) fn of(context: &'a DeliveryContext, table: &'a Table) -> Self {
        let mut by_subject: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for announcement in table.iter() {
            for directive in &announcement.list.orders {
                by_subject
                    .entry((directive.owner, directive.subscription))
                    .or_default()
                    .push((announcement.owner, *directive));
            }
        }
        Self { context, table, by_subject }
    }

    /// Evaluates the directives about a subscription that has the realm and the name of `destination`.
    pub(super) fn verdict(&self, owner: NodeId, subscription: u64, destination: &Destination) -> Verdict {
        let key = node_key(owner.as_bytes());
        let version = self.table.get(&owner).map_or(0, |announcement| announcement.list.version);
        let directives =
            [subscription, 0].into_iter().filter_map(|subject| self.by_subject.get(&(key, subject)));
        let mut verdict = Verdict::default();
        for (issuer, directive) in directives.flatten() {
            if self.check(*issuer, directive, owner, destination).is_err() {
                continue;
            }
            let is_current = version <= directive.owner_version;
            match directive.action() {
                DurableAction::Release if *issuer != self.context.me => verdict.is_released |= is_current,
                DurableAction::Discard | DurableAction::Release => verdict.is_discarded |= is_current,
                _ if directive.subscription == 0 => {}
                DurableAction::Delete => verdict.is_deleted = true,
                DurableAction::Stop => verdict.is_stopped = true,
                DurableAction::Move => verdict.moved_to = Some((*issuer, directive.successor)),
                DurableAction::Adopt | DurableAction::Assign | DurableAction::Unspecified => {}
            }
        }
        verdict
    }

    /// Returns the latest valid directive that lets `successor` take over a subscription of `owner`.
    pub(super) fn assignment(
        &self,
        owner: NodeId,
        subscription: u64,
        destination: &Destination,
        successor: NodeId,
    ) -> Option<&DurableOrder> {
        let directives = self.by_subject.get(&(node_key(owner.as_bytes()), subscription))?;
        let valid = directives.iter().filter(|(issuer, directive)| {
            directive.action() == DurableAction::Assign
                && directive.successor == node_key(successor.as_bytes())
                && self.check(*issuer, directive, owner, destination).is_ok()
        });
        valid.map(|(_, directive)| directive).max_by_key(|directive| directive.owner_version)
    }

    /// Checks that this node follows a directive of `issuer` about a subscription of `owner`.
    fn check(
        &self,
        issuer: NodeId,
        directive: &DurableOrder,
        owner: NodeId,
        destination: &Destination,
    ) -> Result<(), Forbidden> {
        let is_assigned = || {
            directive.action() == DurableAction::Move
                && self.assignment(owner, directive.subscription, destination, issuer).is_some()
        };
        if issuer == owner || issuer == self.context.me || is_assigned() {
            return Ok(());
        }
        self.context.authorizer.check_issuer(issuer, directive.action(), destination)
    }

    /// Logs each of the `new` directives that concerns a backlog of this node, as a change or as a refusal.
    pub(super) fn report(&self, ledger: &Ledger, new: &[(NodeId, DurableOrder)]) {
        let mut subjects = BTreeMap::new();
        for (_, reader) in ledger.readers() {
            let owner = reader.destination.remote_owner().unwrap_or(self.context.me);
            for subscription in [reader.destination.subscription, 0] {
                subjects.insert((node_key(owner.as_bytes()), subscription), (owner, &reader.destination));
            }
        }
        for (issuer, directive) in new {
            let Some((owner, destination)) = subjects.get(&(directive.owner, directive.subscription)) else {
                continue;
            };
            if let Err(forbidden) = self.check(*issuer, directive, *owner, destination) {
                self.context.gate.refused(&forbidden);
                continue;
            }
            let action =
                directive.action().as_str_name().trim_start_matches("DURABLE_ACTION_").to_lowercase();
            let name = if directive.subscription == 0 { "*" } else { &destination.definition.name };
            report!(
                self.context.events,
                Info,
                "durable_changed",
                "another node changed a durable subscription",
                peer = issuer,
                action = action,
                name = name,
                owner = owner,
            );
        }
    }
}

impl Verdict {
    /// Returns whether the subscription gets no more messages, even if its node returns.
    pub(super) const fn has_ended(&self) -> bool {
        self.is_deleted || self.is_stopped || self.moved_to.is_some()
    }
}

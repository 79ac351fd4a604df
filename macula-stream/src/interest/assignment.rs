//! Moves a subscription to a node that is not an operator.
//!
//! An operator, or the subscription's own node, names the successor in an ASSIGN directive. The successor then moves the
//! subscription as an operator would, once it has one of the same name.

use std::sync::atomic::Ordering::{Relaxed, Release};

use macula_proto::wire::{DurableAction, DurableOrder};
use macula_proto::{Access, Action, Name, NodeId, Realm};

use super::announcement::Announcement;
use super::directives::{Directives, directive};
use super::table::Table;
use crate::DurableError;
use crate::names::GATEWAY_SUBSCRIPTION;
use crate::service::Shared;
use crate::store::{Ledger, Reader, node_key};
use crate::unclaimed::{COLLECTION_SECS, collected_patterns};

/// A subscription that is assigned to this node, and has not moved yet.
pub(super) struct Assignment {
    realm: Realm,
    pub(super) owner: NodeId,
    pub(super) name: Name,
    /// Whether it is a proxy whose backlog this node has copied, and cannot move while its owner may return.
    is_adopted: bool,
}

impl Assignment {
    pub(super) fn is_proxy(&self) -> bool {
        self.name.as_str() == GATEWAY_SUBSCRIPTION
    }
}

impl Shared {
    /// Lets `successor` take over the subscriptions of `owner` that have this name. Returns the new announcement.
    pub(crate) fn assign(
        &self,
        realm: &Realm,
        owner: NodeId,
        name: &Name,
        successor: NodeId,
    ) -> Result<Option<Announcement>, DurableError> {
        if owner != self.me {
            self.authorizer.check_operator(self.me, realm)?;
        }
        self.update(|table, ledger| {
            let found = self.named(ledger, realm, owner, name)?;
            let mut subscriptions: Vec<_> = found.iter().map(|(_, it)| (owner, it.subscription)).collect();
            if name.as_str() == GATEWAY_SUBSCRIPTION {
                let patterns: Vec<_> =
                    found.iter().flat_map(|(_, it)| it.definition.patterns.clone()).collect();
                subscriptions
                    .extend(self.settle_predecessors(table, ledger, realm, owner, successor, &patterns));
            }
            let assign = |(owner, subscription): (NodeId, u64)| DurableOrder {
                successor: node_key(successor.as_bytes()),
                owner_version: table.get(&successor).map_or(0, |announcement| announcement.list.version),
                ..directive(DurableAction::Assign, &owner, subscription)
            };
            subscriptions.retain(|(of, _)| *of == owner || *of != successor);
            let directives: Vec<DurableOrder> = subscriptions.into_iter().map(assign).collect();
            self.issue(table, ledger, &directives)
        })
    }

    /// Returns the proxies that were assigned to `board`, and that it has yet to adopt. Empties the backlogs of the retired ones
    /// that it has copied with its `patterns`, because its own successor would get them again after newer messages. That
    /// excludes a backlog of which the `successor` may have a copy too, which only the backlog itself keeps in order.
    fn settle_predecessors(
        &self,
        table: &Table,
        ledger: &mut Ledger,
        realm: &Realm,
        board: NodeId,
        successor: NodeId,
        patterns: &[String],
    ) -> Vec<(NodeId, u64)> {
        let directives = Directives::of(self, table);
        let orders = table.get(&board).map_or(&[][..], |announcement| &announcement.list.orders);
        let mut pending = Vec::new();
        let mut copied = Vec::new();
        for (id, Reader { destination, tail, .. }) in ledger.readers() {
            let is_proxy = destination.definition.is_proxy() && !destination.is_inherited();
            let Some(old) = destination.remote_owner().filter(|_| is_proxy) else { continue };
            let is_assigned_to =
                |heir| directives.assignment(old, destination.subscription, destination, heir).is_some();
            if !is_assigned_to(board) || is_assigned_to(successor) {
                continue;
            }
            let key = node_key(old.as_bytes());
            let is_copied = orders.iter().any(|it| it.action() == DurableAction::Adopt && it.owner == key)
                && destination.definition.patterns.iter().all(|pattern| patterns.contains(pattern));
            if is_copied && self.is_barred(realm, old) {
                copied.push((id, *tail));
            } else if !is_copied && !destination.is_closed {
                pending.push((old, destination.subscription));
            }
        }
        for (id, tail) in copied {
            ledger.advance(id, tail, 0);
        }
        pending
    }

    /// Checks that this node is an operator, or that the subscription is assigned to it.
    pub(super) fn check_successor(
        &self,
        realm: &Realm,
        owner: NodeId,
        name: &Name,
    ) -> Result<(), DurableError> {
        let Err(forbidden) = self.authorizer.check_operator(self.me, realm) else { return Ok(()) };
        let table = self.table.lock();
        let ledger = self.store.ledger();
        let directives = Directives::of(self, &table);
        let found = self.named(&ledger, realm, owner, name).unwrap_or_default();
        match found.iter().any(|(_, it)| directives.assignment(owner, it.subscription, it, self.me).is_some())
        {
            true => Ok(()),
            false => Err(forbidden.into()),
        }
    }

    /// Takes over each subscription that is assigned to this node, if this node has one of the same name. Returns the
    /// new announcement.
    pub(crate) fn follow_assignments(&self) -> Option<Announcement> {
        let mut assigned = self.assignments();
        // A site's new board has yet to meet most clients of the old one.
        let mut announcement = None;
        if let Some(scope) = &self.matcher.boundary.0
            && assigned.iter().any(Assignment::is_proxy)
        {
            self.collection_secs.store(COLLECTION_SECS, Release);
            announcement = self.start_collecting(scope.realm());
            let is_collecting = !collected_patterns(&self.store.ledger(), scope.realm()).is_empty();
            self.has_collected.fetch_or(is_collecting, Relaxed);
        }
        assigned.retain(|it| !it.is_adopted && self.find_local(&it.realm, &it.name).is_some());
        // A move that is not possible yet, such as that of a running gateway's backlog, is tried again later.
        let moved = assigned.iter().filter_map(|it| self.take_over(&it.realm, it.owner, &it.name).ok()?);
        moved.last().or(announcement)
    }

    /// Returns whether this node is a site and `owner` cannot return. The backlog of its proxy is then moved instead of
    /// copied, so that clients which subscribe later can still claim their messages.
    pub(super) fn may_replace(&self, realm: &Realm, owner: NodeId) -> bool {
        self.matcher.boundary.0.is_some() && owner != self.me && self.is_barred(realm, owner)
    }

    pub(super) fn is_barred(&self, realm: &Realm, peer: NodeId) -> bool {
        self.gate.check_further(Access { peer, realm, action: Action::Enter }).is_err()
    }

    pub(super) fn assignments(&self) -> Vec<Assignment> {
        let table = self.table.lock();
        let me = node_key(self.me.as_bytes());
        let is_for_me = |directive: &DurableOrder| {
            directive.action() == DurableAction::Assign && directive.successor == me
        };
        if !table.iter().flat_map(|announcement| &announcement.list.orders).any(is_for_me) {
            return Vec::new();
        }
        let directives = Directives::of(self, &table);
        let has_adopted = |assignment: &DurableOrder| {
            table.get(&self.me).into_iter().flat_map(|own| &own.list.orders).any(|directive| {
                directive.action() == DurableAction::Adopt
                    && directive.owner == assignment.owner
                    && directive.owner_version >= assignment.owner_version
            })
        };
        let has_collected = self.has_collected.load(Relaxed);
        let pending = |reader @ Reader { destination, .. }: &Reader| {
            let owner = destination.remote_owner().filter(|owner| *owner != self.me)?;
            let assignment = directives.assignment(owner, destination.subscription, destination, self.me)?;
            let realm = Realm::from_wire(&destination.realm).ok()?;
            let is_adopted = destination.definition.is_proxy()
                && !self.may_replace(&realm, owner)
                && has_adopted(assignment);
            let has_moved =
                directives.verdict(owner, destination.subscription, destination).moved_to.is_some();
            let name = destination.definition.name.parse().ok()?;
            // An adopted backlog starts one collection, since the adoption may precede the assignment.
            let is_done = has_moved || is_adopted && (has_collected || reader.is_expired());
            (!is_done).then_some(Assignment { realm, owner, name, is_adopted })
        };
        self.store.ledger().readers().filter_map(|(_, reader)| pending(reader)).collect()
    }
}

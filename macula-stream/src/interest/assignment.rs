//! Moves subscriptions between nodes.
//!
//! An operator can take over any subscription. For any other successor, an operator or the subscription's own node must name
//! it in an ASSIGN directive. The successor then moves the
//! subscription as an operator would, once it has one of the same name.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use macula_proto::wire::{DurableAction, DurableOrder};
use macula_proto::{Name, NodeId, Realm};

use super::announcement::Announcement;
use super::directives::{Directives, directive};
use super::registry::Registry;
use super::table::Table;
use crate::DurableError;
use crate::context::DeliveryContext;
use crate::names::GATEWAY_SUBSCRIPTION;
use crate::store::{Destination, Ledger, Reader, node_key};

/// A subscription that is assigned to this node, and has not moved yet.
pub(super) struct Assignment {
    pub(super) realm: Realm,
    pub(super) owner: NodeId,
    pub(super) name: Name,
    /// Whether it is a proxy whose backlog this node has copied, and cannot move while its owner may return.
    pub(super) is_adopted: bool,
}

impl Assignment {
    pub(super) fn is_proxy(&self) -> bool {
        self.name.as_str() == GATEWAY_SUBSCRIPTION
    }
}

/// Issues the directives that move subscriptions, and finds those that are assigned to this node.
pub(crate) struct Assignments {
    context: Arc<DeliveryContext>,
    pub(super) registry: Arc<Registry>,
    /// Whether this run has collected messages for a replaced board's clients.
    pub(super) has_collected: AtomicBool,
}

impl Assignments {
    pub(crate) fn new(registry: Arc<Registry>) -> Self {
        Self { context: registry.context.clone(), registry, has_collected: AtomicBool::new(false) }
    }

    /// Lets `successor` take over the subscriptions of `owner` that have this name. Returns the new announcement.
    pub(crate) fn assign(
        &self,
        realm: &Realm,
        owner: NodeId,
        name: &Name,
        successor: NodeId,
    ) -> Result<Option<Announcement>, DurableError> {
        if owner != self.context.me {
            self.context.authorizer.check_operator(self.context.me, realm)?;
        }
        self.registry.update(|table, ledger| {
            let found = self.registry.named(ledger, realm, owner, name)?;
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
            self.registry.issue(table, ledger, &directives)
        })
    }

    /// Moves a subscription of `owner` to the local subscription with the same name, which is created if necessary.
    pub(crate) fn take_over(
        &self,
        realm: &Realm,
        owner: NodeId,
        name: &Name,
    ) -> Result<Option<Announcement>, DurableError> {
        self.check_successor(realm, owner, name)?;
        let replaces_proxy =
            self.may_replace(realm, owner) && self.registry.find_local(realm, name).is_some();
        if name.as_str() == GATEWAY_SUBSCRIPTION && !replaces_proxy {
            return self.adopt_lost_proxy(realm, owner, name);
        }
        let found: Vec<Destination> = {
            let ledger = self.context.store.ledger();
            self.registry.named(&ledger, realm, owner, name)?.into_iter().map(|(_, it)| it.clone()).collect()
        };
        let Some(newest) = found.last().filter(|_| owner != self.context.me) else { return Ok(None) };
        if newest.definition.is_proxy() && !replaces_proxy {
            return Err(DurableError::NotMovable);
        }
        let wanted = Destination {
            definition: newest.definition.clone(),
            expiry_secs: newest.expiry_secs,
            ..Destination::default()
        };
        let id = match self.registry.find_local(realm, name) {
            Some(id) => id,
            None => self.registry.define(realm, wanted)?.0,
        };
        self.registry.update(|table, ledger| {
            let local = ledger.reader(id).ok_or_else(|| DurableError::NotFound(name.to_string()))?;
            let successor = local.destination.subscription;
            let moved = |it: &Destination| DurableOrder {
                successor,
                ..directive(DurableAction::Move, &owner, it.subscription)
            };
            self.registry.issue(table, ledger, &found.iter().map(moved).collect::<Vec<_>>())
        })
    }

    /// Tells publishers to copy their backlogs for the proxy of `owner` to the local one. `owner` is absent, or is
    /// this node before it lost its disk.
    fn adopt_lost_proxy(
        &self,
        realm: &Realm,
        owner: NodeId,
        name: &Name,
    ) -> Result<Option<Announcement>, DurableError> {
        let has_sessions = !self.registry.proxy_definition(realm).patterns.is_empty();
        self.registry.update(|table, ledger| {
            self.registry.named(ledger, realm, owner, name)?;
            if !has_sessions || owner != self.context.me && self.context.liveness.is_present(&owner) {
                return Err(DurableError::NotMovable);
            }
            let owner_version = table.get(&self.context.me).map_or(0, |own| own.list.version);
            self.registry.issue(
                table,
                ledger,
                &[DurableOrder { owner_version, ..directive(DurableAction::Adopt, &owner, 0) }],
            )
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
        let directives = Directives::of(&self.context, table);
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
            if is_copied && self.context.is_barred(realm, old) {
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
    fn check_successor(&self, realm: &Realm, owner: NodeId, name: &Name) -> Result<(), DurableError> {
        let Err(forbidden) = self.context.authorizer.check_operator(self.context.me, realm) else {
            return Ok(());
        };
        let table = self.registry.table.lock();
        let ledger = self.context.store.ledger();
        let directives = Directives::of(&self.context, &table);
        let found = self.registry.named(&ledger, realm, owner, name).unwrap_or_default();
        match found
            .iter()
            .any(|(_, it)| directives.assignment(owner, it.subscription, it, self.context.me).is_some())
        {
            true => Ok(()),
            false => Err(forbidden.into()),
        }
    }

    /// Returns whether this node is a site and `owner` cannot return. The backlog of its proxy is then moved instead of
    /// copied, so that clients which subscribe later can still claim their messages.
    fn may_replace(&self, realm: &Realm, owner: NodeId) -> bool {
        self.context.matcher.boundary.0.is_some()
            && owner != self.context.me
            && self.context.is_barred(realm, owner)
    }

    /// Returns the subscriptions that are assigned to this node, and have not moved yet.
    pub(super) fn pending(&self) -> Vec<Assignment> {
        let table = self.registry.table.lock();
        let me = node_key(self.context.me.as_bytes());
        let is_for_me = |directive: &DurableOrder| {
            directive.action() == DurableAction::Assign && directive.successor == me
        };
        if !table.iter().flat_map(|announcement| &announcement.list.orders).any(is_for_me) {
            return Vec::new();
        }
        let directives = Directives::of(&self.context, &table);
        let has_adopted = |assignment: &DurableOrder| {
            table.get(&self.context.me).into_iter().flat_map(|own| &own.list.orders).any(|directive| {
                directive.action() == DurableAction::Adopt
                    && directive.owner == assignment.owner
                    && directive.owner_version >= assignment.owner_version
            })
        };
        let has_collected = self.has_collected.load(Relaxed);
        let pending = |reader @ Reader { destination, .. }: &Reader| {
            let owner = destination.remote_owner().filter(|owner| *owner != self.context.me)?;
            let assignment =
                directives.assignment(owner, destination.subscription, destination, self.context.me)?;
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
        self.context.store.ledger().readers().filter_map(|(_, reader)| pending(reader)).collect()
    }
}

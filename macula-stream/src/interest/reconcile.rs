//! Derives the readers from the announcements and their directives.
//!
//! A reader is removed with its messages only by a directive or by expiry. If its subscription merely disappears or moves,
//! the reader is *closed*: it gets no new messages, and forwards the old ones to a successor once there is one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use macula_proto::sort::CollectTree as _;
use macula_proto::{Key, Name, NodeId, Realm, decode, wire};

use super::adoption::Adoptions;
use super::announcement::Announcement;
use super::directives::{Directives, Verdict};
use super::table::Table;
use crate::DropReason;
use crate::context::DeliveryContext;
use crate::store::{Destination, Ledger, Reader, ReaderId, Successor};

/// Reader count at which unauthorized subscriptions are no longer assigned a reader. Below this limit they are,
/// because the authorizing certificate may arrive just after the announcement.
const FORBIDDEN_READERS_MAX: usize = 10_000;
/// Maximum number of consecutive moves that a backlog follows.
const MOVES_MAX: usize = 16;

/// Keeps the readers consistent with the table.
pub(super) struct Reconciler {
    pub(super) context: Arc<DeliveryContext>,
    pub(super) adoptions: Adoptions,
}

impl Reconciler {
    /// Updates the readers for the subscriptions of `owners`, and applies all directives.
    pub(super) fn reconcile(&self, table: &mut Table, ledger: &mut Ledger, owners: &[NodeId]) {
        let directives = Directives::of(&self.context, table);
        let is_own_proxy = |it: &Destination| it.is_local() && it.definition.is_proxy();
        let own_proxies = ledger.readers().filter(|(_, reader)| is_own_proxy(&reader.destination));
        let mut proxies: Vec<ReaderId> = own_proxies.map(|(id, _)| id).collect();
        for announcement in
            owners.iter().filter(|owner| **owner != self.context.me).filter_map(|it| table.get(it))
        {
            proxies.extend(self.follow(ledger, announcement, &announcement.list.entries, &directives));
        }
        self.adoptions.inherit_backlogs(table, ledger, &proxies);
        let own = self.apply_to_local(ledger, &directives);
        self.apply_to_remote(table, ledger, &directives);
        self.assign_successors(table, ledger, &directives);
        table.is_outdated |= own.has_ended() || own.is_discarded;
        table.is_disputed |= own.is_discarded;
        self.context.needs_forwarder.notify_one();
    }

    /// Like [`reconcile`](Self::reconcile), after `owner` has only added subscriptions to the `known` ones.
    pub(super) fn reconcile_additions(
        &self,
        table: &mut Table,
        ledger: &mut Ledger,
        owner: NodeId,
        known: usize,
    ) {
        // A new subscription may succeed a closed one, and a new version voids the directives to discard backlogs.
        let is_affected = |it: &Destination| it.is_closed || it.is_discarded || it.is_released;
        if ledger.readers().any(|(_, reader)| is_affected(&reader.destination)) {
            return self.reconcile(table, ledger, &[owner]);
        }
        if let Some(announcement) = table.get(&owner).filter(|_| owner != self.context.me) {
            let added = announcement.list.entries.get(known..).unwrap_or_default();
            self.follow(ledger, announcement, added, &Directives::of(&self.context, table));
        }
    }

    /// Adds or updates a reader for some `entries` of an announcement. Returns the readers of proxies.
    fn follow(
        &self,
        ledger: &mut Ledger,
        announcement: &Announcement,
        entries: &[wire::DurableListEntry],
        directives: &Directives<'_>,
    ) -> Vec<ReaderId> {
        let owner = announcement.owner;
        let entries: BTreeMap<u64, _> = entries.iter().map(|entry| (entry.id, entry)).collect_tree();
        let readers = ledger.readers().filter(|(_, reader)| reader.destination.owner == owner.as_bytes()[..]);
        let readers = readers.filter(|(_, Reader { destination, .. })| {
            !destination.is_inherited() && entries.contains_key(&destination.subscription)
        });
        let known: BTreeMap<u64, ReaderId> =
            readers.map(|(id, reader)| (reader.destination.subscription, id)).collect_tree();
        let mut proxies = Vec::new();
        for entry in entries.into_values() {
            // A subscription that cannot be unsealed at the moment keeps its earlier definition.
            let Some(destination) = self.unseal(owner, entry) else { continue };
            if let Some(id) = known.get(&entry.id) {
                proxies.extend(destination.definition.is_proxy().then_some(*id));
                ledger.change_destination(*id, |known| {
                    known.realm = destination.realm;
                    known.definition = destination.definition;
                    known.expiry_secs = destination.expiry_secs;
                });
                continue;
            }
            // At the reader limit, skip a forbidden subscription. It is reconsidered when the policy changes.
            let is_skipped = ledger.readers().len() >= FORBIDDEN_READERS_MAX
                && self.context.authorizer.check_subscription(&destination).is_err();
            if !is_skipped && !directives.verdict(owner, entry.id, &destination).has_ended() {
                let is_proxy = destination.definition.is_proxy();
                let id = ledger.add_reader(destination);
                ledger.set_idle(id, announcement.absent_secs);
                proxies.extend(is_proxy.then_some(id));
            }
        }
        proxies
    }

    /// Returns the subscription that an entry describes, if it is in one of this node's realms.
    fn unseal(&self, owner: NodeId, entry: &wire::DurableListEntry) -> Option<Destination> {
        let realm =
            Realm::from_wire(&entry.realm).ok().filter(|realm| self.context.realms.contains(realm))?;
        let definition = self.context.gate.unseal(&realm, &Key::from(owner), &entry.definition)?;
        let definition: wire::DurableDefinition = decode(definition).ok()?;
        definition.name.parse::<Name>().ok()?;
        Some(Destination {
            owner: Bytes::copy_from_slice(owner.as_bytes()),
            subscription: entry.id,
            realm: realm.to_wire(),
            definition,
            expiry_secs: entry.expiry_secs,
            ..Destination::default()
        })
    }

    /// Applies the directives about this node's subscriptions, and returns the kinds of directive that it has found.
    fn apply_to_local(&self, ledger: &mut Ledger, directives: &Directives<'_>) -> Verdict {
        let local = ledger.readers().filter(|(_, reader)| reader.destination.is_local());
        let verdicts: Vec<(ReaderId, Verdict)> = local
            .map(|(id, reader)| {
                (
                    id,
                    directives.verdict(self.context.me, reader.destination.subscription, &reader.destination),
                )
            })
            .collect();
        let mut found = Verdict::default();
        for (id, verdict) in verdicts {
            found.is_discarded |= verdict.is_discarded || verdict.is_released;
            found.is_stopped |= verdict.has_ended();
            if verdict.has_ended() {
                // The reader joins the outbox, where the directive takes effect as on any publisher.
                ledger.change_destination(id, |destination| {
                    destination.owner = Bytes::copy_from_slice(self.context.me.as_bytes());
                    destination.is_closed = true;
                    destination.user.clear();
                });
                self.context.store.wake_reader(id);
            }
        }
        found
    }

    fn apply_to_remote(&self, table: &Table, ledger: &mut Ledger, directives: &Directives<'_>) {
        let listed: BTreeSet<(NodeId, u64)> =
            table.iter().flat_map(|it| it.list.entries.iter().map(|entry| (it.owner, entry.id))).collect();
        let ids: Vec<ReaderId> = ledger.readers().map(|(id, _)| id).collect();
        for id in ids {
            let Some(destination) = ledger.reader(id).map(|reader| &reader.destination) else { continue };
            let Some(owner) = destination.remote_owner() else { continue };
            let verdict = directives.verdict(owner, destination.subscription, destination);
            let is_listed = (owner != self.context.me || destination.is_inherited())
                && listed.contains(&(owner, destination.subscription));
            // Older releases delete a subscription by leaving it out.
            let is_implicitly_deleted = !is_listed
                && !verdict.has_ended()
                && table.get(&owner).is_some_and(|announcement| !announcement.list.is_explicit);
            if verdict.is_deleted || is_implicitly_deleted {
                self.context.remove(ledger, id, DropReason::Deleted);
                continue;
            }
            let is_closed = !is_listed || verdict.has_ended();
            let flags = |it: &Destination| [it.is_closed, it.is_stopped, it.is_discarded, it.is_released];
            if flags(destination)
                != [is_closed, verdict.is_stopped, verdict.is_discarded, verdict.is_released]
            {
                ledger.change_destination(id, |destination| {
                    destination.is_closed = is_closed;
                    destination.is_stopped = verdict.is_stopped;
                    destination.is_discarded = verdict.is_discarded;
                    destination.is_released = verdict.is_released;
                    destination.successor.take_if(|_| !is_closed);
                });
                self.context.store.wake_reader(id);
            }
            if ledger.reader(id).is_some_and(Reader::is_obsolete) {
                self.context.remove(ledger, id, DropReason::Deleted);
            }
        }
    }

    fn assign_successors(&self, table: &Table, ledger: &mut Ledger, directives: &Directives<'_>) {
        let closed = ledger.readers().filter(|(_, reader)| reader.destination.is_closed);
        let successors: Vec<(ReaderId, Option<Successor>)> = closed
            .map(|(id, reader)| (id, self.successor(table, ledger, directives, &reader.destination)))
            .collect();
        for (id, successor) in successors {
            ledger.change_destination(id, |destination| destination.successor = successor);
            self.adoptions.merge_moved_backlog(ledger, id);
        }
    }

    /// Returns the open subscription that inherits a closed reader's backlog. That is the one to which it was moved, or
    /// else one with the same name on the same node. For a capture, it may be on any node.
    fn successor(
        &self,
        table: &Table,
        ledger: &Ledger,
        directives: &Directives<'_>,
        closed: &Destination,
    ) -> Option<Successor> {
        if closed.is_inherited() {
            return None;
        }
        let mut last = (closed.remote_owner()?, closed.subscription);
        for _ in 0..MOVES_MAX {
            let Some(next) = directives.verdict(last.0, last.1, closed).moved_to else { break };
            last = next;
        }
        let candidates = ledger.readers().filter_map(|(_, reader)| {
            let open = &reader.destination;
            let node = open.remote_owner().unwrap_or(self.context.me);
            let is_candidate = !open.is_closed
                && !open.is_inherited()
                && (!open.definition.is_proxy() || open.definition.keeps_unclaimed)
                && open.definition.name == closed.definition.name
                && open.realm == closed.realm
                && (node == last.0 || self.context.authorizer.may_capture(node, open))
                // An older release would mistake inherited entries for duplicates.
                && table.get(&node).is_some_and(|announcement| announcement.list.is_explicit);
            is_candidate.then_some((node, open.subscription))
        });
        let (node, subscription) = candidates.max_by_key(|it| (*it == last, Some(*it) == closed.target()))?;
        Some(Successor { owner: Bytes::copy_from_slice(node.as_bytes()), subscription })
    }
}

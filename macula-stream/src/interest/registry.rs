//! Keeps the table, the ledger's readers and the matcher consistent as subscriptions are added and removed.
//!
//! For local subscriptions, the readers are authoritative and the announcement is derived from them. For remote
//! subscriptions, the readers are derived from the announcement.

use std::collections::BTreeSet;
use std::sync::Arc;

use macula_proto::wire::{self, DurableAction, DurableOrder};
use macula_proto::{Key, Name, NodeId, Realm, Signer, Verifier};
use parking_lot::Mutex;
use prost::Message as _;

use super::adoption::Adoptions;
use super::announcement::{Amendment, Announcement};
use super::directives::{Directives, directive, is_void, new_directives, own_directives};
use super::reconcile::Reconciler;
use super::table::Table;
use crate::access::added_patterns;
use crate::context::DeliveryContext;
use crate::store::{Destination, Ledger, ReaderId, node_key};
use crate::{DurableError, GATEWAY_SUBSCRIPTION};

/// Number of a subscription's earlier patterns for which messages are still accepted.
const FORMER_PATTERNS_MAX: usize = 256;
/// Maximum random increment of a list's version.
const VERSION_STEP_MAX: u64 = 1 << 16;

/// The outcome of receiving announcements.
pub(super) struct Accepted {
    /// The valid announcements that were new.
    pub(super) news: Vec<Announcement>,
    /// Whether an amendment was skipped, because this node lacks its list.
    pub(super) lacks_base: bool,
}

/// The subscriptions of this node and of all others.
pub(crate) struct Registry {
    pub(crate) context: Arc<DeliveryContext>,
    /// Must be locked before the ledger.
    pub(crate) table: Mutex<Table>,
    pub(super) node_name: String,
    signer: Arc<dyn Signer>,
    verifier: Arc<dyn Verifier>,
    reconciler: Reconciler,
}

impl Registry {
    pub(crate) fn load(
        context: Arc<DeliveryContext>,
        node_name: String,
        signer: Arc<dyn Signer>,
        verifier: Arc<dyn Verifier>,
    ) -> Self {
        let table = Table::load(&context.store.ledger());
        let reconciler =
            Reconciler { adoptions: Adoptions::new(context.clone(), &table), context: context.clone() };
        Self { context, table: Mutex::new(table), node_name, signer, verifier, reconciler }
    }

    pub(crate) const fn adoptions(&self) -> &Adoptions {
        &self.reconciler.adoptions
    }

    /// Creates or updates a local subscription, of which the caller sets the definition and the options. Returns its
    /// reader, and the announcement unless the subscription is unchanged and already [confirmed](Self::confirm).
    pub(crate) fn define(
        &self,
        realm: &Realm,
        mut wanted: Destination,
    ) -> Result<(ReaderId, Option<Announcement>), DurableError> {
        self.context.matcher.boundary.mark(realm, &mut wanted.definition);
        if !self.context.realms.contains(realm) {
            return Err(DurableError::NotInRealm(realm.clone()));
        }
        if self.context.is_volatile {
            return Err(DurableError::NoDataDirectory);
        }
        self.update(|table, ledger| {
            let name = &wanted.definition.name;
            let known = find_subscription(ledger, realm, name);
            let existing = known.and_then(|id| ledger.reader(id)).map(|reader| &reader.destination);
            let destination = Destination {
                subscription: existing.map_or_else(|| rand::random::<u64>().max(1), |it| it.subscription),
                realm: realm.to_wire(),
                former_patterns: existing
                    .map(|existing| former_patterns(existing, &wanted.definition.patterns))
                    .unwrap_or_default(),
                base_ordinal: existing.map_or_else(|| ledger.base_ordinal(name), |it| it.base_ordinal),
                inherited: existing.map(|it| it.inherited.clone()).unwrap_or_default(),
                adopted_through: existing.map_or(0, |it| it.adopted_through),
                ..wanted
            };
            self.context.authorizer.check_patterns(realm, &destination, existing)?;
            let is_proxy = destination.definition.is_proxy();
            let gains_patterns = is_proxy && added_patterns(&destination, existing).next().is_some();
            let directives =
                if is_proxy { table.due_adoptions(&self.context.me, gains_patterns) } else { Vec::new() };
            if let Some(id) = known.filter(|_| existing == Some(&destination) && directives.is_empty()) {
                if is_proxy {
                    table.confirm_adoptions(false);
                }
                return Ok((
                    id,
                    table.get(&self.context.me).filter(|_| table.unconfirmed.contains(&id)).cloned(),
                ));
            }
            if let Some(failure) = ledger.failure() {
                return Err(DurableError::Storage(failure.into()));
            }
            let is_addition = known.is_none() && !is_proxy && !destination.is_unannounced;
            let amendment = is_addition.then(|| self.amend(table, &destination)).flatten();
            let known_entries = amendment.as_ref().map(|amended| amended.list.entries.len() - 1);
            let is_other = |other: &&Destination| other.subscription != destination.subscription;
            let announcement = match amendment {
                Some(amendment) => Some(amendment),
                None => {
                    self.sign(table, local(ledger).filter(is_other).chain([&destination]), &directives)?
                }
            };
            if is_proxy {
                table.confirm_adoptions(gains_patterns);
            }
            let id = match known {
                Some(id) => {
                    ledger.set_destination(id, destination);
                    id
                }
                None => ledger.add_reader(destination),
            };
            announcement.iter().for_each(|announcement| table.insert(announcement.clone(), ledger));
            table.unconfirmed.insert(id);
            if let Some(known_entries) = known_entries {
                self.reconciler.reconcile_additions(table, ledger, self.context.me, known_entries);
            } else if known.is_none() || !directives.is_empty() {
                self.reconciler.reconcile(table, ledger, &[]);
            }
            Ok((id, announcement))
        })
    }

    /// Returns the current definition of the proxy's subscription, which is empty if it does not exist yet.
    pub(crate) fn proxy_definition(&self, realm: &Realm) -> wire::DurableDefinition {
        let ledger = self.context.store.ledger();
        let reader = find_subscription(&ledger, realm, GATEWAY_SUBSCRIPTION).and_then(|id| ledger.reader(id));
        let current = reader.map(|reader| reader.destination.definition.clone()).unwrap_or_default();
        wire::DurableDefinition {
            name: GATEWAY_SUBSCRIPTION.into(),
            filter: String::new(),
            is_gateway: true,
            keeps_unclaimed: true,
            ..current
        }
    }

    /// Returns this node's subscriptions, except the proxy's.
    pub(crate) fn named_subscriptions(&self) -> Vec<Destination> {
        local(&self.context.store.ledger()).filter(|it| !it.definition.is_proxy()).cloned().collect()
    }

    /// Returns the reader of a local subscription.
    pub(crate) fn find_local(&self, realm: &Realm, name: &Name) -> Option<ReaderId> {
        find_subscription(&self.context.store.ledger(), realm, name.as_str())
    }

    /// Records that a local subscription has been synced and announced.
    pub(crate) fn confirm(&self, reader: ReaderId) {
        self.table.lock().unconfirmed.remove(&reader);
    }

    /// Deletes or stops the subscriptions of `owner` that have this name, and returns the new announcement. There can be
    /// several, if this node still has a backlog for an earlier one.
    pub(crate) fn end(
        &self,
        action: DurableAction,
        realm: &Realm,
        owner: NodeId,
        name: &Name,
    ) -> Result<Option<Announcement>, DurableError> {
        self.update(|table, ledger| {
            let mut directives = Vec::new();
            for (_, destination) in self.named(ledger, realm, owner, name)? {
                if owner != self.context.me {
                    self.context.authorizer.check_issuer(self.context.me, action, destination)?;
                }
                directives.push(directive(action, &owner, destination.subscription));
            }
            self.issue(table, ledger, &directives)
        })
    }

    /// Schedules a directive about `proxy` for the next definition of this node's proxy.
    pub(crate) fn adopt(&self, proxy: NodeId) {
        let mut table = self.table.lock();
        if table.get(&proxy).is_some() {
            table.adoptions.pending.insert(proxy);
        }
    }

    /// Like [`adopt`](Self::adopt), but renews an earlier directive even if the proxy has gained no pattern since.
    pub(crate) fn renew_adoption(&self, proxy: NodeId) {
        self.table.lock().adoptions.current.remove(&proxy);
        self.adopt(proxy);
    }

    /// Returns the lowest number that this node's next directive can have.
    pub(crate) fn next_adoption(&self) -> u64 {
        self.table.lock().get(&self.context.me).map_or(0, |own| own.list.version).saturating_add(1)
    }

    /// Returns whether this node has moved a subscription of `node` to its own subscription `successor`.
    pub(crate) fn has_succeeded(&self, node: &NodeId, successor: u64) -> bool {
        let table = self.table.lock();
        let mut directives = table.get(&self.context.me).into_iter().flat_map(|own| &own.list.orders);
        directives
            .any(|directive| directive.owner == node_key(node.as_bytes()) && directive.successor == successor)
    }

    /// Removes readers that have expired or are finished, and returns the new announcement if any was local.
    pub(crate) fn remove_readers(&self, readers: &[ReaderId]) -> Option<Announcement> {
        if readers.is_empty() {
            return None;
        }
        self.update(|table, ledger| {
            let mut directives = Vec::new();
            for id in readers {
                let Some(destination) = ledger.reader(*id).map(|reader| &reader.destination) else {
                    continue;
                };
                // An explicit directive lets the publishers drop their backlogs, which have expired with the subscription.
                if destination.is_local() && destination.group.is_empty() {
                    directives.push(directive(
                        DurableAction::Delete,
                        &self.context.me,
                        destination.subscription,
                    ));
                }
                let reason = destination.expiry_reason();
                self.context.remove(ledger, *id, reason);
            }
            self.issue(table, ledger, &directives).ok()?
        })
    }

    /// Returns the readers for the subscriptions of `owner`, which may be this node, oldest first.
    pub(super) fn readers_of<'a>(
        &self,
        ledger: &'a Ledger,
        owner: NodeId,
    ) -> impl Iterator<Item = (ReaderId, &'a Destination)> + use<'a> {
        let me = self.context.me;
        let all = ledger.readers().map(|(id, reader)| (id, &reader.destination));
        all.filter(move |(_, destination)| destination.remote_owner().unwrap_or(me) == owner)
    }

    /// Like [`readers_of`](Self::readers_of), for one name. Fails if there is no such reader.
    pub(super) fn named<'a>(
        &self,
        ledger: &'a Ledger,
        realm: &Realm,
        owner: NodeId,
        name: &Name,
    ) -> Result<Vec<(ReaderId, &'a Destination)>, DurableError> {
        let realm = realm.to_wire();
        let mut found: Vec<_> = self.readers_of(ledger, owner).collect();
        found.retain(|(_, it)| it.realm == realm && it.definition.name == name.as_str());
        if found.is_empty() { Err(DurableError::NotFound(name.to_string())) } else { Ok(found) }
    }

    /// Adds directives to this node's announcement and applies them. Returns the announcement if it has changed.
    pub(super) fn issue(
        &self,
        table: &mut Table,
        ledger: &mut Ledger,
        directives: &[DurableOrder],
    ) -> Result<Option<Announcement>, DurableError> {
        let is_ended = |destination: &Destination| {
            let ends_own = |it: &DurableOrder| {
                it.owner == node_key(self.context.me.as_bytes()) && it.action() != DurableAction::Assign
            };
            directives.iter().any(|it| ends_own(it) && it.subscription == destination.subscription)
        };
        let announcement = self.sign(table, local(ledger).filter(|it| !is_ended(it)), directives)?;
        announcement.iter().for_each(|announcement| table.insert(announcement.clone(), ledger));
        self.reconciler.reconcile(table, ledger, &[]);
        Ok(announcement)
    }

    /// Verifies and stores announcements received from a peer.
    pub(super) fn accept(&self, received: Vec<wire::DurableAnnouncement>) -> Accepted {
        let mut verified = Vec::new();
        let mut lacks_base = false;
        for received in received {
            if let Some(amendment) = Amendment::parse(&received) {
                let table = self.table.lock();
                let known = table.get(&amendment.owner);
                if known.is_some_and(|known| known.list.version >= amendment.version) {
                    continue;
                }
                let completed = known.and_then(|known| amendment.complete(known));
                drop(table);
                match completed.filter(|it| it.is_authentic(&*self.verifier)) {
                    Some(completed) => verified.push(completed),
                    None => lacks_base = true,
                }
                continue;
            }
            match Announcement::parse(received) {
                // Most announcements arrive from several peers, so skip signature verification for duplicates.
                Some(parsed) if !self.table.lock().is_newer(&parsed) => {}
                Some(parsed) if parsed.is_authentic(&*self.verifier) => verified.push(parsed),
                _ => _ = self.context.metrics.malformed.inc(),
            }
        }
        if verified.is_empty() {
            return Accepted { news: verified, lacks_base };
        }
        self.update(|table, ledger| {
            let is_single = verified.len() == 1;
            let mut common_entries = None;
            let mut directives = Vec::new();
            verified.retain(|announcement| {
                if !table.is_newer(announcement) {
                    return false;
                }
                if !table.has_room_for(announcement) {
                    self.evict_unused(table, ledger);
                }
                if !table.has_room_for(announcement) {
                    let owner = announcement.owner.short();
                    tracing::warn!(%owner, "ignored a node's durable subscriptions: the mesh has too many");
                    return false;
                }
                let earlier = table.get(&announcement.owner).filter(|earlier| announcement.amends(earlier));
                common_entries = earlier.and_then(|earlier| announcement.common_entries(earlier));
                if announcement.owner != self.context.me {
                    directives.extend(new_directives(table, announcement));
                }
                table.insert(announcement.clone(), ledger);
                // The local state predates this node's last announcement, so a newer one must be issued.
                table.is_outdated |= announcement.owner == self.context.me;
                announcement.owner != self.context.me
            });
            if !directives.is_empty() {
                Directives::of(&self.context, table).report(ledger, &directives);
            }
            match (&verified[..], common_entries.filter(|_| is_single)) {
                ([only], Some(known)) => {
                    self.reconciler.reconcile_additions(table, ledger, only.owner, known);
                }
                (all, _) => self.reconciler.reconcile(
                    table,
                    ledger,
                    &all.iter().map(|it| it.owner).collect::<Vec<_>>(),
                ),
            }
        });
        Accepted { news: verified, lacks_base }
    }

    /// Removes the announcements of absent nodes for which this node stores nothing. Anyone can sign a list with
    /// a fresh key, and such lists must not crowd out real ones.
    fn evict_unused(&self, table: &mut Table, ledger: &mut Ledger) {
        let used: BTreeSet<NodeId> =
            ledger.readers().filter_map(|(_, reader)| reader.destination.remote_owner()).collect();
        table.retain(ledger, |owner| {
            *owner == self.context.me || used.contains(owner) || self.context.liveness.is_present(owner)
        });
    }

    /// Updates the absence time of offline subscribing nodes, and removes announcements that have expired.
    pub(crate) fn age_announcements(&self, secs: u64) {
        let is_present =
            |owner: &NodeId| *owner == self.context.me || self.context.liveness.is_present(owner);
        let forgotten = self.table.lock().age(secs, is_present, &mut self.context.store.ledger());
        if !forgotten.is_empty() {
            self.update(|table, ledger| self.reconciler.reconcile(table, ledger, &[]));
        }
    }

    /// Reissues this node's announcement if it is outdated, and returns the new one. If `has_new_keys` is set,
    /// also reprocesses the announcements of other nodes.
    pub(crate) fn review_announcements(&self, has_new_keys: bool) -> Option<Announcement> {
        let is_current = {
            let table = self.table.lock();
            let mut directives = table.get(&self.context.me).into_iter().flat_map(|own| &own.list.orders);
            !table.is_outdated && !directives.any(|directive| is_void(&self.context, &table, directive))
        };
        if is_current && !has_new_keys {
            return None;
        }
        self.update(|table, ledger| {
            if has_new_keys {
                let owners: Vec<NodeId> = table.iter().map(|announcement| announcement.owner).collect();
                self.reconciler.reconcile(table, ledger, &owners);
            }
            let announcement = self.announce(table, ledger)?;
            self.reconciler.reconcile(table, ledger, &[]);
            Some(announcement)
        })
    }

    pub(super) fn update<T>(&self, change: impl FnOnce(&mut Table, &mut Ledger) -> T) -> T {
        let mut table = self.table.lock();
        let mut ledger = self.context.store.ledger();
        let logged = ledger.logged();
        let result = change(&mut table, &mut ledger);
        if ledger.logged() != logged {
            self.context.expire_discarded(&mut ledger);
            match ledger.take_additions() {
                Some(added) => self.context.matcher.add(&ledger, &added, &self.context.realms),
                None => self.context.matcher.rebuild(&ledger, &self.context.realms),
            }
            ledger.request_sync();
            self.context.store.wake_writer();
        }
        result
    }

    /// Regenerates this node's announcement, and returns it if it changed.
    fn announce(&self, table: &mut Table, ledger: &mut Ledger) -> Option<Announcement> {
        table.is_outdated = false;
        let announcement = self.sign(table, local(ledger), &[]).ok()??;
        table.is_disputed = false;
        table.insert(announcement.clone(), ledger);
        Some(announcement)
    }

    /// Signs a list of this node's subscriptions and directives. Returns `None` if it equals the current announcement.
    fn sign<'a>(
        &self,
        table: &Table,
        subscriptions: impl Iterator<Item = &'a Destination>,
        added_directives: &[DurableOrder],
    ) -> Result<Option<Announcement>, DurableError> {
        let announced = subscriptions.filter(|destination| !destination.is_unannounced);
        let mut entries: Vec<_> = announced.map(|destination| self.list_entry(destination)).collect();
        macula_proto::sort::by_key(&mut entries, |entry| entry.id);
        let current = table.get(&self.context.me).map(|current| &current.list);
        let directives = own_directives(&self.context, table, added_directives);
        let is_unchanged = current.map_or(entries.is_empty() && directives.is_empty(), |current| {
            let mut listed: Vec<_> = current.entries.iter().collect();
            macula_proto::sort::by_key(&mut listed, |entry| entry.id);
            listed.into_iter().eq(&entries)
                && current.orders == directives
                && current.is_explicit
                && current.node_name == self.node_name
        });
        if is_unchanged && !table.is_disputed {
            return Ok(None);
        }
        let version = self.next_version(current.map(|current| current.version));
        let signed = Announcement::sign(
            &*self.signer,
            &wire::DurableList {
                version,
                entries,
                orders: directives,
                is_explicit: true,
                node_name: self.node_name.clone(),
            },
        );
        signed.map(Some).ok_or(DurableError::TooManySubscriptions)
    }

    /// Appends a subscription to this node's list. Returns `None` if the list must be rebuilt instead.
    fn amend(&self, table: &Table, added: &Destination) -> Option<Announcement> {
        let current = table.get(&self.context.me).filter(|_| !table.is_outdated && !table.is_disputed)?;
        current.extend(&*self.signer, self.next_version(Some(current.list.version)), self.list_entry(added))
    }

    fn list_entry(&self, destination: &Destination) -> wire::DurableListEntry {
        // Nodes in other realms store and forward the list, and must not learn the patterns.
        let realm = Realm::from_wire(&destination.realm).unwrap_or_default();
        let definition = destination.definition.encode_to_vec().into();
        wire::DurableListEntry {
            id: destination.subscription,
            realm: destination.realm.clone(),
            expiry_secs: destination.expiry_secs,
            definition: self.context.gate.seal(&realm, &Key::from(self.context.me), definition),
        }
    }

    fn next_version(&self, current: Option<u64>) -> u64 {
        // A timestamp-based version lets a node that lost its disk supersede its old list without seeing it.
        // The random step keeps a restored node with a slow clock from reusing a version for a different list.
        let step = rand::random_range(1..=VERSION_STEP_MAX);
        current.map_or(0, |version| version.saturating_add(step)).max(self.context.clock.unix().0).max(1)
    }
}

/// Returns the earlier patterns of a subscription whose patterns become `new`, most recent first.
fn former_patterns(existing: &Destination, new: &[String]) -> Vec<String> {
    let new: BTreeSet<&String> = new.iter().collect();
    let all = existing.definition.patterns.iter().chain(&existing.former_patterns);
    all.filter(|pattern| !new.contains(pattern)).take(FORMER_PATTERNS_MAX).cloned().collect()
}

/// Returns this node's subscriptions.
fn local(ledger: &Ledger) -> impl Iterator<Item = &Destination> {
    let destinations = ledger.readers().map(|(_, reader)| &reader.destination);
    destinations.filter(|destination| is_local_subscription(destination))
}

/// Excludes the backlogs of queue groups, which are local too and have a name that a subscription may also have.
fn is_local_subscription(destination: &Destination) -> bool {
    destination.is_local() && destination.group.is_empty()
}

/// Finds a local subscription by name.
pub(crate) fn find_subscription(ledger: &Ledger, realm: &Realm, name: &str) -> Option<ReaderId> {
    let realm = realm.to_wire();
    let found = ledger.readers().find(|(_, reader)| {
        let destination = &reader.destination;
        is_local_subscription(destination)
            && destination.definition.name == name
            && destination.realm == realm
    });
    found.map(|(id, _)| id)
}

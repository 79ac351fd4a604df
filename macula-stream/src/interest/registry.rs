//! Keeps the table, the ledger's readers and the matcher consistent as subscriptions are added and removed.
//!
//! For local subscriptions, the readers are authoritative and the announcement is derived from them. For remote
//! subscriptions, the readers are derived from the announcement.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use macula_proto::{Key, Name, NodeId, Realm, decode, wire};
use macula_pubsub::DurableOptions;
use prost::Message as _;

use super::table::{Announcement, Table};
use super::{check_gateway, check_subscriber};
use crate::DurableError;
use crate::metrics::DropReason;
use crate::service::{GATEWAY_SUBSCRIPTION, Shared};
use crate::store::{Destination, Ledger, ReaderId};

/// Number of a subscription's earlier patterns for which messages are still accepted.
const FORMER_PATTERNS_MAX: usize = 256;
/// Reader count at which unauthorized subscriptions are no longer assigned a reader. Below this limit they are,
/// because the authorizing certificate may arrive just after the announcement.
const FORBIDDEN_READERS_MAX: usize = 10_000;
/// Maximum random increment of a list's version.
const VERSION_STEP_MAX: u64 = 1 << 16;

impl Shared {
    /// Creates or updates a local subscription. Returns its reader, and the announcement unless the
    /// subscription is unchanged and already [confirmed](Self::confirm).
    pub(crate) fn define(
        &self,
        realm: &Realm,
        definition: wire::DurableDefinition,
        options: Option<&DurableOptions>,
    ) -> Result<(ReaderId, Option<Announcement>), DurableError> {
        if !self.realms.contains(realm) {
            return Err(DurableError::NotInRealm(realm.clone()));
        }
        if self.is_volatile {
            return Err(DurableError::NoDataDirectory);
        }
        self.check_patterns(self.me, realm, &definition)?;
        let expiry =
            options.and_then(|options| options.expiry).unwrap_or_else(|| *self.default_expiry.lock());

        self.update(|table, ledger| {
            let known = find(ledger, realm, None, &definition.name);
            let existing = known.and_then(|id| ledger.reader(id)).map(|reader| &reader.destination);
            let destination = Destination {
                owner: Bytes::new(),
                subscription: existing.map_or_else(rand::random, |existing| existing.subscription),
                realm: realm.to_wire(),
                expiry_secs: expiry.as_secs().max(1),
                former_patterns: existing
                    .map(|existing| former_patterns(existing, &definition.patterns))
                    .unwrap_or_default(),
                base_ordinal: existing
                    .map_or_else(|| ledger.base_ordinal(&definition.name), |existing| existing.base_ordinal),
                definition,
                group: String::new(),
                is_unannounced: options.is_some_and(|options| !options.is_announced),
            };
            if let Some(id) = known.filter(|_| existing == Some(&destination)) {
                return Ok((id, table.get(&self.me).filter(|_| table.unconfirmed.contains(&id)).cloned()));
            }
            if let Some(failure) = ledger.failure() {
                return Err(DurableError::Storage(failure.into()));
            }
            let others = local(ledger).filter(|other| other.subscription != destination.subscription);
            let announcement = self.sign(table, others.chain([&destination]))?;
            let id = match known {
                Some(id) => {
                    ledger.set_destination(id, destination);
                    id
                }
                None => ledger.add_reader(destination),
            };
            announcement.iter().for_each(|announcement| table.insert(announcement.clone(), ledger));
            table.unconfirmed.insert(id);
            Ok((id, announcement))
        })
    }

    /// Returns the current definition of the gateway's subscription, which is empty if it does not exist yet.
    pub(crate) fn gateway_definition(&self, realm: &Realm) -> wire::DurableDefinition {
        let ledger = self.store.ledger();
        let reader = find(&ledger, realm, None, GATEWAY_SUBSCRIPTION).and_then(|id| ledger.reader(id));
        let current = reader.map(|reader| reader.destination.definition.clone()).unwrap_or_default();
        wire::DurableDefinition {
            name: GATEWAY_SUBSCRIPTION.into(),
            filter: String::new(),
            is_gateway: true,
            ..current
        }
    }

    /// Returns the reader of a local subscription.
    pub(crate) fn find_local(&self, realm: &Realm, name: &Name) -> Option<ReaderId> {
        find(&self.store.ledger(), realm, None, name.as_str())
    }

    /// Records that a local subscription has been synced and announced.
    pub(crate) fn confirm(&self, reader: ReaderId) {
        self.table.lock().unconfirmed.remove(&reader);
    }

    /// Deletes a local subscription, and returns the new announcement.
    pub(crate) fn delete(&self, realm: &Realm, name: &Name) -> Result<Option<Announcement>, DurableError> {
        self.update(|table, ledger| {
            let id = find(ledger, realm, None, name.as_str())
                .ok_or_else(|| DurableError::NotFound(name.to_string()))?;
            self.remove(ledger, id, DropReason::Deleted);
            Ok(self.announce(table, ledger))
        })
    }

    /// Deletes expired local subscriptions. The next [review](Self::review_announcements) announces this.
    pub(crate) fn remove_expired(&self, readers: &[ReaderId]) {
        if !readers.is_empty() {
            self.update(|table, ledger| {
                readers.iter().for_each(|id| self.remove(ledger, *id, DropReason::Expired));
                table.is_outdated = true;
            });
        }
    }

    /// Drops the backlog of a remote subscription and marks it as expired. Returns the number of messages.
    pub(crate) fn discard(&self, realm: &Realm, owner: NodeId, name: &Name) -> Result<u64, DurableError> {
        let mut ledger = self.store.ledger();
        let found =
            find(&ledger, realm, Some(owner), name.as_str()).and_then(|id| Some((id, ledger.reader(id)?)));
        let (id, reader) = found.ok_or_else(|| DurableError::NotFound(name.to_string()))?;
        let messages = reader.queued_messages();
        let expiry_secs = reader.destination.expiry_secs;
        ledger.drop_all(id, DropReason::Deleted);
        if !self.liveness.is_present(&owner) {
            ledger.set_idle(id, expiry_secs);
        }
        Ok(messages)
    }

    /// Verifies and stores announcements received from a peer. Returns the valid announcements that were new.
    pub(super) fn accept(&self, received: Vec<wire::DurableAnnouncement>) -> Vec<Announcement> {
        let mut verified = Vec::new();
        for received in received {
            // Most announcements arrive from several peers, so skip signature verification for duplicates.
            let parsed = Announcement::parse(received.clone());
            if parsed.is_some_and(|parsed| !self.table.lock().is_newer(&parsed)) {
                continue;
            }
            match Announcement::verify(&*self.verifier, received) {
                Some(announcement) => verified.push(announcement),
                None => _ = self.metrics.malformed.inc(),
            }
        }
        if verified.is_empty() {
            return verified;
        }
        self.update(|table, ledger| {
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
                table.insert(announcement.clone(), ledger);
                // The local state predates this node's last announcement, so a newer one must be issued.
                table.is_outdated |= announcement.owner == self.me;
                self.follow(ledger, announcement.owner, Some(announcement));
                announcement.owner != self.me
            });
        });
        verified
    }

    /// Removes the announcements of absent nodes for which this node stores nothing. Anyone can sign a list with
    /// a fresh key, and such lists must not crowd out real ones.
    fn evict_unused(&self, table: &mut Table, ledger: &mut Ledger) {
        let used: BTreeSet<NodeId> =
            ledger.readers().filter_map(|(_, reader)| reader.destination.remote_owner()).collect();
        table.retain(ledger, |owner| {
            *owner == self.me || used.contains(owner) || self.liveness.is_present(owner)
        });
    }

    /// Updates the absence time of offline subscribing nodes, and removes announcements that have expired.
    pub(crate) fn age_announcements(&self, secs: u64) {
        let is_present = |owner: &NodeId| *owner == self.me || self.liveness.is_present(owner);
        let forgotten = self.table.lock().age(secs, is_present, &mut self.store.ledger());
        if !forgotten.is_empty() {
            self.update(|_, ledger| forgotten.iter().for_each(|owner| self.follow(ledger, *owner, None)));
        }
    }

    /// Reissues this node's announcement if it is outdated, and returns the new one. If `has_new_keys` is set,
    /// also reprocesses the announcements of other nodes.
    pub(crate) fn review_announcements(&self, has_new_keys: bool) -> Option<Announcement> {
        if !has_new_keys && !self.table.lock().is_outdated {
            return None;
        }
        self.update(|table, ledger| {
            for announcement in table.iter().filter(|_| has_new_keys) {
                self.follow(ledger, announcement.owner, Some(announcement));
            }
            self.announce(table, ledger)
        })
    }

    fn update<T>(&self, change: impl FnOnce(&mut Table, &mut Ledger) -> T) -> T {
        let mut table = self.table.lock();
        let mut ledger = self.store.ledger();
        let logged = ledger.logged();
        let result = change(&mut table, &mut ledger);
        if ledger.logged() != logged {
            self.matcher.rebuild(&ledger, &self.realms);
            ledger.request_sync();
            self.store.wake_writer();
        }
        result
    }

    fn remove(&self, ledger: &mut Ledger, id: ReaderId, reason: DropReason) {
        ledger.remove_reader(id, reason);
        self.store.wake_reader(id);
    }

    /// Reconciles the readers for a remote node with its announcement.
    fn follow(&self, ledger: &mut Ledger, owner: NodeId, announcement: Option<&Announcement>) {
        if owner == self.me {
            return;
        }
        let readers = ledger.readers().filter(|(_, reader)| reader.destination.owner == owner.as_bytes()[..]);
        let mut unlisted: BTreeMap<u64, ReaderId> =
            readers.map(|(id, reader)| (reader.destination.subscription, id)).collect();
        let mut entries = BTreeMap::new();
        entries.extend(announcement.iter().flat_map(|of| &of.list.entries).map(|entry| (entry.id, entry)));
        for entry in entries.into_values() {
            let known = unlisted.remove(&entry.id);
            // A subscription that cannot be unsealed at the moment keeps its earlier definition.
            let Some(destination) = self.unseal(owner, entry) else { continue };
            match known {
                Some(id) => ledger.set_destination(id, destination),
                // At the reader limit, skip a forbidden subscription. It is reconsidered when the policy changes.
                None if ledger.readers().len() >= FORBIDDEN_READERS_MAX
                    && !self.is_allowed(&destination, owner) => {}
                None => {
                    let id = ledger.add_reader(destination);
                    ledger.set_idle(id, announcement.map_or(0, |announcement| announcement.absent_secs));
                }
            }
        }
        unlisted.into_values().for_each(|id| self.remove(ledger, id, DropReason::Deleted));
    }

    /// Returns whether the policy allows a remote subscription.
    pub(crate) fn is_allowed(&self, destination: &Destination, owner: NodeId) -> bool {
        Realm::from_wire(&destination.realm)
            .is_ok_and(|realm| self.check_patterns(owner, &realm, &destination.definition).is_ok())
    }

    fn check_patterns(
        &self,
        owner: NodeId,
        realm: &Realm,
        definition: &wire::DurableDefinition,
    ) -> Result<(), macula_proto::Forbidden> {
        for pattern in &definition.patterns {
            if definition.is_gateway {
                check_gateway(&*self.gate, owner, realm, pattern, None)?;
            } else {
                check_subscriber(&*self.gate, owner, realm, pattern)?;
            }
        }
        Ok(())
    }

    /// Returns the subscription that an entry describes, if it is in one of this node's realms.
    fn unseal(&self, owner: NodeId, entry: &wire::DurableListEntry) -> Option<Destination> {
        let realm = Realm::from_wire(&entry.realm).ok().filter(|realm| self.realms.contains(realm))?;
        let definition = self.gate.unseal(&realm, &Key::from(owner), &entry.definition)?;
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

    /// Regenerates this node's announcement, and returns it if it changed.
    fn announce(&self, table: &mut Table, ledger: &mut Ledger) -> Option<Announcement> {
        table.is_outdated = false;
        let announcement = self.sign(table, local(ledger)).ok()??;
        table.insert(announcement.clone(), ledger);
        Some(announcement)
    }

    /// Signs a list of this node's subscriptions. Returns `None` if it equals the current announcement.
    fn sign<'a>(
        &self,
        table: &Table,
        subscriptions: impl Iterator<Item = &'a Destination>,
    ) -> Result<Option<Announcement>, DurableError> {
        let describe = |destination: &Destination| {
            // Nodes in other realms store and forward the list, and must not learn the patterns.
            let realm = Realm::from_wire(&destination.realm).unwrap_or_default();
            let definition = destination.definition.encode_to_vec().into();
            wire::DurableListEntry {
                id: destination.subscription,
                realm: destination.realm.clone(),
                expiry_secs: destination.expiry_secs,
                definition: self.gate.seal(&realm, &Key::from(self.me), definition),
            }
        };
        let mut entries: Vec<wire::DurableListEntry> =
            subscriptions.filter(|destination| !destination.is_unannounced).map(describe).collect();
        entries.sort_unstable_by_key(|entry| entry.id);
        let current = table.get(&self.me).map(|current| &current.list);
        if current.map_or(entries.is_empty(), |current| current.entries == entries) {
            return Ok(None);
        }
        // A timestamp-based version lets a node that lost its disk supersede its old list without seeing it.
        // The random step keeps a restored node with a slow clock from reusing a version for a different list.
        let step = rand::random_range(1..=VERSION_STEP_MAX);
        let version =
            current.map_or(0, |current| current.version.saturating_add(step)).max(self.clock.unix().0).max(1);
        let signed = Announcement::sign(&*self.signer, wire::DurableList { version, entries });
        signed.map(Some).ok_or(DurableError::TooManySubscriptions)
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
    destinations.filter(|destination| destination.is_local() && destination.group.is_empty())
}

/// Finds a subscription by name. `owner` is `None` for a local subscription.
fn find(ledger: &Ledger, realm: &Realm, owner: Option<NodeId>, name: &str) -> Option<ReaderId> {
    let realm = realm.to_wire();
    let found = ledger.readers().find(|(_, reader)| {
        let destination = &reader.destination;
        destination.definition.name == name
            && destination.realm == realm
            && destination.remote_owner() == owner
    });
    found.map(|(id, _)| id)
}

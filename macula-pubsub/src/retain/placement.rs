//! Chooses between the values of the mesh and those of the node's [scope](crate::Scope).
//!
//! | Topic | Written to | Read from |
//! |---|---|---|
//! | outside the scope | the mesh | the mesh |
//! | in the scope | the scope, and the mesh if it is exported | the scope, and the mesh if it is imported |
//!
//! Both hold the same signed bytes, and the later value wins.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use macula_dht::DirectoryError;
use macula_proto::{Name, Realm};

use super::keys::STORED_PAYLOAD_BYTES_MAX;
use super::shared_store::Shared;
use crate::Pattern;
use crate::message::Content;
use crate::retain::store::{FoundValue, StoreFuture, StoredValue, StoredValues};

/// Whether a lookup of the mesh's value waits for a slow link.
#[derive(Clone, Copy)]
pub(super) enum Lookup {
    Prompt,
    Complete,
}

impl Shared {
    /// Returns the values that match `pattern`. Expired ones may be included, and always are with `with_over`. Being cut
    /// off from the mesh counts as a failed query.
    pub(super) async fn read(&self, realm: &Realm, pattern: &Pattern, with_over: bool) -> StoredValues {
        let Some(scope) = self.scope.as_ref().filter(|scope| scope.overlaps(realm, pattern)) else {
            return self.query_mesh(realm, pattern, pattern, with_over).await;
        };
        let mut parts = scope.inbound_parts(realm, pattern);
        let mut prefixes = BTreeSet::new();
        parts.retain(|part| part.is_exact() || prefixes.insert(part.literal_prefix(usize::MAX).to_owned()));
        let mut found = StoredValues::default();
        for part in &parts {
            // A tombstone in one store can hide a value in the other.
            let mut imported = self.query_mesh(realm, part, pattern, true).await;
            imported.values.retain(|value| scope.may_enter(realm, &value.topic));
            found = self.merge(realm, found, imported);
        }
        let mut own = self.query(scope.store_realm(), pattern, pattern, with_over || !parts.is_empty()).await;
        own.values.retain(|value| scope.contains(realm, value.topic.as_str()));
        self.merge(realm, own, found)
    }

    /// Returns the values that a new one has to supersede.
    pub(super) async fn predecessors(&self, realm: &Realm, topic: &Name, lookup: Lookup) -> StoredValues {
        let mut found = StoredValues::default();
        if self.concerns_mesh(realm, topic) {
            found = match lookup {
                Lookup::Prompt => self.values.last_promptly(realm, topic).await,
                Lookup::Complete => self.values.last(realm, topic).await,
            };
            found.failed = found.failed.max(self.values.is_cut_off(realm).into());
        }
        if let Some(store) = self.scope_store(realm, topic) {
            found.values.extend(self.values.last(store, topic).await.values);
        }
        found
    }

    /// Stores the signed `value` of `content`, and returns its number of copies in the [main store](Self::main_store).
    pub(super) async fn keep(&self, content: &Content, value: StoredValue) -> Result<usize, DirectoryError> {
        let Content { realm, topic, .. } = content;
        let keep = |store| self.keep_in(store, content, value.clone());
        let main = self.main_store(realm, topic);
        let Some(own) = self.scope_store(realm, topic).filter(|own| *own != main) else {
            return keep(main).await;
        };
        let (own, exported) = tokio::join!(keep(own), keep(main));
        own.and(exported)
    }

    pub(super) fn keep_in<'a>(
        &'a self,
        store: &'a Realm,
        content: &'a Content,
        value: StoredValue,
    ) -> StoreFuture<'a, Result<usize, DirectoryError>> {
        let Content { topic, payload, .. } = content;
        match payload.bytes.len() > STORED_PAYLOAD_BYTES_MAX {
            true => self.values.keep_large(store, topic, value, payload.bytes.clone()),
            false => self.values.keep(store, topic, value),
        }
    }

    /// Returns the payload of a large value.
    pub(super) async fn large_payload(&self, realm: &Realm, topic: &Name, value: &Bytes) -> Option<Bytes> {
        let mesh = Some(realm).filter(|_| self.may_enter(realm, topic));
        for store in self.scope_store(realm, topic).into_iter().chain(mesh) {
            if let Some(payload) = self.values.large_payload(store, topic, value.clone()).await {
                return Some(payload);
            }
        }
        None
    }

    /// See [`LastValues::mark_used`](crate::LastValues::mark_used).
    pub(crate) fn mark_used(&self, realm: &Realm, topic: &Name, bytes: usize) {
        if self.may_enter(realm, topic) {
            self.values.mark_used(realm, topic, bytes);
        }
    }

    /// Returns the realm of the furthest store that this node writes a topic's values to.
    pub(super) fn main_store<'a>(&'a self, realm: &'a Realm, topic: &Name) -> &'a Realm {
        let confining = self.scope.as_ref().filter(|scope| !scope.may_leave(realm, topic));
        confining.map_or(realm, |scope| scope.store_realm())
    }

    /// Returns whether a topic's values are written to the mesh or read from it.
    pub(super) fn concerns_mesh(&self, realm: &Realm, topic: &Name) -> bool {
        self.main_store(realm, topic) == realm || self.may_enter(realm, topic)
    }

    /// Returns whether the directory may have values for a topic or pattern.
    pub(super) fn reads_directory(&self, realm: &Realm, names: &str) -> bool {
        self.uses_directory() && !self.scope.as_ref().is_some_and(|scope| scope.contains(realm, names))
    }

    fn may_enter(&self, realm: &Realm, topic: &Name) -> bool {
        self.scope.as_ref().is_none_or(|scope| scope.may_enter(realm, topic))
    }

    fn scope_store(&self, realm: &Realm, topic: &Name) -> Option<&Realm> {
        self.scope.as_ref().filter(|scope| scope.contains(realm, topic.as_str())).map(|it| it.store_realm())
    }

    pub(super) async fn query_mesh(
        &self,
        realm: &Realm,
        part: &Pattern,
        pattern: &Pattern,
        with_over: bool,
    ) -> StoredValues {
        let mut found = self.query(realm, part, pattern, with_over).await;
        found.failed = found.failed.max(self.values.is_cut_off(realm).into());
        found
    }

    /// Returns the values that have the literal prefix of `part` and match `pattern`.
    pub(super) async fn query(
        &self,
        store: &Realm,
        part: &Pattern,
        pattern: &Pattern,
        with_over: bool,
    ) -> StoredValues {
        let mut found = match part.as_str().parse::<Name>() {
            Ok(topic) => self.values.last(store, &topic).await,
            Err(_) => self.values.find(store, part.literal_prefix(usize::MAX), with_over).await,
        };
        found.values.retain(|value| pattern.matches(&value.topic));
        found
    }

    /// Keeps the later valid value of each topic.
    fn merge(&self, realm: &Realm, mut one: StoredValues, other: StoredValues) -> StoredValues {
        one.failed += other.failed;
        if other.values.is_empty() {
            return one;
        }
        let version = |value: &FoundValue| self.reader.mark(realm, &value.topic, &value.bytes);
        let mut latest = BTreeMap::new();
        for value in one.values.into_iter().chain(other.values) {
            match latest.entry(value.topic.clone()) {
                Entry::Vacant(entry) => _ = entry.insert(value),
                Entry::Occupied(mut entry) => {
                    if value.bytes != entry.get().bytes && version(&value) > version(entry.get()) {
                        entry.insert(value);
                    }
                }
            }
        }
        StoredValues { values: latest.into_values().collect(), failed: one.failed }
    }
}

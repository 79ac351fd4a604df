//! Chooses between the values of the mesh and those of the node's [scope](crate::Scope).
//!
//! A topic of the scope is written and read under the scope's store realm, and any other under the mesh's realm. The
//! store carries exported and imported values across the boundary.

use macula_dht::DirectoryError;
use macula_proto::{Name, Realm};

use super::keys::STORED_PAYLOAD_BYTES_MAX;
use super::shared_store::Shared;
use crate::Pattern;
use crate::message::Content;
use crate::retain::store::{StoreFuture, StoredValue, StoredValues};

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
        let Some(scope) = self.scope.as_ref().filter(|scope| scope.realm() == realm) else {
            return self.query_mesh(realm, pattern, with_over).await;
        };
        let mut found = StoredValues::default();
        if scope.contains(realm, pattern.as_str()) || scope.shares(pattern) {
            let parts = scope.inbound_parts(realm, pattern);
            let mut prefixes: Vec<&str> = parts.iter().map(|part| part.literal_prefix(usize::MAX)).collect();
            prefixes.dedup();
            for prefix in prefixes {
                let held = self.values.find_held(realm, prefix).await;
                found.values.extend(held.values);
                found.failed += held.failed;
            }
        } else {
            found = self.query_mesh(realm, pattern, with_over).await;
        }
        found
            .values
            .retain(|value| pattern.matches(&value.topic) && !scope.contains(realm, value.topic.as_str()));
        if scope.overlaps(realm, pattern) {
            let mut own = self.query(scope.store_realm(), pattern, with_over).await;
            own.values.retain(|value| scope.contains(realm, value.topic.as_str()));
            found.values.extend(own.values);
            found.failed += own.failed;
        }
        found
    }

    /// Returns the values that a new one has to supersede.
    pub(super) async fn predecessors(&self, realm: &Realm, topic: &Name, lookup: Lookup) -> StoredValues {
        let mut found = StoredValues::default();
        let last = |store| match lookup {
            Lookup::Prompt => self.values.last_promptly(store, topic),
            Lookup::Complete => self.values.last(store, topic),
        };
        if self.concerns_mesh(realm, topic) {
            found = last(realm).await;
            found.failed = found.failed.max(self.values.is_cut_off(realm).into());
        }
        if let Some(store) = self.scope_store(realm, topic) {
            found.values.extend(last(store).await.values);
        }
        found
    }

    /// Stores the encoded `value` of `content`, and returns its number of copies.
    pub(super) fn keep<'a>(
        &'a self,
        store: &'a Realm,
        content: &'a Content,
        value: StoredValue,
        defers_sync: bool,
    ) -> StoreFuture<'a, Result<usize, DirectoryError>> {
        let Content { topic, payload, .. } = content;
        if payload.bytes.len() > STORED_PAYLOAD_BYTES_MAX {
            self.values.keep_large(store, topic, value, payload.bytes.clone())
        } else if defers_sync {
            self.values.keep_unsynced(store, topic, value)
        } else {
            self.values.keep(store, topic, value)
        }
    }

    /// See [`LastValues::mark_used`](crate::LastValues::mark_used).
    pub(crate) fn mark_used(&self, realm: &Realm, topic: &Name, bytes: usize) {
        if self.may_enter(realm, topic) {
            self.values.mark_used(realm, topic, bytes);
        }
    }

    /// Returns the realm under which a topic's values are written and read.
    pub(super) fn store_of<'a>(&'a self, realm: &'a Realm, topic: &Name) -> &'a Realm {
        self.scope_store(realm, topic).unwrap_or(realm)
    }

    /// Returns whether the mesh may have a value of the topic.
    pub(super) fn concerns_mesh(&self, realm: &Realm, topic: &Name) -> bool {
        self.scope.as_ref().is_none_or(|scope| scope.may_leave(realm, topic) || scope.may_enter(realm, topic))
    }

    /// Returns whether the directory may have values for a topic or pattern.
    pub(super) fn reads_directory(&self, realm: &Realm, names: &str) -> bool {
        self.uses_directory() && !self.scope.as_ref().is_some_and(|scope| scope.contains(realm, names))
    }

    fn may_enter(&self, realm: &Realm, topic: &Name) -> bool {
        self.scope.as_ref().is_none_or(|scope| scope.may_enter(realm, topic))
    }

    pub(super) fn scope_store(&self, realm: &Realm, topic: &Name) -> Option<&Realm> {
        self.scope.as_ref().filter(|scope| scope.contains(realm, topic.as_str())).map(|it| it.store_realm())
    }

    pub(super) async fn query_mesh(&self, realm: &Realm, pattern: &Pattern, with_over: bool) -> StoredValues {
        let mut found = self.query(realm, pattern, with_over).await;
        found.failed = found.failed.max(self.values.is_cut_off(realm).into());
        found
    }

    pub(super) async fn query(&self, store: &Realm, pattern: &Pattern, with_over: bool) -> StoredValues {
        let mut found = match pattern.as_str().parse::<Name>() {
            Ok(topic) => self.values.last(store, &topic).await,
            Err(_) => self.values.find(store, pattern.literal_prefix(usize::MAX), with_over).await,
        };
        found.values.retain(|value| pattern.matches(&value.topic));
        found
    }
}

//! Copies retained values to other topics, for a node whose [scope](crate::Scope) has changed.

use macula_dht::Directory;
use macula_proto::{Name, NodeId, Realm};
use macula_transport::Transport;

use super::Retainer;
use super::digest::PayloadDigest;
use super::placement::Lookup;
use super::shared_store::Shared;
use crate::pubsub::PubSub;
use crate::retain::last_value::{Claim, last_value};
use crate::{Pattern, Payload};

impl<T: Transport, D: Directory> PubSub<T, D> {
    /// Stores the values of `pattern` again, with their original times and without publishing them. `store` is the
    /// scope's realm or its [store realm](crate::Scope::store_realm).
    ///
    /// `rename` gets each topic and its publisher, and returns the new topic or `None` to skip the value. The later of two
    /// values or tombstones wins. Returns `false` if some may have been missed.
    pub async fn copy_retained(
        &self,
        store: &Realm,
        pattern: &Pattern,
        rename: &(dyn Fn(&Name, &NodeId) -> Option<Name> + Sync),
    ) -> bool {
        let inner = &self.inner;
        let Some((shared, scope)) = inner.core.shared.get().zip(inner.core.scope()) else { return false };
        let found = match store == scope.realm() {
            true => shared.query_mesh(store, pattern, true).await,
            false => shared.query(store, pattern, true).await,
        };
        let mut is_complete = found.failed == 0;
        for (topic, claim) in inner.retainer.open_values(shared, scope.realm(), found.values).await {
            if let Some(new) = rename(&topic, &claim.publisher) {
                is_complete &= inner.retainer.copy_value(shared, store, claim, &new).await.is_some();
            }
        }
        is_complete
    }
}

impl<T: Transport, D: Directory> Retainer<T, D> {
    async fn copy_value(&self, shared: &Shared, store: &Realm, claim: Claim, topic: &Name) -> Option<()> {
        let scope = shared.scope.as_ref()?;
        let realm = scope.realm();
        let version = claim.mark();
        let before = self.current_claims(shared, realm, topic, Lookup::Complete).await;
        let is_superseded = before.0.iter().any(|it| it.mark().at >= version.at);
        if is_superseded || (claim.value.is_none() && last_value(before.0.iter()).is_none()) {
            return Some(());
        }
        let mut payload = claim.value.as_ref().map_or_else(Payload::default, |old| old.payload.clone());
        self.core.may_publish(realm, topic, &payload).ok()?;
        let mut digest = None;
        if let Some((old, large)) = claim.value.zip(claim.large) {
            payload.bytes = shared.values.large_payload(store, &old.topic, large.stored.clone()).await?;
            digest = Some(PayloadDigest::of(&payload.bytes));
        }
        let mut content = self.core.content(realm, topic, payload);
        content.sequence = self.reserve(realm, topic);
        let rank = self.rank(&[]).at(version.at);
        let value = shared.seal(&*self.core.gate, &rank, &content, digest, version.until, &before)?;
        // Other nodes can only clear an imported value that they can see.
        if store == realm && scope.may_enter(realm, topic) && !scope.may_leave(realm, topic) {
            shared.keep(realm, &content, value.clone(), false).await.ok()?;
        }
        shared.keep(shared.store_of(realm, topic), &content, value, false).await.ok().map(drop)
    }
}

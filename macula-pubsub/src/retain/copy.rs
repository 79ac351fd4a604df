//! Copies retained values to other topics, for a node whose [scope](crate::Scope) has changed.

use macula_dht::Directory;
use macula_proto::{Name, NodeId, Realm};
use macula_transport::Transport;

use crate::Pattern;
use crate::pubsub::{Inner, PubSub};
use crate::retain::large::PayloadDigest;
use crate::retain::last_value::Claim;
use crate::retain::shared::Shared;

impl<T: Transport, D: Directory> PubSub<T, D> {
    /// Stores the values of `pattern` again, with their original times and without publishing them. `store` is the
    /// scope's realm or its [store realm](crate::Scope::store_realm).
    ///
    /// `rename` gets each topic and its publisher, and returns the new topic or `None` to skip the value. A value never
    /// replaces that of another topic. Returns `false` if some may have been missed.
    pub async fn copy_retained(
        &self,
        store: &Realm,
        pattern: &Pattern,
        rename: &(dyn Fn(&Name, &NodeId) -> Option<Name> + Sync),
    ) -> bool {
        let inner = &self.inner;
        let Some((shared, scope)) = inner.shared.get().zip(inner.scope()) else { return false };
        let found = match store == scope.realm() {
            true => shared.query_mesh(store, pattern, pattern, false).await,
            false => shared.query(store, pattern, pattern, false).await,
        };
        let mut is_complete = found.failed == 0;
        for (topic, claim) in inner.open_values(shared, scope.realm(), found.values).await {
            if let Some(new) = rename(&topic, &claim.publisher) {
                is_complete &= inner.copy_value(shared, store, claim, &new).await.is_some();
            }
        }
        is_complete
    }
}

impl<T: Transport, D: Directory> Inner<T, D> {
    async fn copy_value(&self, shared: &Shared, store: &Realm, claim: Claim, topic: &Name) -> Option<()> {
        let version = claim.mark();
        let Some(mut old) = claim.value else { return Some(()) };
        let realm = &old.realm;
        self.may_publish(realm, topic, &old.payload).ok()?;
        let mut digest = None;
        if let Some(large) = claim.large {
            old.payload.bytes = shared.values.large_payload(store, &old.topic, large.stored.clone()).await?;
            digest = Some(PayloadDigest::of(&old.payload.bytes));
        }
        let before = self.current_claims(shared, realm, topic).await;
        if old.topic != *topic && !before.0.is_empty() {
            return Some(());
        }
        let mut content = self.content(realm, topic, old.payload);
        content.sequence = self.reserve(realm, topic);
        let rank = self.rank(&[]).at(version.at);
        let value = shared.seal(&*self.gate, &rank, &content, digest, version.until, &before)?;
        shared.keep(&content, value).await.ok().map(drop)
    }
}

//! Copies or moves retained values to other topics, for a node whose [scope](crate::Scope) has changed.

use macula_dht::Directory;
use macula_proto::{Name, NodeId, Realm, UnixMillis};
use macula_transport::Transport;

use super::Retainer;
use super::digest::PayloadDigest;
use super::placement::Lookup;
use super::shared_store::Shared;
use crate::pubsub::PubSub;
use crate::retain::last_value::{Claim, last_value};
use crate::{Pattern, Payload};

/// Returns the new topic of a value, given its topic and its publisher, or `None` to skip it.
type Rename<'a> = &'a (dyn Fn(&Name, &NodeId) -> Option<Name> + Sync);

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
        self.transfer_retained(store, pattern, rename, false).await
    }

    /// Like [`copy_retained`](Self::copy_retained), for the values under a [reserved prefix](crate::Scope::reserved_prefixes).
    /// It clears the originals, and the skipped values on exported topics.
    pub async fn move_retained(
        &self,
        store: &Realm,
        pattern: &Pattern,
        rename: &(dyn Fn(&Name, &NodeId) -> Option<Name> + Sync),
    ) -> bool {
        self.transfer_retained(store, pattern, rename, true).await
    }

    async fn transfer_retained(
        &self,
        store: &Realm,
        pattern: &Pattern,
        rename: Rename<'_>,
        is_move: bool,
    ) -> bool {
        let inner = &self.inner;
        let Some((shared, scope)) = inner.core.shared.get().zip(inner.core.scope()) else { return false };
        let found = match store == scope.realm() {
            true => shared.query_mesh(store, pattern, true).await,
            false => shared.query(store, pattern, true).await,
        };
        let mut is_complete = found.failed == 0;
        let mut claims = Vec::new();
        let mut others = Vec::new();
        for value in found.values {
            if store == scope.realm() || shared.reader.publisher(&value.bytes) != Some(inner.core.me) {
                others.push(value);
            } else if let Ok(claim) =
                shared.reader.unauthorized_claim(scope.realm(), &value.topic, &value.bytes, value.is_proven)
            {
                // This node may have no right to the prefix that it has used before it enrolled.
                claims.push((value.topic, claim.at(inner.retainer.time())));
            }
        }
        claims.extend(inner.retainer.open_values(shared, scope.realm(), others).await);
        for (topic, claim) in claims {
            // A moved value is as new as the tombstone that it leaves, so it survives a repeated move and a move back.
            let is_moved = is_move && claim.value.is_some();
            let at = UnixMillis(claim.mark().at.0 + u64::from(is_moved));
            let is_obsolete = match rename(&topic, &claim.publisher) {
                Some(new) => {
                    let is_copied =
                        inner.retainer.copy_value(shared, store, &claim, &new, at).await.is_some();
                    is_complete &= is_copied;
                    is_copied
                }
                None => scope.may_leave(scope.realm(), &topic),
            };
            if is_moved && is_obsolete {
                is_complete &=
                    inner.retainer.clear_original(shared, store, claim, &topic, at).await.is_some();
            }
        }
        is_complete
    }
}

impl<T: Transport, D: Directory> Retainer<T, D> {
    async fn copy_value(
        &self,
        shared: &Shared,
        store: &Realm,
        claim: &Claim,
        topic: &Name,
        at: UnixMillis,
    ) -> Option<()> {
        let scope = shared.scope.as_ref()?;
        let realm = scope.realm();
        let is_imported = scope.may_enter(realm, topic);
        // Other nodes can only clear an imported value that they can see, even if the scope already has its copy.
        let is_for_mesh = store == realm && is_imported && !scope.may_leave(realm, topic);
        // The boundary compares an exported value with the mesh's, so its copy need not wait for the uplink.
        let lookup = if is_imported { Lookup::Complete } else { Lookup::Prompt };
        let before = self.current_claims(shared, realm, topic, lookup).await;
        let is_repeated =
            |it: &Claim| is_for_mesh && claim.value.is_some() && it.value.is_some() && it.mark().at == at;
        let is_superseded = before.0.iter().any(|it| it.mark().at >= at && !is_repeated(it));
        if is_superseded || (claim.value.is_none() && last_value(before.0.iter()).is_none()) {
            return Some(());
        }
        let mut payload = claim.value.as_ref().map_or_else(Payload::default, |old| old.payload.clone());
        self.core.may_publish(realm, topic, &payload).ok()?;
        let mut digest = None;
        if let Some((old, large)) = claim.value.as_ref().zip(claim.large.as_ref()) {
            payload.bytes = shared.values.large_payload(store, &old.topic, large.stored.clone()).await?;
            digest = Some(PayloadDigest::of(&payload.bytes));
        }
        let mut content = self.core.content(realm, topic, payload);
        content.sequence = self.reserve(realm, topic);
        let rank = self.rank(&[]).at(at);
        let value = shared.seal(&*self.core.gate, &rank, &content, digest, claim.mark().until, &before)?;
        if is_for_mesh {
            shared.keep(realm, &content, value.clone(), false).await.ok()?;
        }
        shared.keep(shared.store_of(realm, topic), &content, value, false).await.ok().map(drop)
    }

    async fn clear_original(
        &self,
        shared: &Shared,
        store: &Realm,
        claim: Claim,
        topic: &Name,
        at: UnixMillis,
    ) -> Option<()> {
        let realm = shared.scope.as_ref()?.realm();
        let mut content = self.core.content(realm, topic, Payload::default());
        content.sequence = self.reserve(realm, topic);
        let rank = self.rank(&[]).at(at);
        let tombstone = shared.seal(&*self.core.gate, &rank, &content, None, Some(at), &(vec![claim], 0))?;
        shared.keep(store, &content, tombstone, store != realm).await.ok().map(drop)
    }
}

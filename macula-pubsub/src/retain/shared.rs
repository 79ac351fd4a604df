//! Retained values backed by a [`LastValues`](crate::retain::store::LastValues) store. The store has the same
//! guarantees as the directory, with higher limits on the number and size of values.
//!
//! ```text
//!   publish_retained ─▶ sign with a later timestamp ─▶ store on all replicas ─▶ publish as usual
//!   subscribe_with_retained ─▶ subscribe ─▶ query the store ─▶ queue first, regardless of limits
//! ```
//!
//! `legacy.rs` handles members that only support the directory.

use std::num::NonZeroUsize;
use std::thread::available_parallelism;
use std::time::Duration;

use macula_dht::{Directory, DirectoryError};
use macula_proto::{Action, Name, Realm, UnixMillis};
use macula_transport::Transport;

use super::Retainer;
use super::digest::PayloadDigest;
use super::keys::STORED_PAYLOAD_BYTES_MAX;
use super::placement::Lookup;
use super::shared_store::Shared;
use crate::message::Content;
use crate::metrics::RefuseReason;
use crate::retain::last_value::{Claim, Rank, last_value};
use crate::retain::store::{FoundValue, StoredValues};
use crate::retain::values::{RetainOutcome, Values};
use crate::{Pattern, Payload, PublishError, RetainError, SendContext};

/// Maximum number of values verified inline. Larger sets are verified on blocking threads.
const INLINE_VERIFY_MAX: usize = 64;

/// The same limit for values that only need decoding.
const INLINE_DECODE_MAX: usize = 8_192;

impl<T: Transport, D: Directory> Retainer<T, D> {
    /// Stores a message as the topic's value, with an optional lifetime.
    pub(super) async fn store_shared(
        &self,
        shared: &Shared,
        realm: &Realm,
        topic: &Name,
        payload: Payload,
        lifetime: Option<Duration>,
        defers_sync: bool,
    ) -> Result<RetainOutcome, RetainError> {
        self.core.may_publish(realm, topic, &payload)?;
        let bytes = payload.bytes.len();
        let is_large = bytes > STORED_PAYLOAD_BYTES_MAX;
        if is_large && !shared.values.stores_large_payloads() {
            return Err(RetainError::TooLarge(bytes));
        }
        let mut digest = None;
        if is_large {
            let payload = payload.bytes.clone();
            let hashing = tokio::task::spawn_blocking(move || PayloadDigest::of(&payload));
            digest = Some(hashing.await.map_err(|_| PublishError::Closed)?);
        }
        // If the existing values cannot be read, the local clock determines the order.
        let before = self.current_claims(shared, realm, topic, Lookup::Prompt).await;
        let mut content = self.core.content(realm, topic, payload);
        // Measure the lifetime from now rather than from the value's timestamp, which can be hours ahead if
        // the previous publisher's clock was fast.
        let now = self.time();
        let until = |rank: &Rank| {
            let millis = u64::try_from(lifetime?.as_millis()).unwrap_or(u64::MAX);
            let until = now.0.saturating_add(millis.max(1));
            // An expiry equal to the timestamp would mark a tombstone.
            Some(UnixMillis(until + u64::from(until == rank.time().0)))
        };
        let attempt = self.store_after(shared, &mut content, digest, &before, &until, defers_sync).await;
        let (rank, stored) = attempt.ok_or(RetainError::TooLarge(bytes))?;
        if let Err(DirectoryError::Refused(cause)) = stored {
            return Err(RetainError::Refused(cause));
        }
        self.mirror_to_legacy(shared, &rank, &content, lifetime.is_none(), &before.0).await;
        Ok(RetainOutcome { payload: content.payload, number: content.sequence, holders: stored })
    }

    /// Clears a topic's value. Returns whether one was found that this node may clear.
    pub(super) async fn clear_shared(
        &self,
        shared: &Shared,
        realm: &Realm,
        topic: &Name,
        context: &SendContext,
    ) -> Result<bool, DirectoryError> {
        let mut before = self.current_claims(shared, realm, topic, Lookup::Prompt).await;
        let is_lagging = shared.values.is_lagging(realm);
        let is_local_first = context.on_miss.is_some() || shared.scope.is_some();
        if is_lagging && !is_local_first && last_value(before.0.iter()).is_none() {
            // Only the replicas can tell whether there is a value to clear.
            before = self.current_claims(shared, realm, topic, Lookup::Complete).await;
        }
        let (claims, failed) = &before;
        // A node that is cut off cannot tell whether a value exists, so it always writes a tombstone.
        let is_cut_off = shared.concerns_mesh(realm, topic)
            && (shared.values.is_cut_off(realm) || ((is_lagging || is_local_first) && *failed > 0));
        if claims.is_empty() && *failed > 0 && !is_cut_off {
            return Err(DirectoryError::Unreachable {
                asked: *failed,
                waited: self.core.config.lookup_timeout,
            });
        }
        let may_clear = self.core.check(realm, Action::Publish(topic)).is_ok();
        let is_found = last_value(claims.iter()).is_some();
        // An earlier tombstone may not be on the disk yet.
        let may_exist = is_found || is_cut_off || !claims.is_empty() && !context.defers_sync;
        // Only an absent node of the topic's scope may have the value.
        let is_scoped = shared.scope_store(realm, topic).is_some() || shared.values.is_scoped(topic);
        if !(may_exist || is_scoped) || !may_clear {
            return Ok(false);
        }
        let mut content = self.core.content(realm, topic, Payload::new(""));
        // A tombstone is a value that expires at its own timestamp.
        let attempt = self
            .store_after(shared, &mut content, None, &before, &|rank| Some(rank.time()), context.defers_sync)
            .await;
        if let Some((rank, stored)) = attempt.filter(|_| may_exist) {
            stored?;
            self.mirror_to_legacy(shared, &rank, &content, false, claims).await;
        }
        Ok(is_found)
    }

    /// Assigns `content` a sequence number, signs it, and stores it as the successor of the claims in
    /// `before`. Returns its rank and the number of nodes that store it, or `None` if it cannot be encoded.
    async fn store_after(
        &self,
        shared: &Shared,
        content: &mut Content,
        digest: Option<PayloadDigest>,
        before: &(Vec<Claim>, usize),
        until: &(dyn Fn(&Rank) -> Option<UnixMillis> + Sync),
        defers_sync: bool,
    ) -> Option<(Rank, Result<usize, DirectoryError>)> {
        // Do not await before the sequence number is reserved, so that this node's timestamps and sequence
        // numbers increase together.
        let now = self.time();
        let rank = self.rank(&before.0);
        content.sequence = self.reserve(&content.realm, &content.topic);
        let store = shared.store_of(&content.realm, &content.topic);
        let value = shared.seal(&*self.core.gate, &rank, content, digest, until(&rank), before)?;
        let stored = shared.keep(store, content, value, defers_sync).await;
        if matches!(stored, Ok(2..)) || !shared.values.is_ahead(rank.time()) {
            return Some((rank, stored));
        }
        // The timestamp appears to be in the future, but no other replica is reachable to confirm that. Keep
        // it, since the local clock may be slow, and an earlier timestamp would lose to the previous value
        // once the replicas are back.
        let lacks_time = shared.scope.is_some() && before.1 > 0;
        if lacks_time
            || !shared.values.has_other_replicas(store, &content.topic)
            || shared.values.is_lagging(store)
        {
            return Some((rank, stored));
        }
        // No other replica accepted a timestamp after the previous value's, so that value came from a fast
        // clock. Store the new value again with the local time.
        let rank = rank.at(now);
        let value = shared.seal(&*self.core.gate, &rank, content, digest, until(&rank), before)?;
        let stored = shared.keep(store, content, value, defers_sync).await;
        Some((rank, stored))
    }

    /// Returns the values of all topics that match `pattern`.
    pub(super) async fn find_shared(&self, shared: &Shared, realm: &Realm, pattern: &Pattern) -> Values {
        let uses_directory = shared.reads_directory(realm, pattern.as_str());
        let StoredValues { mut values, mut failed } = shared.read(realm, pattern, uses_directory).await;
        for value in &values {
            shared.mark_used(realm, &value.topic, value.bytes.len());
        }
        // Sorting these is cheaper than sorting the claims, which are much larger.
        values.sort_unstable_by(|one, other| one.topic.cmp(&other.topic));
        let claims = self.open_values(shared, realm, values).await;
        if uses_directory {
            let mut all = self.claims_of(realm, pattern, &mut failed).await;
            for (topic, claim) in claims {
                // Append the shared value last, so that it wins ties.
                all.entry(topic).or_default().push(claim);
            }
            return Values::of_claims(&all, failed);
        }
        let mut found = Values { contents: Vec::with_capacity(claims.len()), large: Vec::new(), failed };
        for (_, claim) in claims {
            found.add(claim.value, claim.large);
        }
        found
    }

    /// Returns all claims on a topic, with the one from the store last, and the number of failed lookups.
    /// Being cut off counts as one.
    pub(super) async fn current_claims(
        &self,
        shared: &Shared,
        realm: &Realm,
        topic: &Name,
        lookup: Lookup,
    ) -> (Vec<Claim>, usize) {
        let mut claims = Vec::new();
        let mut failed = 0;
        if shared.reads_directory(realm, topic.as_str()) {
            match self.claims(realm, topic).await {
                Ok(older) => claims = older,
                Err(_) => failed += 1,
            }
        }
        let found = shared.predecessors(realm, topic, lookup).await;
        for FoundValue { bytes, is_proven, .. } in &found.values {
            match shared.reader.claim(realm, topic, bytes, *is_proven) {
                Ok(claim) => claims.push(claim.at(self.time())),
                // Readers ignore this value, but it occupies the store until a later one replaces it.
                Err(RefuseReason::Forbidden) if *is_proven => {
                    claims.extend(
                        shared.reader.unauthorized_claim(realm, topic, bytes, true).ok().map(Claim::emptied),
                    );
                }
                Err(reason) => self.core.metrics.refuse(reason),
            }
        }
        (claims, failed + found.failed)
    }

    /// Verifies and decodes values in order, treating expired ones as cleared. Invalid and unauthorized values
    /// are counted and skipped.
    pub(super) async fn open_values(
        &self,
        shared: &Shared,
        realm: &Realm,
        mut values: Vec<FoundValue>,
    ) -> Vec<(Name, Claim)> {
        let realm = realm.clone();
        let reader = shared.reader.clone();
        let now = self.time();
        let wall = self.core.clock.unix();
        let open = move |values: Vec<FoundValue>| -> Vec<Result<(Name, Claim), RefuseReason>> {
            let unproven = values.iter().filter(|value| !value.is_proven).map(|value| &value.bytes);
            reader.prove(&unproven.collect::<Vec<_>>());
            let read = |found: FoundValue| {
                let claim = reader.claim(&realm, &found.topic, &found.bytes, found.is_proven);
                claim.map(|claim| (found.topic, claim.at(now).with_local_expiry(now, wall)))
            };
            values.into_iter().map(read).collect()
        };
        let is_cheap = values.len() <= INLINE_DECODE_MAX
            && values.iter().filter(|value| !value.is_proven).count() <= INLINE_VERIFY_MAX;
        let opened = if is_cheap {
            open(values)
        } else {
            let share = values.len().div_ceil(available_parallelism().map_or(1, NonZeroUsize::get));
            let mut tasks = Vec::new();
            while !values.is_empty() {
                let rest = values.split_off(values.len().min(share));
                let some = std::mem::replace(&mut values, rest);
                let open = open.clone();
                tasks.push(tokio::task::spawn_blocking(move || open(some)));
            }
            let mut opened = Vec::new();
            for task in tasks {
                opened.extend(task.await.unwrap_or_default());
            }
            opened
        };
        let refused = |reason: &RefuseReason| self.core.metrics.refuse(*reason);
        opened.into_iter().filter_map(|claim| claim.inspect_err(refused).ok()).collect()
    }
}

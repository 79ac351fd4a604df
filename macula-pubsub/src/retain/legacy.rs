//! Compatibility with *legacy* members, which only support retained values in the directory: nodes of the
//! first release, and programs without shared state.
//!
//! ```text
//!   none present     values live in shared state, and the directory is not consulted
//!   one joins        this node also announces its current values in the directory
//!   while present    values are written to and read from both; the newest wins
//!   the last leaves  nodes that hold directory records copy newer ones, still signed, to shared state;
//!                    this node withdraws its own, and drops unrenewed ones after two days
//! ```
//!
//! A partitioned legacy member may return with a value that has since been cleared. Shared state therefore
//! remembers for 30 days that such a value was replaced.
//!
//! Values that have a lifetime or are too large for a directory record are hidden from legacy members. This
//! module can be removed once no program stores retained values in the directory.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use macula_dht::Directory;
use macula_proto::{Key, Name, Realm, decode, wire};
use macula_transport::Transport;
use prost::Message as _;

use super::Retainer;
use super::shared_store::Shared;
use crate::message::Content;
use crate::retain::keys::{RetainedValue, retained_at};
use crate::retain::last_value::{Claim, Rank, last_claim};
use crate::retain::store::StoredValue;
use crate::retain::values::run_bounded;

/// Interval between checks for legacy members.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Time allowed for all nodes to migrate the records of departed legacy members.
const MIGRATION_GRACE_PERIOD: Duration = Duration::from_secs(30);

impl<T: Transport, D: Directory> Retainer<T, D> {
    /// Writes a topic's new value to the directory for legacy members, superseding the claims in `before`. If
    /// the legacy format cannot represent the value, those members see no retained value.
    pub(super) async fn mirror_to_legacy(
        &self,
        shared: &Shared,
        rank: &Rank,
        content: &Content,
        can_have: bool,
        before: &[Claim],
    ) {
        let realm = &content.realm;
        let topic = &content.topic;
        if shared.scope.as_ref().is_some_and(|scope| !scope.may_leave(realm, topic)) {
            return;
        }
        if shared.uses_directory()
            && let Err(error) = self.resume_retained(realm).await
        {
            // Announcing an incomplete index would hide this node's earlier values.
            return tracing::debug!(%error, %topic, "could not mirror a retained value for older members");
        }
        let record = rank.to_record(content).ok().filter(|_| can_have);
        let uses_directory = shared.uses_directory();
        let shown = self.retained.with(|table| {
            table.show(uses_directory);
            let value = RetainedValue::new(content.sequence, record?);
            table.set(realm, topic, value).ok()
        });
        let keys = match &shown {
            Some(keys) => keys.clone(),
            None => self.retained.with(|table| table.clear(realm, topic)),
        };
        self.core.metrics.retained.set(self.retained.with(|table| table.len()) as i64);
        if !uses_directory && !before.iter().any(|claim| claim.is_record) {
            return;
        }
        let mut result = Ok(());
        if shown.is_none() || !uses_directory {
            // Without a tombstone, future legacy members would see the superseded records.
            result = self.retained.leave(&retained_at(realm, topic), rank.to_tombstone(content)).await;
        }
        let in_step = self.retained.sync_all(keys).await;
        if let Err(error) = result.and(in_step.map(drop)) {
            tracing::debug!(%error, %topic, "older members may not see a retained value yet");
        }
    }

    /// Reacts to legacy members joining and leaving. Never returns.
    pub(crate) async fn maintain_legacy(&self) {
        let Some(shared) = self.core.shared.get() else { return std::future::pending().await };
        if !shared.uses_directory() {
            self.show_records(false);
        }
        let mut last = None;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let has_older = shared.has_older_members();
            if last.replace(has_older) != Some(has_older) {
                shared.values.rely_on_directory(has_older);
                if has_older {
                    self.mirror_all_to_legacy(shared).await;
                }
            }
            if !has_older && shared.uses_directory() {
                self.migrate_from_legacy(shared).await;
                tokio::time::sleep(MIGRATION_GRACE_PERIOD).await;
                shared.had_legacy.store(false, Relaxed);
                self.show_records(false);
            }
        }
    }

    /// Announces this node's values in the directory, or withdraws them.
    fn show_records(&self, are_shown: bool) {
        let (keys, shown) = self.retained.with(|table| {
            table.show(are_shown);
            (table.keys(), table.len())
        });
        self.core.metrics.retained.set(shown as i64);
        self.retained.sync_later(keys);
    }

    async fn mirror_all_to_legacy(&self, shared: &Shared) {
        for realm in &self.core.config.realms {
            if let Err(error) = self.resume_retained(realm).await {
                tracing::debug!(%error, %realm, "could not recover retained values for older members");
            }
        }
        let own = self.retained.with(|table| table.of_this_run()).into_iter();
        let last = own.map(|(realm, topic, number)| {
            let values = shared.values.clone();
            async move {
                let found = values.last(&realm, &topic).await.values;
                (realm, topic, number, found)
            }
        });
        let mut changed = Vec::new();
        for (realm, topic, number, found) in run_bounded(last).await.into_iter().flatten() {
            let claims = self.open_values(shared, &realm, found).await;
            let is_own = |content: &Content| content.publisher == self.core.me && content.sequence == number;
            if !claims.iter().any(|(_, claim)| claim.value.as_ref().is_some_and(is_own)) {
                // The value has since been replaced or cleared.
                changed.extend(self.retained.with(|table| table.clear_if(&realm, &topic, number)));
            }
        }
        self.retained.sync_later(changed);
        self.show_records(true);
    }

    /// Copies the directory records stored on this node to shared state, unless it already has a newer value.
    async fn migrate_from_legacy(&self, shared: &Shared) {
        let mut at_key: BTreeMap<Bytes, Vec<wire::Signed>> = BTreeMap::new();
        for signed in shared.values.directory_records().await {
            if let Ok(record) = decode::<wire::DhtRecord>(signed.body.clone()) {
                at_key.entry(record.key).or_default().push(signed);
            }
        }
        for records in at_key.into_values() {
            // Tombstones do not contain the topic, so take it from any other record at the same key.
            if let Some((realm, topic)) = records.iter().find_map(|signed| self.topic_of(signed)) {
                self.migrate_topic(shared, realm, &topic, records).await;
            }
        }
    }

    /// Returns the realm and topic of a retained record. The realm can only be inferred from the key.
    fn topic_of(&self, signed: &wire::Signed) -> Option<(&Realm, Name)> {
        let record: wire::DhtRecord = decode(signed.body.clone()).ok()?;
        let key = Key::from_bytes(record.key.as_ref().try_into().ok()?);
        self.core.config.realms.iter().find_map(|realm| {
            let body: wire::Retained = decode(self.core.gate.unseal(realm, &key, &record.value)?).ok()?;
            let topic: Name = body.topic.parse().ok()?;
            (key == retained_at(realm, &topic)).then_some((realm, topic))
        })
    }

    async fn migrate_topic(&self, shared: &Shared, realm: &Realm, topic: &Name, records: Vec<wire::Signed>) {
        let mut values = Vec::new();
        let mut claims = Vec::new();
        for signed in records {
            let bytes = wire::KeptValue { value: None, record: Some(signed) }.encode_to_vec().into();
            if let Ok(claim) = shared.reader.claim(realm, topic, &bytes, false) {
                values.push(StoredValue { bytes, mark: claim.mark() });
                claims.push(claim);
            }
        }
        let found = shared.values.last(realm, topic).await.values;
        // Append the shared value last, so that it wins ties.
        claims.extend(self.open_values(shared, realm, found).await.into_iter().map(|(_, claim)| claim));
        let last = last_claim(claims.iter());
        let at = last.and_then(|last| claims.iter().position(|claim| std::ptr::eq(claim, last)));
        let Some(value) = at.and_then(|at| values.into_iter().nth(at)) else { return };
        if let Err(error) = shared.values.keep(realm, topic, value).await {
            tracing::warn!(%error, %realm, %topic, "a retained value of an older member may be lost");
        }
    }
}

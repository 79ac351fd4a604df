//! Lists retained values together with tombstones, for subscribers that catch up after an outage.

use std::collections::BTreeMap;

use macula_dht::Directory;
use macula_proto::{Name, Realm, UnixMillis};
use macula_transport::Transport;

use super::Retainer;
use crate::deliver::coverage::Coverage;
use crate::pubsub::PubSub;
use crate::retain::last_value::{Claim, last_claim};
use crate::{DeferredValue, Message, Pattern, SubscribeError, SubscriptionId};

/// The result of the latest write to a retained topic.
#[derive(Clone, Debug)]
pub enum RetainedEntry {
    /// A value with its payload.
    Value(Message),
    /// A value whose large payload has not been loaded.
    Deferred(DeferredValue),
    /// A tombstone, with the timestamp that orders it among the topic's values.
    Cleared(UnixMillis),
}

/// Result of [`PubSub::retained_entries`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct RetainedEntries {
    /// The entry of each topic.
    pub by_topic: BTreeMap<Name, RetainedEntry>,
    /// Whether all lookups succeeded. If not, entries may be missing or stale.
    pub is_complete: bool,
}

impl<T: Transport, D: Directory> PubSub<T, D> {
    /// Returns the values and tombstones of the topics that match `pattern` and that this node may read. A topic
    /// whose value has expired has no entry.
    ///
    /// # Errors
    /// Returns [`SubscribeError::NotInRealm`] or [`SubscribeError::Forbidden`] unless this node may subscribe to a
    /// part of `pattern`.
    pub async fn retained_entries(
        &self,
        realm: &Realm,
        pattern: &Pattern,
    ) -> Result<RetainedEntries, SubscribeError> {
        let inner = &self.inner;
        if !inner.core.config.realms.contains(realm) {
            return Err(SubscribeError::NotInRealm(realm.clone()));
        }
        let allowed = inner.core.check_subscription(realm, pattern, Coverage::Part)?;
        let (mut claims, failed) = inner.retainer.all_claims(realm, pattern).await;
        if allowed == Coverage::Part {
            let check = inner.core.topic_check();
            claims.retain(|topic, _| check.allows(realm, pattern, Some(topic)));
        }
        let by_topic =
            claims.into_iter().filter_map(|(topic, claims)| Some((topic, entry(&claims, pattern)?)));
        Ok(RetainedEntries { by_topic: by_topic.collect(), is_complete: failed == 0 })
    }
}

impl<T: Transport, D: Directory> Retainer<T, D> {
    /// Returns the claims on all matching topics, including those without a value, and the number of failed lookups.
    async fn all_claims(&self, realm: &Realm, pattern: &Pattern) -> (BTreeMap<Name, Vec<Claim>>, usize) {
        let mut claims = BTreeMap::new();
        let mut failed = 0;
        if self.core.shared.get().is_none_or(|shared| shared.reads_directory(realm, pattern.as_str())) {
            claims = self.claims_of(realm, pattern, &mut failed).await;
        }
        let Some(shared) = self.core.shared.get() else { return (claims, failed) };
        let stored = shared.read(realm, pattern, true).await;
        for (topic, claim) in self.open_values(shared, realm, stored.values).await {
            claims.entry(topic).or_default().push(claim);
        }
        (claims, failed + stored.failed)
    }
}

/// Converts the winning claim, unless it has expired.
fn entry(claims: &[Claim], pattern: &Pattern) -> Option<RetainedEntry> {
    let claim = last_claim(claims.iter())?;
    let subscription = SubscriptionId(0);
    if let Some(value) = claim.large.clone() {
        return Some(RetainedEntry::Deferred(DeferredValue::new(value, subscription, pattern)));
    }
    if let Some(content) = &claim.value {
        return Some(RetainedEntry::Value(Message {
            is_retained: true,
            ..content.to_message(subscription, pattern)
        }));
    }
    // A tombstone expires at its own timestamp, which a value never does.
    let version = claim.mark();
    (version.until == Some(version.at)).then_some(RetainedEntry::Cleared(version.at))
}

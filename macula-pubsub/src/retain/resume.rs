//! Recovery of the values that this node retained before restarting.
//!
//! ```text
//!   first publish_retained or clear_retained in a realm ─▶ read own root index ─▶ read own values
//! ```
//!
//! A publisher has one record per key, so a new index overwrites the old one and would hide the values that
//! it does not list. The old index must therefore be read before anything is retained or cleared.

use macula_dht::{Directory, DirectoryError, Record};
use macula_proto::{Key, Name, Realm};
use macula_transport::Transport;

use super::Retainer;
use crate::retain::keys::{RETAINED_TOPICS_MAX, RetainedValue, read_shard, retained_at, shard_at};
use crate::retain::last_value::Claim;
use crate::retain::values::run_bounded;
use crate::sealed;

impl<T: Transport, D: Directory> Retainer<T, D> {
    /// Recovers the values that this node retained in `realm` before restarting. Recovery runs only once, and
    /// concurrent callers wait for it.
    pub(crate) async fn resume_retained(&self, realm: &Realm) -> Result<(), DirectoryError> {
        // This node has no values to recover in realms that it does not belong to.
        let Some(resumed) = self.resumed.get(realm) else { return Ok(()) };
        match resumed.get_or_try_init(|| self.recover(realm)).await {
            // Without peers there is nothing to recover from.
            Ok(()) | Err(DirectoryError::NoPeers) => Ok(()),
            Err(error) => Err(error),
        }
    }

    async fn recover(&self, realm: &Realm) -> Result<(), DirectoryError> {
        let topics = self.listed_before(realm).await?.into_iter().take(RETAINED_TOPICS_MAX);
        let wanted = topics.map(|topic| (retained_at(realm, &topic), topic)).collect();
        let mut values = self.own_records(realm, wanted).await?;
        // A value may have expired before its index entry.
        let is_value = |claim: Claim| claim.value.is_some();
        values.retain(|(topic, record)| Claim::read(realm, topic, record).is_some_and(is_value));
        // Stop when the table is full.
        let keys: Vec<Vec<Key>> = self.retained.with(|table| {
            let set = |(topic, record): (Name, Record)| {
                table.set(realm, &topic, RetainedValue::left(record.value)).ok()
            };
            values.into_iter().map_while(set).collect()
        });
        self.retained.inherit(keys.into_iter().flatten());
        Ok(())
    }

    /// Returns the topics in this node's index in the directory.
    async fn listed_before(&self, realm: &Realm) -> Result<Vec<Name>, DirectoryError> {
        let first = self.own_records(realm, vec![(shard_at(realm, "", 0), ())]).await?;
        let Some(((), first)) = first.first() else { return Ok(Vec::new()) };
        let first = read_shard(&first.value);
        let others = (1..first.shards).map(|shard| (shard_at(realm, "", shard), ())).collect();
        let others = self.own_records(realm, others).await?;
        let others = others.iter().flat_map(|((), shard)| read_shard(&shard.value).topics);
        Ok(first.topics.into_iter().chain(others).collect())
    }

    /// Looks up this node's own records at the given keys. Fails if any lookup fails.
    async fn own_records<X: Send + 'static>(
        &self,
        realm: &Realm,
        wanted: Vec<(Key, X)>,
    ) -> Result<Vec<(X, Record)>, DirectoryError> {
        let find = |(key, what)| {
            let find = sealed::find(self.core.directory.clone(), self.core.gate.clone(), realm.clone(), key);
            async move { (what, find.await) }
        };
        let mut records = Vec::new();
        for done in run_bounded(wanted.into_iter().map(find)).await {
            let (what, found) = done.map_err(|_| DirectoryError::Closed)?;
            records.extend(found?.by(&self.core.me).map(|record| (what, record.clone())));
        }
        Ok(records)
    }
}

//! Sealing (encryption) of directory records, since the nodes that store a realm's records may not belong to
//! that realm.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use bytes::Bytes;
use macula_dht::{Directory, DirectoryError, Found, Records};
use macula_proto::{Gate, Key, Realm};

/// A table of records that each belong to a realm.
pub(crate) trait RealmRecords: Records<Name = Key> {
    fn realm(&self, key: &Key) -> Option<&Realm>;
}

/// A table whose records are sealed by the gate before they are announced.
pub(crate) struct Sealed<R> {
    records: R,
    gate: Arc<dyn Gate>,
}

impl<R> Sealed<R> {
    pub(crate) const fn new(records: R, gate: Arc<dyn Gate>) -> Self {
        Self { records, gate }
    }
}

impl<R: RealmRecords> Records for Sealed<R> {
    type Name = Key;

    const LASTING: bool = R::LASTING;

    fn value(&self, key: &Key) -> Option<Bytes> {
        let value = self.records.value(key)?;
        Some(match self.records.realm(key) {
            Some(realm) => self.gate.seal(realm, key, value),
            None => value,
        })
    }
}

impl<R> Deref for Sealed<R> {
    type Target = R;

    fn deref(&self) -> &R {
        &self.records
    }
}

impl<R> DerefMut for Sealed<R> {
    fn deref_mut(&mut self) -> &mut R {
        &mut self.records
    }
}

/// Looks up and unseals a realm's records at `key`, skipping those that cannot be unsealed.
pub(crate) async fn find<D: Directory>(
    directory: D,
    gate: Arc<dyn Gate>,
    realm: Realm,
    key: Key,
) -> Result<Found, DirectoryError> {
    let mut found = directory.find(key).await?;
    found.records.retain_mut(|record| {
        let opened = gate.unseal(&realm, &key, &record.value);
        opened.map(|value| record.value = value).is_some()
    });
    Ok(found)
}

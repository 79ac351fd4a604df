//! The store of retained values in shared state, with the keys that sign and verify them.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use macula_proto::{Domain, Gate, Signer, UnixMillis, seal, wire};
use prost::Message as _;

use super::digest::PayloadDigest;
use super::large::seal_large;
use super::last_value::{Claim, Rank, gone_by};
use super::store::{LastValues, StoredValue, StoredValueReader};
use crate::Scope;
use crate::message::Content;

/// The store for retained values, with the means to sign and verify them.
pub(crate) struct Shared {
    pub(crate) values: Arc<dyn LastValues>,
    pub(super) reader: StoredValueReader,
    signer: Arc<dyn Signer>,
    pub(super) scope: Option<Arc<Scope>>,
    /// Whether legacy members were seen and their records have not been migrated yet.
    pub(super) had_legacy: AtomicBool,
}

impl Shared {
    pub(crate) fn new(
        values: Arc<dyn LastValues>,
        reader: StoredValueReader,
        signer: Arc<dyn Signer>,
        scope: Option<Arc<Scope>>,
    ) -> Self {
        Self { values, reader, signer, scope, had_legacy: AtomicBool::new(false) }
    }

    /// Returns whether the directory must be consulted as well.
    pub(super) fn uses_directory(&self) -> bool {
        self.has_older_members() || self.had_legacy.load(Relaxed)
    }

    /// Returns whether legacy members are currently present.
    pub(super) fn has_older_members(&self) -> bool {
        let has_older = self.values.has_older_members();
        if has_older {
            self.had_legacy.store(true, Relaxed);
        }
        has_older
    }

    /// Signs `content` as the successor of `claims`, expiring at `until`. A nonzero `failed` means that
    /// `claims` may be incomplete. A large payload is replaced by its `digest`.
    pub(super) fn seal(
        &self,
        gate: &dyn Gate,
        rank: &Rank,
        content: &Content,
        digest: Option<PayloadDigest>,
        until: Option<UnixMillis>,
        (claims, failed): &(Vec<Claim>, usize),
    ) -> Option<StoredValue> {
        let gone = until.filter(|_| *failed == 0).and_then(|until| gone_by(claims, until.max(rank.time())));
        let body = rank.to_stored(content, until, gone);
        if let Some(digest) = digest {
            let bytes = seal_large(&*self.signer, gate, &content.realm, &content.topic, body, digest)
                .encode_to_vec()
                .into();
            let mark = self.reader.claim(&content.realm, &content.topic, &bytes, true).ok()?.mark();
            return Some(StoredValue { bytes, mark });
        }
        let encoded = body.encode_to_vec().into();
        let signed = if self.values.signs_values() {
            let public_key = Bytes::copy_from_slice(self.signer.public_key().as_bytes());
            wire::Signed { public_key, signature: Bytes::new(), body: encoded }
        } else {
            seal(&*self.signer, Domain::RETAINED, encoded)
        };
        let bytes = wire::KeptValue { value: Some(signed), record: None }.encode_to_vec().into();
        let mark = Claim::of(&content.realm, &content.topic, content.publisher, body, 0)?.mark();
        Some(StoredValue { bytes, mark })
    }
}

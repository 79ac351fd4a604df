//! Turns the records and failures of lookups into results.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{NodeId, UnixMillis};

use crate::kademlia::lookup::Outcome;
use crate::kademlia::record::SignedRecord;
use crate::{DirectoryError, Found};

/// Returns the error for a lookup in which no peer responded.
pub(super) fn unreachable(outcome: &Outcome) -> DirectoryError {
    // Round to milliseconds for a readable error message.
    let waited = u64::try_from(outcome.trace.took.as_millis()).unwrap_or(u64::MAX).max(1);
    DirectoryError::Unreachable { asked: outcome.asked, waited: Duration::from_millis(waited) }
}

/// Merges records, keeping the newest of each announcer.
pub(super) fn merge(
    into: &mut BTreeMap<NodeId, Arc<SignedRecord>>,
    from: BTreeMap<NodeId, Arc<SignedRecord>>,
) {
    for (announcer, record) in from {
        let is_newer = |held: &Arc<SignedRecord>| held.body().sequence < record.body().sequence;
        if into.get(&announcer).is_none_or(is_newer) {
            into.insert(announcer, record);
        }
    }
}

/// Converts the live records to a lookup result. `unseen` is the estimated number of additional records.
pub(super) fn to_found<'a>(
    records: impl Iterator<Item = &'a Arc<SignedRecord>>,
    unix: UnixMillis,
    unseen: usize,
) -> Found {
    let live = records.filter(|record| !record.is_expired(unix));
    let records: Vec<_> = live.filter_map(|record| record.to_record()).collect();
    Found { estimate: records.len() + unseen, records }
}

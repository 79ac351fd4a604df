//! Rebuilds a single-member group from one member's surviving state.
//!
//! ```text
//! before   snapshot │ committed entries │ possibly committed entries │
//! after    one snapshot of all of it, in a new epoch                 │
//! ```
//!
//! The whole log is applied, not only the part known to be committed, because the lost leader may have
//! acknowledged any entry on this disk. Unacknowledged entries take effect too. That is allowed, since
//! clients must assume that any unanswered request may have succeeded.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use macula_proto::wire;
use openraft::EntryPayload;
use prost::Message as _;

use super::codec::{CodecError, ballot_out, entry_in, image_out, position_in, position_out};
use super::group::GroupStatus;
use super::log::{DurableState, RaftLog};
use super::state::{State, image, leftovers};
use super::types::{Ballot, Membership, Position, SnapshotMeta, StoredMembership, VoterId};
use crate::objects::{Command, Effects, Epoch, LogIndex, Objects};
use crate::{GroupId, LogStore, Slot, StoreError, Write};
use macula_consensus_store::write_durably;

/// Number of bytes of entries per read.
const PAGE_BYTES: usize = 1024 * 1024;

/// The result of [`rebuild`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Rebuilt {
    /// The new epoch.
    pub(crate) epoch: Epoch,
    /// Index of the member's last entry.
    pub(crate) last: u64,
    /// Number of entries that were not known to be committed.
    pub(crate) uncertain: u64,
}

/// Turns the replica under `key` into the only member of a new group. No engine may be running on it.
///
/// The switch is one atomic write that includes `part`, so a crash leaves either the old group or the new
/// one.
///
/// # Errors
/// [`StoreError`], in which case nothing has changed.
pub(crate) async fn rebuild<S: LogStore>(
    store: &Arc<S>,
    key: GroupId,
    me: VoterId,
    epoch_at_least: Epoch,
    part: Write,
) -> Result<Rebuilt, StoreError> {
    // Flush the stopped engine's pending writes.
    write_durably(&**store, key, Vec::new()).await?;
    let log = RaftLog::open(key, store.clone())?;
    let durable = log.durable();
    let state = State::replay(key, store.clone(), &log, durable.last, false).await?;
    let term = durable.term.max(state.applied.map_or(0, |at| at.leader_id.term)) + 1;
    let last = state.applied.map_or(0, |at| at.index);
    let at = position_in(wire::RaftPosition { term, index: last + 1 });
    let (epoch, writes) = {
        let mut objects = state.view.objects.write();
        let epoch = Epoch(objects.epoch().0 + 1).max(epoch_at_least);
        objects.apply(LogIndex(at.index), Command::RaiseEpoch { epoch }, &mut Effects::default());
        let mut writes = leftovers(&**store, key, &objects)?;
        writes.extend(first_state(at, me, &objects)?);
        writes.push(part);
        (epoch, writes)
    };
    write_durably(&**store, key, writes).await?;
    let uncertain = last.saturating_sub(durable.committed.map_or(0, |at| at.index));
    Ok(Rebuilt { epoch, last, uncertain })
}

/// Reads a member's durable state from the store.
pub(crate) fn durable<S: LogStore>(store: &Arc<S>, key: GroupId) -> Result<DurableState, StoreError> {
    Ok(RaftLog::open(key, store.clone())?.durable())
}

/// Reads the voter sets from the store: two during a change, and none before the member is admitted.
pub(crate) fn voters<S: LogStore>(store: &S, key: GroupId) -> Result<Vec<BTreeSet<VoterId>>, StoreError> {
    let mut from = 0;
    let mut voters = Vec::new();
    if let Some((meta, _)) = image(store, key)? {
        from = meta.last_log_id.map_or(0, |at| at.index + 1);
        voters.clone_from(meta.last_membership.membership().get_joint_config());
    }
    loop {
        let page = store.entries(key, from, u64::MAX, PAGE_BYTES)?;
        let Some((last, _)) = page.last() else { return Ok(voters) };
        from = last + 1;
        for (_, bytes) in page {
            if let EntryPayload::Membership(membership) = entry_in(bytes)?.payload {
                voters.clone_from(membership.get_joint_config());
            }
        }
    }
}

/// Returns whether the store has a snapshot or an entry beyond the index `applied` that may [add data](Objects::has_data).
pub(crate) fn may_add_data<S: LogStore>(
    store: &S,
    key: GroupId,
    applied: Option<u64>,
) -> Result<bool, StoreError> {
    if let Some((meta, image)) = image(store, key)?
        && meta.last_log_id.map(|at| at.index) > applied
        && image.objects()?.has_data()
    {
        return Ok(true);
    }
    let mut from = applied.map_or(0, |index| index + 1);
    loop {
        let page = store.entries(key, from, u64::MAX, PAGE_BYTES)?;
        let Some((last, _)) = page.last() else { return Ok(false) };
        from = last + 1;
        for (_, bytes) in page {
            let EntryPayload::Normal(proposal) = entry_in(bytes)?.payload else { continue };
            match Command::decode(proposal.0) {
                Ok(Command::Asked { request, .. }) if request.is_for_log() => return Ok(true),
                Ok(Command::Dismiss { .. }) | Err(_) => return Ok(true),
                Ok(_) => {}
            }
        }
    }
}

/// Reads the status of a member whose engine is not running.
pub(crate) fn status<S: LogStore>(
    store: &Arc<S>,
    key: GroupId,
    group: GroupId,
    me: VoterId,
) -> Result<GroupStatus, StoreError> {
    let sets = voters(&**store, key)?;
    let durable = durable(store, key)?;
    Ok(GroupStatus {
        group,
        me,
        leader: None,
        term: 0,
        voters: sets.iter().flatten().copied().collect(),
        learners: BTreeSet::new(),
        is_changing: sets.len() > 1,
        next_voters: sets.last().cloned().unwrap_or_default(),
        last: durable.last.map(|last| last.index),
        applied: durable.committed.map(|committed| committed.index),
        image: None,
        matched: BTreeMap::new(),
        stopped: None,
    })
}

/// Prevents a stopped member from voting in any term up to `through`, by recording a vote for itself.
pub(crate) async fn block_votes_through<S: LogStore>(
    store: &Arc<S>,
    key: GroupId,
    me: VoterId,
    through: u64,
) -> Result<(), StoreError> {
    if durable(store, key)?.term >= through {
        return Ok(());
    }
    let ballot = ballot_out(&Ballot::new(through, me)).encode_to_vec();
    write_durably(&**store, key, vec![Write::Set(Slot::Vote, ballot.into())]).await
}

/// Returns the writes that make the member a sole voter with a fresh snapshot.
fn first_state(at: Position, me: VoterId, objects: &Objects) -> Result<[Write; 5], StoreError> {
    let nodes = BTreeMap::from([(me, openraft::EmptyNode {})]);
    let members = Membership::new(vec![[me].into()], nodes)
        .map_err(|_| CodecError::Membership("a set of voters is empty"))?;
    let meta =
        SnapshotMeta { last_log_id: Some(at), last_membership: StoredMembership::new(Some(at), members) };
    let image = image_out(&meta, Bytes::from(objects.encode()));
    let position = Bytes::from(position_out(&at).encode_to_vec());
    let ballot = ballot_out(&Ballot::new(at.leader_id.term, me));
    Ok([
        Write::Truncate(0),
        Write::Set(Slot::Image, image.encode_to_vec().into()),
        Write::Set(Slot::Purged, position.clone()),
        Write::Set(Slot::Committed, position),
        Write::Set(Slot::Vote, ballot.encode_to_vec().into()),
    ])
}

//! Making a group of one member out of what one member of another still has.
//!
//! ```text
//!   before   image │ entries that were committed │ entries that perhaps were │
//!   after    image of all that, with a new epoch │
//! ```
//!
//! The whole log is applied, not only what this member knows to be committed: a leader that is gone may have acknowledged
//! any entry that was on this disk. Those that nobody acknowledged take effect as well, which their askers have to expect
//! of whatever they were given no answer to.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use macula_proto::wire;
use openraft::EntryPayload;
use prost::Message as _;

use super::codec::{CodecError, ballot_out, entry_in, image_out, position_in, position_out};
use super::group::GroupStatus;
use super::log::{Kept, RaftLog};
use super::state::{State, image, leftovers};
use super::types::{Ballot, Membership, Position, SnapshotMeta, StoredMembership, VoterId};
use crate::consensus::objects::{Command, Effects, Epoch, LogIndex, Objects};
use crate::consensus::store::write_durably;
use crate::consensus::{GroupId, LogStore, Slot, StoreError, Write};

/// Entries that are read at once, in bytes.
const PAGE_BYTES: usize = 1024 * 1024;

/// What a recovery found, and made of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Rebuilt {
    /// The new epoch.
    pub(crate) epoch: Epoch,
    /// The last entry that this member had.
    pub(crate) last: u64,
    /// So many of its entries were not known to be committed.
    pub(crate) uncertain: u64,
}

/// Turns what is kept under `key` into the first and only member of another group. No engine may run on it.
///
/// All of it happens in one write, together with `part`: after a crash in the middle there is the old group, or the new one.
///
/// # Errors
/// [`StoreError`]; then nothing has changed.
pub(crate) async fn rebuild<S: LogStore>(
    store: &Arc<S>,
    key: GroupId,
    me: VoterId,
    epoch_at_least: Epoch,
    part: Write,
) -> Result<Rebuilt, StoreError> {
    // What the engine left behind on its way to the disk.
    write_durably(&**store, key, Vec::new()).await?;
    let log = RaftLog::open(key, store.clone())?;
    let kept = log.kept();
    let state = State::replay(key, store.clone(), &log, kept.last, false).await?;
    let term = kept.term.max(state.applied.map_or(0, |at| at.leader_id.term)) + 1;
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
    let uncertain = last.saturating_sub(kept.committed.map_or(0, |at| at.index));
    Ok(Rebuilt { epoch, last, uncertain })
}

/// What a member has on its disk.
pub(crate) fn kept<S: LogStore>(store: &Arc<S>, key: GroupId) -> Result<Kept, StoreError> {
    Ok(RaftLog::open(key, store.clone())?.kept())
}

/// Who votes, as far as the log of a member tells: two sets while the voters change, none if the member was not let in yet.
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

/// What a member that no engine runs for knows of its group.
pub(crate) fn status<S: LogStore>(
    store: &Arc<S>,
    key: GroupId,
    group: GroupId,
    me: VoterId,
) -> Result<GroupStatus, StoreError> {
    let sets = voters(&**store, key)?;
    let kept = kept(store, key)?;
    Ok(GroupStatus {
        group,
        me,
        leader: None,
        term: 0,
        voters: sets.iter().flatten().copied().collect(),
        learners: BTreeSet::new(),
        is_changing: sets.len() > 1,
        next_voters: sets.last().cloned().unwrap_or_default(),
        last: kept.last.map(|last| last.index),
        applied: kept.committed.map(|committed| committed.index),
        image: None,
        matched: BTreeMap::new(),
        stopped: None,
    })
}

/// Has a member that no engine runs for vote in no term up to this one: as if it had stood for election itself in it, in vain.
pub(crate) async fn give_vote_up<S: LogStore>(
    store: &Arc<S>,
    key: GroupId,
    me: VoterId,
    through: u64,
) -> Result<(), StoreError> {
    if kept(store, key)?.term >= through {
        return Ok(());
    }
    let ballot = ballot_out(&Ballot::new(through, me)).encode_to_vec();
    write_durably(&**store, key, vec![Write::Set(Slot::Vote, ballot.into())]).await
}

/// What a member has that was the only one from the start, and has just written an image.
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

//! Reading a node's member list without joining the mesh.

use std::collections::BTreeMap;

use macula_proto::{NodeId, Timestamp, Verifier};
use macula_transport::{StreamTx, Transport};

use crate::exchange::{read_step, send_all};
use crate::message::{BUCKETS, Update};
use crate::{Member, MemberState, SyncError, SyncMessage, digest};

/// Returns the members that `peer` considers alive or suspect, including `peer` itself, sorted by id.
///
/// This runs an anti-entropy sync with an empty local list. The caller sends no statement, so it does not
/// become a member. [`Member::since`] is not transmitted and is always zero.
///
/// # Errors
/// [`SyncError`] if the sync fails. There is no timeout. Drop the future to cancel.
pub async fn fetch_members<T: Transport>(
    transport: &T,
    peer: NodeId,
    verifier: &dyn Verifier,
) -> Result<Vec<Member>, SyncError> {
    let first = SyncMessage::Buckets(Box::new([0; BUCKETS])).to_frame()?;
    let (mut tx, mut rx) = transport.stream(peer, first).await?;
    let mut states = BTreeMap::new();
    read_step(&mut rx, None, |decoded| {
        let SyncMessage::Digest { buckets, .. } = decoded.message else { return false };
        let entries = buckets.into_iter().flat_map(|bucket| bucket.entries);
        states.extend(entries.filter(|entry| entry.state.is_present()).map(|entry| (entry.id, entry.state)));
        true
    })
    .await?;

    let ids = states.keys().copied().collect::<Vec<_>>();
    let mut wants = Vec::new();
    digest::exchange(Vec::new(), &ids, true, &mut wants);
    send_all(&mut tx, &wants).await?;
    tx.finish()?;
    let mut members = BTreeMap::new();
    read_step(&mut rx, None, |decoded| {
        let SyncMessage::Supply { updates, .. } = decoded.message else { return false };
        let known = updates.iter().filter_map(|update| member(update, &states, verifier));
        members.extend(known.map(|member| (member.id(), member)));
        true
    })
    .await?;
    Ok(members.into_values().collect())
}

/// Converts a statement to a member, if it was requested and its signature is valid.
fn member(
    update: &Update,
    states: &BTreeMap<NodeId, MemberState>,
    verifier: &dyn Verifier,
) -> Option<Member> {
    let Update::Statement(statement) = update else { return None };
    let state = *states.get(&statement.id())?;
    let presence = statement.presence()?;
    statement.verify(verifier).ok()?;
    Some(Member {
        contact: presence.contact.clone(),
        state,
        incarnation: statement.incarnation(),
        tags: presence.tags.clone(),
        instance: presence.instance,
        since: Timestamp::ZERO,
    })
}

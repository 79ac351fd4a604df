//! [`look`]: reads a node's member list without becoming a member.

use std::collections::BTreeMap;

use macula_proto::{NodeId, Timestamp, Verifier};
use macula_transport::{StreamTx, Transport};

use crate::exchange::{read_step, send_all};
use crate::message::{BUCKETS, Update};
use crate::{Member, MemberState, SyncError, SyncMessage, sync};

/// The members that `peer` believes alive or suspects, including itself, in order of id.
///
/// The caller exchanges member lists with `peer` as if its own were empty. It says nothing about itself, so it does not
/// become a member. The answer does not say how long members have been in their state: [`Member::since`] is zero.
///
/// # Errors
/// [`SyncError`]. There is no timeout: drop the future to end the exchange.
pub async fn look<T: Transport>(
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
    sync::exchange(Vec::new(), &ids, true, &mut wants);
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

/// The member that a statement describes, if it was asked for and its signature is good.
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

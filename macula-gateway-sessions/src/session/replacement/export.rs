//! Describes and encodes the sessions of a board that is being replaced.

use bytes::Bytes;
use macula_gateway_clients::hash::hash;
use macula_gateway_clients::message::Routed;

use super::message::{MESSAGE_BYTES_MAX, SessionCopy, SessionVersion};
use crate::delivery::Delivery;
use crate::session::host::Host;
use crate::session::state::Session;
use crate::store::{SavedDelivery, SpillOffset};

/// Returns the version of a session, or `None` if it is not this board's to hand over.
pub(super) fn version(session: &Session) -> Option<SessionVersion> {
    let state = session.state.lock();
    if !state.is_persistent() || state.ownership.is_copy() {
        return None;
    }
    let waiting = state.queue.to_confirm().filter(|(delivery, is_received)| is_owed(delivery, *is_received));
    let keys: Vec<u64> = waiting.map(|(delivery, _)| delivery.message.key()).collect();
    let spilled = state.spill.messages();
    let mut content = serde_json::to_vec(&state.record().subscriptions).unwrap_or_default();
    for number in keys.iter().chain([&spilled]) {
        content.extend_from_slice(&number.to_le_bytes());
    }
    Some(SessionVersion {
        key: session.name.digest(),
        hash: hash(&[&content]),
        oldest: keys.first().copied().unwrap_or(0),
        messages: keys.len() as u64 + spilled,
        is_replicated: false,
    })
}

/// Encodes a session with its messages in memory and on disk. Returns `None` if it has ended or cannot be read.
pub(super) async fn export(
    host: &Host,
    session: &Session,
    includes_private: bool,
) -> Option<(SessionCopy, Bytes)> {
    let mut copy = SessionCopy { version: version(session)?, messages: 0, private: 0 };
    let mut newest_first = Vec::new();
    let mut bytes = 0;
    let mut add = |saved: SavedDelivery| {
        let message = &saved.delivery.message;
        if !includes_private && is_private(host, message) {
            copy.private += 1;
            return;
        }
        bytes += message.footprint();
        if bytes <= MESSAGE_BYTES_MAX {
            newest_first.push(saved);
        }
    };
    let mut next = (!session.state.lock().spill.is_empty()).then_some(SpillOffset::MAX);
    while let Some(before) = next {
        let page = session.spill_page(before).await?;
        next = page.page_start;
        page.queue.into_iter().for_each(&mut add);
    }
    // Messages move from the spill to the queue, which is therefore read last.
    let mut snapshot = {
        let mut state = session.state.lock();
        let mut snapshot = state.snapshot();
        snapshot.record.subscriptions = state.record().subscriptions;
        snapshot
    };
    let queue = std::mem::take(&mut snapshot.queue).into_iter().rev();
    queue.filter(|saved| is_owed(&saved.delivery, saved.is_received)).for_each(add);
    newest_first.reverse();
    snapshot.queue = newest_first;
    // The site's wills take their own way, and the old board has reported its losses.
    snapshot.record.will = None;
    snapshot.record.lost = None;
    copy.messages = snapshot.queue.len() as u64;
    Some((copy, snapshot.into_bytes()))
}

fn is_owed(delivery: &Delivery, is_received: bool) -> bool {
    !is_received && !delivery.is_retained_value()
}

/// Returns whether a message was published at the site, on a topic that does not leave it.
fn is_private(host: &Host, message: &Routed) -> bool {
    let operator = host.node().operator();
    let Some(scope) = operator.scope() else { return true };
    let topic = host.router().namespace.key(&message.topic);
    let publisher = &message.origin.publisher;
    // A session may still have messages from an earlier board, which is no longer a member.
    let is_from_site = *publisher == host.node().node_id()
        || scope.has_member(publisher)
        || operator.mesh().is_retired(publisher);
    (is_from_site || !scope.may_enter(scope.realm(), &topic)) && !scope.may_leave(scope.realm(), &topic)
}

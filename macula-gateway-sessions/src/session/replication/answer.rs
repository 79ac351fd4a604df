//! Handles the requests of other gateways.

use bytes::Bytes;
use macula::{Call, HandlerError, Node, NodeId, Reply};
use macula_gateway_clients::client_requests;
use macula_proto::Capabilities;
use macula_proto::limits::{PAYLOAD_BYTES_MAX, is_long_name};

use super::note::Request;
use super::trust::Gateway;
use super::{Note, Part, Snapshot, WireName, reconcile};
use crate::session::Sessions;
use crate::store::SavedDelivery;

/// Maximum number of unknown callers that are remembered between two reviews.
const UNKNOWN_CALLERS_MAX: usize = 1_024;

/// Maximum size of one chunk of a snapshot. The receiver can use the first chunks before a slow link has carried the rest.
const PART_BYTES: usize = 16 * 1024;

/// Handles a request from another gateway.
pub(super) async fn answer(node: Node, sessions: Sessions, call: Call) -> Result<Reply, HandlerError> {
    if let Some(request) = client_requests::decode(&call.payload) {
        return client_requests::answer(&node, &call, request).await;
    }
    let gateway = Gateway::new(node, call.caller);
    let request = Request::read(&call.payload).map_err(|error| HandlerError::new(error.to_string()))?;
    if sessions.replication().is_foreign(&call.caller) && !sessions.is_part_of_return(&gateway, &request) {
        let Request::Report(report) = request else {
            return Err(HandlerError::new("the gateway is in another scope"));
        };
        reconcile::on_foreign_report(&sessions, &gateway, report);
        return Ok(Reply::new("true"));
    }
    sessions.replication().relate(call.caller);
    let replication = &sessions.replication().0;
    if !replication.gateways.borrow().contains(&call.caller) {
        let mut callers = replication.unknown_callers.lock();
        if callers.len() < UNKNOWN_CALLERS_MAX {
            callers.insert(call.caller);
        }
        replication.has_newcomer.notify_one();
    }
    match request {
        Request::Notes(notes) => {
            let mut ended = Vec::new();
            for note in notes.into_iter().filter(|note| gateway.may_send(&sessions, note)) {
                if let Note::Ended { of, .. } = &note {
                    sessions.prune_if_unknown(call.caller, &of.name());
                    ended.push(of.name());
                }
                sessions.apply_note(call.caller, note);
            }
            sessions.wills().wills_published(&ended).await;
        }
        Request::Report(report) => {
            let took_wills = sessions.replication().on_report(&sessions, &gateway, report);
            return Ok(Reply::new(took_wills.to_string()));
        }
        Request::Holding(names) => {
            let answer = sessions.replication().on_names(call.caller, &names);
            return Ok(Reply::new(serde_json::to_vec(&answer).unwrap_or_default()));
        }
        Request::Take { of } => {
            let name = of.name();
            sessions.prune_if_unknown(call.caller, &name);
            let is_allowed = gateway.may_take(&sessions, &name);
            let mut snapshot = is_allowed.then(|| sessions.hand_over(call.caller, &name)).flatten();
            sessions.wills().wills_published(std::slice::from_ref(&name)).await;
            if is_allowed {
                sessions.wills().end_retries(&name);
            }
            if let Some(snapshot) = snapshot.as_mut().filter(|snapshot| !snapshot.record.is_copy) {
                let marks = replication.node.operator().proxy().outbox_marks(call.caller);
                snapshot.outbox_marks = marks.await.unwrap_or_default();
            }
            send(&replication.node, &call, snapshot).await?;
        }
        Request::Copy { of, is_summary, publisher } => {
            let part =
                if is_summary { Part::Summary } else { publisher.map_or(Part::Queue, Part::Publisher) };
            send(&replication.node, &call, export(&sessions, &gateway, &of, part).await).await?;
        }
        Request::Spill { of, before } => {
            send(&replication.node, &call, export(&sessions, &gateway, &of, Part::Spill { before }).await)
                .await?;
        }
        Request::Departing(backlogs) => {
            let missing = |(of, messages): &(WireName, u64)| match gateway.may_change(&sessions, &of.name()) {
                true => sessions.missing_from(call.caller, &of.name(), *messages),
                false => *messages,
            };
            let mut missing: Vec<u64> = backlogs.iter().map(missing).collect();
            if !sessions.host().is_stored().await {
                missing = backlogs.iter().map(|(_, messages)| *messages).collect();
            }
            return Ok(Reply::new(serde_json::to_vec(&missing).unwrap_or_default()));
        }
        Request::More { of, is_unknown } => {
            if gateway.may_change(&sessions, &of.name()) {
                sessions.on_offer(call.caller, &of.name(), is_unknown);
            }
        }
        Request::Recount { of } => {
            let session =
                sessions.known(&of.name()).filter(|session| gateway.may_change(&sessions, &session.name));
            if let Some(session) = session
                && !sessions.learn_completed(&session, call.caller).await
            {
                return Err(HandlerError::new("the caller did not send its summary"));
            }
        }
        Request::Unreleased { of, packets } => {
            if gateway.may_change(&sessions, &of.name()) {
                sessions.on_unreleased(&of.name(), packets);
            }
        }
        Request::Returning { of, is_replica } => {
            return Ok(Reply::new(sessions.take_back(&gateway, of.name(), is_replica).await.to_string()));
        }
        Request::Homes(of) => {
            let are_here: Vec<bool> =
                of.iter().map(|(of, stamp)| sessions.on_query(call.caller, &of.name(), *stamp)).collect();
            return Ok(Reply::new(serde_json::to_vec(&are_here).unwrap_or_default()));
        }
    }
    Ok(Reply::default())
}

/// Returns as much of a session's `part` as `gateway` may read.
async fn export(sessions: &Sessions, gateway: &Gateway, of: &WireName, part: Part) -> Option<Snapshot> {
    let name = Some(of.name()).filter(|name| gateway.may_take(sessions, name))?;
    let mut snapshot = sessions.export(gateway.id, &name, part).await?;
    snapshot.queue.retain(|saved| gateway.may_read(&saved.delivery.message.topic));
    Some(snapshot)
}

async fn send(node: &Node, call: &Call, mut snapshot: Option<Snapshot>) -> Result<(), HandlerError> {
    if let Some(snapshot) = snapshot.as_mut().filter(|snapshot| snapshot.queue.iter().any(is_large))
        && is_outdated(node, call.caller)
    {
        // An older release discards the whole snapshot if it cannot read one message.
        let queued = snapshot.queue.len();
        snapshot.queue.retain(|saved| !is_large(saved));
        tracing::warn!(
            gateway = %call.caller.short(),
            messages = queued - snapshot.queue.len(),
            "a session misses messages on a gateway that does not support long topics or large payloads: upgrade it"
        );
    }
    let mut bytes = snapshot.map_or_else(Bytes::new, Snapshot::into_bytes);
    while !bytes.is_empty() {
        let part = bytes.split_to(PART_BYTES.min(bytes.len()));
        call.progress(part).await.map_err(|error| HandlerError::new(error.to_string()))?;
    }
    Ok(())
}

fn is_large(saved: &SavedDelivery) -> bool {
    let message = &saved.delivery.message;
    is_long_name(message.topic.as_str()) || message.payload.bytes.len() > PAYLOAD_BYTES_MAX
}

fn is_outdated(node: &Node, id: NodeId) -> bool {
    let peers = node.operator().peers();
    peers.iter().any(|peer| peer.id == id && !peer.capabilities.contains(Capabilities::LARGE_MESSAGES))
}

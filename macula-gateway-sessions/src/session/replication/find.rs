//! Fetches sessions from other gateways.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use macula::gateway::SESSIONS_PROCEDURE;
use macula::rpc::CallError;
use macula::tasks::TaskSet;
use macula::{CallRequest, Error, Node, NodeId};
use macula_proto::erase::boxed;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use super::note::{Note, Request, WireName};
use super::peer::EncodedNote;
use super::{PEER_TIMEOUT, Part, Replication, Snapshot, peer};
use crate::delivery::SessionName;
use crate::protocol::Epoch;

/// How long a client waits for gateways that may hold part of its session. Many clients time out after 15 s.
const FIND_TIMEOUT: Duration = Duration::from_secs(10);

/// How long after startup a gateway waits for its node to join before serving clients anyway.
pub(super) const JOIN_TIMEOUT: Duration = Duration::from_secs(2);

/// How long to wait for a session before probing whether the gateway is reachable.
const PROBE_AFTER: Duration = Duration::from_millis(250);

/// How long a client waits for one gateway's snapshot. It leaves time to use an incomplete one within [`FIND_TIMEOUT`].
const TAKE_TIMEOUT: Duration = Duration::from_secs(9);

/// Interval between attempts to resume a session from an incomplete snapshot.
const PREFIX_INTERVAL: Duration = Duration::from_secs(2);

/// Timeout for an answer, and for each part of a snapshot.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(60);

/// Timeout for a whole snapshot whose parts keep arriving.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(3_600);

/// Delay before retrying a request.
const RETRY: Duration = Duration::from_millis(200);

/// A gateway did not answer.
#[derive(Debug)]
pub(crate) struct Unanswered;

impl Replication {
    /// Fetches a part of a session without changing its owner.
    pub(crate) async fn fetch(
        &self,
        holder: NodeId,
        name: &SessionName,
        part: Part,
    ) -> Result<Option<Snapshot>, Unanswered> {
        let of = WireName::from(name);
        let request = match part {
            Part::Summary => Request::Copy { of, is_summary: true, publisher: None },
            Part::Queue => Request::Copy { of, is_summary: false, publisher: None },
            Part::Publisher(id) => Request::Copy { of, is_summary: false, publisher: Some(id) },
            Part::Spill { before } => Request::Spill { of, before },
        };
        ask(&self.0.node, holder, &request).await
    }

    /// Probes the `gateways` until one of them does not answer.
    pub(crate) async fn until_unreachable(&self, gateways: &[NodeId]) {
        loop {
            sleep(PEER_TIMEOUT).await;
            for id in gateways {
                if !peer::notify(&self.0.node, *id, &[]).await {
                    return;
                }
            }
        }
    }

    /// Notifies the owner that this replica has messages the owner is missing, and returns whether it has answered.
    pub(crate) async fn offer(&self, owner: NodeId, name: &SessionName, is_unknown: bool) -> bool {
        self.tell_owner(owner, Request::More { of: name.into(), is_unknown }).await
    }

    /// Asks the owner to merge this replica's losses, and returns whether it has.
    pub(crate) async fn recount(&self, owner: NodeId, name: &SessionName) -> bool {
        self.tell_owner(owner, Request::Recount { of: name.into() }).await
    }

    async fn tell_owner(&self, owner: NodeId, request: Request) -> bool {
        let call = request_to(&self.0.node, owner, request.to_bytes().into()).timeout(TRANSFER_TIMEOUT);
        let answer = self.0.node.call_with(call).await;
        answer
            .inspect_err(|error| tracing::debug!(%error, ?request, "a session's owner did not answer"))
            .is_ok()
    }

    /// Sends the identifiers of this gateway's unfinished QoS 2 exchanges to the session's new owner.
    pub(crate) fn report_unreleased(&self, owner: NodeId, name: &SessionName, packets: Vec<u16>) {
        if packets.is_empty() {
            return;
        }
        let node = self.0.node.clone();
        let request = Request::Unreleased { of: WireName::from(name), packets }.to_bytes().into();
        let request = request_to(&node, owner, request).timeout(TRANSFER_TIMEOUT).idempotent(true);
        tokio::spawn(boxed(async move {
            if let Err(error) = node.call_with(request).await {
                tracing::debug!(%error, "could not report unfinished exchanges to a session's owner");
            }
        }));
    }

    /// Returns, for each session, another gateway that owns it with at least the given connection timestamp.
    pub(crate) async fn owners(
        &self,
        sessions: Vec<(WireName, u64)>,
    ) -> Result<Vec<Option<NodeId>>, Unanswered> {
        let mut owners = vec![None; sessions.len()];
        let names: Vec<SessionName> = sessions.iter().map(|(of, _)| of.name()).collect();
        let holders = self.locate(&names).await.holders;
        let request = Bytes::from(Request::Homes(sessions).to_bytes());
        let mut gateways = self.0.gateways.borrow().clone();
        gateways.retain(|id| !self.is_distant(id) || holders.contains(id));
        for id in gateways {
            let request =
                request_to(&self.0.node, id, request.clone()).timeout(TRANSFER_TIMEOUT).idempotent(true);
            let reply = match self.0.node.call_with(request).await {
                Ok(reply) => reply,
                // An older release does not know this request.
                Err(Error::Call(CallError::Handler(_))) => continue,
                Err(_) => return Err(Unanswered),
            };
            let answer: Vec<bool> = serde_json::from_slice(&reply.payload).map_err(|_| Unanswered)?;
            owners
                .iter_mut()
                .zip(answer)
                .filter(|(_, is_there)| *is_there)
                .for_each(|(owner, _)| *owner = Some(id));
        }
        Ok(owners)
    }

    /// Ends the sessions of this name up to `epoch` on the other gateways. The token is cancelled once the notes for the
    /// distant ones are queued too.
    pub(crate) fn end_elsewhere(&self, name: &SessionName, epoch: Epoch) -> CancellationToken {
        let queued = CancellationToken::new();
        let (distant, near): (BTreeMap<_, _>, BTreeMap<_, _>) =
            self.all_peers().into_iter().partition(|(id, _)| self.is_distant(id));
        let locating = self.locate(std::slice::from_ref(name));
        let guard = queued.clone().drop_guard();
        if near.is_empty() && distant.is_empty() {
            return queued;
        }
        let note = Arc::new(EncodedNote::from(Note::ended(name, epoch)));
        near.values().for_each(|peer| peer.notify(note.clone()));
        if distant.is_empty() {
            return queued;
        }
        // A registry on a node without clients sees no epochs.
        let knows_latest = self.0.registries.is_public() || near.keys().any(|id| self.is_registered_with(id));
        let replication = self.clone();
        tokio::spawn(boxed(async move {
            let holders = locating.await.holders;
            // If the other gateway's clock is ahead, it ignores the note. The reports then settle who owns the session.
            let may_be_behind = !knows_latest || replication.0.epochs.lock().latest() > epoch;
            for id in &holders {
                let Some(peer) = distant.get(id) else { continue };
                peer.notify(note.clone());
                if may_be_behind {
                    replication.0.lapses.with(|lapses| lapses.rival_found(id, replication.uptime()));
                }
            }
            drop(guard);
        }));
        queued
    }

    /// Waits for the first lookup of the other gateways. Returns whether it has found them all, or `None` if the node is offline.
    async fn discovered(&self) -> Option<bool> {
        let deadline = Instant::now() + FIND_TIMEOUT;
        let mut discovered = self.0.has_discovered.subscribe();
        let operator = self.0.node.operator();
        let arrives_within =
            async |time| timeout_at(self.0.started + time, operator.proxy().site_found()).await.is_ok();
        // A node that has found members is not offline, although a failed one can delay its arrival.
        let has_arrived = arrives_within(JOIN_TIMEOUT).await
            || (self.0.node.members().iter().filter(|it| !self.is_foreign(&it.id())).count() > 1
                && arrives_within(FIND_TIMEOUT).await);
        has_arrived.then_some(())?;
        // Before the join, a scope may have members that this gateway has never met.
        let has_joined = self.0.node.arrived().now_or_never().is_some();
        Some(timeout_at(deadline, discovered.wait_for(|it| *it)).await.is_ok() && has_joined)
    }

    /// Fetches a part of a session from each replica that answers promptly.
    pub(crate) async fn fetch_from_replicas(&self, name: &SessionName, part: Part) -> Vec<Snapshot> {
        self.discovered().await;
        let mut peers = self.0.peers.lock().clone();
        peers.retain(|_, peer| peer.is_responding());
        let answers = join_all(peers.into_keys().map(|id| timeout(PEER_TIMEOUT, self.fetch(id, name, part))));
        answers.await.into_iter().filter_map(|answer| answer.ok()?.ok()?).collect()
    }

    /// Takes a session over from the other gateways, because its client has connected here. Returns their
    /// ids and snapshots, and whether all gateways have answered. Those that have not pass their messages on later.
    ///
    /// `is_known` means that this gateway has the session.
    pub(crate) async fn find(&self, name: &SessionName, is_known: bool) -> (Vec<(NodeId, Snapshot)>, bool) {
        let mut begun = Instant::now();
        let Some(knows_all) = self.discovered().await else { return (Vec::new(), false) };
        let mut unanswered = BTreeSet::new();
        let mut gateways = self.0.gateways.subscribe();
        let live = gateways.borrow_and_update().clone();
        let (distant, mut silent): (BTreeSet<_>, BTreeSet<_>) =
            live.into_iter().partition(|id| self.is_distant(id));
        let mut asked = TaskSet::default();
        for id in &silent {
            asked.spawn(boxed(take(self.0.node.clone(), *id, WireName::from(name))));
        }
        let mut locating = std::pin::pin!(self.locate(std::slice::from_ref(name)));
        // Whether the registry has named all distant holders, once it has answered.
        let mut has_located = None;
        let mut found: Vec<(NodeId, Snapshot)> = Vec::new();
        while !silent.is_empty() || has_located.is_none() {
            // If only one gateway has yet to answer, its replicas would have had the session.
            let has_replicas = |id: &NodeId| !self.0.ranking.lock().replicas_for(id).is_empty();
            let is_nowhere =
                !is_known && found.is_empty() && silent.len() == 1 && silent.iter().all(has_replicas);
            // A replica does not suffice, because it may not know the latest deliveries of an owner that is only slow.
            let is_enough = is_nowhere || found.iter().any(|(_, found)| found.is_settled());
            let time_limit = if is_enough { PEER_TIMEOUT } else { FIND_TIMEOUT };
            tokio::select! {
                Some(Ok((id, answer))) = asked.join_next() => {
                    silent.remove(&id);
                    match answer {
                        // A session without an expiry interval ends with its connection.
                        Ok(Some(snapshot)) if snapshot.record.expires_after_secs > 0 => found.push((id, snapshot)),
                        Ok(_) => {}
                        Err(Unanswered) => _ = unanswered.insert(id),
                    }
                }
                located = &mut locating, if has_located.is_none() => {
                    has_located = Some(located.is_complete);
                    for id in located.holders.intersection(&distant) {
                        begun = Instant::now();
                        silent.insert(*id);
                        asked.spawn(boxed(take(self.0.node.clone(), *id, WireName::from(name))));
                    }
                }
                // Stop waiting for gateways that have left.
                Ok(()) = gateways.changed() => {
                    let gateways = gateways.borrow_and_update();
                    silent.retain(|id| gateways.contains(id));
                }
                () = sleep_until(begun + time_limit), if !silent.is_empty() => unanswered.append(&mut silent),
            }
        }
        let has_absent = self.0.lapses.with(|lapses| {
            unanswered.iter().for_each(|id| lapses.unanswered(id, self.uptime()));
            lapses.has_absent()
        });
        (found, knows_all && has_located == Some(true) && unanswered.is_empty() && !has_absent)
    }
}

/// Asks for a session until there is an answer, or until the gateway turns out to be unreachable.
///
/// A long queue takes longer to cross a slow link than a client waits. The result is then the part that has arrived, and
/// the handover's transfer fetches the rest.
async fn take(node: Node, id: NodeId, of: WireName) -> (NodeId, Result<Option<Snapshot>, Unanswered>) {
    let request = Request::Take { of };
    let received = Mutex::new(Vec::new());
    let answer = async {
        loop {
            match ask_into(&node, id, &request, &received).await {
                Ok(found) => return found,
                Err(Unanswered) => sleep(RETRY).await,
            }
        }
    };
    let prefix = || Snapshot::read_prefix(received.lock().clone().into());
    let stop_waiting = async {
        sleep(PROBE_AFTER).await;
        if !peer::notify(&node, id, &[]).await && received.lock().is_empty() {
            return;
        }
        sleep(PREFIX_INTERVAL).await;
        while !prefix().is_some_and(|prefix| prefix.ends_with_unsent()) {
            sleep(PREFIX_INTERVAL).await;
        }
    };
    tokio::select! {
        found = answer => (id, Ok(found)),
        _ = timeout(TAKE_TIMEOUT, stop_waiting) => (id, prefix().map(Some).ok_or(Unanswered)),
    }
}

pub(super) fn request_to(node: &Node, id: NodeId, payload: Bytes) -> CallRequest {
    let procedure = SESSIONS_PROCEDURE.parse().expect("the procedure name is valid");
    CallRequest::new(procedure).realm(node.realm()).to(id).payload(payload)
}

/// Requests a snapshot from a gateway. Returns `None` if it has no such session.
pub(super) async fn ask(node: &Node, id: NodeId, request: &Request) -> Result<Option<Snapshot>, Unanswered> {
    ask_into(node, id, request, &Mutex::default()).await
}

/// Like [`ask`], and keeps the bytes that have arrived so far in `received`.
async fn ask_into(
    node: &Node,
    id: NodeId,
    request: &Request,
    received: &Mutex<Vec<u8>>,
) -> Result<Option<Snapshot>, Unanswered> {
    let request = request_to(node, id, request.to_bytes().into()).timeout(SNAPSHOT_TIMEOUT);
    let mut parts = unless_stalled(node.call_stream(request)).await?;
    received.lock().clear();
    while let Some(part) = unless_stalled(parts.next()).await? {
        received.lock().extend_from_slice(&part.payload);
    }
    let bytes = std::mem::take(&mut *received.lock());
    if bytes.is_empty() {
        return Ok(None);
    }
    Snapshot::read(bytes.into()).map(Some).ok_or(Unanswered)
}

async fn unless_stalled<T, E>(step: impl Future<Output = Result<T, E>>) -> Result<T, Unanswered> {
    timeout(TRANSFER_TIMEOUT, step).await.map_err(|_| Unanswered)?.map_err(|_| Unanswered)
}

//! Makes sure that other gateways have this one's backlogs before it stops or leaves.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use macula::rpc::CallError;
use macula::{Error, NodeId};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::find::request_to;
use super::note::{Request, WireName};
use super::{PEER_TIMEOUT, SAVE_TIMEOUT};
use crate::session::Session;
use crate::session::host::Host;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time without progress after which the remaining messages are reported.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of sessions per request.
const BATCH_SESSIONS: usize = 500;

/// A session of which another gateway may lack messages.
struct Pending {
    session: Arc<Session>,
    /// The gateways that should have it.
    heirs: Vec<NodeId>,
    /// The size of the backlog at first. Later messages reach the heirs directly.
    messages: u64,
    /// The lowest number of missing messages that an heir has reported.
    missing: u64,
}

impl Host {
    /// Waits up to `within` until another gateway has each persistent session's backlog on disk. Returns the sessions
    /// for which none has, with the number of missing messages.
    pub async fn depart(&self, within: Duration) -> Vec<(String, u64)> {
        let deadline = Instant::now() + within;
        // Deferred writes keep their messages in the durable subscription, which would repeat them after a restart.
        let _ = timeout(SAVE_TIMEOUT.min(within / 2), self.is_stored()).await;
        let mut pending = self.pending_sessions();
        let mut progressed_at = Instant::now();
        let mut least = u64::MAX;
        while timeout_at(deadline, self.poll_heirs(&mut pending)).await == Ok(true) {
            pending.retain(|it| it.missing > 0);
            let missing = pending.iter().map(|it| it.missing).fold(0, u64::saturating_add);
            if missing < least {
                least = missing;
                progressed_at = Instant::now();
            }
            if missing == 0 || progressed_at.elapsed() >= STALL_TIMEOUT {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
        let left = pending.into_iter().filter(|it| it.missing > 0);
        left.map(|it| (it.session.name.label(), it.missing)).collect()
    }

    fn pending_sessions(&self) -> Vec<Pending> {
        let replicas: Vec<NodeId> = self.replication().0.peers.lock().keys().copied().collect();
        let pending = |session: Arc<Session>| {
            let state = session.state.lock();
            let (heirs, messages) = match state.ownership.follows() {
                // The new owner may still be copying the spill.
                Some(owner) if !state.spill.is_empty() => (vec![owner], 0),
                // The queue of a connected client changes faster than it can be compared, and its replicas follow it.
                None if state.presence.is_connected() && state.spill.is_empty() && !replicas.is_empty() => {
                    return None;
                }
                None if state.is_persistent() && !state.ownership.is_copy() && state.backlog() > 0 => {
                    (replicas.clone(), state.backlog())
                }
                _ => return None,
            };
            drop(state);
            Some(Pending { session, heirs, messages, missing: messages })
        };
        self.all().into_iter().filter_map(pending).collect()
    }

    /// Updates the numbers of missing messages. Returns `false` if no heir has answered.
    async fn poll_heirs(&self, pending: &mut [Pending]) -> bool {
        let mut by_heir: BTreeMap<NodeId, Vec<(usize, &Pending)>> = BTreeMap::new();
        for (at, session) in pending.iter().enumerate() {
            session.heirs.iter().for_each(|heir| by_heir.entry(*heir).or_default().push((at, session)));
        }
        let batches =
            by_heir.iter().flat_map(|(heir, all)| all.chunks(BATCH_SESSIONS).map(move |it| (*heir, it)));
        let answers =
            join_all(batches.map(|(heir, batch)| self.ask_heir(heir, batch)).collect::<Vec<_>>()).await;
        let mut least = BTreeMap::new();
        for (at, missing) in answers.into_iter().flatten() {
            least.entry(at).and_modify(|least: &mut u64| *least = missing.min(*least)).or_insert(missing);
        }
        least.iter().for_each(|(at, missing)| pending[*at].missing = *missing);
        !least.is_empty()
    }

    /// Returns the number of messages that `heir` lacks for each session, or nothing if it does not answer.
    async fn ask_heir(&self, heir: NodeId, batch: &[(usize, &Pending)]) -> Vec<(usize, u64)> {
        let expected = |(_, it): &(usize, &Pending)| {
            (WireName::from(&it.session.name), it.messages.min(it.session.state.lock().backlog()))
        };
        let request = Request::Departing(batch.iter().map(expected).collect()).to_bytes().into();
        let request = request_to(self.node(), heir, request).timeout(PEER_TIMEOUT).idempotent(true);
        let missing: Vec<u64> = match self.node().call_with(request).await {
            Ok(reply) => serde_json::from_slice(&reply.payload).unwrap_or_default(),
            // An older release replicates only the queue in memory.
            Err(Error::Call(CallError::Handler(_))) => batch
                .iter()
                .map(|(_, it)| it.messages.min(it.session.state.lock().spill.messages()))
                .collect(),
            Err(_) => Vec::new(),
        };
        batch.iter().map(|(at, _)| *at).zip(missing).collect()
    }
}

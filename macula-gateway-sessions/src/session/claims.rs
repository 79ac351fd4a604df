//! Gives a new subscription at a replacement board the old board's messages before any newer ones.
//!
//! A claim copies the collected messages into the durable subscription, which all sessions share. Claims are therefore served
//! in rounds, and a session takes the copies of its own round only. It would otherwise begin in the middle of another one.
//!
//! Other nodes hold their messages back until the old board's have arrived. This node's own publishers never wait, so their
//! earlier messages are left out once a subscription has had a later one. All of those precede the subscription.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use macula::pubsub::Pattern;
use macula::pubsub::durable::GATEWAY_SUBSCRIPTION;
use macula_proto::erase::boxed;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::host::Host;
use super::start::{Postponed, StartId};
use super::state::Session;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Time without progress after which a round ends. It exceeds the wait for a silent client.
const STALL_TIMEOUT: Duration = Duration::from_mins(1);

/// The claims of all sessions.
#[derive(Default)]
pub(super) struct ClaimRounds {
    /// The claims for the next round, or `None` while no round is in progress.
    waiting: Mutex<Option<Vec<Claim>>>,
    /// Increases before and after a message from the durable subscription is routed.
    routing_steps: AtomicU64,
}

struct Claim {
    session: Arc<Session>,
    start: StartId,
    pattern: Pattern,
    _served: DropGuard,
}

impl ClaimRounds {
    /// Adds a claim, and holds the session's other matching messages until it is served, which cancels the returned token.
    pub(super) fn add(
        self: &Arc<Self>,
        host: &Arc<Host>,
        session: &Arc<Session>,
        pattern: &Pattern,
    ) -> CancellationToken {
        let start = {
            let mut state = session.state.lock();
            state.pending.claimed.add(pattern);
            state.starts.begin(pattern.clone())
        };
        let served = CancellationToken::new();
        let claim = Claim {
            session: session.clone(),
            start,
            pattern: pattern.clone(),
            _served: served.clone().drop_guard(),
        };
        let mut waiting = self.waiting.lock();
        if waiting.is_none() {
            host.spawn_until_closed(boxed(self.clone().serve(host.clone())));
        }
        waiting.get_or_insert_default().push(claim);
        served
    }

    /// Records that the routing of a message begins or ends.
    pub(super) fn step(&self) {
        self.routing_steps.fetch_add(1, Relaxed);
    }

    async fn serve(self: Arc<Self>, host: Arc<Host>) {
        let proxy = host.node().operator().proxy();
        // A restart may have interrupted an earlier round.
        proxy.claims_granted().await;
        self.routed(&host).await;
        while let Some(round) = self.next_round() {
            let mut patterns = Vec::new();
            for Claim { session, start, pattern, .. } in &round {
                session.state.lock().starts.admit_claimed(*start);
                patterns.extend(host.router().namespace.mesh_patterns(pattern).unwrap_or_default());
            }
            proxy.claim(&patterns, true);
            proxy.claims_granted().await;
            self.routed(&host).await;
            for claim in round {
                let mut state = claim.session.state.lock();
                let (_, postponed) = state.end_lookup(claim.start, &Arc::default());
                for Postponed { incoming, message } in postponed {
                    state.enqueue(incoming, &message);
                }
                state.presence.wake();
            }
        }
    }

    fn next_round(&self) -> Option<Vec<Claim>> {
        let mut waiting = self.waiting.lock();
        let round = waiting.take().filter(|claims| !claims.is_empty())?;
        *waiting = Some(Vec::new());
        Some(round)
    }

    /// Waits until the current messages of the durable subscription have reached their sessions.
    async fn routed(&self, host: &Host) {
        let backlog = || host.node().operator().local_backlog(&host.node().realm(), GATEWAY_SUBSCRIPTION);
        let end = backlog().map_or(0, |backlog| backlog.matched);
        let mut steps = self.routing_steps.load(Relaxed);
        let mut progressed_at = Instant::now();
        while progressed_at.elapsed() < STALL_TIMEOUT {
            let taken = backlog().map_or(end, |backlog| backlog.delivered);
            let now = self.routing_steps.load(Relaxed);
            if taken > end || taken == end && now.is_multiple_of(2) {
                return;
            }
            if std::mem::replace(&mut steps, now) != now {
                progressed_at = Instant::now();
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

//! Looks up retained values for the subscriptions of clients.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use macula::pubsub::Pattern;
use macula_proto::erase::boxed;
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::task::TaskTracker;

use super::claims::ClaimRounds;
use super::host::Host;
use super::start::StartId;
use super::state::Session;
use crate::delivery::Subscription;
use crate::router::RetainedValues;

/// How long live messages wait for a lookup of retained values, which may need the uplink.
const HOLD_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Lookups {
    pub(super) host: Arc<Host>,
    pub(super) claims: Arc<ClaimRounds>,
    /// The lookups that began since the last call to [`lookups_so_far`](Self::lookups_so_far).
    recent: Mutex<TaskTracker>,
}

impl Lookups {
    pub(super) fn new(host: Arc<Host>) -> Self {
        Self { host, claims: Arc::default(), recent: Mutex::default() }
    }

    /// [Claims](super::claims) the collected messages that match `pattern`, and holds the session's other matching messages
    /// until those are queued. This involves only the local disk.
    pub(super) fn claim_in_order(&self, session: &Arc<Session>, pattern: &Pattern) -> JoinHandle<()> {
        let served = self.claims.add(&self.host, session, pattern);
        tokio::spawn(boxed(self.track_lookup(session.clone(), served.cancelled_owned())))
    }

    /// Claims the messages for an imported session. If the node stops first, the claims are repeated at its next start.
    pub(super) fn claim_for_import(&self, session: &Arc<Session>, subscriptions: &[Arc<Subscription>]) {
        self.host.node().operator().proxy().begin_handover();
        let durable = subscriptions.iter().filter(|subscription| subscription.is_durable());
        let claims =
            join_all(durable.map(|subscription| self.claim_in_order(session, &subscription.pattern)));
        let session = session.clone();
        let closed = self.host.node().closed();
        self.host.spawn_until_closed(boxed(async move {
            claims.await;
            // A shutdown abandons the claims.
            let mut state = session.state.lock();
            state.pending.is_importing = closed.is_cancelled();
            state.stored.changed();
        }));
    }

    /// Includes a lookup of retained values in [`lookups_so_far`](Self::lookups_so_far) for as long as it may hold the
    /// session's messages.
    pub(super) fn track_lookup<F: Future>(
        &self,
        session: Arc<Session>,
        lookup: F,
    ) -> impl Future<Output = F::Output> + use<F> {
        let token = self.recent.lock().token();
        async move {
            let mut lookup = std::pin::pin!(lookup);
            if let Ok(output) = timeout(HOLD_TIMEOUT, &mut lookup).await {
                return output;
            }
            session.state.lock().release_postponed();
            drop(token);
            lookup.await
        }
    }

    /// Returns a tracker for the lookups that began since the previous call.
    pub(super) fn lookups_so_far(&self) -> TaskTracker {
        let lookups = std::mem::take(&mut *self.recent.lock());
        lookups.close();
        lookups
    }

    /// Looks up the retained values for an established subscription, and queues them.
    pub(super) async fn start(
        self: Arc<Self>,
        session: Arc<Session>,
        start: StartId,
        subscription: Arc<Subscription>,
    ) {
        let found = self.look_up_retained(&subscription.pattern).await;
        session.start(start, &subscription, &found);
    }

    /// Returns the retained values that match `pattern`. Logs a failure, and then returns none.
    pub(super) async fn look_up_retained(&self, pattern: &Pattern) -> Arc<RetainedValues> {
        self.host.router().retained(pattern).await.unwrap_or_else(|error| {
            tracing::warn!(%pattern, %error, "could not look up retained values for a client");
            Arc::default()
        })
    }
}

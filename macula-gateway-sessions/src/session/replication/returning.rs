//! Returns sessions to a site that has become a scope.
//!
//! A server takes over the sessions of a site that is away, and older releases do not take them back. Once the site is a
//! scope, it no longer asks the server when such a client connects. The server therefore offers each session, and keeps
//! it until the site has taken it or has no use for it.

use std::collections::BTreeMap;
use std::time::Duration;

use macula::authorization::Right;
use macula_proto::erase::boxed;
use tokio::time::Instant;

use super::find::{ask, request_to};
use super::note::{Request, WireName};
use super::trust::Gateway;
use crate::delivery::SessionName;
use crate::protocol::Decision;
use crate::session::Sessions;

/// Timeout for an offer, which includes the transfer of the queue in memory.
const OFFER_TIMEOUT: Duration = Duration::from_secs(90);

/// Delay before the second offer of a session. Each further one waits as long as all before it together.
const RETRY_DELAY: Duration = Duration::from_secs(5);

impl Sessions {
    /// Offers each session whose client last connected to a gateway beyond a scope's boundary to that gateway.
    pub(super) async fn return_foreign(self) {
        let inner = &self.replication().0;
        let mut reviews = inner.gateways.subscribe();
        // The times of the first and the next offer.
        let mut offers: BTreeMap<SessionName, (Instant, Instant)> = BTreeMap::new();
        while reviews.changed().await.is_ok() {
            let mut earlier = std::mem::take(&mut offers);
            for session in self.host().with_home(|home| inner.foreign.lock().is_gateway(home)) {
                let ownership = session.state.lock().ownership.clone();
                let Some(home) = ownership.claim().home else { continue };
                let is_replica = ownership.follows() == Some(home);
                if !is_replica && !ownership.is_owner() {
                    continue;
                }
                let now = Instant::now();
                let (first, mut next) = earlier.remove(&session.name).unwrap_or((now, now));
                if next <= now {
                    next = now + RETRY_DELAY + (now - first);
                    let offer = Request::Returning { of: WireName::from(&session.name), is_replica }
                        .to_bytes()
                        .into();
                    let reply = inner
                        .node
                        .call_with(request_to(&inner.node, home, offer).timeout(OFFER_TIMEOUT))
                        .await;
                    let state = session.state.lock();
                    if reply.is_ok_and(|reply| reply.payload == "true")
                        && state.ownership.claim().home == Some(home)
                    {
                        self.carry_out(&session, state, Decision::End);
                    }
                }
                offers.insert(session.name.clone(), (first, next));
            }
        }
    }

    /// Returns whether a request from beyond a scope's boundary offers a session, or fetches one of the sender's own.
    pub(super) fn is_part_of_return(&self, sender: &Gateway, request: &Request) -> bool {
        match request {
            Request::Returning { .. } => true,
            Request::Take { of } | Request::Copy { of, .. } | Request::Spill { of, .. } => self
                .known(&of.name())
                .is_some_and(|it| it.state.lock().ownership.claim().home == Some(sender.id)),
            _ => false,
        }
    }

    /// Handles an offer, and returns whether the holder may delete its copy. A session that is taken leaves a replica
    /// there, from which its spill is copied.
    pub(super) async fn take_back(&self, holder: &Gateway, name: SessionName, is_replica: bool) -> bool {
        let node = self.node();
        let topics = node.operator().scope().map_or("#", |scope| scope.pattern().as_str());
        if !holder.is_trusted_with(Right::Publish, topics) {
            return false;
        }
        let Some(own) = self.known(&name).filter(|it| !it.state.lock().ownership.is_copy()) else {
            if let Ok(Some(mut found)) =
                ask(node, holder.id, &Request::Take { of: WireName::from(&name) }).await
            {
                found.record.will = None;
                self.adopt(&name, false, vec![(holder.id, found)]).await;
            }
            return false;
        };
        let needs_nothing = {
            let state = own.state.lock();
            // Publishers have stored the messages for a restored session while this gateway was away.
            let is_independent =
                self.host().was_restored(&own) || state.ownership.claim().clean_start.is_some();
            !state.is_persistent() || (is_independent && !is_replica)
        };
        // Spawn a task, because a transfer must not be cancelled.
        let (sessions, holder) = (self.clone(), holder.id);
        let fetching = async move { needs_nothing || sessions.transfer(&own, holder).await };
        tokio::spawn(boxed(fetching)).await.unwrap_or(false) && self.host().is_stored().await
    }
}

//! Gives a new subscription at a replacement board the old board's messages before any newer ones.

use std::sync::Arc;

use macula::pubsub::Pattern;
use macula_proto::erase::boxed;

use super::lookups::Lookups;
use super::start::Held;
use super::state::Session;

impl Lookups {
    /// Claims the collected messages that match `pattern`, and holds the session's other matching messages until those
    /// are queued. This involves only the local disk.
    pub(super) fn claim_in_order(&self, session: &Arc<Session>, pattern: &Pattern) {
        let host = self.host.clone();
        let start = session.state.lock().starts.begin_claim(pattern.clone());
        let patterns = host.router().namespace.mesh_patterns(pattern).unwrap_or_default();
        host.node().operator().proxy().claim(&patterns, true);
        let claimant = session.clone();
        let claiming = async move {
            host.node().operator().proxy().claims_granted().await;
            host.router().caught_up().await;
            let mut state = claimant.state.lock();
            let (_, held) = state.end_lookup(start, &Arc::default());
            for Held { incoming, message } in held {
                state.enqueue(incoming, &message);
            }
            state.presence.wake();
        };
        tokio::spawn(boxed(self.track_lookup(session.clone(), claiming)));
    }
}

//! Ends the sessions that this gateway has replicated or inherited from a site that is now retired.
//!
//! The sessions of a scope belong to all its gateways, so they outlast the retirement of one.

use macula::NodeId;

use super::sessions::Sessions;
use crate::protocol::Decision;

impl Sessions {
    /// Returns the number of sessions that the retirement of `gateway` ends, and of the messages queued in them.
    pub fn count_of(&self, gateway: NodeId) -> (usize, u64) {
        let is_scoped = self.node().operator().scope().is_some();
        let sessions = self.host().with_home(|home| *home == gateway && !is_scoped);
        (sessions.len(), sessions.iter().map(|session| session.state.lock().backlog()).sum())
    }

    /// Ends the sessions whose clients last connected to a retired gateway. If `spares_replicas` is set, those that
    /// await a takeover stay, so that their wills are published first.
    pub fn end_retired(&self, spares_replicas: bool) {
        if self.node().operator().scope().is_some() {
            return;
        }
        let mesh = self.node().operator().mesh();
        for session in self.host().with_home(|home| mesh.is_retired(home)) {
            let state = session.state.lock();
            if !state.ownership.is_copy() {
                drop(state);
                self.end_now(&session);
            } else if !spares_replicas {
                self.carry_out(&session, state, Decision::End);
            }
        }
    }
}

//! Transfers ownership of a session when its client moves or its owner fails.

use std::sync::Arc;
use std::time::Duration;

use macula::NodeId;
use tokio::time::{Instant, timeout};

use super::sessions::Sessions;
use super::state::Session;
use super::{Promise, SessionName};
use crate::session::replication::{Claim, Note, Of, Role, Snapshot};

/// How long a client waits for this gateway to re-establish a transferred session's subscriptions. Other
/// gateways receive its messages in the meantime.
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Time allowed for a waiting client to attach to its transferred session.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(10);

/// Time allowed for a session to reach its new replicas.
const HANDOVER_GRACE: Duration = Duration::from_secs(30);

impl Sessions {
    /// Fetches a connecting client's session from the other gateways, unless this one owns it. Returns whether
    /// all of them have answered.
    pub(super) async fn acquire(&self, name: &SessionName) -> bool {
        if self.known(name).is_some_and(|session| session.state.lock().replica.is_settled()) {
            return true;
        }
        // Spawn a task so that the transfer finishes even if the client disconnects. A partially transferred
        // session would otherwise be treated as complete.
        tokio::spawn(self.clone().acquire_now(name.clone())).await.unwrap_or(false)
    }

    async fn acquire_now(self, name: SessionName) -> bool {
        let known = self.known(&name);
        let is_complete =
            known.as_ref().is_some_and(|session| session.state.lock().replica.is_complete_replica());
        let (found, have_all_answered) = self.replication().find(&name, known.is_some(), is_complete).await;
        if found.is_empty() && self.known(&name).is_none() {
            return have_all_answered;
        }
        let session = self.known_or_new(&name);
        let changes = {
            let mut state = session.state.lock();
            if state.replica.is_settled() {
                // Another connection from the same client has already acquired the session.
                return have_all_answered;
            }
            state.promise = Promise::Written;
            state.queue.remember();
            let changes = state.settle(found);
            state.changed();
            // Start the will and expiry timer, in case the client disconnected during the transfer.
            if let Some(will) = &mut state.will {
                will.delay = will.delay.max(ATTACH_TIMEOUT);
            }
            state.since = Instant::now();
            self.wait_for_client(&session, &mut state, Duration::ZERO);
            changes
        };
        self.subscriptions_changed(&session, changes);
        let subscribing = tokio::spawn(self.subscribe_all(vec![session]));
        let _ = timeout(SUBSCRIBE_TIMEOUT, subscribing).await;
        have_all_answered
    }

    /// Returns a claim for each session that this gateway owns and whose client connected within `age_max`.
    pub(super) fn claims(&self, age_max: Duration) -> Vec<Claim> {
        let claim = |session: Arc<Session>| {
            let state = session.state.lock();
            let is_recent = state.replica.connected_at.is_some_and(|at| at.elapsed() <= age_max);
            (is_recent && state.replica.is_owner()).then(|| Claim {
                of: Of::from(&session.name),
                epoch: state.replica.epoch,
                clean_start: state.replica.clean_start,
                is_original: state.is_original(),
            })
        };
        self.all().into_iter().filter_map(claim).collect()
    }

    /// Gives up a session whose client has since connected to `owner`, and offers the queued messages to `owner`.
    pub(super) fn yield_to(&self, owner: NodeId, claim: &Claim) {
        let Some(session) = self.known(&claim.of.name()) else { return };
        let mut state = session.state.lock();
        if state.replica.connection_epoch() >= claim.epoch {
            return;
        }
        // Discard the old connection's will, which must not be published after the new connection's messages.
        state.will = None;
        if !state.is_persistent()
            || claim.clean_start.is_some_and(|epoch| epoch >= state.replica.connection_epoch())
        {
            drop(state);
            return self.end_now(&session);
        }
        if state.replica.owner.is_some() {
            return;
        }
        if let Some(attachment) = state.attachment.take() {
            attachment.displace();
            state.queue.detach();
        }
        if claim.is_original {
            state.hand_over_as_predecessor();
        }
        state.replica.may_be_stale = false;
        let groups = state.follow_to(owner);
        state.replica.epoch = claim.epoch;
        state.replica.inherited_from = None;
        drop(state);
        drop(groups);
        self.compare(session);
    }

    /// Takes over the sessions whose owner is gone, and drops the replicas that other gateways now hold instead. `role`
    /// returns this gateway's role for an owner.
    pub(crate) fn follow_owners(&self, role: impl Fn(&NodeId) -> Role) {
        let mut taken = Vec::<Arc<Session>>::new();
        let mut stuck = Vec::new();
        for session in self.all() {
            let mut state = session.state.lock();
            if let Some((_, epoch)) =
                state.replica.left.take_if(|(since, _)| since.elapsed() > HANDOVER_GRACE)
            {
                // End the old replicas. The new owner's replicas have a later timestamp and are unaffected.
                self.replication().notify(|| Note::ended(&session.name, epoch));
            }
            let role = state.replica.owner.as_ref().map_or(Role::Replica, &role);
            let unwanted_since = match role {
                Role::Successor => {
                    let connection = state.replica.connection_epoch().stamp;
                    state.settle(Vec::new());
                    state.replica.inherited_from = Some(connection);
                    // Ask the other gateways for missed messages when the client connects.
                    state.replica.is_partial = true;
                    state.since = Instant::now();
                    self.wait_for_client(&session, &mut state, Duration::ZERO);
                    state.changed();
                    taken.push(session.clone());
                    None
                }
                Role::Replica => {
                    if state.replica.is_complete_replica() && state.is_stuck() {
                        stuck.push(session.clone());
                    }
                    None
                }
                Role::None => state.replica.unwanted_since.or_else(|| Some(Instant::now())),
            };
            state.replica.unwanted_since = unwanted_since;
            if unwanted_since.is_some_and(|since| since.elapsed() > HANDOVER_GRACE) {
                state.will = None;
                drop(state);
                self.end_now(&session);
            }
        }
        stuck.into_iter().for_each(|session| self.compare(session));
        if !taken.is_empty() {
            tracing::info!(sessions = taken.len(), "took over the sessions of a departed gateway");
            tokio::spawn(self.clone().subscribe_all(taken));
        }
    }

    /// Returns a snapshot of a session whose client has connected to `to`, and keeps the session as a replica.
    pub(crate) fn hand_over(&self, to: NodeId, name: &SessionName) -> Option<Snapshot> {
        let session = self.known(name)?;
        let mut state = session.state.lock();
        if let Some(attachment) = state.attachment.take() {
            attachment.displace();
            state.queue.detach();
            self.connection_ended(&mut state, true);
        }
        if state.expires_after.is_zero() && !state.replica.may_be_stale {
            // The session ends with its connection. Its owner publishes the will.
            if state.replica.owner.is_some() {
                state.will = None;
            }
            drop(state);
            self.end_now(&session);
            return None;
        }
        let snapshot = Snapshot { record: state.record(), ..state.snapshot() };
        let groups = if state.replica.is_owner() { state.follow_to(to) } else { Vec::new() };
        drop(state);
        drop(groups);
        Some(snapshot)
    }
}

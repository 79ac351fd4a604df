//! The life of a gateway's sessions: attachment, wills and expiry.

mod attach;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use macula::Node;
use macula::pubsub::durable::DropReason;
use macula_gateway_clients::quota::Quotas;
use macula_proto::erase::boxed;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use super::clean_starts::CleanStarts;
use super::host::Host;
use super::inbox::Inbox;
use super::lookups::Lookups;
use super::moves::Moves;
use super::presence::Attachment;
use super::state::{Session, SessionState};
use super::subscriptions::Subscribed;
use super::wills::Wills;
use crate::delivery::SessionName;
use crate::router::Router;
use crate::session::replication::Replication;

/// All sessions of a gateway. Cheap to clone.
#[derive(Clone)]
pub struct Sessions(Arc<Inner>);

struct Inner {
    host: Arc<Host>,
    lookups: Arc<Lookups>,
    inbox: Arc<Inbox>,
    wills: Arc<Wills>,
    /// Whether the warning about a missing data directory has been logged.
    has_warned: AtomicBool,
    moves: Moves,
    clean_starts: CleanStarts,
    /// Tasks that announce the subscriptions restored from disk.
    restoring: TaskTracker,
}

impl Sessions {
    /// Creates the registry and restores any stored sessions. Blocks on disk I/O, and must be called on the gateway's
    /// runtime.
    pub fn open(node: &Node, quotas: Arc<Quotas>) -> Self {
        let (host, loaded) = Host::open(node, quotas);
        let lookups = Arc::new(Lookups::new(host.clone()));
        let sessions = Self(Arc::new(Inner {
            host: host.clone(),
            inbox: Arc::new(Inbox::new(host.clone(), lookups.clone())),
            lookups,
            wills: Arc::new(Wills::new(host.clone())),
            has_warned: AtomicBool::new(false),
            moves: Moves::default(),
            clean_starts: CleanStarts::default(),
            restoring: TaskTracker::new(),
        }));
        if !loaded.is_empty() {
            let restored = sessions.restore(loaded);
            sessions.0.restoring.spawn(boxed(sessions.clone().subscribe_all(restored)));
        }
        // Shared subscriptions are restored only once it is known that no other gateway has resumed them.
        let has_groups = sessions.all().iter().any(|session| session.state.lock().subscriptions.has_groups());
        let reclaiming = has_groups.then(|| sessions.0.restoring.token());
        sessions.0.restoring.close();
        tokio::spawn(boxed(sessions.replication().clone().run(sessions.clone(), reclaiming)));
        tokio::spawn(boxed(sessions.inbox().clone().run(sessions.0.restoring.clone())));
        tokio::spawn(boxed(host.clone().report_overflows()));
        let refreshing = host.clone().refresh_retained(sessions.inbox().clone());
        tokio::spawn(boxed(node.closed().run_until_cancelled_owned(refreshing)));
        tokio::spawn(boxed(host.relieve_offline_members()));
        sessions
    }

    /// Waits until the restored sessions receive all newly published messages.
    pub async fn restored(&self) {
        self.0.restoring.wait().await;
    }

    /// Starts replicating sessions with other gateways. Called when a listener opens.
    pub fn expect_clients(&self) {
        self.replication().begin();
    }

    /// Returns the number of other gateways that this one knows.
    #[cfg(feature = "testing")]
    pub fn other_gateways(&self) -> usize {
        self.replication().others()
    }

    pub fn host(&self) -> &Arc<Host> {
        &self.0.host
    }

    pub fn inbox(&self) -> &Arc<Inbox> {
        &self.0.inbox
    }

    pub fn wills(&self) -> &Arc<Wills> {
        &self.0.wills
    }

    pub(super) fn lookups(&self) -> &Arc<Lookups> {
        &self.0.lookups
    }

    pub(super) fn node(&self) -> &Node {
        self.host().node()
    }

    pub(super) fn router(&self) -> &Router {
        self.host().router()
    }

    pub(super) fn replication(&self) -> &Replication {
        self.host().replication()
    }

    pub(super) fn known(&self, name: &SessionName) -> Option<Arc<Session>> {
        self.host().known(name)
    }

    pub(super) fn all(&self) -> Vec<Arc<Session>> {
        self.host().all()
    }

    pub(super) fn moves(&self) -> &Moves {
        &self.0.moves
    }

    pub(super) fn clean_starts(&self) -> &CleanStarts {
        &self.0.clean_starts
    }

    /// Detaches a connection, and ends its session or starts the expiry timer.
    pub(super) fn detach(&self, session: &Arc<Session>, attachment: &Arc<Attachment>) {
        let mut state = session.state.lock();
        if !state.presence.detach(attachment) {
            return;
        }
        state.queue.detach();
        if state.is_will_due() {
            self.release_will(session, &mut state);
        }
        if !state.expires_after.is_zero() {
            self.wait_for_client(session, &mut state, Duration::ZERO);
            state.changed();
        } else if !state.stored.is_will_under_way {
            drop(state);
            self.end_now(session);
        }
    }

    /// Starts the will and expiry timer of a session that has been disconnected for `away`.
    pub(super) fn wait_for_client(&self, session: &Arc<Session>, state: &mut SessionState, away: Duration) {
        let left = state.expires_after.saturating_sub(away);
        let will_after = state.will.as_ref().map(|will| will.delay.saturating_sub(away));
        let waiting = self.clone().wait(session.clone(), will_after, left);
        state.timer = Some(AbortOnDropHandle::new(tokio::spawn(boxed(waiting))));
    }

    /// Publishes the will of a connection that a new one replaces, or cancels it if it is delayed.
    pub(super) fn connection_replaced(&self, state: &mut SessionState) {
        let is_due = state.is_will_due();
        if let Some(will) = state.will.take().filter(|_| is_due) {
            self.wills().publish_will(*will, state);
        }
    }

    /// Publishes a disconnected session's will when it is due, and ends the session when it expires.
    async fn wait(self, session: Arc<Session>, will_after: Option<Duration>, expires_after: Duration) {
        let has_stored_will = will_after.is_some() && session.state.lock().ownership.is_unconfirmed();
        let will_after = will_after.unwrap_or(expires_after).min(expires_after);
        tokio::time::sleep(will_after).await;
        if has_stored_will {
            self.wait_while_copy().await;
        }
        let had_will = {
            let mut state = session.state.lock();
            let had_will = state.will.is_some();
            self.release_will(&session, &mut state);
            if had_will && state.will.is_none() {
                state.changed();
            }
            had_will
        };
        if has_stored_will && had_will {
            self.report_stored_will(&session.name).await;
        }
        tokio::time::sleep(expires_after.saturating_sub(will_after)).await;
        // Dropping the timer aborts this task, so hold it until the end.
        let timer = {
            let mut state = session.state.lock();
            // Other members get the messages of shared subscriptions.
            let unshared =
                state.queue.to_confirm().filter(|(it, _)| it.message.mesh_group().is_none()).count();
            let lost = unshared as u64 + state.spill.messages();
            state.loss_counter().list(lost, DropReason::Expired);
            state.timer.take()
        };
        self.end_now(&session);
        drop(timer);
    }

    /// Ends a session. A newer session of the same name stays registered.
    pub(super) fn end_now(&self, session: &Arc<Session>) {
        self.host().remove_if(&session.name, |current| Arc::ptr_eq(current, session));
        self.forget(session);
    }

    /// Tears down a session's subscriptions and state, and notifies its connection.
    fn forget(&self, session: &Arc<Session>) {
        let mut state = session.state.lock();
        if let Some(will) = state.will.take().filter(|_| !state.stored.is_will_under_way) {
            self.wills().publish_will(*will, &mut state);
        }
        let unconfirmed = state.unconfirmed_shared();
        state.give_up();
        self.host().count_dropped(std::mem::take(&mut state.losses.dropped));
        let subscriptions = std::mem::take(&mut state.subscriptions);
        let timer = state.timer.take();
        drop(state);
        for Subscribed { subscription, interest, .. } in subscriptions.into_values() {
            self.router().unsubscribe(session.id, &subscription, interest);
        }
        self.host().pass_on(unconfirmed);
        drop(timer);
    }

    /// Ends the sessions of a user, or the one with this id. Returns how many there were.
    pub fn end(&self, user: &str, id: Option<&str>) -> usize {
        let is_meant = |name: &SessionName| *name.user == *user && id.is_none_or(|id| *name.id == *id);
        let mut meant = self.all();
        meant.retain(|session| is_meant(&session.name));
        meant.iter().for_each(|session| self.end_now(session));
        meant.len()
    }

    /// Publishes a disconnected client's will, if there is one. The record and the replicas keep a retained will until that
    /// has finished, and a session without an expiry interval ends then. Any other will is removed at once, which the
    /// caller has to persist.
    fn release_will(&self, session: &Arc<Session>, state: &mut SessionState) {
        let Some(will) = state.will.clone().filter(|_| !state.stored.is_will_under_way) else { return };
        state.stored.is_will_under_way = will.message.retain;
        self.wills().publish_will(*will, state);
        if state.stored.is_will_under_way {
            self.wills().spawn(self.clone().finish_will(session.clone()));
        } else {
            state.will = None;
        }
    }

    /// Deletes a will from its session once it is published.
    async fn finish_will(self, session: Arc<Session>) {
        self.wills().all_published(&session.name).await;
        if self.wills().retries_of(&session.name).is_none() {
            return self.delete_will(&session);
        }
        // A shutdown must not wait for a full disk. The next run or a replica then publishes the will.
        let closed = self.node().closed();
        tokio::spawn(boxed(closed.run_until_cancelled_owned(async move {
            while let Some(retries) = self.wills().retries_of(&session.name) {
                retries.cancelled().await;
                self.wills().all_published(&session.name).await;
            }
            self.delete_will(&session);
        })));
    }

    fn delete_will(&self, session: &Arc<Session>) {
        let is_current = self.known(&session.name).is_some_and(|it| Arc::ptr_eq(&it, session));
        let mut state = session.state.lock();
        if is_current && std::mem::take(&mut state.stored.is_will_under_way) {
            state.will = None;
            if state.expires_after.is_zero() {
                drop(state);
                self.end_now(session);
            } else {
                state.changed();
            }
        }
    }
}

#[cfg(test)]
#[path = "sessions_test.rs"]
mod tests;

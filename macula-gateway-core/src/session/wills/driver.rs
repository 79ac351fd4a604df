//! Publishes wills in order with the messages of their clients.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use macula::plugin::Rejection;
use macula::pubsub::Turn;
use macula_mqtt::QoS;
use macula_proto::erase::boxed;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::delivery::SessionName;
use crate::message::QUALITY;
use crate::publish::{Outgoing, Will};
use crate::session::sessions::Sessions;
use crate::session::state::{Session, SessionState};
use crate::users::Rights;

/// Interval between attempts to publish a will while the disk or a backlog is full.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Limits the number of wills that wait for another attempt.
static RETRIES: Semaphore = Semaphore::const_new(1_024);

/// How long a session takeover waits for the previous connection's will message to be published.
const TAKEOVER_TIMEOUT: Duration = Duration::from_millis(800);

impl Sessions {
    /// Publishes a will after the client's earlier messages, and before those of its next connection.
    pub(in crate::session) fn publish_will(&self, will: Will, state: &mut SessionState) {
        if self.wills().is_superseded(&will, &state.name) {
            let user = state.permissions.rights.user();
            tracing::info!(%user, "discarded a will, because a newer connection has set the same one");
            // Report it as published, so that the failed gateway discards its own copy when it returns.
            self.replication().will_published(&state.name);
            return;
        }
        let mut message = will.message.starting_now();
        message.turn = self.turn(state, &message.topic);
        if message.quality == QoS::AtMostOnce && !self.replication().has_older() {
            // Publish with acknowledgement, so that the will queues behind the client's earlier messages in
            // the outbox. The header preserves QoS 0 for subscribers.
            message.payload = message.payload.header(QUALITY, "0");
            message.quality = QoS::AtLeastOnce;
        }
        let rights = state.permissions.rights.clone();
        let name = state.name.clone();
        let published = CancellationToken::new();
        self.wills().latest.lock().insert(name.clone(), published.clone());
        let sessions = self.clone();
        let begun = Instant::now();
        let publish = async move {
            sessions.replication().will_published(&name);
            // The will outlives a crash in the outbox or as a retained value, so the duty to report it must too.
            sessions.replication().save_lapses().await;
            let validation = OptionFuture::from(message.validation(sessions.node(), &rights));
            let spare = Outgoing { turn: Turn::default(), ..message.clone() };
            let result = match validation.await {
                // Nobody could send the will again, so an overloaded plugin does not hold it back.
                Some(Err(rejection @ Rejection::Invalid { .. })) => Err(rejection.into()),
                _ => sessions.publish(&rights, message).await,
            };
            if let Err(error) = result {
                tracing::warn!(user = %rights.user(), %error, "could not publish a client's will");
                // A retained status would otherwise stay wrong.
                if spare.retain && (error.is_temporary() || error.is_storage_failure()) {
                    let retrying = sessions.clone().retry_will(name.clone(), rights, spare);
                    tokio::spawn(boxed(sessions.node().closed().run_until_cancelled_owned(retrying)));
                }
            }
            if begun.elapsed() >= TAKEOVER_TIMEOUT {
                // The client's next gateway may have stopped waiting, so the will may follow its announcement.
                sessions.replication().will_was_late(&name);
                sessions.replication().save_lapses().await;
            }
            published.cancel();
            let mut latest = sessions.wills().latest.lock();
            if latest.get(&name).is_some_and(CancellationToken::is_cancelled) {
                latest.remove(&name);
            }
        };
        self.wills().tasks.spawn_on(boxed(publish), self.runtime());
    }

    /// Publishes a disconnected client's will, if there is one. The record and the replicas keep a retained will until that
    /// has finished, and a session without an expiry interval ends then. Any other will is removed at once, which the
    /// caller has to persist.
    pub(in crate::session) fn release_will(&self, session: &Arc<Session>, state: &mut SessionState) {
        let Some(will) = state.will.clone().filter(|_| !state.stored.is_will_under_way) else { return };
        state.stored.is_will_under_way = will.message.retain;
        self.publish_will(*will, state);
        if state.stored.is_will_under_way {
            self.wills().tasks.spawn_on(boxed(self.clone().finish_will(session.clone())), self.runtime());
        } else {
            state.will = None;
        }
    }

    /// Deletes a will from its session once it is published.
    async fn finish_will(self, session: Arc<Session>) {
        // The client may connect again meanwhile, here or elsewhere, and leave another will.
        let latest = || self.wills().latest.lock().get(&session.name).cloned();
        while let Some(published) = latest().filter(|it| !it.is_cancelled()) {
            published.cancelled().await;
        }
        let is_current = self.known(&session.name).is_some_and(|it| Arc::ptr_eq(&it, &session));
        let mut state = session.state.lock();
        if is_current && std::mem::take(&mut state.stored.is_will_under_way) {
            state.will = None;
            if state.expires_after.is_zero() {
                drop(state);
                self.end_now(&session);
            } else {
                state.changed();
            }
        }
    }

    /// Publishes a will that could not be stored, as soon as that is possible, unless its client is back by then.
    async fn retry_will(self, name: SessionName, rights: Arc<Rights>, message: Outgoing) {
        let Ok(_place) = RETRIES.try_acquire() else { return };
        loop {
            sleep(RETRY_DELAY).await;
            if self.known(&name).is_some_and(|session| session.is_connected()) {
                return;
            }
            match self.publish(&rights, message.clone()).await {
                Ok(_) => return self.replication().will_was_late(&name),
                Err(error) if error.is_temporary() || error.is_storage_failure() => {}
                Err(_) => return,
            }
        }
    }

    /// Waits briefly until the wills of these sessions are published, so that they precede the messages that
    /// their clients send through another gateway.
    pub(in crate::session) async fn wills_published(&self, names: &[SessionName]) {
        let all = async {
            for name in names {
                let published = self.wills().latest.lock().get(name).cloned();
                if let Some(published) = published {
                    published.cancelled().await;
                }
            }
        };
        let _ = timeout(TAKEOVER_TIMEOUT, all).await;
    }

    /// Waits until the wills of all disconnected clients are published.
    pub async fn wills_are_out(&self) {
        self.wills().tasks.close();
        self.wills().tasks.wait().await;
    }
}

//! Publishes wills in order with the messages of their clients, unless newer connections have superseded them.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use futures_util::future::OptionFuture;
use macula::Error;
use macula::plugin::Rejection;
use macula::pubsub::Turn;
use macula::pubsub::durable::{DropReason, DurableError, LossJournal};
use macula_gateway_clients::hash::hash;
use macula_gateway_clients::publish::{Outgoing, PublishFailure, Reached, Will};
use macula_gateway_clients::users::{ANONYMOUS, Rights};
use macula_proto::erase::boxed;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::host::Host;
use super::state::SessionState;
use crate::delivery::SessionName;

/// Interval between attempts to publish a will while the disk or a backlog is full.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The name under which lost wills are listed.
pub(super) const LOSS_NAME: &str = "wills";

/// Limits the number of wills that wait for another attempt.
static RETRIES: Semaphore = Semaphore::const_new(1_024);

/// How long a session takeover waits for the previous connection's will message to be published.
const TAKEOVER_TIMEOUT: Duration = Duration::from_millis(800);

/// How long a connection supersedes inherited wills. Covers the time in which a gateway's failure is detected.
const SUPERSEDES_FOR: Duration = Duration::from_secs(120);

/// Maximum number of registrations in one generation of [`Registrations`]. A named user's will takes two.
const REGISTRATIONS_MAX: usize = 20_000;

/// The wills that are being published.
pub struct Wills {
    host: Arc<Host>,
    tasks: TaskTracker,
    /// Cancelled when the session's latest will is published.
    latest: Mutex<HashMap<SessionName, CancellationToken>>,
    /// Cancelled when the retries of the session's latest will have ended, or are to end.
    retries: Mutex<HashMap<SessionName, CancellationToken>>,
    registrations: Mutex<Registrations>,
    /// Signalled when a session may have gained or lost its will.
    pub(super) changed: Notify,
    /// Number of wills that exceed the limits of an [upload](super::site_wills).
    omitted: AtomicUsize,
}

/// The latest connection that set each retained will, by [`key`]. The older generation is dropped to make room.
#[derive(Default)]
struct Registrations {
    newer: HashMap<u64, Registration>,
    older: HashMap<u64, Registration>,
}

#[derive(Clone, Copy)]
struct Registration {
    /// The digest of the session's name.
    session: u64,
    at: Instant,
}

impl Wills {
    pub(super) fn new(host: Arc<Host>) -> Self {
        Self {
            host,
            tasks: TaskTracker::new(),
            latest: Mutex::default(),
            retries: Mutex::default(),
            registrations: Mutex::default(),
            changed: Notify::new(),
            omitted: AtomicUsize::new(0),
        }
    }

    pub(super) fn set_omitted(&self, wills: usize) {
        self.omitted.store(wills, Relaxed);
    }

    /// Returns a message and a fix if the server has no room for some of this site's wills.
    pub fn warning(&self) -> Option<(String, String)> {
        let wills = Some(self.omitted.load(Relaxed)).filter(|wills| *wills > 0)?;
        let message = format!(
            "the server has no room for {wills} of the wills that it should publish if this site fails"
        );
        Some((message, "export fewer or smaller wills, or move clients to another gateway".into()))
    }

    /// Records the retained will of a client that has connected to this gateway or another one.
    pub(super) fn register(&self, state: &SessionState) {
        self.changed.notify_one();
        if state.will.is_some() {
            self.end_retries(&state.name);
        }
        let Some(will) = state.will.as_ref().filter(|will| will.message.retain) else { return };
        let registration = Registration { session: state.name.digest(), at: Instant::now() };
        let mut registrations = self.registrations.lock();
        if registrations.newer.len() >= REGISTRATIONS_MAX {
            registrations.older = std::mem::take(&mut registrations.newer);
        }
        // A new board's devices are anonymous until its users arrive.
        for user in [&state.name.user, ANONYMOUS] {
            registrations.newer.insert(key(will, user), registration);
        }
    }

    /// Returns whether the client of a failed gateway has returned under another client id, or with a user name.
    ///
    /// Programs such as zigbee2mqtt pick a random id at each start. Their previous will would overwrite the status
    /// that they have just retained, and nothing would correct it.
    fn is_superseded(&self, will: &Will, name: &SessionName) -> bool {
        if !will.is_inherited || !will.message.retain {
            return false;
        }
        let key = key(will, &name.user);
        let registrations = self.registrations.lock();
        let latest = registrations.newer.get(&key).or_else(|| registrations.older.get(&key));
        latest.is_some_and(|latest| latest.session != name.digest() && latest.at.elapsed() < SUPERSEDES_FOR)
    }

    /// Publishes a will after the client's earlier messages, and before those of its next connection.
    pub(super) fn publish_will(self: &Arc<Self>, will: Will, state: &mut SessionState) {
        self.changed.notify_one();
        if self.is_superseded(&will, &state.name) {
            let user = state.permissions.rights.user();
            tracing::info!(%user, "discarded a will, because a newer connection has set the same one");
            // Report it as published, so that the failed gateway discards its own copy when it returns.
            self.host.replication().will_published(&state.name);
            return;
        }
        let mut message = will.message.starting_now();
        message.turn = self.host.turn(state, &message.topic);
        if !self.host.replication().has_older() {
            message = message.through_outbox();
        }
        let rights = state.permissions.rights.clone();
        let name = state.name.clone();
        let published = CancellationToken::new();
        self.latest.lock().insert(name.clone(), published.clone());
        let wills = self.clone();
        let begun = Instant::now();
        let publish = async move {
            wills.host.replication().will_published(&name);
            // The will survives a crash, so the record that it was published is persisted as well.
            wills.host.replication().save_lapses().await;
            let validation = OptionFuture::from(message.validation(wills.host.node(), &rights));
            let spare = Outgoing { turn: Turn::default(), ..message.clone() };
            let result = match validation.await {
                // Nobody could send the will again, so an overloaded plugin does not hold it back.
                Some(Err(rejection @ Rejection::Invalid { .. })) => Err(rejection.into()),
                _ => wills.send(&rights, message).await,
            };
            if let Err(error) = result {
                tracing::warn!(user = %rights.user(), %error, "could not publish a client's will");
                if loss_reason(&error).is_some() || may_retry(&spare, &error) {
                    let ended = CancellationToken::new();
                    wills.retries.lock().insert(name.clone(), ended.clone());
                    let retrying = wills.clone().recover(name.clone(), rights, spare, error, ended);
                    tokio::spawn(boxed(wills.host.node().closed().run_until_cancelled_owned(retrying)));
                }
            }
            if begun.elapsed() >= TAKEOVER_TIMEOUT {
                // The client's next gateway may have stopped waiting, so the will may follow its announcement.
                wills.host.replication().will_was_late(&name);
                wills.host.replication().save_lapses().await;
            }
            signal_end(&wills.latest, &name, &published);
        };
        self.spawn(publish);
    }

    /// Publishes a will. If its user has no room to retain it, the quota reports that, and subscribers still receive it.
    async fn send(&self, rights: &Rights, mut message: Outgoing) -> Result<Reached, PublishFailure> {
        let reservation = self.host.reserve_retained(rights.user(), &message);
        message.retain &= reservation.is_ok();
        self.host.publish(rights, message).await
    }

    /// Retries a will that could not be stored. It is listed as lost meanwhile, because it may not survive a restart.
    async fn recover(
        self: Arc<Self>,
        name: SessionName,
        rights: Arc<Rights>,
        message: Outgoing,
        error: PublishFailure,
        ended: CancellationToken,
    ) {
        let proxy = self.host.node().operator().proxy();
        let generation = proxy.loss_list_generation();
        let reason = loss_reason(&error);
        let count = |change| {
            if let Some(reason) = reason.filter(|_| proxy.loss_list_generation() == generation) {
                proxy.adjust_loss(LOSS_NAME, reason, change, &mut LossJournal::default());
            }
        };
        count(1);
        if may_retry(&message, &error) && self.retry(&name, &rights, message, &ended).await {
            count(-1);
        }
        signal_end(&self.retries, &name, &ended);
    }

    /// Returns the signal for the end of the retries, if a session's will could not be stored.
    pub(super) fn retries_of(&self, name: &SessionName) -> Option<CancellationToken> {
        self.retries.lock().get(name).cloned()
    }

    /// Gives up on a will that could not be stored, because it would overwrite the status of its client's next connection.
    pub(super) fn end_retries(&self, name: &SessionName) {
        if let Some(ended) = self.retries.lock().remove(name) {
            ended.cancel();
        }
    }

    /// Publishes a will as soon as that is possible, unless its client is back by then. Returns whether it was published.
    async fn retry(
        &self,
        name: &SessionName,
        rights: &Rights,
        message: Outgoing,
        ended: &CancellationToken,
    ) -> bool {
        let Ok(_place) = RETRIES.try_acquire() else { return false };
        loop {
            sleep(RETRY_DELAY).await;
            if ended.is_cancelled() || self.host.known(name).is_some_and(|session| session.is_connected()) {
                return false;
            }
            let published = CancellationToken::new();
            self.latest.lock().insert(name.clone(), published.clone());
            let result = self.send(rights, message.clone()).await;
            signal_end(&self.latest, name, &published);
            // Even a failed attempt may have changed the retained value.
            if result.is_ok() || message.retain {
                self.host.replication().will_was_late(name);
            }
            match result {
                Err(error) if may_retry(&message, &error) => {}
                result => return result.is_ok(),
            }
        }
    }

    /// Waits briefly until the wills of these sessions are published, so that they precede the messages that
    /// their clients send through another gateway.
    pub(super) async fn wills_published(&self, names: &[SessionName]) {
        let all = async {
            for name in names {
                let published = self.latest.lock().get(name).cloned();
                if let Some(published) = published {
                    published.cancelled().await;
                }
            }
        };
        let _ = timeout(TAKEOVER_TIMEOUT, all).await;
    }

    /// Waits until the wills of all disconnected clients are published.
    pub async fn wills_are_out(&self) {
        self.tasks.close();
        self.tasks.wait().await;
    }

    /// Runs a task for which [`wills_are_out`](Self::wills_are_out) waits.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn_on(boxed(task), self.host.runtime());
    }

    /// Waits until no will of a session is being published. Its client may connect again meanwhile, and leave another one.
    pub(super) async fn all_published(&self, name: &SessionName) {
        let latest = || self.latest.lock().get(name).cloned();
        while let Some(published) = latest().filter(|it| !it.is_cancelled()) {
            published.cancelled().await;
        }
    }
}

/// Cancels a session's `token`, and removes it unless a newer one has taken its place.
fn signal_end(
    tokens: &Mutex<HashMap<SessionName, CancellationToken>>,
    name: &SessionName,
    token: &CancellationToken,
) {
    let mut tokens = tokens.lock();
    token.cancel();
    if tokens.get(name).is_some_and(CancellationToken::is_cancelled) {
        tokens.remove(name);
    }
}

/// Returns whether to publish a will again. The outbox refuses a message before it is sent, whereas other failures repeat it
/// for some subscribers, which is worthwhile only to correct a retained status.
fn may_retry(will: &Outgoing, error: &PublishFailure) -> bool {
    (error.is_temporary() || error.is_storage_failure())
        && (will.retain || matches!(error, PublishFailure::Mesh(Error::Durable(_))))
}

/// Returns the reason under which a will is listed as lost, if it found no room.
fn loss_reason(error: &PublishFailure) -> Option<DropReason> {
    use DurableError::{BacklogFull, OutboxFull, Storage};
    match error {
        PublishFailure::Mesh(Error::Durable(BacklogFull { .. } | OutboxFull)) => Some(DropReason::Full),
        PublishFailure::Mesh(Error::Durable(Storage(_))) | PublishFailure::NotStored => {
            Some(DropReason::Disk)
        }
        _ => error.is_storage_failure().then_some(DropReason::Disk),
    }
}

/// Returns a hash of a will's user, topic and payload.
fn key(will: &Will, user: &str) -> u64 {
    let message = &will.message;
    hash(&[user.as_bytes(), &[0], message.topic.as_str().as_bytes(), &[0], &message.payload.bytes[..]])
}

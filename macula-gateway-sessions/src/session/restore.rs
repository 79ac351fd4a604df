//! Restores persisted sessions after a gateway restart.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use macula::Error;
use macula::directory::DirectoryError;
use macula::pubsub::SubscribeError;
use macula_gateway_clients::clock::unix_millis;
use macula_gateway_clients::users::Rights;
use macula_proto::erase::boxed;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio_util::task::AbortOnDropHandle;

use super::Promise;
use super::presence::Presence;
use super::queue::Queue;
use super::sessions::Sessions;
use super::state::Session;
use super::subscriptions::{Changes, Provenance};
use crate::delivery::{SessionId, SessionName, Subscription};
use crate::legacy;
use crate::protocol::{Claim, Completed, Decision, Ownership};
use crate::store::{LoadedSession, SavedSession, SavedWill, SessionWriter};

/// Minimum delay before publishing a restored will. Gives other gateways time to report that they resumed the session.
const RESTORED_WILL_DELAY: Duration = Duration::from_secs(30);

/// Delay before retrying a subscription while the directory is unreachable.
const RETRY: Duration = Duration::from_secs(1);

/// Maximum number of subscriptions that are announced concurrently.
const CONCURRENT_SUBSCRIBES_MAX: usize = 64;

/// Sessions with a longer expiry interval are never deleted based on the wall clock alone.
const SHORT_EXPIRY_MAX: Duration = Duration::from_secs(60 * 60);

/// Returns how much of a restored session's expiry interval has passed. Both times are in milliseconds since 1970.
///
/// A stored session had not expired when the node stopped. If it appears expired now, the clock may be wrong,
/// or may have been wrong when `away_since` was written: boards without a real-time clock boot in 1970. In
/// that case, a long expiry interval is restarted.
fn time_offline(away_since: Option<u64>, now: u64, expires_after: Duration) -> Duration {
    // A client that was connected lost its connection when the gateway stopped.
    let offline = Duration::from_millis(away_since.map_or(0, |since| now.saturating_sub(since)));
    if offline >= expires_after && expires_after > SHORT_EXPIRY_MAX {
        return Duration::ZERO;
    }
    offline.min(expires_after)
}

/// Replaces the ranges that an older release has stored.
fn migrate(ranges: &Completed, queue: &Queue, writer: Option<SessionWriter>) -> Completed {
    let spans = legacy::certain_spans(ranges, queue.messages());
    if let Some(writer) = writer {
        ranges.iter().for_each(|range| writer.completed(range.source, spans.of(range.source)));
    }
    spans
}

impl Sessions {
    /// Restores sessions from the store. They get no messages until they
    /// [subscribe](Self::subscribe_all).
    pub(super) fn restore(&self, loaded: Vec<LoadedSession>) -> Vec<Arc<Session>> {
        let sessions: Vec<_> = loaded.into_iter().map(|loaded| self.restore_one(loaded)).collect();
        tracing::info!(sessions = sessions.len(), "restored client sessions from disk");
        sessions
    }

    fn restore_one(&self, loaded: LoadedSession) -> Arc<Session> {
        let LoadedSession { session, record, mut queue, spill, seen, done, completed } = loaded;
        // A message that was being renumbered may be stored twice.
        let mut positions = BTreeSet::new();
        queue.retain(|saved| {
            saved.delivery.message.position.as_ref().is_none_or(|it| positions.insert((it.source, it.number)))
        });
        let id = SessionId(session);
        if record.expires_after_secs == 0 && record.will.is_some() {
            return self.restore_will(id, &record);
        }
        let name = record.name();
        let rights = Arc::new(Rights::new(self.node(), &name.user).with_client(&name.id));
        let session = self.host().make_with_id(id, &name, rights, self.host().limits(u16::MAX));
        let expires_after = Duration::from_secs(record.expires_after_secs);
        let away = time_offline(record.away_since, unix_millis(), expires_after);
        let mut state = session.state.lock();
        state.credential = record.credential;
        if !record.is_copy {
            state.charge = Some(self.host().quotas().sessions.user(&name.user).charge(1));
            state
                .subscriptions
                .set_charge(Some(self.host().quotas().subscriptions.user(&name.user).charge(0)));
        }
        state.is_restored = true;
        state.queue.remember();
        state.queue.restore(queue);
        let completed = match record.revisions {
            Some(_) => completed,
            None => migrate(&completed, &state.queue, self.host().writer(id)),
        };
        state.queue.remember().restore(completed, done);
        if let Some(shortfall) = &record.shortfall {
            state.queue.remember().shortfall_mut().clone_from(shortfall);
        }
        state.spill.restore(spill);
        state.exchanges.restore(seen, &record.exchanges);
        state.promise = Promise::Written;
        self.replication().observe_epoch(record.epoch());
        state.ownership = Ownership::unconfirmed(record.claim(), record.is_copy);
        state.expires_after = expires_after;
        state.loss_counter().restore(&record);
        state.presence = Presence::offline_for(away);
        state.will = record.will.as_ref().and_then(SavedWill::read).map(Box::new);
        let provenance = if record.is_original { Provenance::Client } else { Provenance::Earlier };
        state.subscribe_as(&record, provenance, &mut Changes::default());
        if state.subscriptions.has_exactly_once() {
            // The disk may have missed exchanges whose packet identifiers the client still holds.
            let last = state.queue.to_confirm().map(|(delivery, _)| delivery.number).max();
            state.queue.avoid_numbers_after(last.unwrap_or(0));
        }
        state.stored.writer = self.host().writer(id);
        if let Some(will) = &mut state.will {
            // Give another gateway time to report that it has already published the will.
            will.delay = will.delay.max(away + RESTORED_WILL_DELAY);
        }
        self.wait_for_client(&session, &mut state, away);
        if !record.fetching_from.is_empty() {
            let holders: Vec<_> = record.fetching_from.iter().filter_map(|id| id.parse().ok()).collect();
            state.pending.transfers.await_spills(&holders);
            state.spill.pause();
            tokio::spawn(boxed(self.clone().resume_fetching(session.clone(), holders)));
        }
        state.pending.is_importing = record.is_importing;
        state.refill_from_spill();
        state.changed();
        let subscriptions: Vec<Arc<Subscription>> =
            state.subscriptions.values().map(|it| it.subscription.clone()).collect();
        drop(state);
        if record.is_importing {
            self.lookups().claim_for_import(&session, &subscriptions);
        }
        // Add routes now, because the durable subscription delivers its backlog before live subscriptions are
        // announced.
        subscriptions.iter().for_each(|subscription| self.router().put(session.clone(), subscription));
        self.host().add(session)
    }

    /// Restores the will of a session that ended with its connection.
    ///
    /// The session has no expiry interval, so a client that reconnects here ends it, which publishes the will ahead
    /// of the client's messages. The will is discarded if another gateway turns out to have the client.
    fn restore_will(&self, id: SessionId, record: &SavedSession) -> Arc<Session> {
        let name = record.name();
        let rights = Arc::new(Rights::new(self.node(), &name.user).with_client(&name.id));
        let session = self.host().make(&name, rights, self.host().limits(u16::MAX));
        self.replication().observe_epoch(record.epoch());
        // Claim it as inherited, because it has no messages to forward to a later owner.
        let claim = Claim { inherited_from: record.inherited_from.or(Some(record.stamp)), ..record.claim() };
        let mut state = session.state.lock();
        state.credential = record.credential;
        state.ownership = Ownership::unconfirmed(claim, record.is_copy);
        state.will = record.will.as_ref().and_then(SavedWill::read).map(Box::new);
        state.stored.will_writer = self.host().writer(id);
        let waiting = self.clone().publish_restored_will(session.clone());
        state.timer = Some(AbortOnDropHandle::new(tokio::spawn(boxed(waiting))));
        drop(state);
        self.host().add(session)
    }

    /// Publishes a [restored will](Self::restore_will) after [`RESTORED_WILL_DELAY`], and ends its session.
    async fn publish_restored_will(self, session: Arc<Session>) {
        tokio::time::sleep(RESTORED_WILL_DELAY).await;
        self.wait_while_copy().await;
        // Dropping the timer aborts this task, so hold it until the end.
        let timer = session.state.lock().timer.take();
        let has_will = session.state.lock().will.is_some();
        self.end_now(&session);
        if has_will {
            self.report_stored_will(&session.name).await;
        }
        drop(timer);
    }

    /// Reports the will of an earlier run once it is published. A gateway that has not answered may have the client,
    /// which then has to announce itself again.
    pub(super) async fn report_stored_will(&self, name: &SessionName) {
        self.wills().wills_published(std::slice::from_ref(name)).await;
        self.replication().will_was_late(name);
    }

    /// Delays a stored will while this node may be a copy, whose original has the client.
    pub(super) async fn wait_while_copy(&self) {
        let mut was_copy = false;
        // One more delay follows, in which other gateways can report the client.
        while std::mem::replace(&mut was_copy, self.node().operator().copy_warning().is_some()) || was_copy {
            tokio::time::sleep(RESTORED_WILL_DELAY).await;
        }
    }

    /// Discards a [restored will](Self::restore_will) that another gateway published `age_ms` ago.
    pub(super) fn on_will_published(&self, session: &Arc<Session>, age_ms: u64) {
        let state = session.state.lock();
        // A will that precedes the stored connection belongs to an earlier one.
        if state.is_will_only() && unix_millis().saturating_sub(age_ms) > state.ownership.claim().epoch.stamp
        {
            self.carry_out(session, state, Decision::End);
        }
    }

    /// Announces all subscriptions of `sessions` that the mesh does not know yet.
    pub(super) async fn subscribe_all(self, sessions: Vec<Arc<Session>>) {
        let places = Arc::new(Semaphore::new(CONCURRENT_SUBSCRIBES_MAX));
        let mut tasks = JoinSet::new();
        let mut durable = Vec::new();
        for session in sessions {
            let subscriptions: Vec<Arc<Subscription>> = {
                let state = session.state.lock();
                let missing = state.subscriptions.values().filter(|subscribed| subscribed.interest.is_none());
                missing.map(|subscribed| subscribed.subscription.clone()).collect()
            };
            for subscription in subscriptions {
                if subscription.is_durable() && session.is_persistent() {
                    durable.push(subscription.pattern.clone());
                }
                // The semaphore is never closed.
                let Ok(place) = places.clone().acquire_owned().await else { return };
                let sessions = self.clone();
                let session = session.clone();
                tasks.spawn(boxed(async move {
                    sessions.subscribe_again(&session, subscription).await;
                    drop(place);
                }));
            }
        }
        tokio::join!(tasks.join_all(), self.inbox().include(&durable));
    }

    pub(super) async fn subscribe_again(&self, session: &Arc<Session>, subscription: Arc<Subscription>) {
        let rights = session.state.lock().permissions.rights.clone();
        if rights.check_subscription(subscription.pattern.as_str()).is_err() {
            // Skip the forbidden subscription. `enforce_policy` will remove it.
            return;
        }
        if subscription.group.is_some() && !session.state.lock().ownership.is_owner() {
            // Only the owner joins shared subscriptions, and it may already have joined for this session.
            return;
        }
        // Add the route first, so that the earliest messages have a recipient.
        self.router().put(session.clone(), &subscription);
        let interest = loop {
            match self.router().subscribe(session.clone(), &subscription).await {
                Ok(interest) => break interest,
                // Retry, since unreachable nodes eventually recover or are declared dead.
                Err(Error::Subscribe(SubscribeError::Directory(DirectoryError::Unreachable { .. }))) => {
                    tokio::time::sleep(RETRY).await;
                }
                Err(error) => {
                    let pattern = &subscription.pattern;
                    tracing::warn!(%pattern, %error, "could not restore a subscription of an offline client");
                    return;
                }
            }
        };
        let mut state = session.state.lock();
        // A gateway that has lost the session meanwhile would take the group's messages for a client that is elsewhere.
        let is_wanted = subscription.group.is_none() || state.ownership.is_owner();
        match state.subscriptions.get_mut(&subscription.place()).filter(|_| is_wanted) {
            Some(subscribed) if Arc::ptr_eq(&subscribed.subscription, &subscription) => {
                subscribed.interest = Some(interest);
            }
            // The subscription was replaced in the meantime, so route the replacement instead.
            Some(subscribed) => {
                if subscribed.interest.is_none() && subscription.group.is_none() {
                    subscribed.interest = Some(interest);
                }
                self.router().put(session.clone(), &subscribed.subscription);
            }
            None => {
                drop(state);
                self.router().unsubscribe(session.id, &subscription, Some(interest));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_MS: u64 = 24 * 60 * 60 * 1_000;
    const TODAY: u64 = 20_000 * DAY_MS;

    #[test]
    fn a_wrong_clock_does_not_expire_a_long_lived_session() {
        let month = Duration::from_millis(30 * DAY_MS);
        let offline = |since, now| time_offline(Some(since), now, month);
        assert_eq!(offline(TODAY - DAY_MS, TODAY), Duration::from_millis(DAY_MS));
        assert_eq!(offline(DAY_MS, TODAY), Duration::ZERO, "written in 1970");
        assert_eq!(offline(TODAY, DAY_MS), Duration::ZERO, "read in 1970");
        assert_eq!(offline(TODAY, TODAY + 40 * DAY_MS), Duration::ZERO, "read with a clock that is ahead");
    }

    #[test]
    fn a_short_lived_session_expires_while_the_node_is_stopped() {
        let minute = Duration::from_secs(60);
        assert_eq!(time_offline(Some(TODAY - DAY_MS), TODAY, minute), minute);
    }
}

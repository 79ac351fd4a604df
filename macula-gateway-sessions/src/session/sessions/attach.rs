//! Attaches a connection to a new or existing session.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use macula_gateway_clients::client::Client;
use macula_gateway_clients::quota::Charge;
use macula_gateway_clients::users::Rights;
use tokio_util::sync::CancellationToken;

use super::Sessions;
use crate::delivery::SessionName;
use crate::protocol::{Epoch, Revisions};
use crate::session::attached::Attached;
use crate::session::presence::Attachment;
use crate::session::state::{Session, SessionState};
use crate::session::types::{AttachError, Promise, Resumed, SessionOptions};

impl Sessions {
    /// Attaches a client to its session, displacing any earlier connection.
    pub async fn attach(
        &self,
        client: &Client,
        name: SessionName,
        options: SessionOptions,
    ) -> Result<(Attached, Resumed), AttachError> {
        let is_persistent = !options.expires_after.is_zero();
        let charge = is_persistent.then(|| self.charge_session(client, &name)).transpose()?;
        let (attached, resumed) = self.attach_with(client.rights(), name, options).await;
        let mut state = attached.session.state.lock();
        state.charge = charge;
        state.set_credential(Some(client.proof.credential()));
        drop(state);
        Ok((attached, resumed))
    }

    /// Charges a persistent session to the quota. A session that is already charged can always be resumed or replaced.
    fn charge_session(&self, client: &Client, name: &SessionName) -> Result<Charge, AttachError> {
        let account = self.host().quotas().sessions.address(client.user(), client.from);
        if self.known(name).is_some_and(|session| session.state.lock().charge.is_some()) {
            return Ok(account.charge(1));
        }
        account.try_charge(1).map_err(AttachError::Full)
    }

    pub(super) async fn attach_with(
        &self,
        rights: &Arc<Rights>,
        name: SessionName,
        options: SessionOptions,
    ) -> (Attached, Resumed) {
        let limits = self.host().limits(options.in_flight_max.max(1));
        // A session that ends with its connection cannot be resumed.
        let is_over = |session: Arc<Session>| session.state.lock().expires_after.is_zero();
        let begun = self.replication().uptime();
        let mut clean_start = None;
        let mut ending = None;
        let mut has_asked_all = true;
        if options.starts_clean || self.known(&name).is_some_and(is_over) {
            let (epoch, queued) = self.start_clean(&name).await;
            clean_start = Some(epoch);
            ending = Some(queued).filter(|queued| !queued.is_cancelled());
        } else if options.promise == Promise::Written || options.expires_after.is_zero() {
            // An MQTT 5 client can resume a persistent session for one last connection.
            has_asked_all = self.acquire(&name).await;
        }
        let (session, was_there) = self.host().find_or_make(name, rights, limits);
        if !was_there {
            self.replication().session_added(&session.name);
        }
        let may_have_rival = was_there && self.replication().is_cut_off();
        let attachment = Arc::<Attachment>::default();
        let mut state = session.state.lock();
        if state.presence.attach(attachment.clone()) {
            self.connection_replaced(&mut state);
        }
        state.permissions.replace(rights.clone());
        // Force a policy check, since subscriptions and messages may have come from a gateway with a different policy.
        let subscriptions = self.host().quotas().subscriptions.user(rights.user());
        state.subscriptions.set_charge(Some(subscriptions.charge(0)));
        state.expires_after = self.host().allowed_expiry(options.expires_after);
        state.promise = options.promise;
        state.will = options.will.map(|will| Box::new(will.named()));
        state.stored.is_will_under_way = false;
        self.wills().register(&state);
        state.timer = None;
        let epoch = self.replication().next_epoch(state.ownership.claim().epoch.stamp);
        let earlier_clean_start = self.clean_starts().of(&session.name);
        state.has_started_clean |= clean_start.or(earlier_clean_start).is_some();
        state.ownership.inherit_clean_start(earlier_clean_start);
        state.ownership.connected(epoch, clean_start, self.replication().uptime());
        if was_there {
            state.exchanges.attach();
        }
        if !has_asked_all || may_have_rival {
            state.exchanges.doubt();
        }
        if !was_there && options.promise == Promise::Written {
            state.queue.remember();
            state.ownership.set_original(has_asked_all && !self.inbox().is_disabled());
            *state.revisions = Revisions::since(epoch.stamp);
            if !has_asked_all {
                // The client may return to a session that has begun with the same packet identifiers.
                state.queue.avoid_numbers_after(0);
            }
        }
        let received = state.queue.attach(limits);
        self.update_persistence(&session, &mut state);
        state.replicate_numbers();
        state.refill_from_spill();
        self.lookups().resume_deferred(&session, &mut state);
        drop(state);
        if !has_asked_all {
            self.replication().connected_late(begun);
        }
        let attached = Attached { sessions: self.clone(), session, attachment, ending };
        (attached, Resumed { was_there, received })
    }

    /// Ends the named session on all gateways. Returns the epoch up to which earlier sessions are invalidated, and
    /// the token of [`Replication::end_elsewhere`].
    async fn start_clean(&self, name: &SessionName) -> (Epoch, CancellationToken) {
        let old = self.host().remove_if(name, |_| true);
        let previous = old.as_ref().map_or(0, |old| old.state.lock().ownership.claim().epoch.stamp);
        let epoch = self.replication().next_epoch(previous);
        let queued = self.replication().end_elsewhere(name, epoch);
        let Some(old) = old else { return (epoch, queued) };
        if old.is_persistent() {
            self.clean_starts().record(name, epoch, self.replication().uptime());
        }
        let writer = old.state.lock().stored.writer.clone();
        self.forget(&old);
        if let Some(writer) = writer {
            writer.written().await;
        }
        (epoch, queued)
    }

    /// Starts or stops persisting a session, depending on its [`Promise`].
    ///
    /// A retained will is persisted in any case, or the client's status would stay wrong after a power cut.
    fn update_persistence(&self, session: &Session, state: &mut SessionState) {
        state.stored.delete_will();
        if state.promise != Promise::Written {
            // A session that is resumed for one last connection still has to read its spill.
            if state.spill.is_in_use() {
                return state.changed();
            }
            if let Some(writer) = state.stored.writer.take() {
                writer.end();
            }
            if state.expires_after.is_zero() && state.will.as_ref().is_some_and(|will| will.message.retain) {
                // Use a new id, because reusing the session's would cancel the deletion above.
                state.stored.will_writer = self.host().writer(self.host().next_id());
            }
            return state.changed();
        }
        state.queue.remember();
        if state.stored.writer.is_none() {
            state.persist_with(self.host().writer(session.id));
            if state.stored.writer.is_none() && !self.0.has_warned.swap(true, Relaxed) {
                tracing::warn!(
                    "persistent sessions will be lost when this node stops, because it has no data directory"
                );
            }
        }
        state.changed();
    }
}

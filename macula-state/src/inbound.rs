//! Decodes and dispatches incoming messages.
//!
//! ```text
//!   frame ──▶ batch of sealed values ──▶ batch verification ──▶ Replica
//! ```
//!
//! Verifying proofs dominates the cost of sealed values, and batching cuts that cost to about a third.
//! Message order is preserved.

use bytes::Bytes;
use macula_proto::{Frame, Name, NodeId, Realm};
use macula_transport::Transport;

use super::codec::{Decode as _, DecodeError};
use super::message::{Message, WATCH_REQUEST};
use super::sealed::sealed_id;
use super::service::{RealmState, SharedState};

/// Maximum number of messages in a verification batch.
const HELD_MAX: usize = 128;
/// Maximum total size of the messages in a verification batch, in bytes.
const HELD_BYTES_MAX: usize = 4 << 20;

/// Message size above which the caller should yield to other tasks.
const SHORT_BYTES_MAX: usize = 16 << 10;

/// A decoded message for one of this node's realms.
struct Incoming {
    from: NodeId,
    realm: Realm,
    message: Message,
    bytes: usize,
}

#[derive(Default)]
pub(super) struct VerificationBatch {
    incoming: Vec<Incoming>,
    bytes: usize,
}

impl<T: Transport> SharedState<T> {
    /// Handles a shared state frame from a peer. Returns `true` if handling it may have been slow, in which
    /// case the caller should yield before the next frame.
    pub fn on_frame(&self, from: NodeId, frame: &Frame) -> bool {
        let was_held = self.on_pause();
        self.decode(from, frame).is_none_or(|incoming| self.dispatch(incoming)) || was_held
    }

    /// Like [`on_frame`](Self::on_frame), but may buffer the frame for batch verification. Call
    /// [`on_pause`](Self::on_pause) when no more frames are ready.
    pub fn on_frame_of_many(&self, from: NodeId, frame: &Frame) -> bool {
        let Some(incoming) = self.decode(from, frame) else { return true };
        if incoming.message.sealed_value().is_none() {
            let was_held = self.on_pause();
            return self.dispatch(incoming) || was_held;
        }
        let is_full = {
            let held = &mut *self.inner.verification_batch.lock();
            held.bytes += incoming.bytes;
            held.incoming.push(incoming);
            held.incoming.len() >= HELD_MAX || held.bytes >= HELD_BYTES_MAX
        };
        is_full && self.on_pause()
    }

    /// Verifies and stores a peer's [export](Self::unsent_export).
    pub fn on_sealed(&self, from: NodeId, realm: &Realm, name: &Name, value: Bytes) {
        let Some(realm_state) = self.inner.realms.get(realm) else { return };
        let Some(written) = self.inner.proofs.get().and_then(|proofs| proofs.written(realm, name, &value))
        else {
            realm_state.replica.lock().refuse(from);
            return;
        };
        let bytes = value.len();
        let message =
            Message::Changed { id: sealed_id(name), change: written.to_change(value), is_forwarded: false };
        self.dispatch(Incoming { from, realm: realm.clone(), message, bytes });
    }

    /// Processes the buffered messages. Returns whether there were any.
    pub fn on_pause(&self) -> bool {
        let VerificationBatch { incoming, .. } = std::mem::take(&mut *self.inner.verification_batch.lock());
        if incoming.len() > 1
            && let Some(proofs) = self.inner.proofs.get()
        {
            let values = incoming.iter().filter_map(|incoming| incoming.message.sealed_value());
            proofs.prepare(&values.collect::<Vec<&Bytes>>());
        }
        let was_held = !incoming.is_empty();
        incoming.into_iter().for_each(|incoming| _ = self.dispatch(incoming));
        was_held
    }

    fn decode(&self, from: NodeId, frame: &Frame) -> Option<Incoming> {
        let read = Message::realm_of(frame).inspect_err(|cause| self.skip(from, None, cause));
        let (realm, rest) = read.ok()?;
        let realm_state = self.inner.realms.get(&realm)?;
        let message =
            Message::from_bytes(rest).inspect_err(|cause| self.skip(from, Some(realm_state), cause));
        Some(Incoming { from, realm, message: message.ok()?, bytes: frame.payload().len() })
    }

    fn skip(&self, from: NodeId, realm_state: Option<&RealmState>, cause: &DecodeError) {
        tracing::debug!(peer = %from, %cause, "dropped a shared state message");
        let Some(realm_state) = realm_state else {
            self.inner.metrics.refused.inc();
            return;
        };
        // The message may have carried a delta, so the sender's next `Save` must not be acknowledged.
        let mut replica = realm_state.replica.lock();
        replica.refuse(from);
        self.inner.metrics.add(replica.take_tally());
    }

    /// Authorizes and dispatches a message. Returns whether handling it may have been slow.
    fn dispatch(&self, Incoming { from, realm, message, bytes }: Incoming) -> bool {
        let Some(realm_state) = self.inner.realms.get(&realm) else { return false };
        let admitted = self.admit(from, &realm, message);
        let Ok(Some(message)) = admitted.inspect_err(|cause| self.skip(from, Some(realm_state), cause))
        else {
            return true;
        };
        realm_state.replica.lock().expose();
        if let Message::SearchPage { request: WATCH_REQUEST, .. } = message {
            realm_state.replica.lock().watch.on_unsupported(&from);
            return false;
        }
        if let Message::SearchPage { request, found } = message {
            self.inner.requests.answer(from, request, found);
            return true;
        }
        if let Message::Surveyed { request, empty } = message {
            self.inner.surveys.answer(from, request, empty);
            return false;
        }
        let wants_reply =
            matches!(message, Message::Survey { .. } | Message::Find { .. } | Message::Follow(_));
        if wants_reply && realm_state.replica.lock().placement.is_alone() {
            // Refresh the placement first. A node that assumes it is alone would report its shards as
            // complete.
            self.update_placement(&realm, realm_state);
        }
        if let Message::Find { request, search } = message {
            self.answer(realm_state, &realm, from, request, search);
            return true;
        }
        if let Message::Survey { request, search } = message {
            self.answer_survey(realm_state, &realm, from, request, &search);
            return true;
        }
        self.outrank_forgotten_write(&realm, realm_state, &message);
        let is_costly = message.is_costly() || bytes > SHORT_BYTES_MAX;
        let tally = {
            let mut replica = realm_state.replica.lock();
            replica.on_message(self.inner.now(), from, message);
            replica.take_tally()
        };
        self.inner.metrics.add(tally);
        self.cross_boundary();
        realm_state.notify_watchers();
        realm_state.activity.send_modify(|activity| *activity += 1);
        self.inner.to_send.notify_one();
        self.inner.to_save.notify_one();
        is_costly
    }
}

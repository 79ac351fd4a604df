//! The outgoing link to one peer, consisting of a lane (an ordered stream of frames) and a send queue.
//!
//! ```text
//!             offer: sent on the lane
//!   ┌───────┐◀──────────────────────────┐
//!   │ ready │                           │ queue is empty
//!   └───┬───┘                       ┌───┴──────┐
//!       │ no lane, or lane is full  │ draining │  one task sends the queued frames in order;
//!       └──────────────────────────▶└──────────┘  new frames join the queue
//! ```
//!
//! The first frame to a peer triggers a dial, which delays only that peer's frames. Frames are never
//! reordered. The queue is bounded, and a frame is discarded when its publisher stops waiting.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use macula_proto::erase::boxed;
use macula_proto::{Capabilities, Contact, Frame, NodeId, Series};
use macula_transport::{LaneError, LaneId, LaneSender, Outgoing, Target, Transport, TransportError};
use parking_lot::{Mutex, MutexGuard};
use prometheus_client::metrics::counter::Counter;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::time::Instant;

use super::batch::{Batch, alias_header};
use crate::compression::Compressor;
use crate::deliver::alias::ALIASES_MAX;
use crate::deliver::receipt::Outcome;
use crate::message::AckNumber;
use crate::send::outdated::{self, OutdatedPeers};
use crate::tasks::BackgroundTasks;

/// Number of times that queue groups try a peer last after it was found unreachable.
const BACKOFF_PICKS: u32 = 32;

/// Time without a message after which an uplink releases its compressor.
const COMPRESSOR_IDLE_MAX: Duration = Duration::from_secs(300);

#[derive(Debug)]
pub(crate) struct Link {
    peer: NodeId,
    state: Mutex<State>,
    limits: LinkLimits,
    /// Counts retransmitted frames.
    resent: Counter,
    outdated: Arc<OutdatedPeers>,
}

/// Queue limits and dial timeout of a link.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LinkLimits {
    pub(crate) waiting_bytes_max: usize,
    pub(crate) unacked_bytes_max: usize,
    pub(crate) dial_timeout: Duration,
}

#[derive(Debug)]
struct State {
    /// The peer's addresses according to the directory.
    contact: Contact,
    lane: Option<LaneSender>,
    /// Number of lanes opened so far. Topic aliases are only valid on one lane.
    lanes: u64,
    /// Number of aliases assigned on the current lane, or `None` if the peer does not support them.
    numbers: Option<u32>,
    /// Whether the peer on the current lane lacks [`Capabilities::LARGE_MESSAGES`].
    is_outdated: bool,
    /// Whether it has [`Capabilities::ATTACHED_VALUES`].
    takes_values: bool,
    /// Whether it has [`Capabilities::UPLINK_MESSAGES`].
    takes_uplink_messages: bool,
    /// The time of the last message, if the link leads out of this node's scope.
    uplink_used_at: Option<Instant>,
    compressor: Compressor,
    waiting: VecDeque<Waiting>,
    waiting_bytes: usize,
    /// Frames to resend on each new connection until they are acknowledged or abandoned.
    unacked: BTreeMap<AckNumber, Unacked>,
    unacked_bytes: usize,
    draining: bool,
    /// Whether the drain task is waiting for room in the lane.
    blocked: bool,
    /// Remaining number of times that queue groups try this peer last.
    passes: u32,
}

#[derive(Debug)]
struct Waiting {
    frame: Frame,
    /// The frame's key in [`State::unacked`], if it is to be acknowledged.
    number: Option<AckNumber>,
    /// Reports whether the frame was sent. The frame is discarded if the receiver is dropped.
    notify: oneshot::Sender<Sent>,
}

#[derive(Debug)]
struct Unacked {
    frame: Frame,
    /// Reports the acknowledgement. Dropped if the peer's release cannot receive the frame.
    notify: oneshot::Sender<Outcome>,
    /// Whether the frame was written to a lane at least once.
    was_sent: bool,
    /// Receives the result of the first send attempt, if the frame had to be queued.
    sent: Option<oneshot::Receiver<Sent>>,
}

/// A frame, and the time until which it may wait for others on an uplink.
pub(crate) struct TimedFrame {
    pub(crate) frame: Frame,
    pub(crate) send_by: Option<Instant>,
}

impl From<Frame> for TimedFrame {
    fn from(frame: Frame) -> Self {
        Self { frame, send_by: None }
    }
}

/// Result of sending a queued frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sent {
    /// The frame was written to a lane.
    Yes,
    /// No connection could be established, or the peer's release cannot receive the frame.
    Failed,
}

/// The resource that a queued frame is waiting for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WaitsFor {
    Connection,
    Room,
}

#[derive(Debug)]
pub(crate) enum Offered {
    /// The frame was written to the lane.
    Sent,
    /// The frame was dropped for lack of room.
    Full,
    /// The frame was dropped because the peer's release cannot receive it.
    Unsupported,
    /// The frame was queued. Dropping the receiver discards it.
    Waits(WaitsFor, oneshot::Receiver<Sent>),
}

/// The topic alias assigned to a topic's message header on the link to one peer.
#[derive(Debug, Default)]
pub(crate) struct PeerAlias {
    /// The value of the link's lane counter when the alias was assigned.
    lane: u64,
    /// Number of aliases assigned on the lane up to and including this one. Used to detect that the alias has
    /// been reassigned.
    nth: u32,
    /// The encoded short header that refers to the alias.
    short_header: Option<Series>,
}

impl Link {
    pub(crate) fn new(
        contact: Contact,
        limits: LinkLimits,
        resent: Counter,
        outdated: Arc<OutdatedPeers>,
    ) -> Self {
        let state = State {
            contact,
            lane: None,
            lanes: 0,
            numbers: None,
            is_outdated: false,
            takes_values: false,
            takes_uplink_messages: false,
            uplink_used_at: None,
            compressor: Compressor::default(),
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            unacked: BTreeMap::new(),
            unacked_bytes: 0,
            draining: false,
            blocked: false,
            passes: 0,
        };
        Self { peer: state.contact.id, state: Mutex::new(state), limits, resent, outdated }
    }

    pub(crate) fn peer(&self) -> NodeId {
        self.peer
    }

    /// Returns whether the peer is connected and lacks [`Capabilities::LARGE_MESSAGES`].
    pub(crate) fn is_outdated(&self) -> bool {
        self.state.lock().has_outdated_peer()
    }

    /// Returns whether frames go straight to the lane of a peer with [`Capabilities::ATTACHED_VALUES`].
    pub(crate) fn takes_attached_values(&self) -> bool {
        let state = self.state.lock();
        state.takes_values && state.lane.is_some() && !state.draining
    }

    /// Returns whether frames go straight to the lane of a peer with [`Capabilities::UPLINK_MESSAGES`].
    pub(crate) fn takes_uplink_messages(&self) -> bool {
        let state = self.state.lock();
        state.takes_uplink_messages && state.has_open_lane() && !state.draining
    }

    /// Marks the link as one that leads out of this node's scope, so that its frames are compressed. Opens its lane.
    pub(crate) fn use_as_uplink<T: Transport>(self: &Arc<Self>, transport: &T, tasks: &BackgroundTasks) {
        let mut state = self.state.lock();
        state.uplink_used_at = Some(Instant::now());
        if state.has_open_lane() || state.draining || !transport.is_connected(&self.peer) {
            return;
        }
        state.lane = None;
        state.draining = true;
        drop(state);
        let link = self.clone();
        let transport = transport.clone();
        tasks.spawn(boxed(async move {
            link.lane(&transport).await;
            link.drain(transport).await;
        }));
    }

    /// Releases the compressor of an idle uplink. Returns whether its lane is still open.
    pub(crate) fn release_if_idle(&self) -> bool {
        let mut state = self.state.lock();
        if state.uplink_used_at.is_some_and(|at| at.elapsed() >= COMPRESSOR_IDLE_MAX)
            && let Some(end) = state.compressor.reset()
            && let Some(lane) = &state.lane
        {
            let _ = lane.try_send(end);
        }
        state.has_open_lane() || state.draining
    }

    /// Sends the frames that wait for others.
    pub(crate) fn flush(&self) {
        self.state.lock().lane.iter().for_each(LaneSender::flush);
    }

    /// Returns the number of bytes queued here and in the lane, or `None` if there is no lane.
    pub(crate) fn pending_bytes(&self) -> Option<usize> {
        let state = self.state.lock();
        Some(state.waiting_bytes + state.lane.as_ref()?.queued_bytes())
    }

    /// Waits until the lane's writer has picked up all frames currently queued on the lane.
    pub(crate) async fn taken(&self) {
        let lane = self.state.lock().lane.clone();
        if let Some(lane) = lane {
            lane.taken().await;
        }
    }

    /// Returns whether other group members should be tried first, because this peer is being dialled or was
    /// recently unreachable. The backoff ends after [`BACKOFF_PICKS`] calls.
    pub(crate) fn passes(&self) -> bool {
        let mut state = self.state.lock();
        let passes = state.passes > 0 || (state.lane.is_none() && state.draining);
        state.passes = state.passes.saturating_sub(1);
        passes
    }

    /// Updates the peer's addresses from the directory.
    pub(crate) fn learn(&self, contact: &Contact) {
        let mut state = self.state.lock();
        if state.contact != *contact {
            state.contact = contact.clone();
        }
    }

    /// Sends a batch immediately under a topic alias, assigning one if necessary. Returns `None` if the
    /// caller must [`offer`](Self::offer) a frame with the full header instead.
    pub(crate) fn send_aliased(
        &self,
        batch: &Batch<'_>,
        alias: &mut PeerAlias,
        may_wait: bool,
    ) -> Option<Offered> {
        let mut state = self.state.lock();
        let lane = state.lanes;
        let numbers = state.numbers?;
        if state.draining || state.lane.is_none() {
            return None;
        }
        let is_known = alias.lane == lane && numbers - alias.nth < ALIASES_MAX;
        let is_sent = if let Some(short_header) = alias.short_header.as_ref().filter(|_| is_known) {
            state.sends(batch.under(short_header).ok()?)
        } else {
            let number = numbers % ALIASES_MAX + 1;
            // Treat the alias as reassigned even if sending fails, because the peer may no longer map it to
            // the topic that used it before.
            state.numbers = Some(numbers + 1);
            let is_sent = state.sends(batch.frame(number).ok()?.into());
            let short_header = alias_header(number).ok().filter(|_| is_sent);
            *alias = PeerAlias { lane, nth: numbers + 1, short_header };
            is_sent
        };
        match is_sent {
            true => Some(Offered::Sent),
            // The lane is full, so drop the batch unless it may wait.
            false => (!may_wait && state.lane.is_some()).then_some(Offered::Full),
        }
    }

    /// Sends or queues a frame without blocking. A frame can always wait for a connection, but waits for room
    /// only if `may_wait` is set.
    pub(crate) fn offer<T: Transport>(
        self: &Arc<Self>,
        frame: impl Into<TimedFrame>,
        may_wait: bool,
        transport: &T,
        tasks: &BackgroundTasks,
    ) -> Offered {
        let TimedFrame { frame, send_by } = frame.into();
        let mut state = self.state.lock();
        if self.withholds(&state, &frame) {
            return Offered::Unsupported;
        }
        let frame = match state.try_send(frame.into(), send_by) {
            Attempt::Sent => return Offered::Sent,
            Attempt::Lost => return Offered::Full,
            Attempt::Back(frame) => frame,
        };
        // A frame that only queues behind other frames, while the lane is not full, is not waiting for room
        // and must not be dropped.
        let waits_for = if state.lane.is_some() && (state.blocked || !state.draining) {
            WaitsFor::Room
        } else {
            WaitsFor::Connection
        };
        if waits_for == WaitsFor::Room && !may_wait {
            return Offered::Full;
        }
        let bytes = state.waiting_bytes + frame.wire_len();
        if bytes > self.limits.waiting_bytes_max && !state.waiting.is_empty() {
            return Offered::Full;
        }
        let sent = state.wait(frame, None);
        self.start_to_drain(state, transport, tasks);
        Offered::Waits(waits_for, sent)
    }

    /// Sends a frame, and resends it ahead of newer frames on each new connection until it is
    /// [acknowledged](Self::acknowledge) or [abandoned](Self::forget).
    ///
    /// Returns `None` if `may_refuse` is set and too much data is unacknowledged. The returned channel closes
    /// without an outcome if the peer's release cannot receive the frame.
    pub(crate) fn send_reliably<T: Transport>(
        self: &Arc<Self>,
        number: AckNumber,
        frame: impl Into<TimedFrame>,
        may_refuse: bool,
        transport: &T,
        tasks: &BackgroundTasks,
    ) -> Option<oneshot::Receiver<Outcome>> {
        let TimedFrame { frame, send_by } = frame.into();
        let mut state = self.state.lock();
        let (notify, outcome) = oneshot::channel();
        if self.withholds(&state, &frame) {
            return Some(outcome);
        }
        let bytes = state.unacked_bytes + frame.wire_len();
        if may_refuse && bytes > self.limits.unacked_bytes_max && !state.unacked.is_empty() {
            return None;
        }
        state.unacked_bytes = bytes;
        let (was_sent, sent) = match state.try_send(frame.clone().into(), send_by) {
            Attempt::Sent => (true, None),
            Attempt::Lost => (false, None),
            Attempt::Back(frame) => (false, Some(state.wait(frame, Some(number)))),
        };
        state.unacked.insert(number, Unacked { frame, notify, was_sent, sent });
        self.start_to_drain(state, transport, tasks);
        Some(outcome)
    }

    /// Handles the peer's acknowledgement of a frame.
    pub(crate) fn acknowledge(&self, number: AckNumber, outcome: Outcome) {
        let unacked = self.state.lock().take_unacked(number);
        // The publisher may have stopped waiting.
        let _ = unacked.map(|unacked| unacked.notify.send(outcome));
    }

    pub(crate) fn unacked_bytes(&self) -> usize {
        self.state.lock().unacked_bytes
    }

    /// Abandons an unacknowledged frame. Returns whether it was ever written to a lane.
    pub(crate) fn forget(&self, number: AckNumber) -> bool {
        let unacked = self.state.lock().take_unacked(number);
        unacked.is_some_and(|mut unacked| !unacked.waits() && unacked.was_sent)
    }

    /// Reconnects if the lane is closed and frames are unacknowledged.
    pub(crate) fn resume<T: Transport>(self: &Arc<Self>, transport: &T, tasks: &BackgroundTasks) {
        let mut state = self.state.lock();
        if state.has_open_lane() || state.draining || state.unacked.is_empty() {
            return;
        }
        state.lane = None;
        state.draining = true;
        drop(state);
        tasks.spawn(boxed(self.clone().drain(transport.clone())));
    }

    /// Returns whether the peer on the open lane cannot receive `frame`, and records the miss if so.
    fn withholds(&self, state: &State, frame: &Frame) -> bool {
        let is_withheld = state.has_outdated_peer() && outdated::is_large(frame);
        if is_withheld {
            self.outdated.record(self.peer);
        }
        is_withheld
    }

    /// Like [`withholds`](Self::withholds) for a queued frame, which then no longer awaits an acknowledgement.
    fn withholds_queued(&self, waiting: &Waiting) -> bool {
        let mut state = self.state.lock();
        let is_withheld = self.withholds(&state, &waiting.frame);
        if is_withheld && let Some(number) = waiting.number {
            state.take_unacked(number);
        }
        is_withheld
    }

    /// Spawns the drain task if frames are queued and it is not already running.
    fn start_to_drain<T: Transport>(
        self: &Arc<Self>,
        mut state: MutexGuard<'_, State>,
        transport: &T,
        tasks: &BackgroundTasks,
    ) {
        if !state.waiting.is_empty() && !std::mem::replace(&mut state.draining, true) {
            drop(state);
            tasks.spawn(boxed(self.clone().drain(transport.clone())));
        }
    }

    /// Resends unacknowledged frames, then sends queued frames until none remain.
    async fn drain<T: Transport>(self: Arc<Self>, transport: T) {
        if self.state.lock().needs_resend() && self.lane(&transport).await.is_none() {
            self.fail_all();
        }
        while let Some(waiting) = self.next_waiting() {
            self.send(&transport, waiting).await;
        }
    }

    async fn send<T: Transport>(&self, transport: &T, mut waiting: Waiting) {
        // The lane may have closed since its last use, so allow one reconnect.
        for _ in 0..2 {
            let Some(lane) = self.lane(transport).await else { break };
            if waiting.notify.is_closed() {
                // The publisher has already reported this copy as undelivered.
                return;
            }
            if self.withholds_queued(&waiting) {
                let _ = waiting.notify.send(Sent::Failed);
                return;
            }
            let sent = match lane.try_send(waiting.frame) {
                Err(LaneError::Full(frame)) => {
                    self.state.lock().blocked = true;
                    let sent = tokio::select! {
                        biased;
                        sent = lane.send(frame) => Some(sent),
                        // The publisher stopped waiting.
                        () = waiting.notify.closed() => None,
                    };
                    self.state.lock().blocked = false;
                    let Some(sent) = sent else { return };
                    sent
                }
                sent => sent,
            };
            match sent {
                Ok(()) => {
                    self.state.lock().passes = 0;
                    // The publisher may have stopped waiting.
                    let _ = waiting.notify.send(Sent::Yes);
                    return;
                }
                Err(LaneError::Closed(back) | LaneError::Full(back)) => waiting.frame = back,
                Err(_) => break,
            }
            self.state.lock().lane = None;
        }
        let _ = waiting.notify.send(Sent::Failed);
        self.fail_all();
    }

    async fn lane<T: Transport>(&self, transport: &T) -> Option<LaneSender> {
        let (lane, contact) = {
            let state = self.state.lock();
            (state.lane.clone(), state.contact.clone())
        };
        if lane.is_some() {
            return lane;
        }
        match tokio::time::timeout(self.limits.dial_timeout, dial(transport, contact)).await {
            Ok(Ok((lane, capabilities))) => {
                let is_outdated = !capabilities.contains(Capabilities::LARGE_MESSAGES);
                if !is_outdated {
                    self.outdated.forget(&self.peer);
                }
                self.resend_unacked(&lane, is_outdated).await.ok()?;
                let mut state = self.state.lock();
                state.is_outdated = is_outdated;
                state.takes_values = capabilities.contains(Capabilities::ATTACHED_VALUES);
                state.takes_uplink_messages =
                    capabilities.contains(Capabilities::UPLINK_MESSAGES.with(Capabilities::NUMBERED_TOPICS));
                state.compressor.reset();
                state.lane = Some(lane.clone());
                state.lanes += 1;
                state.numbers = capabilities.contains(Capabilities::NUMBERED_TOPICS).then_some(0);
                Some(lane)
            }
            Ok(Err(error)) => {
                tracing::debug!(peer = %self.peer.short(), %error, "could not open a lane to a subscriber");
                None
            }
            Err(_) => {
                tracing::debug!(peer = %self.peer.short(), "timed out opening a lane to a subscriber");
                None
            }
        }
    }

    fn next_waiting(&self) -> Option<Waiting> {
        let mut state = self.state.lock();
        while let Some(waiting) = state.waiting.pop_front() {
            state.waiting_bytes -= waiting.frame.wire_len();
            if !waiting.notify.is_closed() {
                return Some(waiting);
            }
        }
        state.draining = false;
        None
    }

    fn fail_all(&self) {
        let mut state = self.state.lock();
        state.waiting_bytes = 0;
        state.passes = BACKOFF_PICKS;
        for waiting in state.waiting.drain(..) {
            let _ = waiting.notify.send(Sent::Failed);
        }
    }

    /// Resends unacknowledged frames on a new lane, since they may have been lost with an earlier one.
    async fn resend_unacked(&self, lane: &LaneSender, is_outdated: bool) -> Result<(), LaneError> {
        let unacked: Vec<(AckNumber, Frame)> = {
            let mut state = self.state.lock();
            let lost = |(number, unacked): (&AckNumber, &mut Unacked)| {
                (!unacked.waits()).then(|| (*number, unacked.frame.clone()))
            };
            state.unacked.iter_mut().filter_map(lost).collect()
        };
        for (number, frame) in unacked {
            if is_outdated && !lane.is_closed() && outdated::is_large(&frame) {
                self.outdated.record(self.peer);
                self.state.lock().take_unacked(number);
                continue;
            }
            lane.send(frame).await?;
            if let Some(unacked) = self.state.lock().unacked.get_mut(&number)
                && std::mem::replace(&mut unacked.was_sent, true)
            {
                self.resent.inc();
            }
        }
        Ok(())
    }
}

enum Attempt {
    Sent,
    Back(Frame),
    Lost,
}

impl Unacked {
    /// Returns whether the frame is still in the send queue.
    fn waits(&mut self) -> bool {
        let sent = self.sent.as_mut().map(oneshot::Receiver::try_recv);
        self.was_sent |= sent == Some(Ok(Sent::Yes));
        sent == Some(Err(TryRecvError::Empty))
    }
}

impl State {
    fn has_outdated_peer(&self) -> bool {
        // A closed lane says nothing about the peer, which may have been upgraded since.
        self.is_outdated && self.has_open_lane()
    }

    fn has_open_lane(&self) -> bool {
        self.lane.as_ref().is_some_and(|lane| !lane.is_closed())
    }

    /// Appends a frame to the send queue.
    fn wait(&mut self, frame: Frame, number: Option<AckNumber>) -> oneshot::Receiver<Sent> {
        let (notify, sent) = oneshot::channel();
        self.waiting_bytes += frame.wire_len();
        self.waiting.push_back(Waiting { frame, number, notify });
        sent
    }

    fn take_unacked(&mut self, number: AckNumber) -> Option<Unacked> {
        let unacked = self.unacked.remove(&number)?;
        self.unacked_bytes -= unacked.frame.wire_len();
        Some(unacked)
    }

    /// Returns whether a new lane is needed to resend unacknowledged frames.
    fn needs_resend(&mut self) -> bool {
        self.lane.is_none() && self.unacked.values_mut().any(|unacked| !unacked.waits())
    }

    #[inline]
    fn sends(&mut self, what: Outgoing<'_>) -> bool {
        matches!(self.try_send(what, None), Attempt::Sent)
    }

    /// Writes to the lane, unless earlier frames are still queued.
    #[inline]
    fn try_send(&mut self, what: Outgoing<'_>, send_by: Option<Instant>) -> Attempt {
        let Some(lane) = self.lane.as_ref().filter(|_| !self.draining) else {
            return Attempt::Back(what.into());
        };
        let sent = match self.uplink_used_at {
            None => lane.try_send(what),
            Some(_) => {
                let compressor = self.takes_uplink_messages.then_some(&mut self.compressor);
                send_on_uplink(lane, compressor, TimedFrame { frame: what.into(), send_by })
            }
        };
        match sent {
            Ok(()) => Attempt::Sent,
            Err(LaneError::Full(back)) => Attempt::Back(back),
            Err(LaneError::Closed(back)) => {
                self.lane = None;
                Attempt::Back(back)
            }
            Err(_) => Attempt::Lost,
        }
    }
}

/// Sends a frame, in compressed form if possible. An error contains the original.
fn send_on_uplink(
    lane: &LaneSender,
    mut compressor: Option<&mut Compressor>,
    TimedFrame { frame, send_by }: TimedFrame,
) -> Result<(), LaneError> {
    let compressed = compressor.as_mut().and_then(|compressor| compressor.compress(&frame));
    let outgoing = compressed.unwrap_or_else(|| frame.clone());
    let sent = match send_by {
        Some(deadline) => lane.try_send_by(outgoing, deadline),
        None => lane.try_send(outgoing),
    };
    sent.map_err(|error| {
        compressor.and_then(Compressor::reset);
        if matches!(error, LaneError::Full(_)) { LaneError::Full(frame) } else { LaneError::Closed(frame) }
    })
}

/// Opens a lane and returns it with the peer's capabilities.
async fn dial<T: Transport>(
    transport: &T,
    contact: Contact,
) -> Result<(LaneSender, Capabilities), TransportError> {
    use TransportError::{NoAddress, Unreachable, WrongPeer};
    let peer = contact.id;
    let lane = match transport.lane(peer, LaneId::DATA).await {
        // The transport knows no working address for the peer, so try the addresses from its interest record.
        Err(NoAddress(_) | Unreachable { .. } | WrongPeer { .. }) if !contact.addrs.is_empty() => {
            transport.connect(Target::Contact(contact)).await?;
            transport.lane(peer, LaneId::DATA).await?
        }
        other => other?,
    };
    let peer = transport.connect(Target::Id(peer)).await;
    Ok((lane, peer.map(|peer| peer.capabilities).unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use macula_proto::{FrameKind, wire};
    use macula_transport::lane_queue;
    use macula_transport::memory::MemoryNetwork;

    use super::*;

    const LIMITS: LinkLimits =
        LinkLimits { waiting_bytes_max: 1_000, unacked_bytes_max: 100, dial_timeout: Duration::from_secs(1) };

    #[tokio::test]
    async fn only_blocked_lane_reports_full() {
        let transport = MemoryNetwork::new(1).node(1);
        let link = Arc::new(Link::new(transport.local(), LIMITS, Counter::default(), Arc::default()));
        let frame = || Frame::new(FrameKind::PUBLISH, &wire::Publish::default(), Bytes::new()).unwrap();
        let offer = || link.offer(frame(), false, &transport, &BackgroundTasks::default());
        let (lane, mut queue) = lane_queue(10_000);
        // The drain task has sent its last frame, but has not yet cleared `draining`.
        link.state.lock().lane = Some(lane);
        link.state.lock().draining = true;
        assert!(matches!(offer(), Offered::Waits(WaitsFor::Connection, _)));
        link.state.lock().blocked = true;
        assert!(matches!(offer(), Offered::Full));
        // Once draining ends, frames go straight to the lane.
        link.state.lock().blocked = false;
        link.state.lock().draining = false;
        assert!(matches!(offer(), Offered::Sent));
        queue.close();
    }

    #[tokio::test]
    async fn only_the_recipient_can_acknowledge_and_only_once() {
        let transport = MemoryNetwork::new(1).node(1);
        let [asked, other] = [0; 2]
            .map(|_| Arc::new(Link::new(transport.local(), LIMITS, Counter::default(), Arc::default())));
        let (lane, _queue) = lane_queue(10_000);
        asked.state.lock().lane = Some(lane);
        let payload = Bytes::from(vec![0; 80]);
        let frame = Frame::new(FrameKind::PUBLISH, &wire::Publish::default(), payload).unwrap();
        let send_reliably = |number| {
            asked.send_reliably(
                AckNumber(number),
                frame.clone(),
                true,
                &transport,
                &BackgroundTasks::default(),
            )
        };
        let mut outcome = send_reliably(1).unwrap();
        assert!(send_reliably(2).is_none(), "too much is unacknowledged");
        other.acknowledge(AckNumber(1), Outcome::Taken);
        assert!(outcome.try_recv().is_err());
        asked.acknowledge(AckNumber(1), Outcome::Taken);
        asked.acknowledge(AckNumber(1), Outcome::Lagged);
        assert_eq!(outcome.await, Ok(Outcome::Taken));
        let given_up = send_reliably(2).unwrap();
        assert!(asked.forget(AckNumber(2)), "the frame was written to a lane");
        asked.acknowledge(AckNumber(2), Outcome::Taken);
        assert!(given_up.await.is_err());
    }
}

//! The way to one peer: its lane, and the frames that wait for it.
//!
//! ```text
//!             offer: the lane takes it
//!   ┌───────┐◀──────────────────────────┐
//!   │ ready │                           │ nothing waits any more
//!   └───┬───┘                       ┌───┴──────┐
//!       │ no lane, or it is full    │ draining │  one task sends what waits, in order;
//!       └──────────────────────────▶└──────────┘  new frames queue behind
//! ```
//!
//! The first frame to a peer dials; while that lasts, only this peer's frames wait. Frames never overtake each
//! other. What waits is bounded, and is given up when whoever published it stops waiting.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Capabilities, Contact, Frame, NodeId, Series};
use macula_transport::{LaneError, LaneId, LaneSender, Outgoing, Target, Transport, TransportError};
use parking_lot::{Mutex, MutexGuard};
use prometheus_client::metrics::counter::Counter;
use tokio::sync::oneshot::{self, error::TryRecvError};
use tokio_util::task::TaskTracker;

use crate::deliver::acks::Number;
use crate::deliver::heading::NUMBERS_MAX;
use crate::deliver::receipt::Outcome;
use crate::send::plan::{Batch, by_number};

/// How many messages for a queue group a peer is not picked for after it could not be reached.
const PASSES: u32 = 32;

#[derive(Debug)]
pub(crate) struct Link {
    peer: NodeId,
    state: Mutex<State>,
    limits: LinkLimits,
    /// Counts frames that are sent again.
    resent: Counter,
}

/// What bounds a link.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LinkLimits {
    pub(crate) waiting_bytes_max: usize,
    pub(crate) unacked_bytes_max: usize,
    pub(crate) dial_timeout: Duration,
}

#[derive(Debug)]
struct State {
    /// Where the directory says that the peer is.
    contact: Contact,
    lane: Option<LaneSender>,
    /// How many lanes there were. Headers are numbered anew on each.
    lanes: u64,
    /// How many headers got a number on this one; `None` if its peer knows no numbers.
    numbers: Option<u32>,
    waiting: VecDeque<Waiting>,
    waiting_bytes: usize,
    /// Frames that are sent again on each new connection, until they are forgotten.
    unacked: BTreeMap<Number, Unacked>,
    unacked_bytes: usize,
    draining: bool,
    /// What is being sent waits for room in the lane.
    blocked: bool,
    /// How often the peer is passed over before it is picked for a queue group again.
    passes: u32,
}

#[derive(Debug)]
struct Waiting {
    frame: Frame,
    /// Whoever wants to know whether it was sent. It is given up once nobody does.
    tell: oneshot::Sender<Sent>,
}

#[derive(Debug)]
struct Unacked {
    frame: Frame,
    /// Whoever waits for the acknowledgement.
    tell: oneshot::Sender<Outcome>,
    /// A lane took it at least once.
    was_sent: bool,
    /// Of its last try, if it had to wait for that.
    sent: Option<oneshot::Receiver<Sent>>,
}

/// How it ended for a frame that had to wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sent {
    /// A lane took it.
    Yes,
    /// There was no connection.
    Failed,
}

/// What a frame waits for, in the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WaitsFor {
    Connection,
    Room,
}

#[derive(Debug)]
pub(crate) enum Offered {
    /// The lane took it.
    Sent,
    /// There is no room.
    Full,
    /// It waits. Dropping the receiver gives it up.
    Waits(WaitsFor, oneshot::Receiver<Sent>),
}

/// How a peer knows the header of a topic's plain messages.
#[derive(Debug, Default)]
pub(crate) struct KnownHeader {
    /// The lane on which it was sent with a number.
    lane: u64,
    /// How many headers had got a number there by then.
    nth: u32,
    /// What goes with further messages in its place: the number.
    brief: Option<Series>,
}

impl Link {
    pub(crate) fn new(contact: Contact, limits: LinkLimits, resent: Counter) -> Self {
        let state = State {
            contact,
            lane: None,
            lanes: 0,
            numbers: None,
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            unacked: BTreeMap::new(),
            unacked_bytes: 0,
            draining: false,
            blocked: false,
            passes: 0,
        };
        Self { peer: state.contact.id, state: Mutex::new(state), limits, resent }
    }

    pub(crate) fn peer(&self) -> NodeId {
        self.peer
    }

    /// Bytes that wait here and in the lane; `None` if there is no lane.
    pub(crate) fn pending_bytes(&self) -> Option<usize> {
        let state = self.state.lock();
        Some(state.waiting_bytes + state.lane.as_ref()?.queued_bytes())
    }

    /// Waits until the lane has taken all that it is given to write, if there is one.
    pub(crate) async fn taken(&self) {
        let lane = self.state.lock().lane.clone();
        if let Some(lane) = lane {
            lane.taken().await;
        }
    }

    /// Whether to try others first, because this peer is being dialled or could not be reached lately. Asking counts:
    /// after [`PASSES`] times it is tried again.
    pub(crate) fn passes(&self) -> bool {
        let mut state = self.state.lock();
        let passes = state.passes > 0 || (state.lane.is_none() && state.draining);
        state.passes = state.passes.saturating_sub(1);
        passes
    }

    /// The directory's newest word on where the peer is.
    pub(crate) fn learn(&self, contact: &Contact) {
        let mut state = self.state.lock();
        if state.contact != *contact {
            state.contact = contact.clone();
        }
    }

    /// Sends messages at once: under the number of their header, or with a header that gets one. `None`: a whole header has to be
    /// [offered](Self::offer).
    pub(crate) fn send_briefly(
        &self,
        batch: &Batch<'_>,
        known: &mut KnownHeader,
        may_wait: bool,
    ) -> Option<Offered> {
        let mut state = self.state.lock();
        let lane = state.lanes;
        let numbers = state.numbers?;
        if state.draining || state.lane.is_none() {
            return None;
        }
        let is_known = known.lane == lane && numbers - known.nth < NUMBERS_MAX;
        let is_sent = if let Some(brief) = known.brief.as_ref().filter(|_| is_known) {
            state.sends(batch.under(brief).ok()?)
        } else {
            let number = numbers % NUMBERS_MAX + 1;
            // Even if there is no room now: whatever had this number may be forgotten.
            state.numbers = Some(numbers + 1);
            let is_sent = state.sends(batch.frame(number).ok()?.into());
            let brief = by_number(number).ok().filter(|_| is_sent);
            *known = KnownHeader { lane, nth: numbers + 1, brief };
            is_sent
        };
        match is_sent {
            true => Some(Offered::Sent),
            // There is no room, and it may not wait for any.
            false => (!may_wait && state.lane.is_some()).then_some(Offered::Full),
        }
    }

    /// Sends a frame, or queues it behind those that wait. Never waits itself. `may_wait`: whether it may queue
    /// for room; for a connection it always may.
    pub(crate) fn offer<T: Transport>(
        self: &Arc<Self>,
        frame: Frame,
        may_wait: bool,
        transport: &T,
        tasks: &TaskTracker,
    ) -> Offered {
        let mut state = self.state.lock();
        let frame = match state.try_send(frame.into()) {
            Attempt::Sent => return Offered::Sent,
            Attempt::Lost => return Offered::Full,
            Attempt::Back(frame) => frame,
        };
        // Behind frames that wait for nothing, it waits no longer than they do: that is no want of room.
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
        let sent = state.wait(frame);
        self.start_to_drain(state, transport, tasks);
        Offered::Waits(waits_for, sent)
    }

    /// Sends a frame, and sends it again on each new connection, before all that is newer, until it is
    /// [acknowledged](Self::acknowledge) or [forgotten](Self::forget). `None`: too much is unacknowledged, and it `may_refuse`.
    pub(crate) fn entrust<T: Transport>(
        self: &Arc<Self>,
        number: Number,
        frame: Frame,
        may_refuse: bool,
        transport: &T,
        tasks: &TaskTracker,
    ) -> Option<oneshot::Receiver<Outcome>> {
        let mut state = self.state.lock();
        let bytes = state.unacked_bytes + frame.wire_len();
        if may_refuse && bytes > self.limits.unacked_bytes_max && !state.unacked.is_empty() {
            return None;
        }
        state.unacked_bytes = bytes;
        let (was_sent, sent) = match state.try_send(frame.clone().into()) {
            Attempt::Sent => (true, None),
            Attempt::Lost => (false, None),
            Attempt::Back(frame) => (false, Some(state.wait(frame))),
        };
        let (tell, outcome) = oneshot::channel();
        state.unacked.insert(number, Unacked { frame, tell, was_sent, sent });
        self.start_to_drain(state, transport, tasks);
        Some(outcome)
    }

    /// The peer says what became of a frame.
    pub(crate) fn acknowledge(&self, number: Number, outcome: Outcome) {
        let unacked = self.state.lock().take_unacked(number);
        // Nobody may wait any more.
        let _ = unacked.map(|unacked| unacked.tell.send(outcome));
    }

    /// Nobody waits for this one any more. Returns whether a lane took it at least once.
    pub(crate) fn forget(&self, number: Number) -> bool {
        let unacked = self.state.lock().take_unacked(number);
        unacked.is_some_and(|mut unacked| !unacked.waits() && unacked.was_sent)
    }

    /// Dials if the connection is gone and something is unacknowledged.
    pub(crate) fn resume<T: Transport>(self: &Arc<Self>, transport: &T, tasks: &TaskTracker) {
        let mut state = self.state.lock();
        let stands = state.lane.as_ref().is_some_and(|lane| !lane.is_closed());
        if stands || state.draining || state.unacked.is_empty() {
            return;
        }
        state.lane = None;
        state.draining = true;
        drop(state);
        tasks.spawn(self.clone().drain(transport.clone()));
    }

    /// Has frames sent that wait, unless that goes on already.
    fn start_to_drain<T: Transport>(
        self: &Arc<Self>,
        mut state: MutexGuard<'_, State>,
        transport: &T,
        tasks: &TaskTracker,
    ) {
        if !state.waiting.is_empty() && !std::mem::replace(&mut state.draining, true) {
            drop(state);
            tasks.spawn(self.clone().drain(transport.clone()));
        }
    }

    /// Sends what is unacknowledged and what waits, until nothing does.
    async fn drain<T: Transport>(self: Arc<Self>, transport: T) {
        if self.state.lock().owes() && self.lane(&transport).await.is_none() {
            self.fail_all();
        }
        while let Some(waiting) = self.next_waiting() {
            self.send(&transport, waiting).await;
        }
    }

    async fn send<T: Transport>(&self, transport: &T, mut waiting: Waiting) {
        // A lane may have ended since it was last used: then one new connection is due.
        for _ in 0..2 {
            let Some(lane) = self.lane(transport).await else { break };
            if waiting.tell.is_closed() {
                // Its publisher has said meanwhile that the peer did not get it.
                return;
            }
            let sent = match lane.try_send(waiting.frame) {
                Err(LaneError::Full(frame)) => {
                    self.state.lock().blocked = true;
                    let sent = tokio::select! {
                        biased;
                        sent = lane.send(frame) => Some(sent),
                        // Nobody waits for it any more.
                        () = waiting.tell.closed() => None,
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
                    // Nobody may wait for it any more.
                    let _ = waiting.tell.send(Sent::Yes);
                    return;
                }
                Err(LaneError::Closed(back) | LaneError::Full(back)) => waiting.frame = back,
                Err(_) => break,
            }
            self.state.lock().lane = None;
        }
        let _ = waiting.tell.send(Sent::Failed);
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
                self.send_again(&lane).await.ok()?;
                let mut state = self.state.lock();
                state.lane = Some(lane.clone());
                state.lanes += 1;
                state.numbers = capabilities.contains(Capabilities::NUMBERED_TOPICS).then_some(0);
                Some(lane)
            }
            Ok(Err(error)) => {
                tracing::debug!(peer = %self.peer.short(), %error, "no lane to a subscriber");
                None
            }
            Err(_) => {
                tracing::debug!(peer = %self.peer.short(), "no lane to a subscriber in time");
                None
            }
        }
    }

    fn next_waiting(&self) -> Option<Waiting> {
        let mut state = self.state.lock();
        while let Some(waiting) = state.waiting.pop_front() {
            state.waiting_bytes -= waiting.frame.wire_len();
            if !waiting.tell.is_closed() {
                return Some(waiting);
            }
        }
        state.draining = false;
        None
    }

    fn fail_all(&self) {
        let mut state = self.state.lock();
        state.waiting_bytes = 0;
        state.passes = PASSES;
        for waiting in state.waiting.drain(..) {
            let _ = waiting.tell.send(Sent::Failed);
        }
    }

    /// On a new lane: first what older ones may have lost.
    async fn send_again(&self, lane: &LaneSender) -> Result<(), LaneError> {
        let unacked: Vec<(Number, Frame)> = {
            let mut state = self.state.lock();
            let lost = |(number, unacked): (&Number, &mut Unacked)| {
                (!unacked.waits()).then(|| (*number, unacked.frame.clone()))
            };
            state.unacked.iter_mut().filter_map(lost).collect()
        };
        for (number, frame) in unacked {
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
    /// Whether it is among the frames that wait.
    fn waits(&mut self) -> bool {
        let sent = self.sent.as_mut().map(oneshot::Receiver::try_recv);
        self.was_sent |= sent == Some(Ok(Sent::Yes));
        sent == Some(Err(TryRecvError::Empty))
    }
}

impl State {
    /// Puts a frame behind those that wait.
    fn wait(&mut self, frame: Frame) -> oneshot::Receiver<Sent> {
        let (tell, sent) = oneshot::channel();
        self.waiting_bytes += frame.wire_len();
        self.waiting.push_back(Waiting { frame, tell });
        sent
    }

    fn take_unacked(&mut self, number: Number) -> Option<Unacked> {
        let unacked = self.unacked.remove(&number)?;
        self.unacked_bytes -= unacked.frame.wire_len();
        Some(unacked)
    }

    /// Whether a new lane has to carry something again.
    fn owes(&mut self) -> bool {
        self.lane.is_none() && self.unacked.values_mut().any(|unacked| !unacked.waits())
    }

    fn sends(&mut self, what: Outgoing<'_>) -> bool {
        matches!(self.try_send(what), Attempt::Sent)
    }

    /// Hands the message to the lane if nothing is before it.
    fn try_send(&mut self, what: Outgoing<'_>) -> Attempt {
        let Some(lane) = self.lane.as_ref().filter(|_| !self.draining) else {
            return Attempt::Back(what.into());
        };
        match lane.try_send(what) {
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

/// Opens a lane, and says what its peer can do.
async fn dial<T: Transport>(
    transport: &T,
    contact: Contact,
) -> Result<(LaneSender, Capabilities), TransportError> {
    use TransportError::{NoAddress, Unreachable, WrongPeer};
    let peer = contact.id;
    let lane = match transport.lane(peer, LaneId::DATA).await {
        // The address book knows nothing, or nothing that is still true: take the record's word.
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
    async fn only_a_full_lane_wants_room() {
        let transport = MemoryNetwork::new(1).node(1);
        let link = Arc::new(Link::new(transport.local(), LIMITS, Counter::default()));
        let frame = || Frame::new(FrameKind::PUBLISH, &wire::Publish::default(), Bytes::new()).unwrap();
        let offer = || link.offer(frame(), false, &transport, &TaskTracker::new());
        let (lane, mut queue) = lane_queue(10_000);
        // The task that sends what waits has just sent the last frame, and has not said so yet.
        link.state.lock().lane = Some(lane);
        link.state.lock().draining = true;
        assert!(matches!(offer(), Offered::Waits(WaitsFor::Connection, _)));
        link.state.lock().blocked = true;
        assert!(matches!(offer(), Offered::Full));
        // It is done: the lane takes frames directly.
        (link.state.lock().blocked, link.state.lock().draining) = (false, false);
        assert!(matches!(offer(), Offered::Sent));
        queue.close();
    }

    #[tokio::test]
    async fn only_the_node_that_was_asked_can_acknowledge_and_only_once() {
        let transport = MemoryNetwork::new(1).node(1);
        let [asked, other] =
            [0; 2].map(|_| Arc::new(Link::new(transport.local(), LIMITS, Counter::default())));
        let (lane, _queue) = lane_queue(10_000);
        asked.state.lock().lane = Some(lane);
        let payload = Bytes::from(vec![0; 80]);
        let frame = Frame::new(FrameKind::PUBLISH, &wire::Publish::default(), payload).unwrap();
        let entrust =
            |number| asked.entrust(Number(number), frame.clone(), true, &transport, &TaskTracker::new());
        let mut outcome = entrust(1).unwrap();
        assert!(entrust(2).is_none(), "too much is unacknowledged");
        other.acknowledge(Number(1), Outcome::Taken);
        assert!(outcome.try_recv().is_err());
        asked.acknowledge(Number(1), Outcome::Taken);
        asked.acknowledge(Number(1), Outcome::Lagged);
        assert_eq!(outcome.await, Ok(Outcome::Taken));
        let given_up = entrust(2).unwrap();
        assert!(asked.forget(Number(2)), "a lane took it");
        asked.acknowledge(Number(2), Outcome::Taken);
        assert!(given_up.await.is_err());
    }
}

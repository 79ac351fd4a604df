//! A [`Membership`] backed by the `foca` crate, over any [`Transport`].
//!
//! Foca sends to arbitrary members, so the adapter dials on demand. Foca has no tags and does not distinguish
//! leaving from failure, so those capabilities are missing. The tests of `macula-membership` run its conformance
//! suite against this file.

use std::collections::BTreeMap;
use std::num::{NonZeroU8, NonZeroUsize};
use std::sync::Arc;
use std::time::Duration;

use foca::{
    AccumulatingRuntime, Codec as _, Config, Foca, Message, NoCustomBroadcast, PeriodicParams, State, Timer,
};
use macula_membership::{
    Event, EventReceiver, Incarnation, Joined, Member, MemberState, Membership, MembershipError, SeedFailure,
    SyncError, Tags,
};
use macula_proto::{Clock, Frame, FrameKind, NodeId, Timestamp, wire};
use macula_transport::{Target, Transport, TransportError};
use parking_lot::Mutex;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use tokio::sync::{Notify, broadcast};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::foca_peer::{Peer, PeerCodec};

/// Largest payload that fits in an in-memory datagram after framing.
const PACKET_BYTES_MAX: NonZeroUsize = NonZeroUsize::new(1_150).expect("not zero");

/// Maximum number of messages queued behind a dial. Further messages are dropped.
const WAITING_MAX: usize = 16;

/// Capacity of a subscriber's event queue.
const EVENTS_MAX: usize = 4_096;

/// How long `join` retries an unresponsive seed.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Time between two announcements to a seed.
const JOIN_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Returns a configuration that matches Macula's defaults where possible, and foca's LAN defaults
/// otherwise.
pub(crate) fn config(suspect_timeout: Duration) -> Config {
    let every = |frequency, num_members| {
        let num_members = NonZeroUsize::new(num_members).expect("not zero");
        Some(PeriodicParams { frequency, num_members })
    };
    Config {
        probe_period: Duration::from_secs(1),
        probe_rtt: Duration::from_millis(500),
        num_indirect_probes: NonZeroUsize::new(3).expect("not zero"),
        max_transmissions: NonZeroU8::new(10).expect("not zero"),
        suspect_to_down_after: suspect_timeout,
        remove_down_after: Some(Duration::from_secs(3_600)),
        max_packet_size: PACKET_BYTES_MAX,
        notify_down_members: true,
        periodic_announce: every(Duration::from_secs(30), 1),
        periodic_announce_to_down_members: every(Duration::from_secs(30), 1),
        periodic_gossip: every(Duration::from_millis(200), 3),
    }
}

/// A foca instance bound to a transport. Clones refer to the same node.
pub(crate) struct FocaMembership<T: Transport> {
    shared: Arc<Shared<T>>,
}

impl<T: Transport> Clone for FocaMembership<T> {
    fn clone(&self) -> Self {
        Self { shared: self.shared.clone() }
    }
}

struct Shared<T> {
    transport: T,
    clock: Arc<dyn Clock>,
    core: Mutex<Core>,
    events: broadcast::Sender<Event>,
    /// Notified when a timer is set.
    wake: Notify,
    /// Notified when a member list arrives.
    fed: Notify,
}

struct Core {
    foca: Foca<Peer, PeerCodec, StdRng, NoCustomBroadcast>,
    runtime: AccumulatingRuntime<Peer>,
    timers: BTreeMap<(Instant, u64), Timer<Peer>>,
    timers_set: u64,
    seen: Arc<[Member]>,
    /// The foca state from which `seen` was built.
    seen_of: (Option<Peer>, Vec<foca::Member<Peer>>),
    left: bool,
    /// Frames waiting for a dial to complete.
    dialling: BTreeMap<NodeId, Vec<Frame>>,
    /// Sender of the most recent member list.
    fed_by: Option<NodeId>,
}

impl<T: Transport> FocaMembership<T> {
    pub(crate) fn new(transport: T, config: Config, clock: Arc<dyn Clock>, seed: u64) -> Self {
        let generation = clock.unix().0;
        let me = Peer::new(&transport.local(), generation).expect("a node has an address");
        let core = Core {
            foca: Foca::new(me, config, StdRng::seed_from_u64(seed), PeerCodec),
            runtime: AccumulatingRuntime::new(),
            timers: BTreeMap::new(),
            timers_set: 0,
            seen: Arc::new([]),
            seen_of: (None, Vec::new()),
            left: false,
            dialling: BTreeMap::new(),
            fed_by: None,
        };
        let events = broadcast::channel(EVENTS_MAX).0;
        let wake = Notify::new();
        let fed = Notify::new();
        let shared = Shared { transport, clock, core: Mutex::new(core), events, wake, fed };
        let node = Self { shared: Arc::new(shared) };
        node.with_foca(|_, _| ());
        node
    }

    fn fire(&self, now: Instant) {
        loop {
            let timer = {
                let mut core = self.shared.core.lock();
                match core.timers.first_entry() {
                    Some(first) if first.key().0 <= now => first.remove(),
                    _ => return,
                }
            };
            self.with_foca(|foca, runtime| {
                // Foca restarts an out-of-sync probe cycle automatically.
                let _ = foca.handle_timer(timer, runtime);
            });
        }
    }

    /// Calls foca, then processes its timers, events and outgoing packets.
    fn with_foca<R>(
        &self,
        act: impl FnOnce(
            &mut Foca<Peer, PeerCodec, StdRng, NoCustomBroadcast>,
            &mut AccumulatingRuntime<Peer>,
        ) -> R,
    ) -> R {
        let mut core = self.shared.core.lock();
        let Core { foca, runtime, .. } = &mut *core;
        let result = act(foca, runtime);
        while let Some((after, timer)) = core.runtime.to_schedule() {
            core.timers_set += 1;
            let key = (Instant::now() + after, core.timers_set);
            core.timers.insert(key, timer);
            self.shared.wake.notify_one();
        }
        // Foca has no notification for suspicions, so events are derived from the member list instead.
        while core.runtime.to_notify().is_some() {}
        for event in core.refresh_snapshot(self.shared.clock.now()) {
            // Sending fails only if there are no subscribers.
            let _ = self.shared.events.send(event);
        }
        while let Some((to, packet)) = core.runtime.to_send() {
            let frame = Frame::new(FrameKind::SWIM_GOSSIP, &wire::LaneOpen::default(), packet);
            let frame = frame.expect("a packet fits a frame");
            self.send(&mut core, to, frame);
        }
        result
    }

    fn send(&self, core: &mut Core, to: Peer, frame: Frame) {
        if let Some(waiting) = core.dialling.get_mut(&to.id) {
            if waiting.len() < WAITING_MAX {
                waiting.push(frame);
            }
            return;
        }
        if let Err(TransportError::NotConnected(_)) = self.shared.transport.datagram(to.id, frame.clone()) {
            core.dialling.insert(to.id, vec![frame]);
            tokio::spawn(self.clone().dial(to));
        }
    }

    async fn dial(self, to: Peer) {
        let dialled = self.shared.transport.connect(Target::Contact(to.contact())).await;
        let waiting = self.shared.core.lock().dialling.remove(&to.id).unwrap_or_default();
        if dialled.is_ok() {
            for frame in waiting {
                // Treat a send error as packet loss.
                let _ = self.shared.transport.datagram(to.id, frame);
            }
        }
    }

    async fn join_through(&self, seed: Target) -> Result<(), SyncError> {
        let peer = self.shared.transport.connect(seed).await?;
        let contact = peer.contact;
        let no_address = || SyncError::Transport(TransportError::NoAddress(contact.id));
        // The seed's generation is unknown, so use 0.
        let peer = Peer::new(&contact, 0).ok_or_else(no_address)?;
        self.shared.core.lock().fed_by = None;
        let ask = async {
            loop {
                let fed = self.shared.fed.notified();
                tokio::pin!(fed);
                fed.as_mut().enable();
                if self.shared.core.lock().fed_by == Some(peer.id) {
                    return;
                }
                self.with_foca(|foca, runtime| {
                    foca.announce(peer, runtime).expect("an announcement fits a packet");
                });
                // Retry if the announcement or its reply was lost.
                let _ = tokio::time::timeout(JOIN_RETRY_INTERVAL, fed).await;
            }
        };
        tokio::time::timeout(JOIN_TIMEOUT, ask).await.map_err(|_| SyncError::TimedOut(JOIN_TIMEOUT))
    }
}

impl Core {
    fn local(&self, now: Timestamp) -> Member {
        let state = if self.left { MemberState::Left } else { MemberState::Alive };
        // Foca does not expose its own incarnation, so only the generation increases here.
        member(self.foca.identity(), 0, state, now)
    }

    /// Rebuilds the snapshot if foca's state changed, and returns the differences as events.
    fn refresh_snapshot(&mut self, now: Timestamp) -> Vec<Event> {
        let me = (!self.left).then(|| *self.foca.identity());
        if me == self.seen_of.0 && self.foca.iter_members().eq(&self.seen_of.1) {
            return Vec::new();
        }
        self.seen_of = (me, self.foca.iter_members().cloned().collect());
        let mut new: Vec<Member> = self.foca.iter_members().map(|there| of_foca(there, now)).collect();
        if !self.left {
            new.push(self.local(now));
        }
        new.sort_unstable_by_key(Member::id);
        let me = self.foca.identity().id;
        let find = |list: &[Member], id| {
            let at = list.binary_search_by_key(&id, Member::id).ok()?;
            Some(list[at].clone())
        };
        let mut events = Vec::new();
        for member in &mut new {
            let event = match find(&self.seen, member.id()) {
                None => Event::Joined as fn(Member) -> Event,
                Some(before) if before.instance != member.instance => Event::Joined,
                Some(before) if before.state != member.state => {
                    if member.state == MemberState::Suspect {
                        Event::Suspected
                    } else {
                        Event::Refuted
                    }
                }
                Some(before) => {
                    member.since = before.since;
                    continue;
                }
            };
            events.push(event(member.clone()));
        }
        let gone = self.seen.iter().filter(|before| find(&new, before.id()).is_none());
        events.extend(gone.map(|gone| Event::Confirmed(Member { state: MemberState::Dead, ..gone.clone() })));
        events.retain(|event| event.member().id() != me);
        self.seen = new.into();
        events
    }
}

fn of_foca(there: &foca::Member<Peer>, now: Timestamp) -> Member {
    let state = match there.state() {
        State::Alive => MemberState::Alive,
        State::Suspect => MemberState::Suspect,
        State::Down => MemberState::Dead,
    };
    member(there.id(), there.incarnation(), state, now)
}

fn member(peer: &Peer, incarnation: foca::Incarnation, state: MemberState, since: Timestamp) -> Member {
    Member {
        contact: Arc::new(peer.contact()),
        state,
        incarnation: Incarnation((peer.generation << 16) | u64::from(incarnation)),
        tags: Arc::default(),
        instance: peer.generation,
        since,
    }
}

impl<T: Transport> FocaMembership<T> {
    /// Runs foca's timers until `stop` is cancelled.
    pub(crate) async fn run_timers(&self, stop: CancellationToken) {
        loop {
            let next = self.shared.core.lock().timers.first_key_value().map(|((at, _), _)| *at);
            let due = async {
                match next {
                    Some(at) => tokio::time::sleep_until(at).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                () = self.shared.wake.notified() => {}
                () = due => self.fire(Instant::now()),
            }
        }
    }

    /// Handles an inbound datagram, dropping it if foca cannot decode it.
    pub(crate) fn receive(&self, from: NodeId, frame: &Frame) {
        let payload = frame.payload();
        let header = PeerCodec.decode_header(payload.as_ref());
        self.with_foca(|foca, runtime| {
            // Errors here are caused by peers, and there is no caller to report them to.
            let _ = foca.handle_data(payload, runtime);
        });
        if header.is_ok_and(|header| header.message == Message::Feed) {
            self.shared.core.lock().fed_by = Some(from);
            self.shared.fed.notify_waiters();
        }
    }
}

impl<T: Transport> Membership for FocaMembership<T> {
    fn local(&self) -> Member {
        self.shared.core.lock().local(self.shared.clock.now())
    }

    fn members(&self) -> Arc<[Member]> {
        self.shared.core.lock().seen.clone()
    }

    fn subscribe(&self) -> EventReceiver {
        self.shared.events.subscribe().into()
    }

    /// Tries the seeds in order and does not remember them.
    async fn join(&self, seeds: Vec<Target>) -> Result<Joined, MembershipError> {
        let had_left = std::mem::take(&mut self.shared.core.lock().left);
        if had_left {
            self.with_foca(|foca, runtime| {
                let next = foca.identity().next_generation();
                foca.change_identity(next, runtime).expect("the next generation is a distinct identity");
            });
        }
        let mut failures = Vec::new();
        let mut joined = Joined::default();
        for target in seeds {
            match self.join_through(target.clone()).await {
                Ok(()) => {
                    joined.seeds = 1;
                    joined.members = self.members().len();
                    return Ok(joined);
                }
                Err(SyncError::Transport(TransportError::Myself)) => {}
                Err(cause) => failures.push(SeedFailure { target, cause }),
            }
        }
        joined.members = self.members().len();
        if failures.is_empty() { Ok(joined) } else { Err(MembershipError::Unreachable(failures)) }
    }

    /// Returns immediately, because foca sends its leave once to a few members without acknowledgement.
    async fn leave(&self, _timeout: Duration) -> Result<(), MembershipError> {
        self.shared.core.lock().left = true;
        self.with_foca(|foca, runtime| {
            foca.leave_cluster(runtime).expect("a leave message fits in a packet");
        });
        Ok(())
    }

    fn set_tags(&self, _tags: Tags) -> Result<(), MembershipError> {
        Err(MembershipError::Unsupported("tags"))
    }
}

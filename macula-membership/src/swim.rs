//! The [`Swim`] handle, which connects the state machine to a transport.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use arc_swap::ArcSwap;
use macula_proto::erase::boxed;
use macula_proto::{Clock, Contact, Frame, NodeId, Signer, Verifier};
use macula_transport::tasks::TaskSet;
use macula_transport::{FairLimiter, PeerEvent, ResetCode, StreamTx as _, Target, Transport, TransportError};
use parking_lot::Mutex;
use tokio::sync::{Notify, broadcast, watch};

use crate::driver::SwimDriver;
use crate::exchange::{self, join_through};
use crate::inbox::{Inbox, Input};
use crate::machine::{Machine, MachineParts};
use crate::member::check_tags;
use crate::metrics::{Refused, SwimMetrics};
use crate::segment::SegmentLookup;
use crate::shared::{SEEDS_MAX, Shared, Snapshot};
use crate::{
    EventReceiver, Incarnation, Joined, Member, MemberState, Membership, MembershipError, SeedFailure,
    SwimConfig, SyncError, Tags, TagsError, Voucher,
};

/// Maximum number of concurrent syncs served for one peer. A peer needs two if it joins through two addresses
/// of this node.
const SYNCS_PER_PEER_MAX: usize = 2;

/// An inbound sync waits for at most this fraction of the stream timeout until another one has filled the member list,
/// and a private member's for as long again to be admitted.
const FILLING_WAIT_DIVISOR: u32 = 4;

const ADMISSION_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Number of protocol periods without any message after which a node has lost contact. It exceeds the
/// slowest probe interval that the default `health_max` allows.
const SILENT_PERIODS: u32 = 10;

/// Lower bound for that time, so that a short protocol period does not turn a brief stall into an outage.
const SILENCE_MIN: Duration = Duration::from_secs(10);

/// A [`Membership`] that runs SWIM over a transport. Clones are cheap and refer to the same node.
///
/// The caller must run a [`SwimDriver`] and forward inbound traffic to [`on_datagram`](Self::on_datagram),
/// [`on_stream`](Self::on_stream) and [`on_peer`](Self::on_peer).
pub struct Swim<T: Transport> {
    pub(crate) shared: Arc<Shared<T>>,
}

impl<T: Transport> Clone for Swim<T> {
    fn clone(&self) -> Self {
        Self { shared: self.shared.clone() }
    }
}

impl<T: Transport> std::fmt::Debug for Swim<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Swim({}, {} members)", self.shared.id.short(), self.shared.metrics.members.get())
    }
}

/// Optional settings of a [`Swim`].
#[derive(Clone, Debug, Default)]
pub struct SwimOptions {
    /// Protocol parameters, which must pass [`SwimConfig::validate`].
    pub config: SwimConfig,
    /// The initial tags.
    pub tags: Tags,
    /// Lower bound for the initial incarnation, typically a persisted incarnation plus one. The wall clock is
    /// used if it is higher.
    pub incarnation_min: Incarnation,
}

impl<T: Transport> Swim<T> {
    /// Creates a membership that contains only this node, and its driver.
    ///
    /// `signer` must hold the key of the transport's identity. `seed` initialises the random number
    /// generator.
    pub fn new(
        transport: T,
        config: SwimConfig,
        signer: Arc<dyn Signer>,
        verifier: Arc<dyn Verifier>,
        clock: Arc<dyn Clock>,
        seed: u64,
    ) -> (Self, SwimDriver<T>) {
        let options = SwimOptions { config, ..SwimOptions::default() };
        Self::with_options(transport, options, signer, verifier, clock, seed)
            .expect("empty tags are always valid")
    }

    /// Like [`new`](Self::new), but also accepts initial tags and a persisted incarnation.
    ///
    /// # Errors
    /// [`TagsError`] if the tags exceed the limits.
    pub fn with_options(
        transport: T,
        options: SwimOptions,
        signer: Arc<dyn Signer>,
        verifier: Arc<dyn Verifier>,
        clock: Arc<dyn Clock>,
        seed: u64,
    ) -> Result<(Self, SwimDriver<T>), TagsError> {
        let SwimOptions { config, tags, incarnation_min } = options;
        check_tags(&tags)?;
        let metrics = SwimMetrics::default();
        let parts = MachineParts {
            config: config.clone(),
            contact: transport.local(),
            tags,
            incarnation_min,
            signer,
            verifier,
            metrics: metrics.clone(),
            unix: clock.unix(),
            seed,
        };
        let machine = Machine::new(parts, clock.now());
        let version = machine.version();
        let snapshot = Snapshot { version, members: Arc::new([machine.local()]) };
        let shared = Shared {
            id: machine.id(),
            transport,
            inbox: Inbox::new(config.queue_max),
            wake: Notify::new(),
            machine: Mutex::new(machine),
            version: AtomicU64::new(version),
            snapshot: ArcSwap::from_pointee(snapshot),
            events: broadcast::channel(config.events_max).0,
            departed: watch::channel(false).0,
            seeds: Mutex::default(),
            joining: tokio::sync::Mutex::default(),
            filling: tokio::sync::Mutex::default(),
            answering: FairLimiter::new(config.syncs_max, SYNCS_PER_PEER_MAX),
            last_heard: Mutex::new(clock.now()),
            metrics,
            clock,
            config,
        };
        let swim = Self { shared: Arc::new(shared) };
        let driver = swim.driver();
        Ok((swim, driver))
    }

    /// Creates a driver to replace one that has ended. It resumes with the same state. Run only one at a
    /// time.
    pub fn driver(&self) -> SwimDriver<T> {
        SwimDriver::new(self.shared.clone())
    }

    /// Returns the membership metrics.
    pub fn metrics(&self) -> &SwimMetrics {
        &self.shared.metrics
    }

    /// Returns the number of [`members`](Membership::members) in constant time.
    pub fn members_len(&self) -> usize {
        let machine = self.shared.machine.lock();
        if machine.has_left() { 1 } else { machine.members_len() }
    }

    /// Returns whether `id` is one of the [`members`](Membership::members), in constant time.
    pub fn is_member(&self, id: &NodeId) -> bool {
        let machine = self.shared.machine.lock();
        let is_there = machine.state_of(id).is_some_and(MemberState::is_present);
        if machine.has_left() { *id == machine.id() } else { is_there }
    }

    /// Returns the dead and departed members that are still remembered. Locks the state machine while it
    /// scans the member list.
    pub fn gone(&self) -> BTreeMap<NodeId, MemberState> {
        self.shared.machine.lock().gone().collect()
    }

    /// Returns the last known details of dead and departed members, sorted by id. Departed members have no
    /// addresses or tags.
    pub fn gone_members(&self) -> Vec<Member> {
        let mut gone: Vec<Member> = self.shared.machine.lock().gone_members().collect();
        gone.sort_unstable_by_key(Member::id);
        gone
    }

    /// Encodes the member list for [`import_members`](Self::import_members). Returns `None` unless some member is
    /// private, since the list is cheap to transfer otherwise.
    pub fn export_members(&self) -> Option<Vec<u8>> {
        let machine = self.shared.machine.lock();
        machine.dormant.export(&machine.topology)
    }

    /// Supplies the member list of an earlier run, so that only its changes have to be transferred. Its members are not
    /// listed until a peer confirms them. Damaged entries are ignored.
    pub fn import_members(&self, saved: Vec<u8>) {
        self.shared.machine.lock().dormant.import(saved.into());
    }

    /// Starts to leave, and tells the other members not to expect this node back. Call
    /// [`leave`](Membership::leave) afterwards to wait for their acknowledgements.
    pub fn leave_for_good(&self) {
        self.shared.with_machine(Machine::leave_for_good);
    }

    /// Returns whether `id` has called [`leave_for_good`](Self::leave_for_good), until this node forgets it.
    pub fn has_left_for_good(&self, id: &NodeId) -> bool {
        self.shared.machine.lock().has_left_for_good(id)
    }

    /// Replaces the set of expelled members. They are marked dead immediately, and may rejoin once a later
    /// call omits them.
    pub fn set_expelled(&self, expelled: BTreeSet<NodeId>) {
        self.shared.with_machine(|machine, now, out| machine.set_expelled(now, expelled, out));
    }

    /// Limits the members that `voucher` does not vouch for to 256. In a mesh with certificates, this
    /// prevents a node from filling the member list with fake members.
    pub fn set_voucher(&self, voucher: Voucher) {
        self.shared.with_machine(|machine, _, _| machine.set_voucher(voucher));
    }

    /// Hides the private members of different segments from each other. See [`Machine::set_segments`].
    pub fn set_segments(&self, lookup: SegmentLookup) {
        self.shared.with_machine(|machine, _, _| machine.set_segments(lookup));
    }

    /// Returns the contact of another process that uses this node's key, if one sent a statement in the last
    /// minute. Other members see only one of the two processes.
    pub fn rival(&self) -> Option<Arc<Contact>> {
        self.shared.machine.lock().rival(self.shared.clock.now())
    }

    /// Returns the time since this node last heard from any member, once that is at least ten protocol periods
    /// and 10 s. A node without other members hears nothing either.
    ///
    /// A node that normally hears only heartbeats must also have missed them from all of its hubs or dependants.
    ///
    /// The member list shows an outage much later, because a node whose probes all fail assumes that it is at
    /// fault and slows its failure detector (Lifeguard §IV-A).
    pub fn silence(&self) -> Option<Duration> {
        let last_heard = *self.shared.last_heard.lock();
        let now = self.shared.clock.now();
        let silence = now.since(last_heard);
        if silence < SILENCE_MIN.max(self.shared.config.protocol_period * SILENT_PERIODS) {
            return None;
        }
        let machine = self.shared.machine.lock();
        let topology = &machine.topology;
        (!topology.relies_on_heartbeats() || machine.prober.is_cut_off(now, topology)).then_some(silence)
    }

    /// Reports that `id` has left traffic or a dial unanswered. If either node is private and the member is
    /// therefore not probed frequently, it is probed at once.
    pub fn probe(&self, id: NodeId) {
        self.shared.with_machine(|machine, now, out| machine.on_unanswered(now, id, out));
    }

    fn note_contact(&self) {
        *self.shared.last_heard.lock() = self.shared.clock.now();
    }

    /// Queues an inbound membership datagram without blocking. If the queue is full, it is dropped and
    /// counted.
    pub fn on_datagram(&self, from: NodeId, frame: Frame) {
        self.note_contact();
        if self.shared.inbox.push_datagram(from, frame) {
            self.shared.wake.notify_one();
        } else {
            self.shared.metrics.refuse(Refused::QueueFull);
        }
    }

    /// Queues a connection event without blocking.
    pub fn on_peer(&self, event: &PeerEvent) {
        let input = match event {
            PeerEvent::Up(peer) => Input::LinkUp(peer.id),
            PeerEvent::Down { id, .. } => Input::LinkDown(*id),
            _ => return,
        };
        self.shared.inbox.push_link(input);
        self.shared.wake.notify_one();
    }

    /// Serves an inbound stream whose first frame belongs to this layer. Returns when the stream is finished.
    pub async fn on_stream(&self, from: NodeId, first: Frame, mut tx: T::Tx, mut rx: T::Rx) {
        self.note_contact();
        let timeout = self.shared.config.stream_timeout;
        // All sites return to a restarted hub at once. They wait, since each retry would cross an uplink.
        let may_wait = {
            let machine = self.shared.machine.lock();
            machine.topology.is_private(&from) || machine.dormant.is_private(&from)
        };
        let admission = async {
            loop {
                match self.shared.answering.begin(from) {
                    None if may_wait => tokio::time::sleep(ADMISSION_POLL_INTERVAL).await,
                    permit => return permit,
                }
            }
        };
        let Ok(Some(_permit)) = tokio::time::timeout(timeout / FILLING_WAIT_DIVISOR, admission).await else {
            self.shared.metrics.refuse(Refused::Overloaded);
            tx.reset(ResetCode::OVERLOADED);
            return;
        };
        // After a restart, one peer supplies the member list while the others wait, or each would send all of it.
        let turn = tokio::time::timeout(timeout / FILLING_WAIT_DIVISOR, self.shared.filling.lock()).await;
        let _turn = turn.ok().filter(|_| self.shared.machine.lock().members_len() == 1);
        let respond = exchange::respond(&self.shared, from, &first, &mut tx, &mut rx);
        let outcome = tokio::time::timeout(timeout, respond).await;
        if let Ok(Err(SyncError::Protocol(_))) = outcome {
            self.shared.metrics.refuse(Refused::Garbage);
            tx.reset(ResetCode::PROTOCOL);
        }
    }
}

impl<T: Transport> Membership for Swim<T> {
    fn local(&self) -> Member {
        self.shared.machine.lock().local()
    }

    fn members(&self) -> Arc<[Member]> {
        self.shared.members()
    }

    fn subscribe(&self) -> EventReceiver {
        EventReceiver::from(self.shared.events.subscribe())
    }

    async fn join(&self, mut seeds: Vec<Target>) -> Result<Joined, MembershipError> {
        seeds.truncate(SEEDS_MAX);
        self.shared.remember(&seeds);
        self.shared.departed.send_replace(false);
        self.shared.with_machine(|machine, now, _| machine.rejoin(now));
        let mut attempts = TaskSet::default();
        for target in seeds {
            let shared = self.shared.clone();
            attempts.spawn(boxed(async move { (join_through(&shared, target.clone()).await, target) }));
        }
        let mut failures = Vec::new();
        while let Some(done) = attempts.join_next().await {
            match done {
                Ok((Ok(()), _)) => {
                    self.note_contact();
                    attempts.detach_all();
                    return Ok(Joined { seeds: 1, members: self.members().len() });
                }
                Ok((Err(SyncError::Transport(TransportError::Myself)), _)) | Err(_) => {}
                Ok((Err(cause), target)) => failures.push(SeedFailure { target, cause }),
            }
        }
        if failures.is_empty() {
            return Ok(Joined { seeds: 0, members: self.members().len() });
        }
        Err(MembershipError::Unreachable(failures))
    }

    async fn leave(&self, timeout: Duration) -> Result<(), MembershipError> {
        let mut departed = self.shared.departed.subscribe();
        self.shared.with_machine(Machine::leave);
        match tokio::time::timeout(timeout, departed.wait_for(|departed| *departed)).await {
            Ok(_) => Ok(()),
            Err(_) => Err(MembershipError::GoodbyeUnheard(timeout)),
        }
    }

    fn set_tags(&self, tags: Tags) -> Result<(), MembershipError> {
        Ok(self.shared.with_machine(|machine, now, out| machine.set_tags(now, tags, out))?)
    }
}

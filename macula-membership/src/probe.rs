//! Direct and indirect probes, and relaying of probes for other members.
//!
//! ```text
//!   not linked          linked    half the time    no ack in time    half the time     no ack in time
//!   Dialling ──────────▶ Direct ────────▶ Repeated ────────▶ Indirect ────────▶ Last ────────────▶ suspect
//!      │   dial failed      │ ack            │ ack             │                  │ ack, from the target or a helper
//!      └────────────────────┼────────────────┼────▶ Indirect   │                  │
//!                           ▼                ▼                 ▼                  ▼
//!                         done             done              done               done
//! ```
//!
//! Datagrams can be lost, and a false suspicion costs every member a message, so each phase is retried. A
//! member is suspected only after four direct pings and two through each helper. At 5 % packet loss this
//! gives about one false suspicion in ten million probes, compared with one in 2,000 for SWIM as published.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use macula_proto::{NodeId, Timestamp};
use rand::RngExt as _;
use rand::rngs::StdRng;

use crate::disseminator::{Disseminator, sample};
use crate::effect::{Effect, Effects};
use crate::health::LocalHealth;
use crate::message::{Packet, PacketKind, UnconfirmedSuspicion, Update};
use crate::metrics::{Refused, SwimMetrics};
use crate::queues::Queue;
use crate::roster::Entry;
use crate::topology::Topology;
use crate::{Incarnation, MemberState, SwimConfig};

/// Maximum number of concurrent probes.
const PROBES_MAX: usize = 16;

/// Indirect probe timeout, as a multiple of the direct timeout. Helpers send a nack after 0.8 timeouts, and
/// the remainder covers the round trip.
const INDIRECT_TIMEOUTS: f64 = 1.2;

/// Maximum silence while a connection to or from a private member changes its path. Another relay takes over
/// within 1.5 s, and a failed direct path falls back to a relay within 3 s.
const PATH_CHANGE_MAX: Duration = Duration::from_secs(3);

/// Minimum direct and indirect probe timeouts across an uplink. A mobile radio takes hundreds of milliseconds to
/// wake up, and every needless retry is paid for.
const UPLINK_DIRECT_TIMEOUT: Duration = Duration::from_secs(2);
const UPLINK_INDIRECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Time after which a probe counts as unanswered, for a node that hears only heartbeats.
const UNANSWERED_MIN: Duration = Duration::from_secs(7);

/// Maximum number of concurrent probes on behalf of other members.
const RELAYS_MAX: usize = 128;

/// Maximum number of members queued for an extra probe.
const CHECKS_MAX: usize = 64;

/// The running probes, and the measurements from which their timeouts follow.
#[derive(Debug)]
pub(crate) struct Prober {
    config: SwimConfig,
    metrics: SwimMetrics,
    health: LocalHealth,
    /// Peers being dialled for a probe.
    dials: BTreeSet<NodeId>,
    probes: BTreeMap<u64, Probe>,
    relays: BTreeMap<u64, Relay>,
    /// Members queued for an extra probe, each with the incarnation at which a peer reported it dead, if any.
    checks: VecDeque<(NodeId, Option<Incarnation>)>,
    /// Smoothed round-trip times of the overlay's neighbours.
    rtts: BTreeMap<NodeId, Duration>,
    sequence: u64,
    round: u32,
    next_period: Timestamp,
    /// Start of the first probe of each live member since the latest packet from any member.
    unanswered_since: BTreeMap<NodeId, Timestamp>,
}

/// The inputs and outputs of one call of a [`Prober`].
pub(crate) struct ProbeContext<'a> {
    pub(crate) now: Timestamp,
    pub(crate) topology: &'a Topology,
    pub(crate) disseminator: &'a mut Disseminator,
    pub(crate) rng: &'a mut StdRng,
    pub(crate) out: &'a mut Effects,
}

/// A probe started by this node.
#[derive(Debug)]
struct Probe {
    target: NodeId,
    deadline: Timestamp,
    phase: Phase,
    sent: Timestamp,
    helpers: Vec<NodeId>,
    nacks: u32,
    /// Incarnation at which a peer reported the target dead. Included in the ping so that the target can
    /// refute it.
    notice: Option<Incarnation>,
    /// The target's incarnation at the start of the probe. A newer statement counts as an ack.
    incarnation: Incarnation,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    Dialling,
    Direct,
    /// The direct ping was resent in case it was lost.
    Repeated,
    /// Ping requests were sent to the helpers.
    Indirect,
    /// Ping requests were resent to the helpers that have not responded.
    Last,
}

/// A probe on behalf of another member.
#[derive(Debug)]
struct Relay {
    origin: NodeId,
    origin_sequence: u64,
    target: NodeId,
    pinged: bool,
    /// When to send a nack. `None` once it has been sent.
    nack: Option<Timestamp>,
    expires: Timestamp,
}

impl Relay {
    fn deadline(&self) -> Timestamp {
        self.nack.unwrap_or(self.expires)
    }
}

impl Prober {
    pub(crate) fn new(config: SwimConfig, metrics: SwimMetrics, first_period: Timestamp) -> Self {
        Self {
            health: LocalHealth::new(config.health_max),
            config,
            metrics,
            dials: BTreeSet::new(),
            probes: BTreeMap::new(),
            relays: BTreeMap::new(),
            checks: VecDeque::new(),
            rtts: BTreeMap::new(),
            sequence: 0,
            round: 0,
            next_period: first_period,
            unanswered_since: BTreeMap::new(),
        }
    }

    /// Forgets all members, because this node rejoins.
    pub(crate) fn reset(&mut self, first_period: Timestamp) {
        self.checks.clear();
        self.rtts.clear();
        self.next_period = first_period;
        self.unanswered_since.clear();
    }

    /// Abandons all probes, and returns an unused sequence number for the pings that announce a leave.
    pub(crate) fn stop(&mut self) -> u64 {
        self.probes.clear();
        self.relays.clear();
        self.next_sequence()
    }

    /// Cancels the probes of a dead or departed member.
    pub(crate) fn forget(&mut self, id: &NodeId) {
        self.probes.retain(|_, probe| probe.target != *id);
        self.rtts.remove(id);
        self.unanswered_since.remove(id);
    }

    pub(crate) fn cancel_dials(&mut self) {
        self.dials.clear();
        self.probes.retain(|_, probe| probe.phase != Phase::Dialling);
    }

    pub(crate) fn deadline(&self) -> Timestamp {
        let probes = self.probes.values().map(|probe| probe.deadline);
        probes.chain(self.relays.values().map(Relay::deadline)).fold(self.next_period, Ord::min)
    }

    pub(crate) const fn health(&self) -> LocalHealth {
        self.health
    }

    /// Returns whether every hub and dependant has missed an occasion to be heard. One failed member proves nothing
    /// about the others, which are silent between their heartbeats.
    pub(crate) fn is_cut_off(&self, now: Timestamp, topology: &Topology) -> bool {
        let is_unanswered =
            |id: NodeId| self.unanswered_since.get(&id).is_some_and(|at| now.since(*at) >= UNANSWERED_MIN);
        self.unanswered_since.keys().copied().any(is_unanswered)
            && topology.hubs().all(is_unanswered)
            && topology.dependants().all(|id| is_unanswered(id) || topology.is_heartbeat_overdue(now, &id))
    }

    pub(crate) fn queues(&self) -> [Queue; 4] {
        let queue = |name, len, max| Queue { name, len, max };
        [
            queue("probes", self.probes.len(), PROBES_MAX),
            queue("relays", self.relays.len(), RELAYS_MAX),
            queue("checks", self.checks.len(), CHECKS_MAX),
            queue("dials", self.dials.len(), self.config.dials_max),
        ]
    }

    /// Records a packet from any member.
    pub(crate) fn on_heard(&mut self, is_from_dependant: bool) {
        self.unanswered_since.clear();
        if is_from_dependant {
            // A lone hub sends no probes that could restore its health.
            self.health.improve();
        }
    }

    /// Records that this node had to refute a suspicion.
    pub(crate) fn on_suspected(&mut self) {
        self.health.worsen(1);
    }

    /// Returns whether a protocol period begins, and schedules the next one if so.
    pub(crate) fn poll_period(&mut self, now: Timestamp) -> bool {
        let is_due = now >= self.next_period;
        if is_due {
            self.next_period = now + self.health.scale(self.config.protocol_period);
        }
        is_due
    }

    /// Returns the sequence numbers of the probes whose phase has timed out.
    pub(crate) fn due(&self, now: Timestamp) -> Vec<u64> {
        self.probes.iter().filter(|(_, probe)| probe.deadline <= now).map(|(sequence, _)| *sequence).collect()
    }

    /// Moves a [due](Self::due) probe to its next phase. Returns the member to accuse if it has failed.
    pub(crate) fn advance(&mut self, sequence: u64, cx: &mut ProbeContext<'_>) -> Option<NodeId> {
        match self.probes.get(&sequence)?.phase {
            Phase::Direct => self.repeat(sequence, cx),
            Phase::Dialling | Phase::Repeated => self.probe_indirectly(sequence, cx),
            Phase::Indirect => self.retry_indirect(sequence, cx),
            Phase::Last => return self.fail_probe(cx.topology, sequence),
        }
        None
    }

    /// Starts the probes for one protocol period: the successor on the next ring (occasionally a random
    /// member instead) and one queued member. `suspects` are the members that only this node suspects.
    pub(crate) fn probe_next(&mut self, suspects: &[NodeId], cx: &mut ProbeContext<'_>) {
        self.round = self.round.wrapping_add(1);
        let every = self.config.random_probe_every;
        let is_random = every > 0 && self.round.is_multiple_of(every);
        let random = if is_random { random_member(cx.topology, cx.rng) } else { None };
        if let Some(target) = random.or_else(|| cx.topology.overlay().successor(self.round as usize)) {
            self.start_probe(target, None, cx);
        }
        while let Some((id, notice)) = self.checks.pop_front() {
            // Skip a member that has already refuted the notice with a newer incarnation. Without a notice,
            // probe it only if it is still a neighbour.
            let due = |entry: &Entry| {
                let wanted = notice
                    .map_or(cx.topology.overlay().contains(&id), |reported| reported >= entry.incarnation());
                entry.state().is_present() && wanted
            };
            if cx.topology.roster().get(&id).is_some_and(due) {
                self.start_probe(id, notice, cx);
                break;
            }
        }
        self.probe_suspect(suspects, cx);
        if self.checks.iter().any(|(id, _)| cx.topology.overlay().contains(id)) {
            self.next_period = self.next_period.min(cx.now + self.config.gossip_interval);
        }
    }

    /// Probes a random member that only this node suspects. Other members may have rejected the accusation,
    /// so this node has to resolve the suspicion itself.
    fn probe_suspect(&mut self, suspects: &[NodeId], cx: &mut ProbeContext<'_>) {
        if !suspects.is_empty() {
            let id = suspects[cx.rng.random_range(0..suspects.len())];
            self.start_probe(id, None, cx);
        }
    }

    /// Schedules early probes of unconnected successors, which dials them. Called when the neighbours change.
    pub(crate) fn link_successors(&mut self, topology: &Topology, now: Timestamp) {
        let unlinked = |id: &NodeId| !topology.links().contains(id) && !self.dials.contains(id);
        let unlinked: Vec<NodeId> = topology.overlay().successors().filter(unlinked).collect();
        for id in unlinked {
            self.check_soon(now, id);
        }
    }

    /// Schedules a probe of a neighbour before the end of the protocol period.
    pub(crate) fn check_soon(&mut self, now: Timestamp, id: NodeId) {
        if self.check(id, None) {
            self.next_period = self.next_period.min(now + self.config.gossip_interval);
        }
    }

    /// Queues an extra probe. Returns `false` if one is already queued or the queue is full.
    pub(crate) fn check(&mut self, id: NodeId, notice: Option<Incarnation>) -> bool {
        let waits = self.checks.iter().any(|(other, _)| *other == id);
        let room = !waits && self.checks.len() < CHECKS_MAX;
        if room {
            self.checks.push_back((id, notice));
        }
        room
    }

    pub(crate) fn on_ack(&mut self, from: NodeId, sequence: u64, cx: &mut ProbeContext<'_>) {
        if let Some(probe) = self.probes.get(&sequence)
            && (probe.target == from || probe.helpers.contains(&from))
        {
            // Only a direct ack of a ping that was sent once is a valid RTT sample (Karn's algorithm).
            if probe.target == from && probe.phase == Phase::Direct {
                let took = cx.now - probe.sent;
                self.metrics.round_trips.observe(took);
                self.learn_rtt(cx.topology, from, took);
            }
            self.probes.remove(&sequence);
            self.health.improve();
        } else if self.relays.get(&sequence).is_some_and(|relay| relay.target == from)
            && let Some(relay) = self.relays.remove(&sequence)
        {
            cx.send(relay.origin, Packet::new(PacketKind::Ack, relay.origin_sequence, Vec::new()));
        }
    }

    pub(crate) fn on_nack(&mut self, from: NodeId, sequence: u64) {
        if let Some(probe) = self.probes.get_mut(&sequence)
            && let Some(at) = probe.helpers.iter().position(|helper| *helper == from)
        {
            // Count each helper's nack once. The helper stays in the list because a late ack is still valid.
            if at >= probe.nacks as usize {
                probe.helpers.swap(at, probe.nacks as usize);
                probe.nacks += 1;
            }
        }
    }

    /// Handles a request from `origin` to probe `target`. The request may be a retransmission.
    pub(crate) fn on_ping_req(
        &mut self,
        origin: NodeId,
        origin_sequence: u64,
        target: NodeId,
        cx: &mut ProbeContext<'_>,
    ) {
        if target == cx.topology.me() {
            cx.send(origin, Packet::new(PacketKind::Ack, origin_sequence, Vec::new()));
            return;
        }
        let linked = cx.topology.links().contains(&target);
        let asked = |relay: &Relay| relay.origin == origin && relay.origin_sequence == origin_sequence;
        if let Some((sequence, relay)) = self.relays.iter_mut().find(|(_, relay)| asked(relay)) {
            let sequence = *sequence;
            if linked && relay.target == target {
                cx.ping(target, sequence, None);
            }
            return;
        }
        let contact = cx.topology.roster().contact_of(&target);
        let dialling = self.dials.contains(&target) || self.dials.len() < self.config.dials_max;
        let possible = linked || (contact.is_some() && dialling);
        if !possible || self.relays.len() >= RELAYS_MAX || cx.topology.own().state() == MemberState::Left {
            self.metrics.refuse(Refused::Overloaded);
            cx.send(origin, Packet::new(PacketKind::Nack, origin_sequence, Vec::new()));
            return;
        }
        let sequence = self.next_sequence();
        let nack = cx.now + self.config.probe_timeout.mul_f64(0.8);
        let expires = cx.now + self.config.probe_timeout * 4;
        let relay = Relay { origin, origin_sequence, target, pinged: linked, nack: Some(nack), expires };
        self.relays.insert(sequence, relay);
        if linked {
            cx.ping(target, sequence, None);
        } else if let Some(contact) = contact
            && self.dials.insert(target)
        {
            cx.out.push(Effect::Connect(contact));
        }
    }

    /// Sends the pings that were waiting for a connection to `id`.
    pub(crate) fn on_link_up(&mut self, id: NodeId, cx: &mut ProbeContext<'_>) {
        self.dials.remove(&id);
        let timeout = self.direct_timeout(cx.topology, &id);
        let mut pings = Vec::new();
        for (sequence, probe) in &mut self.probes {
            if probe.target == id && probe.phase == Phase::Dialling {
                probe.phase = Phase::Direct;
                probe.sent = cx.now;
                probe.deadline = cx.now + timeout / 2;
                pings.push((*sequence, probe.notice));
            }
        }
        for (sequence, relay) in &mut self.relays {
            if relay.target == id && !relay.pinged {
                relay.pinged = true;
                pings.push((*sequence, None));
            }
        }
        for (sequence, notice) in pings {
            cx.ping(id, sequence, notice);
        }
    }

    /// Handles a failed dial by probing indirectly, or by abandoning the probe if the cause was `local`.
    pub(crate) fn on_dial_failed(&mut self, id: NodeId, local: bool, cx: &mut ProbeContext<'_>) {
        self.dials.remove(&id);
        if cx.topology.links().contains(&id) {
            return;
        }
        let waiting = |probe: &Probe| probe.target == id && probe.phase == Phase::Dialling;
        if local {
            self.probes.retain(|_, probe| !waiting(probe));
            return;
        }
        let failed: Vec<u64> =
            self.probes.iter().filter(|(_, probe)| waiting(probe)).map(|(sequence, _)| *sequence).collect();
        for sequence in failed {
            self.probe_indirectly(sequence, cx);
        }
    }

    pub(crate) fn expire_relays(&mut self, cx: &mut ProbeContext<'_>) {
        let mut nacks = Vec::new();
        self.relays.retain(|_, relay| {
            if relay.nack.is_some_and(|at| at <= cx.now) {
                relay.nack = None;
                nacks.push((relay.origin, relay.origin_sequence));
            }
            relay.expires > cx.now
        });
        for (origin, sequence) in nacks {
            cx.send(origin, Packet::new(PacketKind::Nack, sequence, Vec::new()));
        }
    }

    /// Starts a probe unless one is running. Returns `false` if there is no capacity for it.
    pub(crate) fn start_probe(
        &mut self,
        target: NodeId,
        notice: Option<Incarnation>,
        cx: &mut ProbeContext<'_>,
    ) -> bool {
        let probed = self.probes.values().any(|probe| probe.target == target);
        if probed || self.probes.len() >= PROBES_MAX {
            return probed;
        }
        let linked = cx.topology.links().contains(&target);
        if !linked && !self.dial(target, cx) {
            return false;
        }
        self.unanswered_since.entry(target).or_insert(cx.now);
        let sequence = self.next_sequence();
        let (phase, timeout) = if linked {
            (Phase::Direct, self.direct_timeout(cx.topology, &target) / 2)
        } else {
            (Phase::Dialling, self.config.stream_timeout)
        };
        let probe = Probe {
            target,
            deadline: cx.now + timeout,
            phase,
            sent: cx.now,
            helpers: Vec::new(),
            nacks: 0,
            notice,
            incarnation: cx.topology.roster().get(&target).map(Entry::incarnation).unwrap_or_default(),
        };
        self.probes.insert(sequence, probe);
        if linked {
            cx.ping(target, sequence, notice);
        }
        true
    }

    /// Dials `target` unless a dial is already in progress. Returns `false` if it cannot be dialled now.
    fn dial(&mut self, target: NodeId, cx: &mut ProbeContext<'_>) -> bool {
        if self.dials.contains(&target) {
            return true;
        }
        let contact = cx.topology.roster().contact_of(&target);
        let Some(contact) = contact.filter(|_| self.dials.len() < self.config.dials_max) else {
            return false;
        };
        self.dials.insert(target);
        cx.out.push(Effect::Connect(contact));
        true
    }

    /// Resends the ping after half the timeout. That exceeds a round trip, so the ping or its ack was
    /// probably lost.
    fn repeat(&mut self, sequence: u64, cx: &mut ProbeContext<'_>) {
        let Some(probe) = self.probes.get_mut(&sequence) else { return };
        let target = probe.target;
        let notice = probe.notice;
        let half = probe.deadline - probe.sent;
        probe.phase = Phase::Repeated;
        probe.deadline = cx.now + half;
        cx.ping(target, sequence, notice);
    }

    /// Starts an indirect probe after the direct probe failed (SWIM §3.1).
    fn probe_indirectly(&mut self, sequence: u64, cx: &mut ProbeContext<'_>) {
        let Some(probe) = self.probes.get(&sequence) else { return };
        let target = probe.target;
        let notice = probe.notice;
        self.metrics.probes_failed.inc();
        let helpers = choose_helpers(cx.topology, &target, self.config.indirect_count, cx.rng);
        let wait = self.indirect_timeout(cx.topology, &target) / 2;
        let may_change_path = cx.topology.is_private(&target) || cx.topology.is_private(&cx.topology.me());
        if let Some(probe) = self.probes.get_mut(&sequence) {
            probe.phase = Phase::Indirect;
            probe.deadline = cx.now + wait;
            if may_change_path {
                // Send the last ping only once a new path would be working.
                probe.deadline = probe.deadline.max(probe.sent + PATH_CHANGE_MAX);
            }
            probe.helpers = helpers;
        }
        self.send_ping_reqs(sequence, target, notice, cx);
    }

    /// Resends the ping requests after half the indirect timeout.
    fn retry_indirect(&mut self, sequence: u64, cx: &mut ProbeContext<'_>) {
        let Some(target) = self.probes.get(&sequence).map(|probe| probe.target) else { return };
        let wait = self.indirect_timeout(cx.topology, &target) / 2;
        let Some(probe) = self.probes.get_mut(&sequence) else { return };
        probe.phase = Phase::Last;
        probe.deadline = cx.now + wait;
        let notice = probe.notice;
        self.send_ping_reqs(sequence, target, notice, cx);
    }

    /// Pings the target again if it is connected, and sends a ping request to each helper that has not sent a
    /// nack.
    fn send_ping_reqs(
        &mut self,
        sequence: u64,
        target: NodeId,
        notice: Option<Incarnation>,
        cx: &mut ProbeContext<'_>,
    ) {
        let Some(probe) = self.probes.get(&sequence) else { return };
        let open = probe.helpers[probe.nacks as usize..].to_vec();
        if cx.topology.links().contains(&target) {
            cx.ping(target, sequence, notice);
        }
        for helper in open {
            cx.send(
                helper,
                Packet { kind: PacketKind::PingReq, sequence, target: Some(target), updates: Vec::new() },
            );
        }
    }

    /// Returns the indirect probe timeout, which is at least four round trips and is scaled by local health.
    fn indirect_timeout(&self, topology: &Topology, target: &NodeId) -> Duration {
        let rtt = self.rtts.get(target).copied().unwrap_or_default();
        let min = if topology.is_across_uplink(target) { UPLINK_INDIRECT_TIMEOUT } else { Duration::ZERO };
        self.health.scale(self.config.probe_timeout.mul_f64(INDIRECT_TIMEOUTS).max(rtt * 4)).max(min)
    }

    /// Fails a probe, and returns its target if that is to be accused. Missing nacks suggest a local problem and raise
    /// the local health score (Lifeguard §IV-A).
    fn fail_probe(&mut self, topology: &Topology, sequence: u64) -> Option<NodeId> {
        let probe = self.probes.remove(&sequence)?;
        let asked = probe.helpers.len() as u32;
        // A lone hub never has helpers, so their absence says nothing about its health.
        let is_isolated = asked == 0 && !topology.is_dependant(&probe.target);
        self.health.worsen(if is_isolated { 1 } else { asked - probe.nacks });
        (topology.roster().get(&probe.target)?.incarnation() == probe.incarnation).then_some(probe.target)
    }

    /// Returns the direct probe timeout, which is at least three round trips and is scaled by local health.
    fn direct_timeout(&self, topology: &Topology, target: &NodeId) -> Duration {
        let rtt = self.rtts.get(target).copied().unwrap_or_default();
        let min = if topology.is_across_uplink(target) { UPLINK_DIRECT_TIMEOUT } else { Duration::ZERO };
        self.health.scale(self.config.probe_timeout.max(rtt * 3)).max(min)
    }

    fn learn_rtt(&mut self, topology: &Topology, id: NodeId, sample: Duration) {
        if !topology.overlay().contains(&id) {
            return;
        }
        // Exponential moving average with a gain of 1/8 (RFC 6298 §2).
        let smoothed = self.rtts.get(&id).map_or(sample, |old| (*old * 7 + sample) / 8);
        self.rtts.insert(id, smoothed);
        if self.rtts.len() > 4 * self.config.rings {
            self.rtts.retain(|id, _| topology.overlay().contains(id));
        }
    }

    fn next_sequence(&mut self) -> u64 {
        self.sequence += 1;
        self.sequence
    }
}

impl ProbeContext<'_> {
    fn send(&mut self, to: NodeId, packet: Packet) {
        self.disseminator.send(self.topology, to, packet, self.out);
    }

    fn ping(&mut self, target: NodeId, sequence: u64, notice: Option<Incarnation>) {
        let mut updates = self.topology.roster().updates_to_refute(&target);
        if let Some(incarnation) = notice.filter(|_| updates.is_empty()) {
            updates.push(Update::Doubt(UnconfirmedSuspicion { id: target, incarnation }));
        }
        self.send(target, Packet::new(PacketKind::Ping, sequence, updates));
    }
}

/// Chooses the helpers of an indirect probe: the target's hubs, then members that are not private, then
/// private ones. Those would need a new relayed connection, and may depend on the relay that has failed.
fn choose_helpers(topology: &Topology, target: &NodeId, count: usize, rng: &mut StdRng) -> Vec<NodeId> {
    let Some(subject) = topology.roster().get(target).map(Entry::statement) else { return Vec::new() };
    let hubs = topology.hubs_of(subject);
    let mut ranks: [Vec<NodeId>; 3] = Default::default();
    let linked =
        topology.links().iter().filter(|id| *id != target).filter_map(|id| topology.roster().get(id));
    for helper in linked.filter(|entry| entry.state() == MemberState::Alive).map(Entry::statement) {
        if !helper.is_private() {
            ranks[usize::from(!hubs.contains(&helper.id()))].push(helper.id());
        } else if hubs.is_empty() || helper.shares_site(subject) {
            // One site does not pay for probing another.
            ranks[2].push(helper.id());
        }
    }
    let mut helpers = Vec::new();
    for mut rank in ranks {
        sample(&mut rank, count - helpers.len(), rng);
        helpers.extend(rank);
    }
    helpers
}

/// Returns a random live or suspected peer, or `None` if eight attempts find none. Private members are
/// skipped unless they are connected, because a relayed dial costs far more than the probe.
pub(crate) fn random_member(topology: &Topology, rng: &mut StdRng) -> Option<NodeId> {
    (0..8).find_map(|_| {
        let entry = topology.roster().at(rng.random_range(0..topology.roster().len()));
        let id = entry.id();
        let is_cheap = !topology.is_private(&id) || topology.links().contains(&id);
        let is_eligible =
            entry.state().is_present() && id != topology.me() && !topology.is_across_uplink(&id);
        (is_eligible && is_cheap).then_some(id)
    })
}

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

use std::time::Duration;

use macula_proto::{NodeId, Timestamp};
use rand::RngExt as _;

use crate::effect::{Effect, Effects};
use crate::machine::{Machine, sample};
use crate::message::{PacketKind, UnconfirmedSuspicion, Update};
use crate::metrics::Refused;
use crate::roster::Entry;
use crate::{Incarnation, MemberState};

/// Maximum number of concurrent probes.
pub(crate) const PROBES_MAX: usize = 16;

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

/// Maximum number of concurrent probes on behalf of other members.
pub(crate) const RELAYS_MAX: usize = 128;

/// Maximum number of members queued for an extra probe.
pub(crate) const CHECKS_MAX: usize = 64;

/// A probe started by this node.
#[derive(Debug)]
pub(crate) struct Probe {
    pub(crate) target: NodeId,
    pub(crate) deadline: Timestamp,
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
pub(crate) struct Relay {
    origin: NodeId,
    origin_sequence: u64,
    target: NodeId,
    pinged: bool,
    /// When to send a nack. `None` once it has been sent.
    nack: Option<Timestamp>,
    expires: Timestamp,
}

impl Relay {
    pub(crate) fn deadline(&self) -> Timestamp {
        self.nack.unwrap_or(self.expires)
    }
}

impl Machine {
    /// Starts the probes for one protocol period: the successor on the next ring (occasionally a random
    /// member instead) and one queued member.
    pub(crate) fn probe_next(&mut self, now: Timestamp, out: &mut Effects) {
        self.probe_round = self.probe_round.wrapping_add(1);
        let every = self.config.random_probe_every;
        let is_random = every > 0 && self.probe_round.is_multiple_of(every);
        let random = if is_random { self.random_member() } else { None };
        if let Some(target) = random.or_else(|| self.overlay.successor(self.probe_round as usize)) {
            self.start_probe(now, target, None, out);
        }
        while let Some((id, notice)) = self.checks.pop_front() {
            // Skip a member that has already refuted the notice with a newer incarnation. Without a notice,
            // probe it only if it is still a neighbour.
            let due = |entry: &Entry| {
                let wanted =
                    notice.map_or(self.overlay.contains(&id), |reported| reported >= entry.incarnation());
                entry.state().is_present() && wanted
            };
            if self.roster.get(&id).is_some_and(due) {
                self.start_probe(now, id, notice, out);
                break;
            }
        }
        self.probe_suspect(now, out);
        if self.checks.iter().any(|(id, _)| self.overlay.contains(id)) {
            self.timers.probe = self.timers.probe.min(now + self.config.gossip_interval);
        }
    }

    /// Probes a random member that only this node suspects. Other members may have rejected the accusation,
    /// so this node has to resolve the suspicion itself.
    fn probe_suspect(&mut self, now: Timestamp, out: &mut Effects) {
        let alone: Vec<NodeId> = self.suspicions.suspected_only_by(&self.me).collect();
        if !alone.is_empty() {
            let id = alone[self.rng.random_range(0..alone.len())];
            self.start_probe(now, id, None, out);
        }
    }

    /// Schedules early probes of unconnected successors, which dials them. Called when the neighbours change.
    pub(crate) fn link_successors(&mut self, now: Timestamp) {
        let unlinked = |id: &NodeId| !self.links.contains(id) && !self.dials.contains(id);
        let unlinked: Vec<NodeId> = self.overlay.successors().filter(unlinked).collect();
        for id in unlinked {
            self.check_soon(now, id);
        }
    }

    /// Schedules a probe of a neighbour before the end of the protocol period.
    pub(crate) fn check_soon(&mut self, now: Timestamp, id: NodeId) {
        if self.check(id, None) {
            self.timers.probe = self.timers.probe.min(now + self.config.gossip_interval);
        }
    }

    /// Queues an extra probe. Returns `false` if one is already queued or the queue is full.
    pub(crate) fn check(&mut self, id: NodeId, notice: Option<Incarnation>) -> bool {
        let waits = self.checks.iter().any(|(other, _)| *other == id);
        let room = !waits && self.checks.len() < CHECKS_MAX && id != self.me;
        if room {
            self.checks.push_back((id, notice));
        }
        room
    }

    pub(crate) fn on_ack(&mut self, now: Timestamp, from: NodeId, sequence: u64, out: &mut Effects) {
        if let Some(probe) = self.probes.get(&sequence)
            && (probe.target == from || probe.helpers.contains(&from))
        {
            // Only a direct ack of a ping that was sent once is a valid RTT sample (Karn's algorithm).
            if probe.target == from && probe.phase == Phase::Direct {
                let took = now - probe.sent;
                self.metrics.round_trips.observe(took);
                self.learn_rtt(from, took);
            }
            self.probes.remove(&sequence);
            self.health.improve();
        } else if self.relays.get(&sequence).is_some_and(|relay| relay.target == from)
            && let Some(relay) = self.relays.remove(&sequence)
        {
            self.send(relay.origin, PacketKind::Ack, relay.origin_sequence, None, Vec::new(), out);
        } else {
            self.on_leave_acked(from, sequence, out);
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
        now: Timestamp,
        origin: NodeId,
        origin_sequence: u64,
        target: NodeId,
        out: &mut Effects,
    ) {
        if target == self.me {
            self.send(origin, PacketKind::Ack, origin_sequence, None, Vec::new(), out);
            return;
        }
        self.check_dependant(now, target, out);
        let linked = self.links.contains(&target);
        let asked = |relay: &Relay| relay.origin == origin && relay.origin_sequence == origin_sequence;
        if let Some((sequence, relay)) = self.relays.iter_mut().find(|(_, relay)| asked(relay)) {
            let sequence = *sequence;
            if linked && relay.target == target {
                self.ping(target, sequence, None, out);
            }
            return;
        }
        let contact = self.roster.get(&target).and_then(Entry::member).map(|member| member.contact);
        let dialling = self.dials.contains(&target) || self.dials.len() < self.config.dials_max;
        let possible = linked || (contact.is_some() && dialling);
        if !possible || self.relays.len() >= RELAYS_MAX || self.leaving.is_some() {
            self.metrics.refuse(Refused::Overloaded);
            self.send(origin, PacketKind::Nack, origin_sequence, None, Vec::new(), out);
            return;
        }
        let sequence = self.next_sequence();
        let nack = now + self.config.probe_timeout.mul_f64(0.8);
        let expires = now + self.config.probe_timeout * 4;
        let relay = Relay { origin, origin_sequence, target, pinged: linked, nack: Some(nack), expires };
        self.relays.insert(sequence, relay);
        if linked {
            self.ping(target, sequence, None, out);
        } else if let Some(contact) = contact
            && self.dials.insert(target)
        {
            out.push(Effect::Connect(contact));
        }
    }

    /// Sends the pings that were waiting for a connection to `id`.
    pub(crate) fn probes_linked(&mut self, now: Timestamp, id: NodeId, out: &mut Effects) {
        let timeout = self.direct_timeout(&id);
        let mut pings = Vec::new();
        for (sequence, probe) in &mut self.probes {
            if probe.target == id && probe.phase == Phase::Dialling {
                probe.phase = Phase::Direct;
                probe.sent = now;
                probe.deadline = now + timeout / 2;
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
            self.ping(id, sequence, notice, out);
        }
    }

    /// Handles a failed dial by probing indirectly, or by abandoning the probe if the cause was `local`.
    pub(crate) fn probes_unlinked(&mut self, now: Timestamp, id: NodeId, local: bool, out: &mut Effects) {
        let waiting = |probe: &Probe| probe.target == id && probe.phase == Phase::Dialling;
        if local {
            self.probes.retain(|_, probe| !waiting(probe));
            return;
        }
        let failed: Vec<u64> =
            self.probes.iter().filter(|(_, probe)| waiting(probe)).map(|(sequence, _)| *sequence).collect();
        for sequence in failed {
            self.probe_indirectly(now, sequence, out);
        }
    }

    pub(crate) fn drop_dialling(&mut self) {
        self.probes.retain(|_, probe| probe.phase != Phase::Dialling);
    }

    pub(crate) fn expire_probes(&mut self, now: Timestamp, out: &mut Effects) {
        let due: Vec<(u64, Phase)> = self
            .probes
            .iter()
            .filter(|(_, probe)| probe.deadline <= now)
            .map(|(sequence, probe)| (*sequence, probe.phase))
            .collect();
        for (sequence, phase) in due {
            match phase {
                Phase::Direct => self.repeat(now, sequence, out),
                Phase::Dialling | Phase::Repeated => self.probe_indirectly(now, sequence, out),
                Phase::Indirect => self.retry_indirect(now, sequence, out),
                Phase::Last => self.fail_probe(now, sequence, out),
            }
        }
    }

    pub(crate) fn expire_relays(&mut self, now: Timestamp, out: &mut Effects) {
        let mut nacks = Vec::new();
        self.relays.retain(|_, relay| {
            if relay.nack.is_some_and(|at| at <= now) {
                relay.nack = None;
                nacks.push((relay.origin, relay.origin_sequence));
            }
            relay.expires > now
        });
        for (origin, sequence) in nacks {
            self.send(origin, PacketKind::Nack, sequence, None, Vec::new(), out);
        }
    }

    /// Starts a probe unless one is running. Returns `false` if there is no capacity for it.
    pub(crate) fn start_probe(
        &mut self,
        now: Timestamp,
        target: NodeId,
        notice: Option<Incarnation>,
        out: &mut Effects,
    ) -> bool {
        let probed = self.probes.values().any(|probe| probe.target == target);
        if probed || self.probes.len() >= PROBES_MAX {
            return probed;
        }
        let linked = self.links.contains(&target);
        if !linked && !self.dial(target, out) {
            return false;
        }
        self.tiers.unanswered_since.get_or_insert(now);
        let sequence = self.next_sequence();
        let (phase, timeout) = if linked {
            (Phase::Direct, self.direct_timeout(&target) / 2)
        } else {
            (Phase::Dialling, self.config.stream_timeout)
        };
        let probe = Probe {
            target,
            deadline: now + timeout,
            phase,
            sent: now,
            helpers: Vec::new(),
            nacks: 0,
            notice,
            incarnation: self.incarnation_of(&target).unwrap_or_default(),
        };
        self.probes.insert(sequence, probe);
        if linked {
            self.ping(target, sequence, notice, out);
        }
        true
    }

    /// Dials `target` unless a dial is already in progress. Returns `false` if it cannot be dialled now.
    fn dial(&mut self, target: NodeId, out: &mut Effects) -> bool {
        if self.dials.contains(&target) {
            return true;
        }
        let contact = self.roster.get(&target).and_then(Entry::member).map(|member| member.contact);
        let Some(contact) = contact.filter(|_| self.dials.len() < self.config.dials_max) else {
            return false;
        };
        self.dials.insert(target);
        out.push(Effect::Connect(contact));
        true
    }

    fn ping(&mut self, target: NodeId, sequence: u64, notice: Option<Incarnation>, out: &mut Effects) {
        let mut updates = self.updates_to_refute(&target);
        if let Some(incarnation) = notice.filter(|_| updates.is_empty()) {
            updates.push(Update::Doubt(UnconfirmedSuspicion { id: target, incarnation }));
        }
        self.send(target, PacketKind::Ping, sequence, None, updates, out);
    }

    /// Resends the ping after half the timeout. That exceeds a round trip, so the ping or its ack was
    /// probably lost.
    fn repeat(&mut self, now: Timestamp, sequence: u64, out: &mut Effects) {
        let Some(probe) = self.probes.get_mut(&sequence) else { return };
        let target = probe.target;
        let notice = probe.notice;
        let half = probe.deadline - probe.sent;
        probe.phase = Phase::Repeated;
        probe.deadline = now + half;
        self.ping(target, sequence, notice, out);
    }

    /// Starts an indirect probe after the direct probe failed (SWIM §3.1).
    fn probe_indirectly(&mut self, now: Timestamp, sequence: u64, out: &mut Effects) {
        let Some(probe) = self.probes.get(&sequence) else { return };
        let target = probe.target;
        let notice = probe.notice;
        self.metrics.probes_failed.inc();
        let helpers = self.choose_helpers(&target);
        let wait = self.indirect_timeout(&target) / 2;
        let may_change_path = self.is_private(&target) || self.is_private(&self.me);
        if let Some(probe) = self.probes.get_mut(&sequence) {
            probe.phase = Phase::Indirect;
            probe.deadline = now + wait;
            if may_change_path {
                // Send the last ping only once a new path would be working.
                probe.deadline = probe.deadline.max(probe.sent + PATH_CHANGE_MAX);
            }
            probe.helpers = helpers;
        }
        self.send_ping_reqs(sequence, target, notice, out);
    }

    /// Chooses the helpers of an indirect probe: the target's hubs, then members that are not private, then
    /// private ones. Those would need a new relayed connection, and may depend on the relay that has failed.
    fn choose_helpers(&mut self, target: &NodeId) -> Vec<NodeId> {
        let Some(subject) = self.roster.get(target).map(Entry::statement) else { return Vec::new() };
        let hubs = self.hubs_of(subject);
        let mut ranks: [Vec<NodeId>; 3] = Default::default();
        let linked = self.links.iter().filter(|id| *id != target).filter_map(|id| self.roster.get(id));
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
            sample(&mut rank, self.config.indirect_count - helpers.len(), &mut self.rng);
            helpers.extend(rank);
        }
        helpers
    }

    /// Resends the ping requests after half the indirect timeout.
    fn retry_indirect(&mut self, now: Timestamp, sequence: u64, out: &mut Effects) {
        let Some(target) = self.probes.get(&sequence).map(|probe| probe.target) else { return };
        let wait = self.indirect_timeout(&target) / 2;
        let Some(probe) = self.probes.get_mut(&sequence) else { return };
        probe.phase = Phase::Last;
        probe.deadline = now + wait;
        let notice = probe.notice;
        self.send_ping_reqs(sequence, target, notice, out);
    }

    /// Pings the target again if it is connected, and sends a ping request to each helper that has not sent a
    /// nack.
    fn send_ping_reqs(
        &mut self,
        sequence: u64,
        target: NodeId,
        notice: Option<Incarnation>,
        out: &mut Effects,
    ) {
        let Some(probe) = self.probes.get(&sequence) else { return };
        let open = probe.helpers[probe.nacks as usize..].to_vec();
        if self.links.contains(&target) {
            self.ping(target, sequence, notice, out);
        }
        for helper in open {
            self.send(helper, PacketKind::PingReq, sequence, Some(target), Vec::new(), out);
        }
    }

    /// Returns the indirect probe timeout, which is at least four round trips and is scaled by local health.
    fn indirect_timeout(&self, target: &NodeId) -> Duration {
        let rtt = self.rtts.get(target).copied().unwrap_or_default();
        let min = if self.is_across_uplink(target) { UPLINK_INDIRECT_TIMEOUT } else { Duration::ZERO };
        self.health.scale(self.config.probe_timeout.mul_f64(INDIRECT_TIMEOUTS).max(rtt * 4)).max(min)
    }

    /// Fails a probe and accuses its target. Missing nacks suggest a local problem and raise the local health
    /// score (Lifeguard §IV-A).
    fn fail_probe(&mut self, now: Timestamp, sequence: u64, out: &mut Effects) {
        let Some(probe) = self.probes.remove(&sequence) else { return };
        let asked = probe.helpers.len() as u32;
        // A lone hub never has helpers, so their absence says nothing about its health.
        let is_isolated = asked == 0 && !self.tiers.is_dependant(&probe.target);
        self.health.worsen(if is_isolated { 1 } else { asked - probe.nacks });
        if self.incarnation_of(&probe.target) == Some(probe.incarnation) {
            self.accuse(now, probe.target, out);
        }
    }

    /// Returns the direct probe timeout, which is at least three round trips and is scaled by local health.
    fn direct_timeout(&self, target: &NodeId) -> Duration {
        let rtt = self.rtts.get(target).copied().unwrap_or_default();
        let min = if self.is_across_uplink(target) { UPLINK_DIRECT_TIMEOUT } else { Duration::ZERO };
        self.health.scale(self.config.probe_timeout.max(rtt * 3)).max(min)
    }

    fn learn_rtt(&mut self, id: NodeId, sample: Duration) {
        if !self.overlay.contains(&id) {
            return;
        }
        // Exponential moving average with a gain of 1/8 (RFC 6298 §2).
        let smoothed = self.rtts.get(&id).map_or(sample, |old| (*old * 7 + sample) / 8);
        self.rtts.insert(id, smoothed);
        if self.rtts.len() > 4 * self.config.rings {
            self.rtts.retain(|id, _| self.overlay.contains(id));
        }
    }

    /// Returns a random live or suspected peer, or `None` if eight attempts find none. Private members are
    /// skipped unless they are connected, because a relayed dial costs far more than the probe.
    pub(crate) fn random_member(&mut self) -> Option<NodeId> {
        (0..8).find_map(|_| {
            let entry = self.roster.at(self.rng.random_range(0..self.roster.len()));
            let id = entry.id();
            let is_cheap = !self.is_private(&id) || self.links.contains(&id);
            let is_eligible = entry.state().is_present() && id != self.me && !self.is_across_uplink(&id);
            (is_eligible && is_cheap).then_some(id)
        })
    }
}

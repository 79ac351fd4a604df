//! The sans-IO SWIM state machine. The caller supplies the time and performs the returned effects.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Contact, NodeId, Reachability, Signer, Timestamp, UnixMillis, Verifier};
use rand::rngs::StdRng;
use rand::{Rng as _, RngExt as _, SeedableRng as _};

use crate::admission::UnvouchedMembers;
use crate::effect::{Effect, Effects};
use crate::feed::Feed;
use crate::gossip::{GossipQueue, Recipients};
use crate::health::LocalHealth;
use crate::leave::Leaving;
use crate::member::check_tags;
use crate::message::{Packet, PacketKind, UnconfirmedSuspicion, Update};
use crate::metrics::{KindCounters, SwimMetrics};
use crate::overlay::{Overlay, positions};
use crate::probe::{Probe, Relay};
use crate::public_members::LostPublicMembers;
use crate::roster::{Entry, Roster};
use crate::statement::Presence;
use crate::suspicion::{SuspicionTimer, Suspicions, TimeoutScale};
use crate::sync::SyncBackoff;
use crate::tiers::Tiers;
use crate::updates::mass_suspicion_scale;
use crate::{Incarnation, Member, MemberState, Statement, SwimConfig, Tags, TagsError};

/// An update reaches all members in fewer than log2(n) gossip rounds. It is dropped after this multiple of
/// that number, and members that missed it catch up through anti-entropy.
const GOSSIP_ROUNDS_FACTOR: u32 = 4;

/// Maximum number of packets sent to one member per gossip round.
const GOSSIP_PACKETS_MAX: usize = 2;

/// Maximum number of times an update is sent to one neighbour.
const TRANSMITS_MAX: u32 = 12;

/// Arguments for [`Machine::new`].
pub struct MachineParts {
    /// Protocol parameters, which must pass [`SwimConfig::validate`].
    pub config: SwimConfig,
    /// This node's addresses. The id is taken from `signer`.
    pub contact: Contact,
    /// Initial tags, which must be within the size limits.
    pub tags: Tags,
    /// Lower bound for the initial incarnation, such as a persisted one. The wall clock is used if it is
    /// higher.
    pub incarnation_min: Incarnation,
    /// Signer for this node's statements and accusations.
    pub signer: Arc<dyn Signer>,
    /// Verifier for other members' signatures.
    pub verifier: Arc<dyn Verifier>,
    /// Metrics for the state machine to update.
    pub metrics: SwimMetrics,
    /// Wall-clock time at creation.
    pub unix: UnixMillis,
    /// Seed for the random number generator.
    pub seed: u64,
}

/// A sans-IO implementation of SWIM with Lifeguard.
///
/// Report network events through the `on_*` methods, and call [`on_timeout`](Self::on_timeout) when
/// [`deadline`](Self::deadline) is reached. Each call appends the effects to perform to `out`.
pub struct Machine {
    pub(crate) config: SwimConfig,
    pub(crate) me: NodeId,
    pub(crate) presence: Presence,
    pub(crate) signer: Arc<dyn Signer>,
    pub(crate) verifier: Arc<dyn Verifier>,
    pub(crate) metrics: SwimMetrics,
    sent: KindCounters,
    received: KindCounters,
    pub(crate) rng: StdRng,
    /// Wall-clock and monotonic time at creation, used to timestamp statements.
    origin: (UnixMillis, Timestamp),

    pub(crate) roster: Roster,
    pub(crate) overlay: Overlay,
    pub(crate) tiers: Tiers,
    /// See the `dormant` module.
    pub(crate) dormant: BTreeMap<NodeId, Arc<Statement>>,
    pub(crate) feed: Feed,
    pub(crate) suspicions: Suspicions,
    pub(crate) gossip_queue: GossipQueue,
    pub(crate) health: LocalHealth,
    /// Connected peers. Bounded by the transport's connection pool.
    pub(crate) links: BTreeSet<NodeId>,
    /// Peers being dialled for a probe.
    pub(crate) dials: BTreeSet<NodeId>,
    pub(crate) probes: BTreeMap<u64, Probe>,
    pub(crate) relays: BTreeMap<u64, Relay>,
    /// Members queued for an extra probe, each with the incarnation at which a peer reported it dead, if any.
    pub(crate) checks: VecDeque<(NodeId, Option<Incarnation>)>,
    /// Smoothed round-trip times of the overlay's neighbours.
    pub(crate) rtts: BTreeMap<NodeId, Duration>,
    /// Dead and departed members, oldest first.
    pub(crate) tombstones: VecDeque<(Timestamp, NodeId)>,
    /// Contacts of some dead members whose tombstones expired, with the time of expiry. After a partition
    /// that outlasts the tombstones, these are the only way to reach the other side.
    pub(crate) lost_contacts: VecDeque<(Timestamp, Arc<Contact>)>,
    pub(crate) lost_public: LostPublicMembers,
    /// Members [expelled](Self::set_expelled) from the mesh.
    pub(crate) expelled: BTreeSet<NodeId>,
    pub(crate) unvouched: UnvouchedMembers,
    /// Peers with which this node has started a sync that is still running.
    pub(crate) syncs: BTreeSet<NodeId>,
    pub(crate) leaving: Option<Leaving>,
    /// When this node last raised its incarnation above that of another process with its key.
    pub(crate) contested: Option<Timestamp>,
    /// Arrival time and contact of the latest statement from another process that uses this node's key.
    pub(crate) rival: Option<(Timestamp, Arc<Contact>)>,
    /// When this node last refuted an accusation.
    pub(crate) refuted: Option<Timestamp>,
    sequence: u64,
    pub(crate) probe_round: u32,
    pub(crate) sync_backoff: SyncBackoff,
    pub(crate) timers: Timers,
}

/// Deadlines of the periodic timers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timers {
    pub(crate) probe: Timestamp,
    pub(crate) gossip: Timestamp,
    pub(crate) sync: Timestamp,
    pub(crate) recontact: Timestamp,
    /// Next round of redialling dead members. `None` if there are none.
    pub(crate) redial: Option<Timestamp>,
    /// Next round of redialling public members. `None` unless this node is private and has lost all of them.
    pub(crate) redial_public: Option<Timestamp>,
}

impl Machine {
    /// Creates a state machine whose member list contains only this node.
    pub fn new(parts: MachineParts, now: Timestamp) -> Self {
        let MachineParts { config, contact, tags, incarnation_min, signer, verifier, metrics, unix, seed } =
            parts;
        let me = signer.public_key().node_id();
        let mut rng = StdRng::seed_from_u64(seed);
        let contact = Arc::new(Contact { id: me, ..contact });
        let presence = Presence { contact, tags: Arc::new(tags), instance: rng.next_u64() };
        let hash_key = rng.next_u64();
        let timers = first_timers(&config, now, &mut rng);
        let mut machine = Self {
            me,
            presence,
            signer,
            verifier,
            metrics,
            sent: KindCounters::default(),
            received: KindCounters::default(),
            rng,
            origin: (unix, now),
            roster: Roster::new(hash_key),
            overlay: Overlay::new(me, positions(&me), config.rings),
            tiers: Tiers::default(),
            dormant: BTreeMap::new(),
            feed: Feed::default(),
            suspicions: Suspicions::default(),
            gossip_queue: GossipQueue::new(config.news_max, hash_key),
            health: LocalHealth::new(config.health_max),
            links: BTreeSet::new(),
            dials: BTreeSet::new(),
            probes: BTreeMap::new(),
            relays: BTreeMap::new(),
            checks: VecDeque::new(),
            rtts: BTreeMap::new(),
            tombstones: VecDeque::new(),
            lost_contacts: VecDeque::new(),
            lost_public: LostPublicMembers::default(),
            expelled: BTreeSet::new(),
            unvouched: UnvouchedMembers::default(),
            syncs: BTreeSet::new(),
            leaving: None,
            contested: None,
            rival: None,
            refuted: None,
            sequence: 0,
            probe_round: 0,
            sync_backoff: SyncBackoff::new(config.protocol_period),
            timers,
            config,
        };
        machine.announce(now, incarnation_min.max(Incarnation(unix.0)));
        machine
    }

    /// Returns this node's id.
    pub fn id(&self) -> NodeId {
        self.me
    }

    /// Returns this node's member entry. Its state is `Left` after [`leave`](Self::leave).
    pub fn local(&self) -> Member {
        self.own().with(&self.presence)
    }

    /// Returns the ids and states of the dead and departed members that are still remembered, in arbitrary
    /// order.
    pub fn gone(&self) -> impl Iterator<Item = (NodeId, MemberState)> {
        let all = self.roster.iter().map(|entry| (entry.id(), entry.state()));
        all.filter(|(_, state)| !state.is_present())
    }

    /// Returns the last known details of dead and departed members. Departed members have no addresses or
    /// tags.
    pub fn gone_members(&self) -> impl Iterator<Item = Member> {
        let gone = self.roster.iter().filter(|entry| !entry.state().is_present() && entry.id() != self.me);
        gone.map(Entry::remembered)
    }

    /// Returns whether this node has left the mesh.
    pub fn has_left(&self) -> bool {
        self.leaving.is_some()
    }

    /// Returns all live and suspected members in arbitrary order, including this node unless it has left.
    pub fn members(&self) -> impl Iterator<Item = Member> {
        self.roster.iter().filter(|entry| entry.state().is_present()).filter_map(Entry::member)
    }

    /// Returns the number of live and suspected members.
    pub fn members_len(&self) -> usize {
        self.roster.present()
    }

    /// Returns a counter that increases with every change to the member list.
    pub fn version(&self) -> u64 {
        self.roster.version()
    }

    /// Returns the number of suspected members.
    pub fn suspects_len(&self) -> usize {
        self.suspicions.len()
    }

    /// Returns the state of `id`, or `None` if it is unknown.
    pub fn state_of(&self, id: &NodeId) -> Option<MemberState> {
        self.roster.get(id).map(Entry::state)
    }

    /// Returns the highest known incarnation of `id`.
    pub fn incarnation_of(&self, id: &NodeId) -> Option<Incarnation> {
        self.roster.get(id).map(Entry::incarnation)
    }

    /// Returns Lifeguard's local health score, from 0 (healthy) to `health_max`.
    pub fn health_score(&self) -> u32 {
        self.health.score()
    }

    /// Returns the members to which this node stays connected for probing and gossip.
    pub fn neighbours(&self) -> Vec<NodeId> {
        self.overlay.neighbours().to_vec()
    }

    /// Returns the time at which [`on_timeout`](Self::on_timeout) must next be called.
    pub fn deadline(&self) -> Timestamp {
        if let Some(leaving) = &self.leaving {
            return leaving.resend;
        }
        let timers = self.timers;
        let periodic = timers.probe.min(timers.sync).min(timers.recontact);
        let gossip = (self.has_news() && !self.links.is_empty()).then_some(timers.gossip);
        let probes = self.probes.values().map(|probe| probe.deadline).min();
        let relays = self.relays.values().map(Relay::deadline).min();
        let timers =
            [gossip, self.suspicions.deadline(), probes, relays, timers.redial, timers.redial_public];
        let soonest = timers.into_iter().flatten().min();
        soonest.map_or(periodic, |at| at.min(periodic))
    }

    /// Handles every timer that is due by `now`.
    pub fn on_timeout(&mut self, now: Timestamp, out: &mut Effects) {
        if self.leaving.is_some() {
            self.resend_leave(now, out);
            return;
        }
        let all = mass_suspicion_scale(self.suspicions.len(), self.roster.present());
        let scale = TimeoutScale { all, unconfirmed: self.health.score() + 1 };
        while let Some(due) = self.suspicions.due(now, scale) {
            match due {
                SuspicionTimer::Reminder(accusation) => self.repeat_accusation(now, accusation),
                SuspicionTimer::End(id) => self.declare_dead(now, id, out),
                SuspicionTimer::Accusation(accusation) => {
                    self.on_accusation(now, None, &accusation, out);
                }
            }
        }
        self.expire_probes(now, out);
        self.expire_relays(now, out);
        if now >= self.timers.probe {
            self.timers.probe = now + self.health.scale(self.config.protocol_period);
            self.forget(now);
            self.gossip_queue.expire(now, self.gossip_age_max());
            self.review_tiers(now, out);
            self.expedite_sync(now);
            self.probe_next(now, out);
            self.probe_across_uplinks(now, out);
        }
        if now >= self.timers.gossip && self.has_news() {
            self.timers.gossip = now + self.config.gossip_interval;
            self.gossip(out);
            self.flush_feed(out);
        }
        if now >= self.timers.sync {
            // Right after a join, the rings still include the members of other sites.
            self.review_tiers(now, out);
            self.sync_next(now, out);
        }
        if now >= self.timers.recontact {
            self.recontact_next(now, out);
        }
        if self.timers.redial_public.is_some_and(|at| now >= at) {
            self.redial_public(now, out);
        }
        if self.timers.redial.is_some_and(|at| now >= at) {
            self.redial_dead(now, out);
        }
    }

    /// Handles a datagram from the authenticated peer `from`.
    pub fn on_packet(&mut self, now: Timestamp, from: NodeId, packet: &Packet, out: &mut Effects) {
        self.received.inc(&self.metrics.received, packet.kind);
        self.on_heard(now, from);
        let mut corrections = Vec::new();
        for update in &packet.updates {
            self.on_update(now, Some(from), update, out);
            self.correct(update, &mut corrections);
        }
        if packet.kind != PacketKind::Ping && !corrections.is_empty() {
            self.send(from, PacketKind::Gossip, 0, None, std::mem::take(&mut corrections), out);
        }
        match packet.kind {
            PacketKind::Ping => {
                corrections.extend(self.updates_to_refute(&from));
                self.send(from, PacketKind::Ack, packet.sequence, None, corrections, out);
                self.send_list_hash(from, out);
            }
            PacketKind::Ack => self.on_ack(now, from, packet.sequence, out),
            PacketKind::PingReq => {
                if let Some(target) = packet.target {
                    self.on_ping_req(now, from, packet.sequence, target, out);
                }
            }
            PacketKind::Nack => self.on_nack(from, packet.sequence),
            PacketKind::Gossip => self.on_list_hash(now, from, packet.sequence, out),
        }
    }

    /// Handles a new connection to `id`. Repeated calls for the same connection have no effect.
    pub fn on_link_up(&mut self, now: Timestamp, id: NodeId, out: &mut Effects) {
        if self.links.insert(id) {
            self.gossip_queue.on_link(&id);
            if self.tiers.is_hub(&id) {
                // This node has missed the hub's updates, or the hub has restarted without a member list.
                self.restart_syncs(now);
            }
        }
        self.dials.remove(&id);
        self.probes_linked(now, id, out);
        if self.leaving.is_none() && self.state_of(&id) == Some(MemberState::Dead) {
            self.sync_with(id, out);
        }
    }

    /// Handles the loss of the connection to `id`. If this node monitors it, it is probed promptly.
    pub fn on_link_down(&mut self, now: Timestamp, id: NodeId) {
        self.links.remove(&id);
        self.tiers.synced_with.take_if(|peer| *peer == id);
        self.tiers.expedite(now, &id);
        if self.leaving.is_none() && self.overlay.contains(&id) {
            self.check_soon(now, id);
        }
    }

    /// Handles the failure of a dial requested by [`Effect::Connect`]. Set `local` if the cause was local,
    /// such as a full connection pool, so that the member is not blamed.
    pub fn on_dial_failed(&mut self, now: Timestamp, id: NodeId, local: bool, out: &mut Effects) {
        self.dials.remove(&id);
        if !self.links.contains(&id) {
            self.probes_unlinked(now, id, local, out);
        }
    }

    /// Discards pending dials and syncs after a driver restart. `links` lists the connected peers.
    pub fn on_restart(&mut self, links: impl IntoIterator<Item = NodeId>) {
        self.links = links.into_iter().collect();
        self.dials.clear();
        self.syncs.clear();
        self.drop_dialling();
    }

    /// Returns the peers that the state machine considers connected but that are missing from `live`.
    pub fn links_not_in(&self, live: &[NodeId]) -> Vec<NodeId> {
        self.links.iter().copied().filter(|id| !live.contains(id)).collect()
    }

    /// Replaces this node's tags and gossips them. After a leave, they are gossiped on
    /// [`rejoin`](Self::rejoin).
    ///
    /// # Errors
    /// [`TagsError`] if the tags exceed the limits. The current tags are left unchanged.
    pub fn set_tags(&mut self, now: Timestamp, tags: Tags, out: &mut Effects) -> Result<(), TagsError> {
        check_tags(&tags)?;
        if *self.presence.tags == tags {
            return Ok(());
        }
        self.presence.tags = Arc::new(tags);
        self.announce_presence(now, out);
        Ok(())
    }

    /// Updates this node's addresses and gossips them if they changed. After a leave, they are gossiped on
    /// [`rejoin`](Self::rejoin).
    pub fn set_contact(&mut self, now: Timestamp, contact: Contact, out: &mut Effects) {
        if self.presence.contact.addrs != contact.addrs {
            self.presence.contact = Arc::new(Contact { id: self.me, ..contact });
            self.announce_presence(now, out);
        }
    }

    fn announce_presence(&mut self, now: Timestamp, out: &mut Effects) {
        if self.leaving.is_some() {
            return self.roster.touch();
        }
        self.raise_incarnation(now, Incarnation::default());
        out.push(Effect::Event(crate::Event::Updated(self.local())));
    }

    /// Returns the updates that let `id` refute this node's view that it is not alive (Lifeguard §IV-C). A
    /// dead member also receives its own latest statement, since it may have lost its incarnation in a
    /// restart.
    pub(crate) fn updates_to_refute(&self, id: &NodeId) -> Vec<Update> {
        let Some(entry) = self.roster.get(id) else { return Vec::new() };
        let doubt = Update::Doubt(UnconfirmedSuspicion { id: *id, incarnation: entry.incarnation() });
        match entry.state() {
            MemberState::Alive => Vec::new(),
            MemberState::Suspect => vec![doubt],
            MemberState::Dead => vec![Update::Statement(entry.statement().clone()), doubt],
            MemberState::Left => vec![Update::Statement(entry.statement().clone())],
        }
    }

    /// Sends a packet with the updates `first`, followed by as many from the gossip queue as fit.
    pub(crate) fn send(
        &mut self,
        to: NodeId,
        kind: PacketKind,
        sequence: u64,
        target: Option<NodeId>,
        first: Vec<Update>,
        out: &mut Effects,
    ) {
        let mut updates = first;
        let used: usize = updates.iter().map(Update::wire_len).sum();
        let room = crate::message::UPDATES_BYTES_MAX.saturating_sub(used);
        let recipients = recipients(&self.config, &self.overlay);
        // A dependant receives the same updates through the feed.
        if !self.tiers.is_dependant(&to) {
            self.gossip_queue.take(&to, room, recipients, &mut updates);
        }
        self.send_exactly(to, kind, sequence, target, updates, out);
    }

    /// Sends a packet without adding updates from the gossip queue.
    pub(crate) fn send_exactly(
        &mut self,
        to: NodeId,
        kind: PacketKind,
        sequence: u64,
        target: Option<NodeId>,
        updates: Vec<Update>,
        out: &mut Effects,
    ) {
        self.sent.inc(&self.metrics.sent, kind);
        self.metrics.gossip_transmitted.inc_by(updates.len() as u64);
        tracing::trace!(to = %to.short(), ?kind, updates = updates.len(), "gossip transmitted");
        out.push(Effect::Send { to, packet: Packet { kind, sequence, target, updates } });
    }

    fn has_news(&self) -> bool {
        !self.gossip_queue.is_empty() || !self.feed.is_empty()
    }

    /// Sends one gossip packet to each partner, and a second one if unsent updates remain.
    fn gossip(&mut self, out: &mut Effects) {
        let mut partners = self.gossip_partners(self.config.gossip_fanout);
        partners.retain(|id| self.overlay.contains(id) || !self.is_across_uplink(id));
        for packet in 0..GOSSIP_PACKETS_MAX {
            for to in &partners {
                if self.gossip_queue.is_empty() || packet > 0 && !self.gossip_queue.has_fresh() {
                    return;
                }
                let before = out.len();
                self.send(*to, PacketKind::Gossip, 0, None, Vec::new(), out);
                let nothing_for_it =
                    matches!(out.last(), Some(Effect::Send { packet, .. }) if packet.updates.is_empty());
                if nothing_for_it {
                    out.truncate(before);
                }
            }
        }
    }

    /// Selects connected members to gossip to, preferring neighbours.
    pub(crate) fn gossip_partners(&mut self, wanted: usize) -> Vec<NodeId> {
        let neighbours = self.overlay.neighbours();
        let (mut near, mut far): (Vec<NodeId>, Vec<NodeId>) =
            self.links.iter().copied().partition(|id| neighbours.binary_search(id).is_ok());
        sample(&mut near, wanted, &mut self.rng);
        let missing = wanted - near.len();
        // A connected node decides for itself when it joins.
        far.retain(|id| self.roster.get(id).is_some_and(|entry| entry.state().is_present()));
        sample(&mut far, missing, &mut self.rng);
        near.extend(far);
        near
    }

    /// Returns how long an update stays in the gossip queue.
    fn gossip_age_max(&self) -> Duration {
        let rounds = usize::BITS - self.roster.present().leading_zeros();
        self.config.gossip_interval * (GOSSIP_ROUNDS_FACTOR * rounds.max(8))
    }

    /// Signs and gossips a new statement whose incarnation exceeds both the current one and `above`.
    pub(crate) fn raise_incarnation(&mut self, now: Timestamp, above: Incarnation) {
        let incarnation = self.own().incarnation().max(above).next();
        self.announce(now, incarnation);
    }

    fn announce(&mut self, now: Timestamp, incarnation: Incarnation) {
        let unix = self.unix(now);
        let statement = Arc::new(Statement::alive(&*self.signer, incarnation, self.presence.clone(), unix));
        self.roster.put(statement.clone(), MemberState::Alive, now);
        self.spread(now, Update::Statement(statement), None);
    }

    pub(crate) fn spread(&mut self, now: Timestamp, update: Update, source: Option<NodeId>) {
        self.feed(&update, source);
        if self.gossip_queue.push(now, update.clone(), source) {
            self.metrics.gossip_dropped.inc();
        }
        // The hubs pass updates to each other without this node's help.
        if source.is_some_and(|source| self.tiers.is_hub(&source)) {
            for hub in self.tiers.hubs() {
                self.gossip_queue.mark_known(&hub, &update, recipients(&self.config, &self.overlay));
            }
        }
    }

    /// Returns whether `id` reports that it is behind a NAT or a firewall.
    pub(crate) fn is_private(&self, id: &NodeId) -> bool {
        self.roster.get(id).is_some_and(|entry| entry.statement().reachability() == Reachability::Private)
    }

    pub(crate) fn own(&self) -> &Entry {
        self.roster.get(&self.me).expect("the local node is always in the member list")
    }

    pub(crate) fn next_sequence(&mut self) -> u64 {
        self.sequence += 1;
        self.sequence
    }

    pub(crate) fn unix(&self, now: Timestamp) -> UnixMillis {
        let (unix, start) = self.origin;
        UnixMillis(unix.0.saturating_add(now.since(start).as_millis() as u64))
    }
}

/// Starts each timer at a random offset, so that nodes started together do not act in lockstep.
pub(crate) fn first_timers(config: &SwimConfig, now: Timestamp, rng: &mut StdRng) -> Timers {
    let mut within = |interval: Duration| now + interval.mul_f64(rng.random_range(0.0..1.0));
    Timers {
        probe: within(config.protocol_period),
        gossip: within(config.gossip_interval),
        sync: within(config.protocol_period),
        recontact: within(config.recontact_interval),
        redial: None,
        redial_public: None,
    }
}

/// Returns the gossip recipients. With fewer neighbours, each one receives more copies of an update.
pub(crate) fn recipients<'a>(config: &SwimConfig, overlay: &'a Overlay) -> Recipients<'a> {
    let neighbours = overlay.neighbours();
    let sends = config.retransmit_multiplier * 2 * config.rings as u32;
    Recipients { neighbours, times: sends.div_ceil(neighbours.len().max(1) as u32).clamp(1, TRANSMITS_MAX) }
}

/// Reduces `from` to a random sample of at most `count` elements.
pub(crate) fn sample(from: &mut Vec<NodeId>, count: usize, rng: &mut StdRng) {
    let count = count.min(from.len());
    for i in 0..count {
        let j = rng.random_range(i..from.len());
        from.swap(i, j);
    }
    from.truncate(count);
}

#[cfg(test)]
#[path = "machine_test.rs"]
pub(crate) mod tests;

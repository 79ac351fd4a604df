//! The SWIM state machine: its state, timers and inputs. It does no IO: the caller passes the time, and performs the
//! effects that come back.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Contact, NodeId, Signer, Timestamp, UnixMillis, Verifier};
use rand::rngs::StdRng;
use rand::{Rng as _, RngExt as _, SeedableRng as _};

use crate::effect::{Effect, Effects};
use crate::goodbye::Leaving;
use crate::gossip::{Audience, GossipQueue};
use crate::health::LocalHealth;
use crate::member::check_tags;
use crate::message::{Doubt, Packet, PacketKind, Update};
use crate::metrics::{KindCounters, SwimMetrics};
use crate::overlay::{Overlay, positions};
use crate::probe::{Probe, Relay};
use crate::roster::{Entry, Roster};
use crate::statement::Presence;
use crate::strangers::Strangers;
use crate::suspicion::{Due, Stretch, Suspicions};
use crate::sync::Pace;
use crate::updates::mass_suspicion_stretch;
use crate::{Incarnation, Member, MemberState, Statement, SwimConfig, Tags, TagsError};

/// An update reaches all members in fewer rounds of gossip than the binary logarithm of their number. After this many times
/// as many rounds it is dropped, and members that missed it learn of it from an exchange of member lists.
const NEWS_ROUNDS: u32 = 4;

/// Most packets to one member in one round of gossip.
const GOSSIP_PACKETS_MAX: usize = 2;

/// Most times that one update is sent to one neighbour.
const TIMES_MAX: u32 = 12;

/// What a [`Machine`] needs to start.
pub struct MachineParts {
    /// The configuration; must be [valid](SwimConfig::validate).
    pub config: SwimConfig,
    /// Where this node can be reached. Its id is the signer's.
    pub contact: Contact,
    /// Its initial tags; within the limits.
    pub tags: Tags,
    /// The smallest incarnation to start with, for instance from a file. The wall clock is used if it is higher.
    pub incarnation_min: Incarnation,
    /// Signs in this node's name.
    pub signer: Arc<dyn Signer>,
    /// Checks the others' signatures.
    pub verifier: Arc<dyn Verifier>,
    /// The counters that the machine updates.
    pub metrics: SwimMetrics,
    /// The wall clock when the machine is created.
    pub unix: UnixMillis,
    /// Seeds all random choices.
    pub seed: u64,
}

/// SWIM with Lifeguard, as a pure state machine.
///
/// Call order: [`new`](Self::new); then, as things happen, the `on_…` methods; and [`on_timeout`](Self::on_timeout)
/// once [`deadline`](Self::deadline) has come. Each appends to `out` what the caller must do.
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
    /// The wall clock and the monotonic clock at the start, to date statements.
    origin: (UnixMillis, Timestamp),

    pub(crate) roster: Roster,
    pub(crate) overlay: Overlay,
    pub(crate) suspicions: Suspicions,
    pub(crate) gossip_queue: GossipQueue,
    pub(crate) health: LocalHealth,
    /// Live connections; as many as the transport's pool has.
    pub(crate) links: BTreeSet<NodeId>,
    /// Dials under way for probing.
    pub(crate) dials: BTreeSet<NodeId>,
    pub(crate) probes: BTreeMap<u64, Probe>,
    pub(crate) relays: BTreeMap<u64, Relay>,
    /// Members to probe out of turn. If others believe one dead: as of which incarnation.
    pub(crate) checks: VecDeque<(NodeId, Option<Incarnation>)>,
    /// Smoothed round-trip times of the overlay's neighbours.
    pub(crate) rtts: BTreeMap<NodeId, Duration>,
    /// Members that died or left, in the order in which they are forgotten.
    pub(crate) tombstones: VecDeque<(Timestamp, NodeId)>,
    /// Contacts of some members that died and were forgotten, and when they were: after a partition that lasted longer than
    /// the dead are remembered, these are the only way to find the others again.
    pub(crate) lost_contacts: VecDeque<(Timestamp, Arc<Contact>)>,
    /// Members that were [expelled](Self::bar).
    pub(crate) barred: BTreeSet<NodeId>,
    pub(crate) strangers: Strangers,
    /// Exchanges of member lists that this node asked for.
    pub(crate) syncs: BTreeSet<NodeId>,
    pub(crate) leaving: Option<Leaving>,
    /// When this node last raised its incarnation above that of another process with its key.
    pub(crate) contested: Option<Timestamp>,
    /// The address of another process with this node's key, and when its last statement arrived.
    pub(crate) rival: Option<(Timestamp, Arc<Contact>)>,
    /// When this node last refuted an accusation.
    pub(crate) refuted: Option<Timestamp>,
    sequence: u64,
    pub(crate) turn: u32,
    pub(crate) pace: Pace,
    pub(crate) timers: Timers,
}

/// The periodic timers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timers {
    pub(crate) probe: Timestamp,
    pub(crate) gossip: Timestamp,
    pub(crate) sync: Timestamp,
    pub(crate) recontact: Timestamp,
    /// `None` unless members have died.
    pub(crate) reunion: Option<Timestamp>,
}

impl Machine {
    /// A machine that knows only itself.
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
            barred: BTreeSet::new(),
            strangers: Strangers::default(),
            syncs: BTreeSet::new(),
            leaving: None,
            contested: None,
            rival: None,
            refuted: None,
            sequence: 0,
            turn: 0,
            pace: Pace::new(config.protocol_period),
            timers,
            config,
        };
        machine.announce(now, incarnation_min.max(Incarnation(unix.0)));
        machine
    }

    /// This node.
    pub fn id(&self) -> NodeId {
        self.me
    }

    /// This node as a member. Its state is `Left` after it has left.
    pub fn local(&self) -> Member {
        self.own().with(&self.presence)
    }

    /// Members that died or left, until they are forgotten; in no particular order.
    pub fn gone(&self) -> impl Iterator<Item = (NodeId, MemberState)> {
        let all = self.roster.iter().map(|entry| (entry.id(), entry.state()));
        all.filter(|(_, state)| !state.is_present())
    }

    /// The same, with what is still known about them. Members that left have no addresses and tags.
    pub fn gone_members(&self) -> impl Iterator<Item = Member> {
        let gone = self.roster.iter().filter(|entry| !entry.state().is_present() && entry.id() != self.me);
        gone.map(Entry::remembered)
    }

    /// Whether this node has left the mesh.
    pub fn has_left(&self) -> bool {
        self.leaving.is_some()
    }

    /// All live and suspected members, this node included (unless it left), in no particular order.
    pub fn members(&self) -> impl Iterator<Item = Member> {
        self.roster.iter().filter(|entry| entry.state().is_present()).filter_map(Entry::member)
    }

    /// The number of live and suspected members.
    pub fn members_len(&self) -> usize {
        self.roster.present()
    }

    /// Grows with every change of the member list.
    pub fn version(&self) -> u64 {
        self.roster.version()
    }

    /// The number of suspected members.
    pub fn suspects_len(&self) -> usize {
        self.suspicions.len()
    }

    /// The state of `id`; `None` if it is unknown or forgotten.
    pub fn state_of(&self, id: &NodeId) -> Option<MemberState> {
        self.roster.get(id).map(Entry::state)
    }

    /// The newest incarnation of `id` that is known.
    pub fn incarnation_of(&self, id: &NodeId) -> Option<Incarnation> {
        self.roster.get(id).map(Entry::incarnation)
    }

    /// Lifeguard's local health: 0 is healthy, the configured `health_max` is worst.
    pub fn health_score(&self) -> u32 {
        self.health.score()
    }

    /// The members to which this node keeps connections for probing and gossip.
    pub fn neighbours(&self) -> Vec<NodeId> {
        self.overlay.neighbours().to_vec()
    }

    /// When [`on_timeout`](Self::on_timeout) is to be called next.
    pub fn deadline(&self) -> Timestamp {
        if let Some(leaving) = &self.leaving {
            return leaving.resend;
        }
        let timers = self.timers;
        let periodic = timers.probe.min(timers.sync).min(timers.recontact);
        let gossip = (!self.gossip_queue.is_empty() && !self.links.is_empty()).then_some(timers.gossip);
        let probes = self.probes.values().map(|probe| probe.deadline).min();
        let relays = self.relays.values().map(Relay::deadline).min();
        let timers = [gossip, self.suspicions.deadline(), probes, relays, timers.reunion];
        let soonest = timers.into_iter().flatten().min();
        soonest.map_or(periodic, |at| at.min(periodic))
    }

    /// Handles every timer that is due by `now`.
    pub fn on_timeout(&mut self, now: Timestamp, out: &mut Effects) {
        if self.leaving.is_some() {
            self.resend_goodbye(now, out);
            return;
        }
        let all = mass_suspicion_stretch(self.suspicions.len(), self.roster.present());
        let stretch = Stretch { all, unconfirmed: self.health.score() + 1 };
        while let Some(due) = self.suspicions.due(now, stretch) {
            match due {
                Due::Reminder(accusation) => self.repeat_accusation(now, accusation),
                Due::End(id) => self.declare_dead(now, id, out),
                Due::Accusation(accusation) => {
                    self.on_accusation(now, None, &accusation, out);
                }
            }
        }
        self.expire_probes(now, out);
        self.expire_relays(now, out);
        if now >= self.timers.probe {
            self.timers.probe = now + self.health.stretch(self.config.protocol_period);
            self.forget(now);
            self.gossip_queue.expire(now, self.news_age_max());
            self.hasten_sync(now);
            self.probe_next(now, out);
        }
        if now >= self.timers.gossip && !self.gossip_queue.is_empty() {
            self.timers.gossip = now + self.config.gossip_interval;
            self.gossip(out);
        }
        if now >= self.timers.sync {
            self.sync_next(now, out);
        }
        if now >= self.timers.recontact {
            self.recontact_next(now, out);
        }
        if self.timers.reunion.is_some_and(|at| now >= at) {
            self.attempt_reunion(now, out);
        }
    }

    /// A datagram arrived from the authenticated peer `from`.
    pub fn on_packet(&mut self, now: Timestamp, from: NodeId, packet: &Packet, out: &mut Effects) {
        self.received.inc(&self.metrics.received, packet.kind);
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
                corrections.extend(self.belief_to_refute(&from));
                self.send(from, PacketKind::Ack, packet.sequence, None, corrections, out);
            }
            PacketKind::Ack => self.on_ack(now, from, packet.sequence, out),
            PacketKind::PingReq => {
                if let Some(target) = packet.target {
                    self.on_ping_req(now, from, packet.sequence, target, out);
                }
            }
            PacketKind::Nack => self.on_nack(from, packet.sequence),
            PacketKind::Gossip => {}
        }
    }

    /// A connection to `id` is up. Calling it again for the same connection changes nothing.
    pub fn on_link_up(&mut self, now: Timestamp, id: NodeId, out: &mut Effects) {
        if self.links.insert(id) {
            self.gossip_queue.on_link(&id);
        }
        self.dials.remove(&id);
        self.probes_linked(now, id, out);
        if self.leaving.is_none() && self.state_of(&id) == Some(MemberState::Dead) {
            self.sync_with(id, out);
        }
    }

    /// The connection to `id` is gone. A neighbour is probed at once.
    pub fn on_link_down(&mut self, now: Timestamp, id: NodeId) {
        self.links.remove(&id);
        if self.leaving.is_none() && self.overlay.contains(&id) {
            self.check_soon(now, id);
        }
    }

    /// A dial that [`Effect::Connect`] asked for failed. `local` means that the cause is this node (no room for another
    /// connection), so that the failure says nothing about the member.
    pub fn on_dial_failed(&mut self, now: Timestamp, id: NodeId, local: bool, out: &mut Effects) {
        self.dials.remove(&id);
        if !self.links.contains(&id) {
            self.probes_unlinked(now, id, local, out);
        }
    }

    /// The driver was restarted: dials and exchanges under way are lost, and `links` are the live connections.
    pub fn on_restart(&mut self, links: impl IntoIterator<Item = NodeId>) {
        self.links = links.into_iter().collect();
        self.dials.clear();
        self.syncs.clear();
        self.drop_dialling();
    }

    /// Links that the machine believes live and that are not among `live`.
    pub fn links_not_in(&self, live: &[NodeId]) -> Vec<NodeId> {
        self.links.iter().copied().filter(|id| !live.contains(id)).collect()
    }

    /// Replaces this node's tags and gossips them; if it has left, once it [rejoins](Self::rejoin).
    ///
    /// # Errors
    /// [`TagsError`]; nothing has changed then.
    pub fn set_tags(&mut self, now: Timestamp, tags: Tags, out: &mut Effects) -> Result<(), TagsError> {
        check_tags(&tags)?;
        if *self.presence.tags == tags {
            return Ok(());
        }
        self.presence.tags = Arc::new(tags);
        self.tell_presence(now, out);
        Ok(())
    }

    /// Says where this node is reached, and gossips that if it has changed; if the node has left, once it [rejoins](Self::rejoin).
    pub fn set_contact(&mut self, now: Timestamp, contact: Contact, out: &mut Effects) {
        if self.presence.contact.addrs != contact.addrs {
            self.presence.contact = Arc::new(Contact { id: self.me, ..contact });
            self.tell_presence(now, out);
        }
    }

    fn tell_presence(&mut self, now: Timestamp, out: &mut Effects) {
        if self.leaving.is_some() {
            return self.roster.touch();
        }
        self.raise_incarnation(now, Incarnation::default());
        out.push(Effect::Event(crate::Event::Updated(self.local())));
    }

    /// What to tell `id` about itself before anything else, if this node does not believe it alive (Lifeguard §IV-C).
    /// The dead also get their own newest statement back: a restarted member may not know its last incarnation.
    pub(crate) fn belief_to_refute(&self, id: &NodeId) -> Vec<Update> {
        let Some(entry) = self.roster.get(id) else { return Vec::new() };
        let doubt = Update::Doubt(Doubt { id: *id, incarnation: entry.incarnation() });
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
        let audience = audience(&self.config, &self.overlay);
        self.gossip_queue.take(&to, room, audience, &mut updates);
        self.sent.inc(&self.metrics.sent, kind);
        self.metrics.gossip_transmitted.inc_by(updates.len() as u64);
        tracing::trace!(to = %to.short(), ?kind, updates = updates.len(), "gossip transmitted");
        out.push(Effect::Send { to, packet: Packet { kind, sequence, target, updates } });
    }

    /// Sends one packet to each partner, and another one while there are updates that were not sent to anybody yet.
    fn gossip(&mut self, out: &mut Effects) {
        let partners = self.gossip_partners(self.config.gossip_fanout);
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

    /// Connected members to gossip with: neighbours, then others if there are too few neighbours.
    pub(crate) fn gossip_partners(&mut self, wanted: usize) -> Vec<NodeId> {
        let neighbours = self.overlay.neighbours();
        let (mut near, mut far): (Vec<NodeId>, Vec<NodeId>) =
            self.links.iter().copied().partition(|id| neighbours.binary_search(id).is_ok());
        draw(&mut near, wanted, &mut self.rng);
        let missing = wanted - near.len();
        far.retain(|id| self.roster.get(id).is_none_or(|entry| entry.state().is_present()));
        draw(&mut far, missing, &mut self.rng);
        near.extend(far);
        near
    }

    /// How long an update is gossiped.
    fn news_age_max(&self) -> Duration {
        let rounds = usize::BITS - self.roster.present().leading_zeros();
        self.config.gossip_interval * (NEWS_ROUNDS * rounds.max(8))
    }

    /// Signs and gossips a new statement of this node, with an incarnation above its last one and `above`.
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
        if self.gossip_queue.push(now, update, source) {
            self.metrics.gossip_dropped.inc();
        }
    }

    pub(crate) fn own(&self) -> &Entry {
        self.roster.get(&self.me).expect("this node is in its own list from the start and never removed")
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

/// Periodic work starts at a random point of its interval, so that nodes started together do not act all at once.
pub(crate) fn first_timers(config: &SwimConfig, now: Timestamp, rng: &mut StdRng) -> Timers {
    let mut within = |interval: Duration| now + interval.mul_f64(rng.random_range(0.0..1.0));
    Timers {
        probe: within(config.protocol_period),
        gossip: within(config.gossip_interval),
        sync: within(config.protocol_period),
        recontact: within(config.recontact_interval),
        reunion: None,
    }
}

/// Updates go to every neighbour; with few neighbours, several times to each.
pub(crate) fn audience<'a>(config: &SwimConfig, overlay: &'a Overlay) -> Audience<'a> {
    let neighbours = overlay.neighbours();
    let sends = config.retransmit_multiplier * 2 * config.rings as u32;
    Audience { neighbours, times: sends.div_ceil(neighbours.len().max(1) as u32).clamp(1, TIMES_MAX) }
}

/// Keeps `count` of `from`, drawn at random.
pub(crate) fn draw(from: &mut Vec<NodeId>, count: usize, rng: &mut StdRng) {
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

//! The sans-IO SWIM state machine. The caller supplies the time and performs the returned effects.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Contact, NodeId, Signer, Timestamp, UnixMillis, Verifier};
use rand::rngs::StdRng;
use rand::{Rng as _, RngExt as _, SeedableRng as _};

use crate::admission::{UnvouchedMembers, Voucher};
use crate::disseminator::{Disseminator, gossip_partners};
use crate::dormant::DormantMembers;
use crate::effect::{Effect, Effects};
use crate::leave::Leaving;
use crate::lost_members::LostMembers;
use crate::member::check_tags;
use crate::message::{Packet, PacketKind, Update};
use crate::metrics::{KindCounters, SwimMetrics};
use crate::probe::{ProbeContext, Prober};
use crate::queues::Queue;
use crate::roster::Entry;
use crate::segment::SegmentLookup;
use crate::statement::Presence;
use crate::suspicion::{SuspicionTimer, Suspicions, TimeoutScale, mass_suspicion_scale};
use crate::sync_schedule::{Comparison, SyncSchedule};
use crate::topology::Topology;
use crate::{Incarnation, Member, MemberState, Statement, SwimConfig, Tags, TagsError};

/// Smallest correction of the wall clock that raises the incarnation. Ordinary drift stays below it.
const CLOCK_STEP_MIN: Duration = Duration::from_mins(1);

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

macula_proto::opaque_debug!(MachineParts);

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
    received: KindCounters,
    pub(crate) rng: StdRng,
    /// Wall-clock and monotonic time at creation, used to timestamp statements.
    origin: (UnixMillis, Timestamp),

    pub(crate) topology: Topology,
    pub(crate) disseminator: Disseminator,
    pub(crate) prober: Prober,
    pub(crate) sync_schedule: SyncSchedule,
    pub(crate) lost: LostMembers,
    pub(crate) dormant: DormantMembers,
    pub(crate) suspicions: Suspicions,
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
    gossip_at: Timestamp,
    pub(crate) recontact_at: Timestamp,
}

macula_proto::opaque_debug!(Machine);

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
        let [probe_at, gossip_at, sync_at, recontact_at] = first_timers(&config, now, &mut rng);
        let mut machine = Self {
            me,
            presence,
            signer,
            verifier,
            received: KindCounters::default(),
            rng,
            origin: (unix, now),
            topology: Topology::new(config.clone(), me, hash_key),
            disseminator: Disseminator::new(config.clone(), metrics.clone(), hash_key),
            prober: Prober::new(config.clone(), metrics.clone(), probe_at),
            sync_schedule: SyncSchedule::new(config.clone(), sync_at),
            lost: LostMembers::new(config.clone()),
            dormant: DormantMembers::new(config.members_max),
            suspicions: Suspicions::default(),
            expelled: BTreeSet::new(),
            unvouched: UnvouchedMembers::default(),
            syncs: BTreeSet::new(),
            leaving: None,
            contested: None,
            rival: None,
            refuted: None,
            gossip_at,
            recontact_at,
            metrics,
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
        self.topology.own().with(&self.presence)
    }

    /// Returns the ids and states of the dead and departed members that are still remembered, in arbitrary
    /// order.
    pub fn gone(&self) -> impl Iterator<Item = (NodeId, MemberState)> {
        let all = self.topology.roster().iter().map(|entry| (entry.id(), entry.state()));
        all.filter(|(_, state)| !state.is_present())
    }

    /// Returns the last known details of dead and departed members. Departed members have no addresses or
    /// tags.
    pub fn gone_members(&self) -> impl Iterator<Item = Member> {
        let gone = self
            .topology
            .roster()
            .iter()
            .filter(|entry| !entry.state().is_present() && entry.id() != self.me);
        gone.map(Entry::remembered)
    }

    /// Returns whether this node has left the mesh.
    pub fn has_left(&self) -> bool {
        self.leaving.is_some()
    }

    /// Returns all live and suspected members in arbitrary order, including this node unless it has left.
    pub fn members(&self) -> impl Iterator<Item = Member> {
        self.topology.roster().iter().filter(|entry| entry.state().is_present()).filter_map(Entry::member)
    }

    /// Returns the number of live and suspected members.
    pub fn members_len(&self) -> usize {
        self.topology.roster().present()
    }

    /// Returns a counter that increases with every change to the member list.
    pub fn version(&self) -> u64 {
        self.topology.roster().version()
    }

    /// Returns the number of suspected members.
    pub fn suspects_len(&self) -> usize {
        self.suspicions.len()
    }

    /// Returns the state of `id`, or `None` if it is unknown.
    pub fn state_of(&self, id: &NodeId) -> Option<MemberState> {
        self.topology.roster().state_of(id)
    }

    /// Returns the highest known incarnation of `id`.
    pub fn incarnation_of(&self, id: &NodeId) -> Option<Incarnation> {
        self.topology.roster().get(id).map(Entry::incarnation)
    }

    /// Returns Lifeguard's local health score, from 0 (healthy) to `health_max`.
    pub fn health_score(&self) -> u32 {
        self.prober.health().score()
    }

    /// Returns the members to which this node stays connected for probing and gossip.
    pub fn neighbours(&self) -> Vec<NodeId> {
        self.topology.overlay().neighbours().to_vec()
    }

    /// Returns the time at which [`on_timeout`](Self::on_timeout) must next be called.
    pub fn deadline(&self) -> Timestamp {
        if let Some(leaving) = &self.leaving {
            return leaving.deadline();
        }
        let periodic = self.prober.deadline().min(self.sync_schedule.deadline()).min(self.recontact_at);
        let gossip =
            (self.disseminator.has_news() && !self.topology.links().is_empty()).then_some(self.gossip_at);
        [gossip, self.suspicions.deadline(), self.lost.deadline()]
            .into_iter()
            .flatten()
            .fold(periodic, Ord::min)
    }

    /// Handles every timer that is due by `now`.
    pub fn on_timeout(&mut self, now: Timestamp, out: &mut Effects) {
        if let Some(leaving) = &mut self.leaving {
            return leaving.on_timeout(now, &self.topology, &mut self.disseminator, out);
        }
        let all = mass_suspicion_scale(self.suspicions.len(), self.topology.roster().present());
        let scale = TimeoutScale { all, unconfirmed: self.prober.health().score() + 1 };
        while let Some(due) = self.suspicions.due(now, scale) {
            match due {
                SuspicionTimer::Reminder(accusation) => self.disseminator.repeat_accusation(now, accusation),
                SuspicionTimer::End(id) => self.declare_dead(now, id, out),
                SuspicionTimer::Accusation(accusation) => {
                    self.on_accusation(now, None, &accusation, out);
                }
            }
        }
        self.expire_probes(now, out);
        if self.prober.poll_period(now) {
            self.forget(now);
            self.disseminator.expire(now, self.topology.roster().present());
            self.review_tiers(now, out);
            self.sync_schedule.expedite(
                now,
                self.topology.roster(),
                self.disseminator.queued(),
                &mut self.rng,
            );
            let suspects: Vec<NodeId> = self.suspicions.suspected_only_by(&self.me).collect();
            self.with_prober(now, out, |prober, cx| prober.probe_next(&suspects, cx));
            self.probe_across_uplinks(now, out);
        }
        if now >= self.gossip_at && self.disseminator.has_news() {
            self.gossip_at = now + self.config.gossip_interval;
            self.disseminator.gossip(&self.topology, &mut self.rng, out);
            self.disseminator.flush_feed(&self.topology, out);
        }
        if now >= self.sync_schedule.deadline() {
            // Right after a join, the rings still include the members of other sites.
            self.review_tiers(now, out);
            match self.sync_schedule.on_timeout(now, &self.topology, &mut self.rng) {
                Some(Comparison::Sync(id)) => self.sync_with(id, out),
                Some(Comparison::Heartbeat(id)) => _ = self.start_probe(now, id, out),
                None => {}
            }
        }
        self.redial(now, out);
    }

    /// Handles a datagram from the authenticated peer `from`.
    pub fn on_packet(&mut self, now: Timestamp, from: NodeId, packet: &Packet, out: &mut Effects) {
        self.received.inc(&self.metrics.received, packet.kind);
        self.on_heard(now, from);
        let mut corrections = Vec::new();
        for update in &packet.updates {
            self.on_update(now, Some(from), update, out);
            self.topology.roster().correct(update, &mut corrections);
        }
        if packet.kind != PacketKind::Ping && !corrections.is_empty() {
            self.disseminator.send(
                &self.topology,
                from,
                Packet::new(PacketKind::Gossip, 0, std::mem::take(&mut corrections)),
                out,
            );
        }
        match packet.kind {
            PacketKind::Ping => {
                corrections.extend(self.topology.roster().updates_to_refute(&from));
                self.disseminator.send(
                    &self.topology,
                    from,
                    Packet::new(PacketKind::Ack, packet.sequence, corrections),
                    out,
                );
                self.send_list_hash(from, out);
            }
            PacketKind::Ack => self.on_ack(now, from, packet.sequence, out),
            PacketKind::PingReq => {
                if let Some(target) = packet.target {
                    self.check_dependant(now, target, out);
                    self.with_prober(now, out, |prober, cx| {
                        prober.on_ping_req(from, packet.sequence, target, cx);
                    });
                }
            }
            PacketKind::Nack => self.prober.on_nack(from, packet.sequence),
            PacketKind::Gossip => self.on_list_hash(now, from, packet.sequence, out),
        }
    }

    /// Handles a new connection to `id`. Repeated calls for the same connection have no effect.
    pub fn on_link_up(&mut self, now: Timestamp, id: NodeId, out: &mut Effects) {
        if self.topology.links_mut().insert(id) {
            self.disseminator.on_link_up(&id);
            if self.topology.is_hub(&id) {
                // This node has missed the hub's updates, or the hub has restarted without a member list.
                self.sync_schedule.restart(now);
            }
        }
        self.with_prober(now, out, |prober, cx| prober.on_link_up(id, cx));
        if self.leaving.is_none() && self.state_of(&id) == Some(MemberState::Dead) {
            self.sync_with(id, out);
        }
    }

    /// Handles the loss of the connection to `id`. If this node monitors it, it is probed promptly.
    pub fn on_link_down(&mut self, now: Timestamp, id: NodeId) {
        self.topology.links_mut().remove(&id);
        self.sync_schedule.on_link_down(id);
        self.topology.expedite(now, &id);
        if self.leaving.is_none() && self.topology.overlay().contains(&id) {
            self.prober.check_soon(now, id);
        }
    }

    /// Handles the failure of a dial requested by [`Effect::Connect`]. Set `local` if the cause was local,
    /// such as a full connection pool, so that the member is not blamed.
    pub fn on_dial_failed(&mut self, now: Timestamp, id: NodeId, local: bool, out: &mut Effects) {
        self.with_prober(now, out, |prober, cx| prober.on_dial_failed(id, local, cx));
    }

    /// Discards pending dials and syncs after a driver restart. `links` lists the connected peers.
    pub fn on_restart(&mut self, links: impl IntoIterator<Item = NodeId>) {
        *self.topology.links_mut() = links.into_iter().collect();
        self.syncs.clear();
        self.prober.cancel_dials();
    }

    /// Returns the peers that the state machine considers connected but that are missing from `live`.
    pub fn links_not_in(&self, live: &[NodeId]) -> Vec<NodeId> {
        self.topology.links().iter().copied().filter(|id| !live.contains(id)).collect()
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

    /// Raises the incarnation to the time at which this process started, if the wall clock has since been set forward.
    ///
    /// A board without a real-time clock starts with a lower incarnation than its previous run. A member that still has
    /// that run's statement would spread it, and its peers would take it for a restart. Once the node has joined, the
    /// refutation of such a statement has the same effect.
    pub(crate) fn on_wall_clock(&mut self, now: Timestamp, unix: UnixMillis, out: &mut Effects) {
        if self.leaving.is_some() || self.members_len() > 1 {
            return;
        }
        let started_ms = unix.0.saturating_sub(now.since(self.origin.1).as_millis() as u64);
        let step = Duration::from_millis(started_ms.saturating_sub(self.topology.own().incarnation().0));
        if step >= CLOCK_STEP_MIN {
            self.announce(now, Incarnation(started_ms));
            out.push(Effect::Event(crate::Event::Updated(self.local())));
        }
    }

    fn announce_presence(&mut self, now: Timestamp, out: &mut Effects) {
        if self.leaving.is_some() {
            return self.topology.roster_mut().touch();
        }
        self.raise_incarnation(now, Incarnation::default());
        out.push(Effect::Event(crate::Event::Updated(self.local())));
    }

    /// Signs and gossips a new statement whose incarnation exceeds both the current one and `above`.
    pub(crate) fn raise_incarnation(&mut self, now: Timestamp, above: Incarnation) {
        let incarnation = self.topology.own().incarnation().max(above).next();
        self.announce(now, incarnation);
    }

    fn announce(&mut self, now: Timestamp, incarnation: Incarnation) {
        let unix = self.unix(now);
        let statement = Arc::new(Statement::alive(&*self.signer, incarnation, self.presence.clone(), unix));
        self.topology.roster_mut().put(statement.clone(), MemberState::Alive, now);
        self.disseminator.spread(&self.topology, now, Update::Statement(statement), None);
    }

    pub(crate) fn unix(&self, now: Timestamp) -> UnixMillis {
        let (unix, start) = self.origin;
        UnixMillis(unix.0.saturating_add(now.since(start).as_millis() as u64))
    }

    /// Limits the members that `voucher` does not vouch for to 256, counting from this call.
    pub fn set_voucher(&mut self, voucher: Voucher) {
        self.unvouched = UnvouchedMembers::new(voucher);
    }

    /// Limits the list of each private node whose [`SEGMENT_TAG`](crate::SEGMENT_TAG) agrees with `lookup` to that segment
    /// and the members without one. This applies to the local list too, from which the others are removed as if they had left.
    pub fn set_segments(&mut self, lookup: SegmentLookup) {
        self.topology.set_segments(lookup);
    }

    /// Announces that this node is leaving, and retries until the responsive neighbours have acknowledged it.
    /// [`Effect::Departed`] signals completion. After this call the node only responds to messages.
    pub fn leave(&mut self, now: Timestamp, out: &mut Effects) {
        self.announce_leave(now, false, out);
    }

    /// Like [`leave`](Self::leave), but tells the other members not to expect this node back.
    pub fn leave_for_good(&mut self, now: Timestamp, out: &mut Effects) {
        self.announce_leave(now, true, out);
    }

    /// Returns whether `id` has announced that it is not coming back, until this node forgets that member.
    pub fn has_left_for_good(&self, id: &NodeId) -> bool {
        self.topology.roster().get(id).is_some_and(|entry| entry.statement().is_final_leave())
    }

    fn announce_leave(&mut self, now: Timestamp, is_final: bool, out: &mut Effects) {
        if self.leaving.is_some() {
            return;
        }
        let incarnation = self.topology.own().incarnation();
        let statement =
            Arc::new(Statement::leave(&*self.signer, self.me, incarnation, self.unix(now), is_final));
        self.topology.roster_mut().put(statement.clone(), MemberState::Left, now);
        self.disseminator.spread_leave(&self.topology, now, Update::Statement(statement.clone()), out);
        let neighbours = gossip_partners(&self.topology, 2 * self.config.rings, &mut self.rng);
        self.leaving =
            Some(Leaving::new(statement, self.prober.stop(), neighbours, self.config.gossip_interval));
        self.on_timeout(now, out);
    }

    /// Rejoins the mesh if this node has left. The member list is then learned from scratch.
    pub fn rejoin(&mut self, now: Timestamp) {
        if self.leaving.take().is_some() {
            let [probe_at, gossip_at, sync_at, recontact_at] = first_timers(&self.config, now, &mut self.rng);
            self.topology.forget_others();
            self.suspicions = Suspicions::default();
            self.prober.reset(probe_at);
            self.sync_schedule = SyncSchedule::new(self.config.clone(), sync_at);
            self.lost.cancel_redials();
            self.gossip_at = gossip_at;
            self.recontact_at = recontact_at;
            self.raise_incarnation(now, Incarnation::default());
        }
    }

    /// Returns the size and capacity of every collection that peers can cause to grow.
    pub fn queues(&self) -> [Queue; 11] {
        let queue = |name, len, max| Queue { name, len, max };
        let config = &self.config;
        let [tombstones, lost_contacts] = self.lost.queues();
        let [probes, relays, checks, dials] = self.prober.queues();
        [
            queue("members", self.topology.roster().len(), config.members_max),
            queue("suspicions", self.suspicions.len(), config.members_max),
            queue("postponed accusations", self.suspicions.postponed_len(), config.members_max),
            tombstones,
            lost_contacts,
            queue("gossip", self.disseminator.queued(), config.news_max),
            probes,
            relays,
            checks,
            dials,
            queue("syncs", self.syncs.len(), config.syncs_max),
        ]
    }

    /// Starts a probe unless one is running. Returns `false` if there is no capacity for it.
    pub(crate) fn start_probe(&mut self, now: Timestamp, id: NodeId, out: &mut Effects) -> bool {
        self.with_prober(now, out, |prober, cx| prober.start_probe(id, None, cx))
    }

    pub(crate) fn on_heard(&mut self, now: Timestamp, from: NodeId) {
        let is_dependant = self.topology.is_dependant(&from);
        self.prober.on_heard(is_dependant);
        if is_dependant {
            self.topology.on_heartbeat(now, from);
        }
    }

    pub(crate) fn on_ack(&mut self, now: Timestamp, from: NodeId, sequence: u64, out: &mut Effects) {
        self.with_prober(now, out, |prober, cx| prober.on_ack(from, sequence, cx));
        if let Some(leaving) = &mut self.leaving {
            leaving.on_ack(from, sequence, out);
        }
    }

    pub(crate) fn expire_probes(&mut self, now: Timestamp, out: &mut Effects) {
        for sequence in self.prober.due(now) {
            if let Some(id) = self.with_prober(now, out, |prober, cx| prober.advance(sequence, cx)) {
                self.accuse(now, id, out);
            }
        }
        self.with_prober(now, out, Prober::expire_relays);
    }

    fn with_prober<R>(
        &mut self,
        now: Timestamp,
        out: &mut Effects,
        act: impl FnOnce(&mut Prober, &mut ProbeContext<'_>) -> R,
    ) -> R {
        let Self { prober, topology, disseminator, rng, .. } = self;
        act(prober, &mut ProbeContext { now, topology, disseminator, rng, out })
    }
}

/// Returns the first times of probing, gossiping, syncing and recontacting. They are random, so that nodes which start
/// together do not act in lockstep.
fn first_timers(config: &SwimConfig, now: Timestamp, rng: &mut StdRng) -> [Timestamp; 4] {
    [config.protocol_period, config.gossip_interval, config.protocol_period, config.recontact_interval]
        .map(|interval| now + interval.mul_f64(rng.random_range(0.0..1.0)))
}

#[cfg(test)]
#[path = "machine_test.rs"]
pub(crate) mod tests;

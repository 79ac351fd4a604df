//! Applies updates to the member list. A member's own statement replaces its entry, while an accusation only
//! starts or confirms a suspicion.

use std::cmp::Ordering;
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Contact, NodeId, Timestamp};

use crate::effect::{Effect, Effects};
use crate::machine::Machine;
use crate::message::{Packet, PacketKind, Update};
use crate::metrics::Refused;
use crate::roster::Entry;
use crate::segment::ListView;
use crate::{Accusation, Event, Incarnation, Member, MemberState, Statement};

/// Maximum number of refutations by this node within the minimum suspicion timeout.
const REFUTATIONS_PER_SUSPICION: u32 = 3;

/// Time without a statement after which another process with this node's key is considered gone. While it is
/// in the same mesh, its statements arrive every few seconds, and at least with every sync.
const RIVAL_TIMEOUT: Duration = Duration::from_secs(60);

/// Minimum interval between responses to another process that uses this node's key.
const CONFLICT_INTERVAL_MIN: Duration = Duration::from_secs(1);

impl Machine {
    /// Applies an update received from `source`, which is excluded when the update is gossiped.
    pub(crate) fn on_update(
        &mut self,
        now: Timestamp,
        source: Option<NodeId>,
        update: &Update,
        out: &mut Effects,
    ) {
        match update {
            Update::Statement(statement) => self.on_statement(now, source, statement, true, out),
            Update::Suspect(accusation) | Update::Dead(accusation) => {
                if !self.on_accusation(now, source, accusation, out) {
                    self.disseminator.mark_known(&self.topology, source, update);
                }
            }
            Update::Doubt(doubt) => {
                if doubt.id == self.me {
                    self.refute(now, doubt.incarnation);
                }
            }
        }
    }

    /// Applies a member's statement, and gossips it if `spread` is set.
    pub(crate) fn on_statement(
        &mut self,
        now: Timestamp,
        source: Option<NodeId>,
        statement: &Arc<Statement>,
        spread: bool,
        out: &mut Effects,
    ) {
        let id = statement.id();
        if id == self.me {
            self.on_own_statement(now, statement, out);
            return;
        }
        if self.expelled.contains(&id) {
            return;
        }
        let known = self.topology.roster().get(&id);
        if let Some(entry) = known {
            match statement.precedence(entry.statement()) {
                Ordering::Less => {
                    // A restarted member may have lost its incarnation. Send it its latest statement so that
                    // it can supersede it.
                    if source == Some(id) && statement.incarnation() < entry.incarnation() {
                        let proof = Update::Statement(entry.statement().clone());
                        self.disseminator.send(
                            &self.topology,
                            id,
                            Packet::new(PacketKind::Gossip, 0, vec![proof]),
                            out,
                        );
                    }
                    return;
                }
                Ordering::Equal => {
                    if spread {
                        self.disseminator.mark_known(
                            &self.topology,
                            source,
                            &Update::Statement(statement.clone()),
                        );
                    }
                    return;
                }
                Ordering::Greater => {}
            }
        }
        if known.is_none() && !self.topology.view_of(&self.me).includes(statement.segment()) {
            return;
        }
        let full = known.is_none() && self.topology.roster().len() >= self.config.members_max;
        if full && !self.lost.has_tombstones() {
            self.metrics.refuse(Refused::MembersFull);
            return;
        }
        if statement.verify(&*self.verifier).is_err() {
            self.metrics.refuse(Refused::Forged);
            return;
        }
        if known.is_none() && !self.unvouched.admit(&id, self.topology.roster())
            || full && !self.forget_oldest(now, Duration::ZERO)
        {
            self.metrics.refuse(Refused::MembersFull);
            return;
        }
        let audience = self.topology.audience_of(statement);
        match statement.presence() {
            Some(_) => self.apply_alive(now, statement, out),
            None => self.apply_leave(now, statement, out),
        }
        if spread {
            let update = Update::Statement(statement.clone());
            self.disseminator.spread_to(audience, &self.topology, now, update, source);
        }
    }

    /// Starts or confirms a suspicion if the accuser is a [plausible monitor](crate::overlay::is_monitor) of the subject, or
    /// refutes the accusation if it concerns this node. Returns whether it was new and accepted.
    ///
    /// The accusation must name the subject's currently known incarnation. One for a newer incarnation will
    /// arrive again after the corresponding statement.
    pub(crate) fn on_accusation(
        &mut self,
        now: Timestamp,
        source: Option<NodeId>,
        accusation: &Arc<Accusation>,
        out: &mut Effects,
    ) -> bool {
        let id = accusation.subject();
        let by = accusation.accuser();
        if self.expelled.contains(&by) {
            return false;
        }
        let Some((subject, accuser)) = self.topology.roster().get(&id).zip(self.topology.roster().get(&by))
        else {
            return false;
        };
        let state = subject.state();
        let protected_until = subject.protected_until();
        let ends_grace = self.ends_grace(accuser, subject);
        let is_new = match state {
            _ if id == self.me => !self.has_just_refuted(now),
            MemberState::Alive => !self.suspicions.is_postponed(&id),
            MemberState::Suspect => ends_grace || self.suspicions.is_confirmation(&id, &by),
            MemberState::Dead | MemberState::Left => false,
        };
        let named = accusation.incarnation() == subject.incarnation();
        if !is_new || !named {
            return false;
        }
        if !self.topology.is_credible(accuser, subject) {
            self.metrics.refuse(Refused::NoWatcher);
            return false;
        }
        if !accusation.is_signed(&*self.verifier) {
            self.metrics.refuse(Refused::Forged);
            return false;
        }
        if id == self.me {
            self.refute(now, accusation.incarnation());
        } else if now < protected_until {
            self.suspicions.postpone(accusation, protected_until);
        } else if state == MemberState::Alive {
            self.suspect(now, accusation.clone(), source, out);
        } else {
            self.confirm(now, accusation.clone(), ends_grace, source);
        }
        self.check_dependant(now, id, out);
        true
    }

    /// Returns whether an accusation shows that a suspect's silence is not due to its NAT, because the accuser is behind
    /// the same one.
    fn ends_grace(&self, accuser: &Entry, subject: &Entry) -> bool {
        let accuser = accuser.statement();
        self.suspicions.has_grace(&subject.id())
            && accuser.is_private()
            && accuser.shares_site(subject.statement())
    }

    /// Adds an accusation to a running suspicion, and spreads it.
    fn confirm(
        &mut self,
        now: Timestamp,
        accusation: Arc<Accusation>,
        ends_grace: bool,
        source: Option<NodeId>,
    ) {
        if ends_grace {
            self.suspicions.end_grace(accusation.subject());
        }
        self.suspicions.confirm(accusation.subject(), accusation.accuser());
        self.disseminator.spread(&self.topology, now, Update::Suspect(accusation), source);
    }

    /// Refutes a suspicion of this node by raising its incarnation.
    ///
    /// Only the current incarnation needs refuting, since no peer can hold a newer statement than this node
    /// signed. Refutations are rate limited. Members that received the last one postpone accusations for a
    /// while, and a member whose own probes fail repeats its accusation.
    pub(crate) fn refute(&mut self, now: Timestamp, incarnation: Incarnation) {
        if self.leaving.is_some()
            || incarnation != self.topology.own().incarnation()
            || self.has_just_refuted(now)
        {
            return;
        }
        self.refuted = Some(now);
        self.raise_incarnation(now, incarnation);
        self.prober.on_suspected();
        self.metrics.refutations.inc();
    }

    fn has_just_refuted(&self, now: Timestamp) -> bool {
        let pause = self.topology.shortest_suspicion() / REFUTATIONS_PER_SUSPICION;
        self.refuted.is_some_and(|at| now.since(at) < pause)
    }

    /// Handles a statement signed with this node's key. A newer one than this process signed comes from an
    /// earlier run with a fast clock, or from another process with the same key. In both cases this node
    /// raises its incarnation above it.
    fn on_own_statement(&mut self, now: Timestamp, statement: &Arc<Statement>, out: &mut Effects) {
        let is_newer = statement.precedence(self.topology.own().statement()).is_gt();
        if !is_newer || self.leaving.is_some() {
            return;
        }
        let paused = self.contested.is_some_and(|at| now.since(at) < CONFLICT_INTERVAL_MIN);
        if paused || statement.verify(&*self.verifier).is_err() {
            return;
        }
        self.contested = Some(now);
        if let Some(presence) = statement.presence()
            && presence.contact.addrs != self.presence.contact.addrs
        {
            self.metrics.contested.inc();
            self.rival = Some((now, presence.contact.clone()));
            let addrs = &presence.contact.addrs;
            tracing::warn!(
                ?addrs,
                "another process uses this node's key: other members see only one of the two"
            );
            // Dial it, so that the transports can decide which process keeps its connections.
            out.push(Effect::Connect(presence.contact.clone()));
        }
        self.raise_incarnation(now, statement.incarnation());
    }

    /// Returns the contact of another process that uses this node's key, if one sent a statement in the last
    /// minute.
    pub fn rival(&self, now: Timestamp) -> Option<Arc<Contact>> {
        let (at, contact) = self.rival.as_ref()?;
        (now.since(*at) < RIVAL_TIMEOUT).then(|| contact.clone())
    }

    /// Starts or confirms a suspicion of `id` after a failed probe.
    pub(crate) fn accuse(&mut self, now: Timestamp, id: NodeId, out: &mut Effects) {
        let Some(entry) = self.topology.roster().get(&id) else { return };
        let ends_grace = self.ends_grace(self.topology.own(), entry);
        match entry.state() {
            MemberState::Alive => {
                let accusation = self.accusation(now, entry);
                self.suspect(now, accusation, None, out);
            }
            MemberState::Suspect if ends_grace || self.suspicions.is_confirmation(&id, &self.me) => {
                let accusation = self.accusation(now, entry);
                self.confirm(now, accusation, ends_grace, None);
            }
            MemberState::Suspect | MemberState::Dead | MemberState::Left => {}
        }
    }

    fn accusation(&self, now: Timestamp, entry: &Entry) -> Arc<Accusation> {
        let grace = self.topology.until_heartbeat(now, &entry.id());
        Arc::new(Accusation::with_grace(&*self.signer, entry.id(), entry.incarnation(), grace))
    }

    /// Marks a live member as suspect. `source` is the sender of the accusation, or `None` if it is local.
    fn suspect(
        &mut self,
        now: Timestamp,
        accusation: Arc<Accusation>,
        source: Option<NodeId>,
        out: &mut Effects,
    ) {
        let id = accusation.subject();
        let Some(entry) = self.topology.roster().get(&id) else { return };
        let statement = entry.statement().clone();
        let bounds = self.topology.bounds(entry);
        self.topology.roster_mut().put(statement, MemberState::Suspect, now);
        self.suspicions.start(now, accusation.clone(), bounds);
        self.disseminator.spread(&self.topology, now, Update::Suspect(accusation), source);
        self.metrics.suspected.inc();
        self.emit(&id, Event::Suspected, out);
    }

    /// Declares a member dead after its suspicion timed out.
    pub(crate) fn declare_dead(&mut self, now: Timestamp, id: NodeId, out: &mut Effects) {
        let Some(entry) = self.topology.roster().get(&id) else { return };
        // Peers would reject the accusation unless this node is a plausible monitor. Another site's death is for
        // its hubs to report.
        let is_other_site = self.topology.is_private(&self.me)
            && self.topology.is_across_uplink(&id)
            && !self.topology.hubs_of(entry.statement()).is_empty();
        let accusation = (!is_other_site && self.topology.is_credible(self.topology.own(), entry))
            .then(|| self.accusation(now, entry));
        self.mark_dead(now, id, out);
        if let Some(accusation) = accusation {
            self.disseminator.spread(&self.topology, now, Update::Dead(accusation), None);
        }
    }

    /// Marks a member as dead locally and emits the event.
    pub(crate) fn mark_dead(&mut self, now: Timestamp, id: NodeId, out: &mut Effects) {
        let Some(entry) = self.topology.roster().get(&id) else { return };
        let statement = entry.statement().clone();
        self.topology.roster_mut().put(statement.clone(), MemberState::Dead, now);
        self.stop_tracking(now, id);
        if self.lost.on_dead(now, &statement, &self.topology, &mut self.rng) {
            self.topology.set_may_be_missed(true);
        }
        self.metrics.confirmed.inc();
        self.emit(&id, Event::Confirmed, out);
    }

    /// Applies a newer, verified alive statement.
    fn apply_alive(&mut self, now: Timestamp, statement: &Arc<Statement>, out: &mut Effects) {
        let id = statement.id();
        let before = self.topology.roster().get(&id).cloned();
        // A statement with the same incarnation is not a refutation.
        let not_raised = before.as_ref().filter(|entry| entry.incarnation() == statement.incarnation());
        let state = not_raised.map_or(MemberState::Alive, Entry::state);
        self.topology.roster_mut().put(statement.clone(), state, now);
        let Some(after) = self.topology.roster().get(&id).and_then(Entry::member) else { return };
        if !state.is_present() {
            return;
        }
        if self.topology.monitor(statement) {
            self.prober.link_successors(&self.topology, now);
        }
        let known = before.as_ref().and_then(Entry::member);
        let refutes = |known: &Member| known.incarnation < after.incarnation && !differs(known, &after);
        if known.as_ref().is_none_or(refutes) {
            // A higher incarnation with no other change is a refutation. This node may have missed the
            // accusation or only just learned of the member, so protect the member in case that accusation
            // arrives late.
            let until = now + self.topology.shortest_suspicion();
            self.topology.roster_mut().protect(&id, until);
            self.suspicions.drop_postponed(&id);
        }
        let was = before.as_ref().map(Entry::state);
        if was == Some(MemberState::Suspect) && state == MemberState::Alive {
            self.suspicions.end(&id);
            self.metrics.refuted.inc();
            out.push(Effect::Event(Event::Refuted(after.clone())));
        }
        if !was.is_some_and(MemberState::is_present) {
            self.topology.on_joined(&id);
            if self.lost.on_joined(&id) && self.leaving.is_none() {
                self.sync_schedule.restart(now);
            }
            self.metrics.joined.inc();
            out.push(Effect::Event(Event::Joined(after)));
        } else if known.is_some_and(|known| differs(&known, &after)) {
            out.push(Effect::Event(Event::Updated(after)));
        }
    }

    /// Applies a verified leave statement.
    fn apply_leave(&mut self, now: Timestamp, statement: &Arc<Statement>, out: &mut Effects) {
        let id = statement.id();
        let before = self.topology.roster().get(&id).cloned();
        self.topology.roster_mut().put(statement.clone(), MemberState::Left, now);
        self.stop_tracking(now, id);
        let was_present = before.as_ref().filter(|entry| entry.state().is_present());
        if let Some(member) = was_present.and_then(Entry::member) {
            self.metrics.left.inc();
            out.push(Effect::Event(Event::Left(Member { state: MemberState::Left, since: now, ..member })));
        }
    }

    /// Removes the members that have entered another segment, about which no more updates will arrive.
    pub(crate) fn remove_hidden(&mut self, now: Timestamp, out: &mut Effects) {
        let view = self.topology.view_of(&self.me);
        if view == ListView::ALL {
            return;
        }
        let hidden =
            self.topology.roster().iter().filter(|entry| !view.includes(entry.statement().segment()));
        for member in hidden.filter_map(Entry::member).collect::<Vec<_>>() {
            self.topology.roster_mut().remove(&member.id());
            self.stop_tracking(now, member.id());
            if member.state.is_present() {
                out.push(Effect::Event(Event::Left(Member {
                    state: MemberState::Left,
                    since: now,
                    ..member
                })));
            }
        }
    }

    /// Cancels the suspicion and probes of a dead or departed member, and queues its tombstone.
    fn stop_tracking(&mut self, now: Timestamp, id: NodeId) {
        self.suspicions.end(&id);
        self.prober.forget(&id);
        if self.topology.stop_monitoring(&id) {
            self.prober.link_successors(&self.topology, now);
        }
        self.lost.add_tombstone(now, id);
    }

    fn emit(&self, id: &NodeId, event: fn(Member) -> Event, out: &mut Effects) {
        out.extend(self.topology.roster().get(id).and_then(Entry::member).map(event).map(Effect::Event));
    }

    /// Removes expired tombstones and lost contacts.
    pub(crate) fn forget(&mut self, now: Timestamp) {
        while self.forget_oldest(now, self.config.forget_after) {}
        self.lost.expire_contacts(now);
    }

    /// Removes the member with the oldest tombstone if that has reached `age_min`. Returns whether there was one.
    fn forget_oldest(&mut self, now: Timestamp, age_min: Duration) -> bool {
        let Some(statement) = self.lost.take_tombstone(now, age_min, &self.topology) else { return false };
        let id = statement.id();
        if self.topology.end_presumption(&id) {
            self.dormant.insert(statement);
        }
        self.topology.roster_mut().remove(&id);
        true
    }
}

/// Returns whether the contact, tags or instance of a member changed.
fn differs(before: &Member, after: &Member) -> bool {
    before.contact != after.contact || before.tags != after.tags || before.instance != after.instance
}

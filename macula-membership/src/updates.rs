//! What an update does to the member list: a member's own statement replaces what was known about it, another's accusation
//! only starts or confirms a suspicion.

use std::cmp::Ordering;
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Contact, NodeId, Timestamp};

use crate::effect::{Effect, Effects};
use crate::machine::{Machine, audience};
use crate::message::{PacketKind, UPDATES_BYTES_MAX, Update};
use crate::metrics::Refused;
use crate::overlay::{is_watcher, monitors};
use crate::roster::Entry;
use crate::suspicion::Span;
use crate::{Accusation, Event, Incarnation, Member, MemberState, Statement};

/// Up to this many members, the watchers of a suspect are counted. In larger meshes, each ring is assumed to have
/// another one.
const COUNTED_MONITORS_MAX: usize = 256;

/// Most contacts kept of members that died and were forgotten.
pub(crate) const LOST_CONTACTS_MAX: usize = 64;

/// These contacts are kept for [`forget_after`](crate::SwimConfig::forget_after) times this.
const LOST_CONTACTS_AGE_FACTOR: u32 = 24;

/// Most bytes of newer statements sent to a peer that spread outdated accusations: half a packet, so that what the peer
/// must learn about itself fits as well.
const CORRECTIONS_BYTES_MAX: usize = UPDATES_BYTES_MAX / 2;

/// Most refutations by this node within the shortest time that a suspicion lasts.
const REFUTATIONS_A_SUSPICION: u32 = 3;

/// It is a mass suspicion if more than a quarter of the members, and more than four, are suspected at once.
const MASS_SUSPICION_SHARE: usize = 4;

/// Beyond that, suspicions last longer by this factor times the share of the members that is suspected.
const MASS_SUSPICION_STRETCH: f64 = 8.0;

/// Another process with this node's key counts as gone after this long without a statement from it. While it talks to
/// the same members, its statements arrive every few seconds, and at least with each exchange of lists.
const RIVAL_MEMORY: Duration = Duration::from_secs(60);

/// Shortest time between two answers to another process with this node's key.
const CONTEST_PAUSE: Duration = Duration::from_secs(1);

impl Machine {
    /// Handles one update. `source` sent it, so it is not sent back there.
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
                    self.mark_known(source, update);
                }
            }
            Update::Doubt(doubt) => {
                if doubt.id == self.me {
                    self.refute(now, doubt.incarnation);
                }
            }
        }
    }

    /// `source` knows this update: there is no need to send it there.
    fn mark_known(&mut self, source: Option<NodeId>, update: &Update) {
        if let Some(source) = source {
            self.gossip_queue.mark_known(&source, update, audience(&self.config, &self.overlay));
        }
    }

    /// Handles a member's statement about itself. `spread` says whether to gossip it.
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
        if self.barred.contains(&id) {
            return;
        }
        let known = self.roster.get(&id);
        if let Some(entry) = known {
            match statement.precedence(entry.statement()) {
                Ordering::Less => {
                    // A restarted member that lost its incarnation gets its own newest statement, so that it can go
                    // above it.
                    if source == Some(id) && statement.incarnation() < entry.incarnation() {
                        let proof = Update::Statement(entry.statement().clone());
                        self.send(id, PacketKind::Gossip, 0, None, vec![proof], out);
                    }
                    return;
                }
                Ordering::Equal => {
                    if spread {
                        self.mark_known(source, &Update::Statement(statement.clone()));
                    }
                    return;
                }
                Ordering::Greater => {}
            }
        }
        let full = known.is_none() && self.roster.len() >= self.config.members_max;
        if full && self.tombstones.is_empty() {
            self.metrics.refuse(Refused::MembersFull);
            return;
        }
        if statement.verify(&*self.verifier).is_err() {
            self.metrics.refuse(Refused::Forged);
            return;
        }
        if known.is_none() && !self.admits(&id) || full && !self.forget_oldest(now) {
            self.metrics.refuse(Refused::MembersFull);
            return;
        }
        match statement.presence() {
            Some(_) => self.apply_alive(now, statement, out),
            None => self.apply_leave(now, statement, out),
        }
        if spread {
            self.spread(now, Update::Statement(statement.clone()), source);
        }
    }

    /// An accusation starts or confirms a suspicion if the accuser [may watch](is_watcher) the subject. If this node is the
    /// subject, it refutes. Returns whether the accusation was new and believed.
    ///
    /// It counts only if it names the subject's incarnation that this node knows. One about a newer incarnation will arrive
    /// again, after the subject's newer statement.
    pub(crate) fn on_accusation(
        &mut self,
        now: Timestamp,
        source: Option<NodeId>,
        accusation: &Arc<Accusation>,
        out: &mut Effects,
    ) -> bool {
        let id = accusation.subject();
        let by = accusation.accuser();
        if self.barred.contains(&by) {
            return false;
        }
        let Some((subject, accuser)) = self.roster.get(&id).zip(self.roster.get(&by)) else { return false };
        let state = subject.state();
        let protected_until = subject.protected_until();
        let is_news = match state {
            _ if id == self.me => !self.has_just_refuted(now),
            MemberState::Alive => !self.suspicions.is_postponed(&id),
            MemberState::Suspect => self.suspicions.is_confirmation(&id, &by),
            MemberState::Dead | MemberState::Left => false,
        };
        let named = accusation.incarnation() == subject.incarnation();
        if !is_news || !named {
            return false;
        }
        if !self.is_credible(accuser, subject) {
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
        } else if self.suspicions.confirm(id, by) {
            self.spread(now, Update::Suspect(accusation.clone()), source);
        }
        true
    }

    /// Whether an accusation of one member by another counts.
    fn is_credible(&self, accuser: &Entry, subject: &Entry) -> bool {
        let rings = self.config.rings;
        let present = self.roster.present();
        is_watcher(accuser.statement(), subject.statement(), rings, present)
    }

    /// A member suspects this node, or believes it dead. Only an accusation of the current incarnation needs an answer:
    /// no member can have a newer statement than this node signed. Soon after a refutation there is no need for
    /// another: members that have it ignore accusations for a while, and a member that suspects this node for its own
    /// reasons repeats them.
    pub(crate) fn refute(&mut self, now: Timestamp, incarnation: Incarnation) {
        if self.leaving.is_some() || incarnation != self.own().incarnation() || self.has_just_refuted(now) {
            return;
        }
        self.refuted = Some(now);
        self.raise_incarnation(now, incarnation);
        self.health.worsen(1);
        self.metrics.refutations.inc();
    }

    fn has_just_refuted(&self, now: Timestamp) -> bool {
        let pause = self.shortest_suspicion() / REFUTATIONS_A_SUSPICION;
        self.refuted.is_some_and(|at| now.since(at) < pause)
    }

    /// Handles a statement signed with this node's own key. If it is newer than the newest that this process signed, it is
    /// from an earlier run whose clock was ahead, or another process has the same key. Either way, this node raises its
    /// incarnation above it.
    fn on_own_statement(&mut self, now: Timestamp, statement: &Arc<Statement>, out: &mut Effects) {
        let is_newer = statement.precedence(self.own().statement()).is_gt();
        if !is_newer || self.leaving.is_some() {
            return;
        }
        let paused = self.contested.is_some_and(|at| now.since(at) < CONTEST_PAUSE);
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
            // The two transports decide which of the processes keeps its connections.
            out.push(Effect::Connect(presence.contact.clone()));
        }
        self.raise_incarnation(now, statement.incarnation());
    }

    /// The address of another process that uses this node's key, if a statement of it arrived within the last minute.
    pub fn rival(&self, now: Timestamp) -> Option<Arc<Contact>> {
        let (at, contact) = self.rival.as_ref()?;
        (now.since(*at) < RIVAL_MEMORY).then(|| contact.clone())
    }

    /// Neither this node nor its helpers could reach `id`: suspects it, or confirms a suspicion.
    pub(crate) fn accuse(&mut self, now: Timestamp, id: NodeId, out: &mut Effects) {
        let Some(entry) = self.roster.get(&id) else { return };
        match entry.state() {
            MemberState::Alive => {
                let accusation = self.accusation(entry);
                self.suspect(now, accusation, None, out);
            }
            MemberState::Suspect if self.suspicions.is_confirmation(&id, &self.me) => {
                let accusation = self.accusation(entry);
                self.suspicions.confirm(id, self.me);
                self.spread(now, Update::Suspect(accusation), None);
            }
            MemberState::Suspect | MemberState::Dead | MemberState::Left => {}
        }
    }

    fn accusation(&self, entry: &Entry) -> Arc<Accusation> {
        Arc::new(Accusation::new(&*self.signer, entry.id(), entry.incarnation()))
    }

    /// Starts to suspect an alive member. `source` sent the accusation; `None` if it is this node's own.
    fn suspect(
        &mut self,
        now: Timestamp,
        accusation: Arc<Accusation>,
        source: Option<NodeId>,
        out: &mut Effects,
    ) {
        let id = accusation.subject();
        let Some(entry) = self.roster.get(&id) else { return };
        let statement = entry.statement().clone();
        let span = self.span(entry);
        self.roster.put(statement, MemberState::Suspect, now);
        self.suspicions.start(now, accusation.clone(), span);
        self.spread(now, Update::Suspect(accusation), source);
        self.metrics.suspected.inc();
        self.emit(&id, Event::Suspected, out);
    }

    /// Gossips the accusation again when half of the suspicion is over: members with a newer statement of the subject
    /// [answer with it](Self::correct).
    pub(crate) fn repeat_accusation(&mut self, now: Timestamp, accusation: Arc<Accusation>) {
        self.spread(now, Update::Suspect(accusation), None);
    }

    /// If a peer sent an accusation that is outdated by a newer statement of the subject, appends that statement to
    /// `corrections`, as far as there is room in one packet. The subject may be this node.
    pub(crate) fn correct(&self, update: &Update, corrections: &mut Vec<Update>) {
        let (id, incarnation) = match update {
            Update::Suspect(accusation) | Update::Dead(accusation) => {
                (accusation.subject(), accusation.incarnation())
            }
            Update::Doubt(doubt) => (doubt.id, doubt.incarnation),
            Update::Statement(_) => return,
        };
        let Some(entry) = self.roster.get(&id) else { return };
        let is_outdated = match entry.state() {
            MemberState::Left => incarnation <= entry.incarnation(),
            MemberState::Alive | MemberState::Suspect | MemberState::Dead => {
                incarnation < entry.incarnation()
            }
        };
        if !is_outdated {
            return;
        }
        let newer = Update::Statement(entry.statement().clone());
        let bytes = corrections.iter().chain([&newer]).map(Update::wire_len).sum::<usize>();
        if bytes <= CORRECTIONS_BYTES_MAX && !corrections.contains(&newer) {
            corrections.push(newer);
        }
    }

    /// The subject did not refute the suspicion in time: it counts as dead.
    pub(crate) fn declare_dead(&mut self, now: Timestamp, id: NodeId, out: &mut Effects) {
        let Some(entry) = self.roster.get(&id) else { return };
        // Others believe only accusations of members that this node may watch.
        let accusation = self.is_credible(self.own(), entry).then(|| self.accusation(entry));
        self.bury(now, id, out);
        if let Some(accusation) = accusation {
            self.spread(now, Update::Dead(accusation), None);
        }
    }

    /// The member counts as dead from now on.
    pub(crate) fn bury(&mut self, now: Timestamp, id: NodeId, out: &mut Effects) {
        let Some(entry) = self.roster.get(&id) else { return };
        self.roster.put(entry.statement().clone(), MemberState::Dead, now);
        self.stop_tracking(now, id);
        self.schedule_reunion(now);
        self.metrics.confirmed.inc();
        self.emit(&id, Event::Confirmed, out);
    }

    /// Forgets members that died or left longer ago than they are remembered.
    pub(crate) fn forget(&mut self, now: Timestamp) {
        while let Some((at, id)) = self.tombstones.front().copied()
            && now.since(at) >= self.config.forget_after
        {
            self.tombstones.pop_front();
            self.forget_if_gone_since(now, at, &id);
        }
        while let Some((at, _)) = self.lost_contacts.front()
            && now.since(*at) >= self.config.forget_after * LOST_CONTACTS_AGE_FACTOR
        {
            self.lost_contacts.pop_front();
        }
    }

    /// Makes room by forgetting the member that died or left first. Returns whether there was one.
    fn forget_oldest(&mut self, now: Timestamp) -> bool {
        while let Some((at, id)) = self.tombstones.pop_front() {
            if self.forget_if_gone_since(now, at, &id) {
                return true;
            }
        }
        false
    }

    /// Forgets `id` if it is still gone since `at`: it may have returned, or have died again and stand further back in the
    /// queue.
    fn forget_if_gone_since(&mut self, now: Timestamp, at: Timestamp, id: &NodeId) -> bool {
        let Some(entry) = self.roster.get(id).filter(|entry| entry.is_gone_since(at)) else { return false };
        if entry.state() == MemberState::Dead
            && let Some(member) = entry.member()
        {
            if self.lost_contacts.len() >= LOST_CONTACTS_MAX {
                self.lost_contacts.pop_front();
            }
            self.lost_contacts.push_back((now, member.contact));
        }
        self.roster.remove(id);
        true
    }

    /// Applies a newer alive statement whose signature was checked.
    fn apply_alive(&mut self, now: Timestamp, statement: &Arc<Statement>, out: &mut Effects) {
        let id = statement.id();
        let before = self.roster.get(&id).cloned();
        // Another statement with the same incarnation refutes nothing.
        let not_raised = before.as_ref().filter(|entry| entry.incarnation() == statement.incarnation());
        let state = not_raised.map_or(MemberState::Alive, Entry::state);
        self.roster.put(statement.clone(), state, now);
        let Some(after) = self.roster.get(&id).and_then(Entry::member) else { return };
        if !state.is_present() {
            return;
        }
        if self.overlay.insert(statement) {
            self.link_successors(now);
        }
        let known = before.as_ref().and_then(Entry::member);
        let refutes = |known: &Member| known.incarnation < after.incarnation && !differs(known, &after);
        if known.as_ref().is_none_or(refutes) {
            // A raised incarnation without any other change refutes an accusation. This node may have missed that
            // accusation, or learn of the member only now: it must not believe it later, when the other members do not
            // any more.
            self.roster.protect(&id, now + self.shortest_suspicion());
            self.suspicions.drop_postponed(&id);
        }
        let was = before.as_ref().map(Entry::state);
        if was == Some(MemberState::Suspect) && state == MemberState::Alive {
            self.suspicions.end(&id);
            self.metrics.refuted.inc();
            out.push(Effect::Event(Event::Refuted(after.clone())));
        }
        if !was.is_some_and(MemberState::is_present) {
            self.lost_contacts.retain(|(_, contact)| contact.id != id);
            self.metrics.joined.inc();
            out.push(Effect::Event(Event::Joined(after)));
        } else if known.is_some_and(|known| differs(&known, &after)) {
            out.push(Effect::Event(Event::Updated(after)));
        }
    }

    /// Applies a leave statement whose signature was checked.
    fn apply_leave(&mut self, now: Timestamp, statement: &Arc<Statement>, out: &mut Effects) {
        let id = statement.id();
        let before = self.roster.get(&id).cloned();
        self.roster.put(statement.clone(), MemberState::Left, now);
        self.stop_tracking(now, id);
        let was_present = before.as_ref().filter(|entry| entry.state().is_present());
        if let Some(member) = was_present.and_then(Entry::member) {
            self.metrics.left.inc();
            out.push(Effect::Event(Event::Left(Member { state: MemberState::Left, since: now, ..member })));
        }
    }

    /// Ends suspicions and probes of a member that died or left; the member list remembers it for a while.
    fn stop_tracking(&mut self, now: Timestamp, id: NodeId) {
        self.suspicions.end(&id);
        self.probes.retain(|_, probe| probe.target != id);
        self.rtts.remove(&id);
        if self.overlay.remove(&id, self.roster.present_statements()) {
            self.link_successors(now);
        }
        self.tombstones.push_back((now, id));
        // Entries of members that returned stay in the queue. A member adds only one each time it dies or leaves, but
        // the queue must be bounded.
        if self.tombstones.len() > 2 * self.config.members_max {
            self.tombstones.pop_front();
        }
    }

    /// The shortest time that a suspicion lasts.
    fn shortest_suspicion(&self) -> Duration {
        let scale = (self.roster.present().max(10) as f64).log10();
        self.config.suspect_timeout.mul_f64(scale)
    }

    /// How long a suspicion of `entry` that starts now lasts (Lifeguard §IV-B).
    fn span(&self, entry: &Entry) -> Span {
        let present = self.roster.present();
        let min = self.shortest_suspicion();
        let watchers = if present <= COUNTED_MONITORS_MAX {
            monitors(entry.statement(), self.config.rings, self.roster.present_statements())
        } else {
            self.config.rings
        };
        let confirmations = watchers.saturating_sub(1);
        // With two members, nobody can tell either of them whether the fault is its own.
        let factor = if present <= 2 { 1 } else { self.config.suspect_timeout_max_factor };
        Span { min, max: min * factor, confirmations }
    }

    fn emit(&self, id: &NodeId, event: fn(Member) -> Event, out: &mut Effects) {
        out.extend(self.roster.get(id).and_then(Entry::member).map(event).map(Effect::Event));
    }
}

/// The factor by which the shortest suspicion is extended while many members are suspected at once. A lying member or a
/// broken link of this node is more likely then than so many deaths, and so many refutations take longer to spread.
pub(crate) fn mass_suspicion_stretch(suspects: usize, present: usize) -> f64 {
    let usual = (present / MASS_SUSPICION_SHARE).max(MASS_SUSPICION_SHARE);
    1.0 + MASS_SUSPICION_STRETCH * suspects.saturating_sub(usual) as f64 / present.max(1) as f64
}

/// Whether anything that users see of a member changed.
fn differs(before: &Member, after: &Member) -> bool {
    before.contact != after.contact || before.tags != after.tags || before.instance != after.instance
}

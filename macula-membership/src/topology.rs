//! Decides which members monitor each other. The traffic of private ones crosses an uplink that may be slow or metered.
//!
//! ```text
//!   core     public ── public ── local        rings, probed every protocol period
//!              │  ╲   ╱  │
//!              │   ╲ ╱   │                    heartbeats up, membership updates down
//!   sites    private   private ── private     rings within each site
//! ```
//!
//! A private member's *hubs* are its relays, and the member is their *dependant*. It pings each hub just often
//! enough to keep its NAT mapping open. A hub probes a dependant only if that heartbeat is overdue, or if
//! another member cannot reach the dependant. If the NAT has lost the mapping or changed its address, nothing gets in
//! before the next heartbeat, so a hub's accusation tells all members to wait for that.
//!
//! All members stay on the same rings if none is private, or if any member does not publish [`TIERS_TAG`](crate::TIERS_TAG),
//! because that member would reject a hub's accusations.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use macula_proto::{IdPrefix, NodeId, Reachability, Timestamp};

use crate::heartbeat::{HEARTBEAT_PERIODS, METERED_HEARTBEAT_PERIODS};
use crate::overlay::{Overlay, Scope, is_monitor, monitors};
use crate::roster::{Entry, Roster};
use crate::segment::{AssignedSegments, ListView, Segment, SegmentLookup};
use crate::statement::positions;
use crate::suspicion::TimeoutBounds;
use crate::{MemberState, Statement, SwimConfig};

/// Protocol periods by which a heartbeat may be late, unless half of its interval is less.
const OVERDUE_PERIODS: u32 = 7;

/// Maximum protocol periods between probes of a connected site by a node without a hub.
const PARTNER_PERIODS: u32 = 45;

/// Protocol periods without a hub after which a private node gives up on the other sites.
const STRANDED_PERIODS: u32 = 30;

/// Protocol periods for which a `Local` member counts as possibly public. Every server starts in that state.
pub(crate) const UNTESTED_PERIODS: u32 = 10;

/// Longer protocol periods do not stretch the intervals above, since NAT mappings would expire.
const PERIOD_MAX: Duration = Duration::from_secs(1);

/// Maximum number of connections to other sites that a node without a hub keeps open.
const PARTNERS_MAX: usize = 32;

/// Largest mesh in which a suspect's distinct monitors are counted. Larger meshes assume one per ring.
const COUNTED_MONITORS_MAX: usize = 256;

/// The member list and the connections, and the rings, hubs and dependants that follow from them.
#[derive(Debug)]
pub(crate) struct Topology {
    config: SwimConfig,
    me: NodeId,
    roster: Roster,
    /// Connected peers. Bounded by the transport's connection pool.
    links: BTreeSet<NodeId>,
    overlay: Overlay,
    tiers: Tiers,
    segments: AssignedSegments,
}

/// The outcome of [`Topology::review`].
#[derive(Debug, Default)]
pub(crate) struct Review {
    pub(crate) has_gained_hub: bool,
    pub(crate) has_new_neighbours: bool,
}

impl Topology {
    /// Creates a topology with an empty member list, to which the caller must add this node.
    pub(crate) fn new(config: SwimConfig, me: NodeId, hash_key: u64) -> Self {
        let overlay = Overlay::new(me, positions(&me), config.rings);
        Self {
            config,
            me,
            roster: Roster::new(hash_key),
            links: BTreeSet::new(),
            overlay,
            tiers: Tiers::default(),
            segments: AssignedSegments::default(),
        }
    }

    pub(crate) const fn me(&self) -> NodeId {
        self.me
    }

    pub(crate) const fn roster(&self) -> &Roster {
        &self.roster
    }

    /// Returns the member list for a change, which the next [`review`](Self::review) applies to the hubs and dependants.
    pub(crate) const fn roster_mut(&mut self) -> &mut Roster {
        &mut self.roster
    }

    pub(crate) const fn links(&self) -> &BTreeSet<NodeId> {
        &self.links
    }

    pub(crate) const fn links_mut(&mut self) -> &mut BTreeSet<NodeId> {
        &mut self.links
    }

    pub(crate) const fn overlay(&self) -> &Overlay {
        &self.overlay
    }

    /// Puts a live member on the rings, and returns whether the neighbours have changed.
    pub(crate) fn monitor(&mut self, member: &Statement) -> bool {
        self.overlay.insert(member)
    }

    /// Takes a dead or departed member off the rings, and returns whether the neighbours have changed.
    pub(crate) fn stop_monitoring(&mut self, id: &NodeId) -> bool {
        self.tiers.presumed_dead.remove(id);
        self.overlay.remove(id, self.roster.present_statements())
    }

    /// Removes the live members known from before the leave. Some may have died and been forgotten since, and
    /// this node would otherwise reintroduce them to the mesh.
    pub(crate) fn forget_others(&mut self) {
        let present = self.roster.iter().filter(|entry| entry.state().is_present());
        let others: Vec<NodeId> = present.map(Entry::id).filter(|id| *id != self.me).collect();
        others.iter().for_each(|id| self.roster.remove(id));
        self.overlay = Overlay::new(self.me, positions(&self.me), self.config.rings);
        self.tiers = Tiers::default();
    }

    pub(crate) fn own(&self) -> &Entry {
        self.roster.get(&self.me).expect("the local node is always in the member list")
    }

    /// Returns whether `id` reports that it is behind a NAT or a firewall.
    pub(crate) fn is_private(&self, id: &NodeId) -> bool {
        self.roster.get(id).is_some_and(|entry| entry.statement().reachability() == Reachability::Private)
    }

    /// Returns whether private members are monitored by their hubs.
    ///
    /// That needs a public member, unless this node's view has shrunk to private members. A member that stays `Local`
    /// may be behind a NAT that it has not been able to test.
    pub(crate) fn is_tiered(&self) -> bool {
        let census = self.roster.census();
        census.private > 0 && census.untiered == 0 && !(self.tiers.lacks_core && self.is_core_untested())
    }

    pub(crate) fn set_segments(&mut self, lookup: SegmentLookup) {
        self.segments = AssignedSegments(Some(lookup));
    }

    /// Returns the segment that `id` has named, or the assigned one if it has left or has yet to join.
    pub(crate) fn segment_of(&self, id: &NodeId) -> Option<Segment> {
        match self.roster.get(id).map(Entry::statement).filter(|it| it.presence().is_some()) {
            Some(statement) => statement.segment(),
            None => self.segments.of(id),
        }
    }

    /// Returns the part of the member list that `id` keeps.
    pub(crate) fn view_of(&self, id: &NodeId) -> ListView {
        if !self.is_tiered() {
            return ListView::ALL;
        }
        ListView(self.segment_of(id).filter(|named| self.segments.of(id) == Some(*named)))
    }

    pub(crate) fn is_in_view(&self, view: ListView, id: &NodeId) -> bool {
        view == ListView::ALL || view.includes(self.segment_of(id))
    }

    /// Returns the only segment that needs a statement which is about to be applied. All need one with which a member
    /// enters a segment or leaves it.
    pub(crate) fn audience_of(&self, statement: &Statement) -> Option<Segment> {
        let id = statement.id();
        if statement.presence().is_none() {
            return self.segment_of(&id);
        }
        let listed = self.roster.get(&id).filter(|entry| entry.state().is_present());
        statement.segment().filter(|new| listed.is_none_or(|entry| entry.statement().segment() == Some(*new)))
    }

    /// Returns whether `id` names this node as its relay, but has not connected since this node started. It cannot be
    /// reached until its next heartbeat, and a probe would only have it suspected by the whole mesh.
    pub(crate) fn is_awaited(&self, id: &NodeId) -> bool {
        let is_relay =
            self.roster.get(id).is_some_and(|it| it.statement().relays().contains(&self.me.into()));
        is_relay && !self.links.contains(id) && !self.tiers.next_heartbeats.contains_key(id)
    }

    /// Returns whether packets to `id` cross the uplink of a private member, in a tiered mesh.
    pub(crate) fn is_across_uplink(&self, id: &NodeId) -> bool {
        let own = self.own().statement();
        let is_across =
            |other: &Statement| (own.is_private() || other.is_private()) && !own.shares_site(other);
        *id != self.me && self.is_tiered() && self.roster.get(id).is_some_and(|it| is_across(it.statement()))
    }

    /// Returns whether this node tries to reach the dead member `id` again. A private node leaves the members
    /// outside its site to its hubs.
    pub(crate) fn redials(&self, id: &NodeId) -> bool {
        !self.is_private(&self.me) || !self.is_across_uplink(id)
    }

    /// Returns whether this node is private and knows no live member that could relay for it.
    pub(crate) fn has_no_hub(&self) -> bool {
        let own = self.own().statement();
        own.is_private() && self.roster.census().public == 0 && self.core().hubs_of(own).is_empty()
    }

    /// Returns whether this node is private and knows no live public member.
    pub(crate) fn is_stranded(&self) -> bool {
        self.is_private(&self.me)
            && self.roster.present_statements().all(|it| it.reachability() != Reachability::Public)
    }

    /// Returns whether this node hears from the mesh only through heartbeats.
    pub(crate) fn relies_on_heartbeats(&self) -> bool {
        let has_uplink = !self.tiers.hubs.is_empty() || !self.tiers.dependants.is_empty();
        has_uplink && self.overlay.successors().next().is_none()
    }

    /// Returns the time until the next heartbeat of a dependant is due. It is zero for other members.
    pub(crate) fn until_heartbeat(&self, now: Timestamp, id: &NodeId) -> Duration {
        self.tiers.next_heartbeats.get(id).map_or(Duration::ZERO, |due| due.since(now))
    }

    /// Returns whether a dependant has missed a heartbeat, or has sent none yet.
    pub(crate) fn is_heartbeat_overdue(&self, now: Timestamp, id: &NodeId) -> bool {
        self.tiers.next_heartbeats.get(id).is_none_or(|due| now.since(*due) >= self.periods(OVERDUE_PERIODS))
    }

    /// Returns the hubs of `member`, which are none unless it is private and the mesh is tiered.
    pub(crate) fn hubs_of(&self, member: &Statement) -> Vec<NodeId> {
        if self.is_tiered() && member.is_private() { self.core().hubs_of(member) } else { Vec::new() }
    }

    /// Returns whether `accuser` is allowed to accuse `subject`.
    pub(crate) fn is_credible(&self, accuser: &Entry, subject: &Entry) -> bool {
        let rings = self.config.rings;
        let present = self.roster.present();
        is_monitor(accuser.statement(), subject.statement(), rings, present)
            || self.is_tier_monitor(accuser.statement(), subject.statement())
    }

    /// Returns the minimum suspicion timeout for the current mesh size.
    pub(crate) fn shortest_suspicion(&self) -> Duration {
        let scale = (self.roster.present().max(10) as f64).log10();
        self.config.suspect_timeout.mul_f64(scale)
    }

    /// Returns the timeout bounds for a new suspicion of `entry` (Lifeguard §IV-B).
    pub(crate) fn bounds(&self, entry: &Entry) -> TimeoutBounds {
        let present = self.roster.present();
        let min = self.shortest_suspicion();
        let watchers = if self.is_tiered() {
            self.tier_monitors(entry.statement())
        } else if present <= COUNTED_MONITORS_MAX {
            monitors(entry.statement(), self.config.rings, self.roster.present_statements())
        } else {
            self.config.rings
        };
        let confirmations = watchers.saturating_sub(1);
        // With only two members, no third member can confirm, so waiting longer does not help.
        let factor = if present <= 2 { 1 } else { self.config.suspect_timeout_max_factor };
        TimeoutBounds { min, max: min * factor, confirmations }
    }

    pub(crate) fn is_hub(&self, id: &NodeId) -> bool {
        self.tiers.hubs.contains_key(id)
    }

    pub(crate) fn is_dependant(&self, id: &NodeId) -> bool {
        self.tiers.dependants.contains_key(id)
    }

    pub(crate) fn hubs(&self) -> impl Iterator<Item = NodeId> {
        self.tiers.hubs.keys().copied()
    }

    pub(crate) fn dependants(&self) -> impl Iterator<Item = NodeId> {
        self.tiers.dependants.keys().copied()
    }

    /// Handles a member's arrival. It restarts the wait for a hub, whose own statement may be about to follow.
    pub(crate) fn on_joined(&mut self, id: &NodeId) {
        self.tiers.presumed_dead.remove(id);
        self.tiers.stranded_since = None;
    }

    /// Has a dependant probed in the next protocol period. Does nothing for other members.
    pub(crate) fn expedite(&mut self, now: Timestamp, id: &NodeId) {
        if let Some(due) = self.tiers.dependants.get_mut(id) {
            *due = now;
        }
    }

    pub(crate) fn was_hub(&self, id: &NodeId) -> bool {
        self.tiers.last_hubs.contains(id)
    }

    /// Records a packet from a dependant, which postpones its probe.
    pub(crate) fn on_heartbeat(&mut self, now: Timestamp, from: NodeId) {
        self.tiers.dependants.insert(from, now + self.heartbeat_timeout(&from));
        self.tiers.next_heartbeats.insert(from, now + self.heartbeat_interval(&from) + self.periods(1));
    }

    /// Returns the hubs whose heartbeat is due, or all if `is_recovering`, and the dependants whose heartbeat is overdue.
    pub(crate) fn due_probes(&self, now: Timestamp, is_recovering: bool) -> Vec<NodeId> {
        let hubs = self.tiers.hubs.iter().filter(|(_, due)| **due <= now || is_recovering);
        let overdue = self.tiers.dependants.iter().filter(|(_, due)| **due <= now);
        hubs.chain(overdue).map(|(id, _)| *id).collect()
    }

    /// Schedules the next probe of one of the [`due_probes`](Self::due_probes).
    pub(crate) fn on_probed(&mut self, now: Timestamp, id: NodeId) {
        if self.is_hub(&id) {
            self.tiers.hubs.insert(id, now + self.heartbeat_interval(&self.me));
        } else {
            self.tiers.dependants.insert(id, now + self.heartbeat_timeout(&id));
        }
    }

    pub(crate) const fn presumed_dead(&self) -> &BTreeSet<NodeId> {
        &self.tiers.presumed_dead
    }

    pub(crate) fn presume_dead(&mut self, id: NodeId) {
        self.tiers.presumed_dead.insert(id);
    }

    /// Returns whether `id` was presumed dead until now.
    pub(crate) fn end_presumption(&mut self, id: &NodeId) -> bool {
        self.tiers.presumed_dead.remove(id)
    }

    /// Records whether other members may have declared this node dead, and returns the previous value.
    pub(crate) const fn set_may_be_missed(&mut self, value: bool) -> bool {
        std::mem::replace(&mut self.tiers.may_be_missed, value)
    }

    /// Derives the rings, hubs and dependants from the member list, if it has changed.
    pub(crate) fn review(&mut self, now: Timestamp) -> Review {
        self.review_core(now);
        let own = self.own().statement().clone();
        let scope = match self.is_tiered() {
            false => Scope::All,
            true if own.is_private() => Scope::Site(own.site()),
            true => Scope::Core,
        };
        let is_flat = scope == Scope::All && self.overlay.scope() == Scope::All;
        if is_flat || self.tiers.version == self.roster.version() {
            return Review::default();
        }
        self.tiers.version = self.roster.version();
        let (hubs, dependants) = match scope {
            Scope::All => (Vec::new(), Vec::new()),
            Scope::Core => (Vec::new(), self.own_dependants()),
            Scope::Site(_) if self.has_no_hub() => (Vec::new(), self.partners()),
            Scope::Site(_) => (self.core().hubs_of(&own), Vec::new()),
        };
        let has_gained_hub = self.tiers.hubs.is_empty() && !hubs.is_empty();
        if !hubs.is_empty() {
            self.tiers.last_hubs.clone_from(&hubs);
        }
        let heartbeat = |id: &NodeId| (*id, self.tiers.hubs.get(id).copied().unwrap_or(now));
        self.tiers.hubs = hubs.iter().map(heartbeat).collect();
        let deadline = |id: &NodeId| {
            let known = self.tiers.dependants.get(id).copied();
            (*id, known.unwrap_or_else(|| now + self.heartbeat_timeout(id)))
        };
        self.tiers.dependants = dependants.iter().map(deadline).collect();
        self.tiers.next_heartbeats.retain(|id, _| self.tiers.dependants.contains_key(id));
        let before = self.overlay.neighbours().to_vec();
        self.overlay.rebuild(scope, hubs, self.roster.present_statements());
        Review { has_gained_hub, has_new_neighbours: self.overlay.neighbours() != before }
    }

    /// Returns the unconnected members of other sites once this node has had no hub for a while, so that they are
    /// [presumed dead](Self::presume_dead). Probes could not reach them, and would cost a failed handshake each.
    pub(crate) fn review_stranding(&mut self, now: Timestamp) -> Vec<NodeId> {
        if self.roster.census().untiered > 0 || !self.has_no_hub() {
            self.tiers.stranded_since = None;
            self.tiers.has_given_up = false;
            return Vec::new();
        }
        let since = *self.tiers.stranded_since.get_or_insert(now);
        if now.since(since) < self.periods(STRANDED_PERIODS) {
            return Vec::new();
        }
        let own = self.own().statement();
        let remote = self.roster.present_statements().filter(|it| it.is_private() && !it.shares_site(own));
        let unreachable = remote.map(Statement::id).filter(|id| *id != self.me && !self.links.contains(id));
        let unreachable: Vec<NodeId> = unreachable.collect();
        if !unreachable.is_empty() && !self.tiers.has_given_up {
            // The other sites have given up on this node too. It announces itself only once, or two sites that hear of
            // each other through a third would revive each other for ever.
            self.tiers.has_given_up = true;
            self.tiers.may_be_missed = true;
        }
        unreachable
    }

    fn review_core(&mut self, now: Timestamp) {
        let since = self.is_core_untested().then(|| self.tiers.untested_since.unwrap_or(now));
        self.tiers.untested_since = since;
        let lacks_core = since.is_some_and(|since| now.since(since) >= self.periods(UNTESTED_PERIODS));
        if std::mem::replace(&mut self.tiers.lacks_core, lacks_core) != lacks_core {
            self.roster.touch();
        }
    }

    fn is_core_untested(&self) -> bool {
        let census = self.roster.census();
        census.public == 0 && (1..self.roster.present()).contains(&census.private)
    }

    fn own_dependants(&self) -> Vec<NodeId> {
        let core = self.core();
        let private = self.roster.present_statements().filter(|it| it.is_private());
        private.filter(|it| core.hubs_of(it).contains(&self.me)).map(Statement::id).collect()
    }

    /// Returns some connected members of other sites. Without a relay, a connection to them could not be opened
    /// again, so both ends keep it open and monitor each other.
    fn partners(&self) -> Vec<NodeId> {
        let is_remote = |id: &NodeId| {
            self.roster.state_of(id).is_some_and(MemberState::is_present) && self.is_across_uplink(id)
        };
        self.links.iter().copied().filter(is_remote).take(PARTNERS_MAX).collect()
    }

    /// Returns whether `accuser` could be monitoring `subject` in a tiered mesh.
    fn is_tier_monitor(&self, accuser: &Statement, subject: &Statement) -> bool {
        if !self.is_tiered() {
            return false;
        }
        if accuser.is_private() {
            return accuser.shares_site(subject);
        }
        let core = self.roster.present() - self.roster.census().private;
        subject.is_private() && subject.relays().contains(&accuser.id().into())
            || is_monitor(accuser, subject, self.config.rings, core)
    }

    /// Returns the number of members that would notice the failure of `subject` and its whole site.
    fn tier_monitors(&self, subject: &Statement) -> usize {
        let core = self.core();
        if subject.is_private() {
            core.hubs_of(subject).len()
        } else {
            monitors(subject, self.config.rings, core.0.into_values())
        }
    }

    fn core(&self) -> Core<'_> {
        let core = self.roster.core().filter_map(|id| self.roster.get(id));
        Core(core.map(|entry| (entry.id().into(), &**entry.statement())).collect())
    }

    fn heartbeat_interval(&self, id: &NodeId) -> Duration {
        let statement = self.roster.get(id).map(Entry::statement);
        let is_metered = statement.is_some_and(|it| it.is_metered());
        let default = self.periods(if is_metered { METERED_HEARTBEAT_PERIODS } else { HEARTBEAT_PERIODS });
        statement.and_then(|it| it.heartbeat_interval()).unwrap_or(default)
    }

    fn heartbeat_timeout(&self, id: &NodeId) -> Duration {
        let interval = self.heartbeat_interval(id);
        let timeout = interval + self.periods(OVERDUE_PERIODS).min(interval / 2);
        if self.is_private(&self.me) {
            // A partner sends no heartbeats, and the transport closes a connection after a minute without use.
            return timeout.min(self.periods(PARTNER_PERIODS));
        }
        timeout
    }

    fn periods(&self, count: u32) -> Duration {
        self.config.protocol_period.min(PERIOD_MAX) * count
    }
}

/// The members that this node monitors across an uplink.
#[derive(Debug, Default)]
struct Tiers {
    /// This node's hubs, each with the time of the next heartbeat.
    hubs: BTreeMap<NodeId, Timestamp>,
    /// The hubs that this node had most recently, even if it has none now.
    last_hubs: Vec<NodeId>,
    /// The members that this node vouches for, each with the time at which it is probed unless it is heard.
    dependants: BTreeMap<NodeId, Timestamp>,
    /// The latest time at which each dependant's next heartbeat should arrive.
    next_heartbeats: BTreeMap<NodeId, Timestamp>,
    /// When this node, being private, lost its last hub.
    stranded_since: Option<Timestamp>,
    /// Whether this node has given up on other sites since it lost its last hub.
    has_given_up: bool,
    /// Whether other members may have declared this node dead at its current incarnation, unknown to it.
    may_be_missed: bool,
    /// Start of the time in which some members are private, and all others are `Local`.
    untested_since: Option<Timestamp>,
    /// Whether that has lasted for too long to expect a public member.
    lacks_core: bool,
    /// Members that this node marked dead only because it had no hub. That view is never passed on. A hub that returns
    /// with an empty list gets their statements, so that they need not announce themselves to the whole mesh.
    presumed_dead: BTreeSet<NodeId>,
    /// Version of the member list from which the hubs and dependants were derived.
    version: u64,
}

/// The members that are not private, by id prefix.
struct Core<'a>(BTreeMap<IdPrefix, &'a Statement>);

impl Core<'_> {
    /// Returns the live relays of `member`. If it has none, returns its nearest public predecessor on the first
    /// ring, so that no member is left unmonitored.
    fn hubs_of(&self, member: &Statement) -> Vec<NodeId> {
        let relays = member.relays().iter().filter_map(|prefix| self.0.get(prefix));
        let mut hubs: Vec<NodeId> = relays.map(|relay| relay.id()).collect();
        if hubs.is_empty() {
            let public = self.0.values().filter(|it| it.reachability() == Reachability::Public);
            let nearest = public.min_by_key(|it| member.positions()[0].wrapping_sub(it.positions()[0]));
            hubs.extend(nearest.map(|hub| hub.id()));
        }
        hubs
    }
}

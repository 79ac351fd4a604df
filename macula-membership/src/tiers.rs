//! Monitoring of private members, whose traffic crosses an uplink that may be slow or metered.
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
//! All members stay on the same rings if none is private, or if any member does not publish [`TIERS_TAG`],
//! because that member would reject a hub's accusations.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use macula_proto::{IdPrefix, NodeId, Reachability, Timestamp};

use crate::effect::{Effect, Effects};
use crate::machine::Machine;
use crate::overlay::{Scope, is_monitor, monitors};
use crate::roster::Entry;
use crate::{Event, MemberState, Statement};

/// The reserved tag with which a member announces that it lets relays monitor private members. Such a member must
/// report unanswered traffic to [`Swim::probe`](crate::Swim::probe). The value comes from [`tiers_tag`].
pub const TIERS_TAG: &str = "@tiers";

/// Shortest interval between heartbeats that a member can choose.
pub const HEARTBEAT_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// Longest interval between heartbeats that a member can choose.
pub const HEARTBEAT_INTERVAL_MAX: Duration = Duration::from_secs(METERED_HEARTBEAT_PERIODS as u64);

/// Returns the value of [`TIERS_TAG`] for a member that, while it is private, sends heartbeats at the given interval
/// instead of the default one. Its relays then expect them at that interval.
pub fn tiers_tag(heartbeat_interval: Option<Duration>) -> String {
    heartbeat_interval.map(|interval| format!("ms={}", interval.as_millis())).unwrap_or_default()
}

/// Parses the result of [`tiers_tag`]. Unknown words are ignored, so that later releases can add some.
pub(crate) fn chosen_heartbeat_interval(tag: &str) -> Option<Duration> {
    let millis = tag.split(' ').find_map(|word| word.strip_prefix("ms=")?.parse().ok())?;
    Some(Duration::from_millis(millis).clamp(HEARTBEAT_INTERVAL_MIN, HEARTBEAT_INTERVAL_MAX))
}

/// Protocol periods between heartbeats. By default, this preempts the transport's keep-alive of 20 s.
const HEARTBEAT_PERIODS: u32 = 18;
const METERED_HEARTBEAT_PERIODS: u32 = 55;

/// Protocol periods by which a heartbeat may be late, unless half of its interval is less.
const OVERDUE_PERIODS: u32 = 7;

/// Maximum protocol periods between probes of a connected site by a node without a hub.
const PARTNER_PERIODS: u32 = 45;

/// Protocol periods without a hub after which a private node gives up on the other sites.
const STRANDED_PERIODS: u32 = 30;

/// Protocol periods for which a `Local` member counts as possibly public. Every server starts in that state.
const UNTESTED_PERIODS: u32 = 10;

/// Longer protocol periods do not stretch the intervals above, since NAT mappings would expire.
const PERIOD_MAX: Duration = Duration::from_secs(1);

/// Maximum number of connections to other sites that a node without a hub keeps open.
const PARTNERS_MAX: usize = 32;

/// The members that this node monitors across an uplink.
#[derive(Debug, Default)]
pub(crate) struct Tiers {
    /// This node's hubs, each with the time of the next heartbeat.
    hubs: BTreeMap<NodeId, Timestamp>,
    /// The hubs that this node had most recently, even if it has none now.
    pub(crate) last_hubs: Vec<NodeId>,
    /// The members that this node vouches for, each with the time at which it is probed unless it is heard.
    dependants: BTreeMap<NodeId, Timestamp>,
    /// The latest time at which each dependant's next heartbeat should arrive.
    next_heartbeats: BTreeMap<NodeId, Timestamp>,
    /// The peer of the latest complete sync, until its connection closes.
    pub(crate) synced_with: Option<NodeId>,
    /// When this node, being private, lost its last hub.
    stranded_since: Option<Timestamp>,
    /// Whether this node has given up on other sites since it lost its last hub.
    has_given_up: bool,
    /// Whether other members may have declared this node dead at its current incarnation, unknown to it.
    pub(crate) may_be_missed: bool,
    /// Start of the time in which some members are private, and all others are `Local`.
    untested_since: Option<Timestamp>,
    /// Whether that has lasted for too long to expect a public member.
    lacks_core: bool,
    /// Members that this node marked dead only because it had no hub. That view is never passed on. A hub that returns
    /// with an empty list gets their statements, so that they need not announce themselves to the whole mesh.
    pub(crate) presumed_dead: BTreeSet<NodeId>,
    /// Start of the first probe since the latest packet from any member.
    pub(crate) unanswered_since: Option<Timestamp>,
    /// Version of the member list from which the hubs and dependants were derived.
    version: u64,
}

impl Tiers {
    pub(crate) fn is_hub(&self, id: &NodeId) -> bool {
        self.hubs.contains_key(id)
    }

    pub(crate) fn is_dependant(&self, id: &NodeId) -> bool {
        self.dependants.contains_key(id)
    }

    pub(crate) fn hubs(&self) -> impl Iterator<Item = NodeId> {
        self.hubs.keys().copied()
    }

    pub(crate) fn dependants(&self) -> impl Iterator<Item = NodeId> {
        self.dependants.keys().copied()
    }

    /// Handles a member's arrival. It restarts the wait for a hub, whose own statement may be about to follow.
    pub(crate) fn on_joined(&mut self, id: &NodeId) {
        self.presumed_dead.remove(id);
        self.stranded_since = None;
    }

    /// Has a dependant probed in the next protocol period. Does nothing for other members.
    pub(crate) fn expedite(&mut self, now: Timestamp, id: &NodeId) {
        if let Some(due) = self.dependants.get_mut(id) {
            *due = now;
        }
    }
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

impl Machine {
    /// Returns whether private members are monitored by their hubs.
    ///
    /// That needs a public member, unless this node's view has shrunk to private members. A member that stays `Local`
    /// may be behind a NAT that it has not been able to test.
    pub(crate) fn is_tiered(&self) -> bool {
        let census = self.roster.census();
        census.private > 0 && census.untiered == 0 && !(self.tiers.lacks_core && self.is_core_untested())
    }

    fn is_core_untested(&self) -> bool {
        let census = self.roster.census();
        census.public == 0 && (1..self.roster.present()).contains(&census.private)
    }

    /// Returns whether `id` names this node as its relay, but has not connected since this node started. It cannot be
    /// reached until its next heartbeat, and a probe would only have it suspected by the whole mesh.
    fn is_awaited(&self, id: &NodeId) -> bool {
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

    /// Returns whether this node hears from the mesh only through heartbeats.
    pub(crate) fn relies_on_heartbeats(&self) -> bool {
        let has_uplink = !self.tiers.hubs.is_empty() || !self.tiers.dependants.is_empty();
        has_uplink && self.overlay.successors().next().is_none()
    }

    /// Handles a report that `id` has left traffic or a dial unanswered. The member is probed at once if an
    /// uplink lies in between. Other members are probed frequently anyway.
    pub fn on_unanswered(&mut self, now: Timestamp, id: NodeId, out: &mut Effects) {
        let is_alive = self.state_of(&id) == Some(MemberState::Alive);
        if is_alive && self.leaving.is_none() && self.is_across_uplink(&id) && !self.is_awaited(&id) {
            self.start_probe(now, id, None, out);
        }
    }

    /// Probes `id` at once if it is a dependant, because another member could not reach it.
    pub(crate) fn check_dependant(&mut self, now: Timestamp, id: NodeId, out: &mut Effects) {
        if self.tiers.is_dependant(&id) && self.leaving.is_none() && !self.is_awaited(&id) {
            self.start_probe(now, id, None, out);
        }
    }

    /// Records a packet from `from`, which postpones its probe if it is a dependant.
    pub(crate) fn on_heard(&mut self, now: Timestamp, from: NodeId) {
        self.tiers.unanswered_since = None;
        if self.tiers.is_dependant(&from) {
            self.tiers.dependants.insert(from, now + self.heartbeat_timeout(&from));
            self.tiers.next_heartbeats.insert(from, now + self.heartbeat_interval(&from) + self.periods(1));
            // A lone hub sends no probes that could restore its health.
            self.health.improve();
        }
    }

    /// Returns the time until the next heartbeat of a dependant is due. It is zero for other members.
    pub(crate) fn until_heartbeat(&self, now: Timestamp, id: &NodeId) -> Duration {
        self.tiers.next_heartbeats.get(id).map_or(Duration::ZERO, |due| due.since(now))
    }

    /// Sends the heartbeats that are due, and probes the dependants whose heartbeats are overdue.
    pub(crate) fn probe_across_uplinks(&mut self, now: Timestamp, out: &mut Effects) {
        // Only successful probes restore the local health, so they must not be rare while it is poor.
        let is_recovering = self.health.score() > 0;
        let hubs = self.tiers.hubs.iter().filter(|(_, due)| **due <= now || is_recovering);
        for hub in hubs.map(|(id, _)| *id).collect::<Vec<_>>() {
            if self.start_probe(now, hub, None, out) {
                self.tiers.hubs.insert(hub, now + self.heartbeat_interval(&self.me));
            }
        }
        let overdue = self.tiers.dependants.iter().filter(|(_, due)| **due <= now);
        for id in overdue.map(|(id, _)| *id).collect::<Vec<_>>() {
            if self.start_probe(now, id, None, out) {
                self.tiers.dependants.insert(id, now + self.heartbeat_timeout(&id));
            }
        }
    }

    /// Derives the rings, hubs and dependants from the member list, if it has changed.
    pub(crate) fn review_tiers(&mut self, now: Timestamp, out: &mut Effects) {
        self.review_stranding(now, out);
        self.review_core(now);
        let own = self.own().statement().clone();
        let scope = match self.is_tiered() {
            false => Scope::All,
            true if own.is_private() => Scope::Site(own.site()),
            true => Scope::Core,
        };
        let is_flat = scope == Scope::All && self.overlay.scope() == Scope::All;
        if is_flat || self.tiers.version == self.roster.version() {
            return;
        }
        self.tiers.version = self.roster.version();
        let (hubs, dependants) = match scope {
            Scope::All => (Vec::new(), Vec::new()),
            Scope::Core => (Vec::new(), self.own_dependants()),
            Scope::Site(_) if self.has_no_hub() => (Vec::new(), self.partners()),
            Scope::Site(_) => (self.core().hubs_of(&own), Vec::new()),
        };
        if self.tiers.hubs.is_empty() && !hubs.is_empty() {
            self.restart_syncs(now);
        }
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
        if self.overlay.neighbours() != before {
            self.link_successors(now);
        }
    }

    fn review_core(&mut self, now: Timestamp) {
        let since = self.is_core_untested().then(|| self.tiers.untested_since.unwrap_or(now));
        self.tiers.untested_since = since;
        let lacks_core = since.is_some_and(|since| now.since(since) >= self.periods(UNTESTED_PERIODS));
        if std::mem::replace(&mut self.tiers.lacks_core, lacks_core) != lacks_core {
            self.roster.touch();
        }
    }

    fn own_dependants(&self) -> Vec<NodeId> {
        let core = self.core();
        let private = self.roster.present_statements().filter(|it| it.is_private());
        private.filter(|it| core.hubs_of(it).contains(&self.me)).map(Statement::id).collect()
    }

    /// Returns some connected members of other sites. Without a relay, a connection to them could not be opened
    /// again, so both ends keep it open and monitor each other.
    fn partners(&self) -> Vec<NodeId> {
        let is_remote =
            |id: &NodeId| self.state_of(id).is_some_and(MemberState::is_present) && self.is_across_uplink(id);
        self.links.iter().copied().filter(is_remote).take(PARTNERS_MAX).collect()
    }

    /// Marks the unconnected members of other sites dead once this node has had no hub for a while. Probes could
    /// not reach them, and would cost a failed handshake each.
    fn review_stranding(&mut self, now: Timestamp, out: &mut Effects) {
        if self.roster.census().untiered > 0 || !self.has_no_hub() {
            self.tiers.stranded_since = None;
            self.tiers.has_given_up = false;
            return;
        }
        let since = *self.tiers.stranded_since.get_or_insert(now);
        if now.since(since) < self.periods(STRANDED_PERIODS) {
            return;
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
        for id in unreachable {
            self.mark_dead(now, id, out);
            self.tiers.presumed_dead.insert(id);
        }
    }

    /// Restores a member that was presumed dead and that a peer lists as alive. Demanding a refutation instead
    /// would make every site announce itself again whenever one site had lost its uplink.
    pub(crate) fn revive(&mut self, now: Timestamp, id: NodeId, out: &mut Effects) {
        let Some(statement) = self.roster.get(&id).map(|entry| entry.statement().clone()) else { return };
        if self.expelled.contains(&id) || self.has_no_hub() || !self.tiers.presumed_dead.remove(&id) {
            return;
        }
        self.overlay.insert(&statement);
        self.roster.put(statement, MemberState::Alive, now);
        self.metrics.joined.inc();
        out.extend(self.roster.get(&id).and_then(Entry::member).map(Event::Joined).map(Effect::Event));
    }

    /// Returns whether `accuser` could be monitoring `subject` in a tiered mesh.
    pub(crate) fn is_tier_monitor(&self, accuser: &Statement, subject: &Statement) -> bool {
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
    pub(crate) fn tier_monitors(&self, subject: &Statement) -> usize {
        let core = self.core();
        if subject.is_private() {
            core.hubs_of(subject).len()
        } else {
            monitors(subject, self.config.rings, core.0.into_values())
        }
    }

    /// Returns the hubs of `member`, which are none unless it is private and the mesh is tiered.
    pub(crate) fn hubs_of(&self, member: &Statement) -> Vec<NodeId> {
        if self.is_tiered() && member.is_private() { self.core().hubs_of(member) } else { Vec::new() }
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

#[cfg(test)]
#[path = "tiers_test.rs"]
mod tests;

//! Remembers dead members and redials them, so that a partitioned mesh merges within seconds of the network healing.
//!
//! Each dead member is dialled by about [`DIALLERS`] live members per round, regardless of mesh size. No rounds run while
//! there are no dead members.
//!
//! A private node that has lost all public members has no relay. Only a public member can bring it back into the mesh, and
//! that member cannot dial it. The node therefore redials those much more often than other dead members.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Contact, NodeId, Reachability, Timestamp};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

use crate::queues::Queue;
use crate::topology::Topology;
use crate::{MemberState, Statement, SwimConfig};

/// Number of rounds per `recontact_interval`.
const ROUNDS_PER_INTERVAL: u32 = 5;

/// Expected number of members that dial one dead member in a round.
const DIALLERS: usize = 3;

/// Maximum number of dead members that the mesh dials per round. One success is enough to merge.
const TARGETS_MAX: usize = 16;

/// Maximum number of dials by one node in a round.
const DIALS_MAX: usize = 8;

/// Forgotten dead members suggest a partition only at this ratio of live to dead members or below.
const LIVE_PER_LOST: usize = 3;

/// Maximum number of contacts retained for dead members whose tombstones have expired.
const LOST_CONTACTS_MAX: usize = 64;

/// Retention of those contacts, as a multiple of [`forget_after`](crate::SwimConfig::forget_after).
const LOST_CONTACTS_AGE_FACTOR: u32 = 24;

/// Maximum number of dead public members that are remembered.
const LOST_PUBLIC_MAX: usize = 4;

/// Mean interval between rounds of redialling public members.
const PUBLIC_REDIAL_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(crate) struct LostMembers {
    config: SwimConfig,
    /// Dead and departed members, oldest first.
    tombstones: VecDeque<(Timestamp, NodeId)>,
    /// Contacts of some dead members whose tombstones expired, with the time of expiry. After a partition
    /// that outlasts the tombstones, these are the only way to reach the other side.
    contacts: VecDeque<(Timestamp, Arc<Contact>)>,
    /// Next round of redialling dead members. `None` if there are none.
    redial: Option<Timestamp>,
    /// Next round of redialling public members. `None` unless this node is private and has lost all of them.
    redial_public: Option<Timestamp>,
    /// The public members that died most recently, oldest first. They never expire, because an uplink can be down for longer
    /// than tombstones last.
    public: VecDeque<Arc<Contact>>,
}

impl LostMembers {
    pub(crate) const fn new(config: SwimConfig) -> Self {
        Self {
            config,
            tombstones: VecDeque::new(),
            contacts: VecDeque::new(),
            redial: None,
            redial_public: None,
            public: VecDeque::new(),
        }
    }

    pub(crate) fn deadline(&self) -> Option<Timestamp> {
        self.redial.into_iter().chain(self.redial_public).min()
    }

    pub(crate) const fn cancel_redials(&mut self) {
        self.redial = None;
        self.redial_public = None;
    }

    pub(crate) fn queues(&self) -> [Queue; 2] {
        [
            Queue { name: "tombstones", len: self.tombstones.len(), max: 2 * self.config.members_max },
            Queue { name: "lost contacts", len: self.contacts.len(), max: LOST_CONTACTS_MAX },
        ]
    }

    pub(crate) fn has_tombstones(&self) -> bool {
        !self.tombstones.is_empty()
    }

    pub(crate) fn add_tombstone(&mut self, now: Timestamp, id: NodeId) {
        // Entries for members that came back stay in the queue, so it needs its own bound.
        push_bounded(&mut self.tombstones, (now, id), 2 * self.config.members_max);
    }

    /// Removes the oldest tombstone that has reached `age_min`, and returns its member, whose contact is kept if it is dead.
    pub(crate) fn take_tombstone(
        &mut self,
        now: Timestamp,
        age_min: Duration,
        topology: &Topology,
    ) -> Option<Arc<Statement>> {
        while let Some((at, id)) = self.tombstones.pop_front_if(|(at, _)| now.since(*at) >= age_min) {
            // The member may have returned since, or died again and have a later tombstone.
            let Some(entry) = topology.roster().get(&id).filter(|entry| entry.is_gone_since(at)) else {
                continue;
            };
            if let Some(contact) = contact_to_redial(topology, &id) {
                push_bounded(&mut self.contacts, (now, contact), LOST_CONTACTS_MAX);
            }
            return Some(entry.statement().clone());
        }
        None
    }

    pub(crate) fn expire_contacts(&mut self, now: Timestamp) {
        self.contacts.retain(|(at, _)| now.since(*at) < self.config.forget_after * LOST_CONTACTS_AGE_FACTOR);
    }

    /// Starts to redial a member that was declared dead. Returns whether this node has lost its last public member.
    pub(crate) fn on_dead(
        &mut self,
        now: Timestamp,
        member: &Statement,
        topology: &Topology,
        rng: &mut StdRng,
    ) -> bool {
        self.schedule_redial(now, rng);
        let is_public = member.reachability() == Reachability::Public;
        let Some(presence) = member.presence().filter(|_| is_public) else { return false };
        push_bounded(&mut self.public, presence.contact.clone(), LOST_PUBLIC_MAX);
        let is_stranded = topology.is_stranded();
        if is_stranded {
            self.redial_public = Some(now);
        }
        is_stranded
    }

    /// Forgets a member that is alive again. Returns whether that ends the redialling of public members.
    pub(crate) fn on_joined(&mut self, id: &NodeId) -> bool {
        self.contacts.retain(|(_, contact)| contact.id != *id);
        let Some(at) = self.public.iter().position(|contact| contact.id == *id) else { return false };
        self.public.remove(at);
        self.redial_public.take().is_some()
    }

    /// Draws one of the lost members, including forgotten ones, and returns its contact if it is worth dialling.
    pub(crate) fn draw(&self, topology: &Topology, rng: &mut StdRng) -> Option<Arc<Contact>> {
        let candidates = self.tombstones.len() + self.contacts.len();
        let drawn = (candidates > 0).then(|| rng.random_range(0..candidates))?;
        match self.tombstones.get(drawn) {
            Some((_, id)) => contact_to_redial(topology, id),
            None => Some(self.contacts[drawn - self.tombstones.len()].1.clone()),
        }
    }

    /// Returns the public members if their round is due, and schedules the next one.
    pub(crate) fn poll_redial_public(
        &mut self,
        now: Timestamp,
        topology: &Topology,
        rng: &mut StdRng,
    ) -> Vec<Arc<Contact>> {
        if self.redial_public.take_if(|at| now >= *at).is_none() || !topology.is_stranded() {
            return Vec::new();
        }
        self.redial_public = Some(now + PUBLIC_REDIAL_INTERVAL.mul_f64(rng.random_range(0.5..1.5)));
        self.public.iter().cloned().collect()
    }

    /// Returns this node's share of the dead members if a round is due, and schedules the next round if there are any.
    pub(crate) fn poll_redial(
        &mut self,
        now: Timestamp,
        topology: &Topology,
        expelled: &BTreeSet<NodeId>,
        rng: &mut StdRng,
    ) -> Vec<Arc<Contact>> {
        if self.redial.take_if(|at| now >= *at).is_none() {
            return Vec::new();
        }
        let mut targets = self.redial_targets(topology);
        targets.retain(|contact| !expelled.contains(&contact.id));
        if targets.is_empty() {
            return targets;
        }
        self.schedule_redial(now, rng);
        let share = (DIALLERS as f64 / topology.roster().present().max(1) as f64).min(1.0);
        let expected = share * targets.len().min(TARGETS_MAX) as f64;
        let dials = expected as usize + usize::from(rng.random_bool(expected.fract()));
        targets.shuffle(rng);
        // Without a relay most of these dials fail, and they must leave room for the public members.
        let dials_max = if self.redial_public.is_some() { 1 } else { DIALS_MAX };
        targets.truncate(dials.min(dials_max));
        targets
    }

    /// Returns the dead members that may be on the other side of a partition.
    fn redial_targets(&self, topology: &Topology) -> Vec<Arc<Contact>> {
        let dead = self.tombstones.iter().filter_map(|(at, id)| {
            topology.roster().get(id).filter(|entry| entry.is_gone_since(*at))?;
            contact_to_redial(topology, id)
        });
        let mut targets: Vec<Arc<Contact>> = dead.collect();
        let lost = self.contacts.len();
        if lost >= TARGETS_MAX || lost * LIVE_PER_LOST >= topology.roster().present() {
            targets.extend(self.contacts.iter().map(|(_, contact)| contact.clone()));
        }
        targets
    }

    /// Schedules a round, unless one is pending.
    fn schedule_redial(&mut self, now: Timestamp, rng: &mut StdRng) {
        if self.redial.is_none() {
            let pause = self.config.recontact_interval / ROUNDS_PER_INTERVAL;
            self.redial = Some(now + pause.mul_f64(rng.random_range(0.9..1.1)));
        }
    }
}

fn contact_to_redial(topology: &Topology, id: &NodeId) -> Option<Arc<Contact>> {
    let is_wanted = topology.roster().state_of(id) == Some(MemberState::Dead) && topology.redials(id);
    topology.roster().contact_of(id).filter(|_| is_wanted)
}

fn push_bounded<T>(queue: &mut VecDeque<T>, item: T, len_max: usize) {
    if queue.len() >= len_max {
        queue.pop_front();
    }
    queue.push_back(item);
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::time::Duration;

    use macula_proto::{NETWORK_TAG, NodeId, SecretKey, UnixMillis};

    use super::*;
    use crate::effect::{Effect, Effects};
    use crate::machine::Machine;
    use crate::machine::tests::{alive, id, receive, sends, with_peer};
    use crate::message::{PacketKind, Update};
    use crate::probe::random_member;
    use crate::statement::Presence;
    use crate::{Incarnation, Tags};

    /// Runs the pending round, lets all of its dials fail, and returns their targets.
    fn round(machine: &mut Machine, now: &mut Timestamp) -> BTreeSet<NodeId> {
        let due = machine.lost.redial.expect("a round is scheduled");
        assert!(due.since(*now) < Duration::from_secs(7));
        *now = due;
        let mut out = Effects::new();
        machine.recontact_at = due + Duration::from_secs(1);
        machine.redial(due, &mut out);
        let mut dialled = BTreeSet::new();
        for effect in &out {
            if let Effect::Sync(contact) = effect {
                machine.on_sync_end(contact.id, false);
                dialled.insert(contact.id);
            }
        }
        dialled
    }

    #[test]
    fn small_mesh_dials_every_dead_member_each_round() {
        let (mut machine, mut now) = with_peer(&[2, 3]);
        assert_eq!(machine.lost.redial, None, "a healthy mesh has no rounds");
        for dead in [2, 3] {
            machine.mark_dead(now, id(dead), &mut Effects::new());
        }
        let both = BTreeSet::from([id(2), id(3)]);
        for _ in 0..1_000 {
            assert_eq!(round(&mut machine, &mut now), both);
            machine.forget(now);
        }
        assert_eq!(machine.state_of(&id(2)), None, "the partition outlasted the tombstones");
        receive(&mut machine, now, vec![alive(2, 9)]);
        machine.set_expelled(now, [id(3)].into(), &mut Effects::new());
        assert_eq!(round(&mut machine, &mut now), BTreeSet::new());
        assert_eq!(machine.lost.redial, None);
    }

    #[test]
    fn large_mesh_shares_dials() {
        let (mut machine, mut now) = with_peer(&[2, 3]);
        receive(&mut machine, now, (4..=61).map(|n| alive(n, 1)).collect());
        machine.mark_dead(now, id(2), &mut Effects::new());
        let dials: usize = (0..500).map(|_| round(&mut machine, &mut now).len()).sum();
        assert!((8..=50).contains(&dials), "3 in 60 of 500 rounds are 25, not {dials}");
    }

    const RELAY: u8 = 2;

    fn tags(network: &str) -> Tags {
        Tags::from([(NETWORK_TAG.to_owned(), network.to_owned())])
    }

    fn member(n: u8, incarnation: u64, network: &str) -> Update {
        let contact = Arc::new(Contact::new(id(n), ([10, 0, 0, n], 4_000).into()));
        let presence = Presence { contact, tags: Arc::new(tags(network)), instance: 1 };
        let key = SecretKey::from_seed([n; 32]);
        Update::Statement(Arc::new(Statement::alive(&key, Incarnation(incarnation), presence, UnixMillis(0))))
    }

    /// Creates a private node that is connected to the relay and to the private members 3 to 9. The private
    /// members 10 to 19 are not connected.
    fn private_node() -> (Machine, Timestamp) {
        let (mut machine, now) = with_peer(&[RELAY, 3, 4, 5, 6, 7, 8, 9]);
        machine.set_tags(now, tags("private"), &mut Effects::new()).unwrap();
        receive(&mut machine, now, vec![member(RELAY, 6, "public relay")]);
        receive(&mut machine, now, (3..20).map(|n| member(n, 6, "private")).collect());
        (machine, now)
    }

    #[test]
    fn probe_prefers_public_helpers_and_outlasts_a_path_change() {
        let (mut machine, start) = private_node();
        let mut out = Effects::new();
        machine.start_probe(start, id(3), &mut out);
        let mut last_ping = start;
        for due in (0..10_000).map(|millis| start + Duration::from_millis(millis)) {
            let mut step = Effects::new();
            machine.expire_probes(due, &mut step);
            if sends(&step).iter().any(|(_, kind, _)| *kind == PacketKind::Ping) {
                last_ping = due;
            }
            out.extend(step);
        }
        let helper = sends(&out).into_iter().find(|(_, kind, _)| *kind == PacketKind::PingReq);
        assert_eq!(helper.map(|(to, ..)| to), Some(id(RELAY)));
        assert_eq!(last_ping - start, Duration::from_secs(3));
        assert_eq!(machine.state_of(&id(3)), Some(MemberState::Suspect));
    }

    #[test]
    fn random_probes_do_not_dial_private_members() {
        let (mut machine, _) = private_node();
        let targets: Vec<NodeId> =
            (0..100).filter_map(|_| random_member(&machine.topology, &mut machine.rng)).collect();
        assert!(!targets.is_empty() && targets.iter().all(|id| machine.topology.links().contains(id)));
    }

    #[test]
    fn stranded_node_redials_the_relay_until_it_is_back() {
        let (mut machine, mut now) = private_node();
        machine.mark_dead(now, id(RELAY), &mut Effects::new());
        // The outage outlasts the tombstones and the other lost contacts.
        for days in [2, 4] {
            now = Timestamp::from_start(Duration::from_hours(24 * days));
            machine.forget(now);
        }
        let contacts = machine.lost.poll_redial_public(now, &machine.topology, &mut machine.rng);
        assert!(matches!(&contacts[..], [contact] if contact.id == id(RELAY)));
        receive(&mut machine, now, vec![member(RELAY, 7, "local relay")]);
        assert_eq!(machine.lost.redial_public, None);
    }
}

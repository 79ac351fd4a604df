//! Redials dead members, so that a partitioned mesh merges within seconds of the network healing.
//!
//! Each dead member is dialled by about [`DIALLERS`] live members per round, regardless of mesh size. No
//! rounds run while there are no dead members.

use std::sync::Arc;

use macula_proto::{Contact, Timestamp};
use rand::RngExt as _;
use rand::seq::SliceRandom as _;

use crate::MemberState;
use crate::effect::Effects;
use crate::machine::Machine;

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

impl Machine {
    /// Schedules a round, unless one is pending.
    pub(crate) fn schedule_redial(&mut self, now: Timestamp) {
        if self.timers.redial.is_none() {
            let pause = self.config.recontact_interval / ROUNDS_PER_INTERVAL;
            self.timers.redial = Some(now + pause.mul_f64(self.rng.random_range(0.9..1.1)));
        }
    }

    /// Dials this node's share of the dead members, and schedules the next round if there are any.
    pub(crate) fn redial_dead(&mut self, now: Timestamp, out: &mut Effects) {
        self.timers.redial = None;
        let mut targets = self.redial_targets();
        if targets.is_empty() {
            return;
        }
        self.schedule_redial(now);
        let share = (DIALLERS as f64 / self.roster.present().max(1) as f64).min(1.0);
        let expected = share * targets.len().min(TARGETS_MAX) as f64;
        let dials = expected as usize + usize::from(self.rng.random_bool(expected.fract()));
        targets.shuffle(&mut self.rng);
        // Without a relay most of these dials fail, and they must leave room for the public members.
        let dials_max = if self.timers.redial_public.is_some() { 1 } else { DIALS_MAX };
        for contact in targets.into_iter().take(dials.min(dials_max)) {
            self.sync_at(contact, out);
        }
    }

    /// Returns the dead members that may be on the other side of a partition.
    fn redial_targets(&self) -> Vec<Arc<Contact>> {
        let dead = self.tombstones.iter().filter_map(|(at, id)| {
            let entry = self.roster.get(id)?;
            let is_dead = entry.state() == MemberState::Dead && entry.is_gone_since(*at) && self.redials(id);
            entry.statement().presence().filter(|_| is_dead).map(|presence| presence.contact.clone())
        });
        let mut targets: Vec<Arc<Contact>> = dead.collect();
        let lost = self.lost_contacts.len();
        if lost >= TARGETS_MAX || lost * LIVE_PER_LOST >= self.roster.present() {
            targets.extend(self.lost_contacts.iter().map(|(_, contact)| contact.clone()));
        }
        targets.retain(|contact| !self.expelled.contains(&contact.id));
        targets
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::time::Duration;

    use macula_proto::NodeId;

    use super::*;
    use crate::effect::Effect;
    use crate::machine::tests::{alive, id, receive, with_peer};

    /// Runs the pending round, lets all of its dials fail, and returns their targets.
    fn round(machine: &mut Machine, now: &mut Timestamp) -> BTreeSet<NodeId> {
        let due = machine.timers.redial.expect("a round is scheduled");
        assert!(due.since(*now) < Duration::from_secs(7));
        *now = due;
        let mut out = Effects::new();
        machine.redial_dead(due, &mut out);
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
        assert_eq!(machine.timers.redial, None, "a healthy mesh has no rounds");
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
        assert_eq!(machine.timers.redial, None);
    }

    #[test]
    fn large_mesh_shares_dials() {
        let (mut machine, mut now) = with_peer(&[2, 3]);
        receive(&mut machine, now, (4..=61).map(|n| alive(n, 1)).collect());
        machine.mark_dead(now, id(2), &mut Effects::new());
        let dials: usize = (0..500).map(|_| round(&mut machine, &mut now).len()).sum();
        assert!((8..=50).contains(&dials), "3 in 60 of 500 rounds are 25, not {dials}");
    }
}

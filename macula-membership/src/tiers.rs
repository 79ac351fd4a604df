//! Applies the changes of the [topology](crate::topology) that involve hubs and dependants.

use macula_proto::{NodeId, Timestamp};

use crate::effect::{Effect, Effects};
use crate::machine::Machine;
use crate::message::{Packet, PacketKind};
use crate::roster::Entry;
use crate::{Event, MemberState};

impl Machine {
    /// Handles a report that `id` has left traffic or a dial unanswered. The member is probed at once if an
    /// uplink lies in between. Other members are probed frequently anyway.
    pub fn on_unanswered(&mut self, now: Timestamp, id: NodeId, out: &mut Effects) {
        let is_alive = self.state_of(&id) == Some(MemberState::Alive);
        if is_alive
            && self.leaving.is_none()
            && self.topology.is_across_uplink(&id)
            && !self.topology.is_awaited(&id)
        {
            self.start_probe(now, id, out);
        }
    }

    /// Probes `id` at once if it is a dependant, because another member could not reach it.
    pub(crate) fn check_dependant(&mut self, now: Timestamp, id: NodeId, out: &mut Effects) {
        if self.topology.is_dependant(&id) && self.leaving.is_none() && !self.topology.is_awaited(&id) {
            self.start_probe(now, id, out);
        }
    }

    /// Restores a member that was presumed dead and that a peer lists as alive. Demanding a refutation instead
    /// would make every site announce itself again whenever one site had lost its uplink.
    pub(crate) fn revive(&mut self, now: Timestamp, id: NodeId, out: &mut Effects) {
        let Some(statement) = self.topology.roster().get(&id).map(|entry| entry.statement().clone()) else {
            return;
        };
        if self.expelled.contains(&id) || self.topology.has_no_hub() || !self.topology.end_presumption(&id) {
            return;
        }
        self.topology.monitor(&statement);
        self.topology.roster_mut().put(statement, MemberState::Alive, now);
        self.metrics.joined.inc();
        out.extend(
            self.topology.roster().get(&id).and_then(Entry::member).map(Event::Joined).map(Effect::Event),
        );
    }

    /// Sends the heartbeats that are due, and probes the dependants whose heartbeats are overdue.
    pub(crate) fn probe_across_uplinks(&mut self, now: Timestamp, out: &mut Effects) {
        // Only successful probes restore the local health, so they must not be rare while it is poor.
        for id in self.topology.due_probes(now, self.health_score() > 0) {
            if self.start_probe(now, id, out) {
                self.topology.on_probed(now, id);
            }
        }
    }

    pub(crate) fn review_tiers(&mut self, now: Timestamp, out: &mut Effects) {
        self.remove_hidden(now, out);
        for id in self.topology.review_stranding(now) {
            self.mark_dead(now, id, out);
            self.topology.presume_dead(id);
        }
        let review = self.topology.review(now);
        if review.has_gained_hub {
            self.sync_schedule.restart(now);
        }
        if review.has_new_neighbours {
            self.prober.link_successors(&self.topology, now);
        }
    }

    /// Answers a ping with the hash of the member list, if it may be a heartbeat. After a restart, this node
    /// does not know its dependants.
    pub(crate) fn send_list_hash(&mut self, to: NodeId, out: &mut Effects) {
        let may_depend = self.state_of(&to).is_none() && self.topology.own().statement().supports_tiers();
        if (self.topology.is_dependant(&to) || may_depend) && self.leaving.is_none() {
            let hash = self.topology.roster().list_hash_in(self.topology.view_of(&to));
            self.disseminator.send_exactly(to, Packet::new(PacketKind::Gossip, hash, Vec::new()), out);
        }
    }

    pub(crate) fn on_list_hash(&mut self, now: Timestamp, from: NodeId, hash: u64, out: &mut Effects) {
        if self.leaving.is_none() && self.sync_schedule.on_list_hash(now, &self.topology, from, hash) {
            self.sync_with(from, out);
        }
    }
}

#[cfg(test)]
#[path = "tiers_test.rs"]
mod tests;

//! Reports the size and capacity of the state machine's collections, so that tests can check the bounds.

use crate::machine::Machine;
use crate::probe::{CHECKS_MAX, PROBES_MAX, RELAYS_MAX};
use crate::updates::LOST_CONTACTS_MAX;

/// Size and capacity of a bounded collection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Queue {
    /// Name of the collection.
    pub name: &'static str,
    /// Current number of elements.
    pub len: usize,
    /// Maximum number of elements.
    pub max: usize,
}

impl Machine {
    /// Returns the size and capacity of every collection that peers can cause to grow.
    pub fn queues(&self) -> [Queue; 11] {
        let queue = |name, len, max| Queue { name, len, max };
        let config = &self.config;
        [
            queue("members", self.roster.len(), config.members_max),
            queue("suspicions", self.suspicions.len(), config.members_max),
            queue("postponed accusations", self.suspicions.postponed_len(), config.members_max),
            queue("tombstones", self.tombstones.len(), 2 * config.members_max),
            queue("lost contacts", self.lost_contacts.len(), LOST_CONTACTS_MAX),
            queue("gossip", self.gossip_queue.len(), config.news_max),
            queue("probes", self.probes.len(), PROBES_MAX),
            queue("relays", self.relays.len(), RELAYS_MAX),
            queue("checks", self.checks.len(), CHECKS_MAX),
            queue("dials", self.dials.len(), config.dials_max),
            queue("syncs", self.syncs.len(), config.syncs_max),
        ]
    }
}

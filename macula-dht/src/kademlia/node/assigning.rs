//! Applies the [roles](super::super::roles) to the routing table, the records and the watches.

use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Contact, NetworkInfo, NodeId, report};

use super::{Effect, Node, Now, PROBING_MAX, Timer};

/// Interval at which the roles are reviewed and unresponsive holders are probed, while there are private
/// members.
const REVIEW_INTERVAL: Duration = Duration::from_secs(2);

impl Node {
    /// Reports a live member, which may be this node. `network` is `None` if the member does not publish it.
    ///
    /// If any member is private, only the other members store records and enter routing tables.
    pub fn set_member(
        &mut self,
        now: Now,
        contact: Arc<Contact>,
        network: Option<&NetworkInfo>,
        out: &mut Vec<Effect>,
    ) {
        self.roles.is_relay |=
            network.is_some_and(|it| it.is_private() && it.relays.contains(&self.local.id.into()));
        if !self.roles.insert(now.at, contact.clone(), network) {
            return;
        }
        self.schedule_review(now);
        self.remind_returned(now, &contact.id);
        if network.is_none() && self.roles.is_server(&self.local.id) {
            // Its connection was ignored while it was unknown. It is probed because it may be behind a NAT.
            self.add_contact(now, Contact::clone(&contact), out);
        }
    }

    /// Reverts [`set_member`](Self::set_member) for a member that died or left.
    pub fn remove_member(&mut self, now: Now, id: &NodeId) {
        self.roles.remove(id);
        self.schedule_review(now);
    }

    /// Returns the number of servers other than this node, or `None` if all members store records.
    pub fn server_count(&self) -> Option<usize> {
        let others = self.roles.servers().filter(|server| server.id != self.local.id);
        self.roles.is_assigned().then(|| others.count())
    }

    fn schedule_review(&mut self, now: Now) {
        if self.roles.private_members() > 0 || self.roles.is_assigned() {
            self.timers.set_by(Timer::Roles, now.at);
        }
    }

    pub(super) fn review_roles(&mut self, now: Now, out: &mut Vec<Effect>) {
        let before = (self.roles.is_assigned(), self.roles.is_client());
        self.roles.assign(now.at, &self.local.id, self.config.k);
        self.watchers.set_clients(self.roles.private_members());
        self.evict_clients(now);
        self.contact_holders(now, out);
        let (has_roles, is_client) = (self.roles.is_assigned(), self.roles.is_client());
        if (has_roles, is_client) != before {
            report!(
                self.events,
                Debug,
                "roles_changed",
                "the directory's roles changed",
                has_roles = has_roles,
                is_client = is_client,
            );
            for key in self.own.keys() {
                self.timers.set_by(Timer::Republish(*key), now.at);
            }
            self.rewatch(now, |_, _| true);
        }
        if self.roles.private_members() > 0 {
            self.timers.set_by(Timer::Roles, now.at + REVIEW_INTERVAL);
        }
    }

    /// Removes the members that no longer hold records from the routing table. Unknown contacts stay, because
    /// the member list is incomplete while this node is joining.
    fn evict_clients(&mut self, now: Now) {
        let is_client = |id: &NodeId| self.roles.is_member(id) && !self.roles.admits(id);
        let clients: Vec<NodeId> =
            self.table.iter().map(|known| known.contact.id).filter(is_client).collect();
        for id in &clients {
            self.table.remove(id);
            self.silent.remove(id);
            self.handovers.remove(id);
            self.replace_holder(now, id);
        }
    }

    /// Adds missing holders to the routing table, and probes the unresponsive ones. A holder's signed
    /// membership statement vouches for its contact.
    fn contact_holders(&mut self, now: Now, out: &mut Vec<Effect>) {
        let holders = self.roles.site_holders().chain(self.roles.servers());
        let needs_contact = |holder: &&Contact| match self.table.get(&holder.id) {
            Some(_) => self.silent.contains(&holder.id) && !self.probing.contains(&holder.id),
            None => holder.id != self.local.id && self.table.len() < self.config.k,
        };
        let holders: Vec<Contact> = holders.filter(needs_contact).take(self.config.k).cloned().collect();
        for holder in holders {
            if self.table.get(&holder.id).is_none() {
                self.observe(now, holder, None, out);
            } else if self.probing.len() < PROBING_MAX {
                self.probe(now, holder, out);
            }
        }
    }

    /// Sends a holder the records and watches that it missed while it was unresponsive.
    pub(super) fn on_holder_recovered(&mut self, now: Now, holder: &Contact) {
        self.republish_unplaced(now);
        self.hand_over_own(now, holder);
        self.rewatch_at(now, holder);
        self.retry_failed_watches(now);
    }

    /// Returns whether this node is the only one that stores records, so that its own results are complete.
    pub(super) fn is_only_server(&self) -> bool {
        self.table.is_empty() && self.roles.is_server(&self.local.id)
    }
}

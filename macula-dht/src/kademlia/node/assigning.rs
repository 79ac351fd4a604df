//! Applies the [roles](super::super::roles) to the routing table, the records and the watches.

use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Contact, NetworkInfo, NodeId, report};

use super::context::Timer;
use super::{Effect, Node, Now};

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
        self.cx.roles.is_relay |=
            network.is_some_and(|it| it.is_private() && it.relays.contains(&self.cx.local.id.into()));
        if !self.cx.roles.insert(now.at, contact.clone(), network) {
            return;
        }
        self.cx.schedule_review(now);
        self.reminders.on_returned(&mut self.cx, now, &contact.id);
        if network.is_none() && self.cx.roles.is_server(&self.cx.local.id) {
            // Its connection was ignored while it was unknown. It is probed because it may be behind a NAT.
            self.add_contact(now, Contact::clone(&contact), out);
        }
    }

    /// Reverts [`set_member`](Self::set_member) for a member that died or left.
    pub fn remove_member(&mut self, now: Now, id: &NodeId) {
        self.cx.roles.remove(id);
        self.cx.schedule_review(now);
    }

    /// Returns the number of servers other than this node, or `None` if all members store records.
    pub fn server_count(&self) -> Option<usize> {
        let others = self.cx.roles.servers().filter(|server| server.id != self.cx.local.id);
        self.cx.roles.is_assigned().then(|| others.count())
    }

    pub(super) fn review_roles(&mut self, now: Now, out: &mut Vec<Effect>) {
        let before = (self.cx.roles.is_assigned(), self.cx.roles.is_client());
        self.cx.roles.assign(now.at, &self.cx.local.id, self.cx.config.k);
        self.watchers.set_clients(self.cx.roles.private_members());
        self.evict_clients(now);
        self.contact_holders(now, out);
        let (has_roles, is_client) = (self.cx.roles.is_assigned(), self.cx.roles.is_client());
        if (has_roles, is_client) != before {
            report!(
                self.cx.events,
                Debug,
                "roles_changed",
                "the directory's roles changed",
                has_roles = has_roles,
                is_client = is_client,
            );
            self.own.republish_all(&mut self.cx, now);
            self.watches.renew_all(&mut self.cx, now);
        }
        if self.cx.roles.private_members() > 0 {
            self.cx.timers.set_by(Timer::Roles, now.at + REVIEW_INTERVAL);
        }
    }

    /// Removes the members that no longer hold records from the routing table. Unknown contacts stay, because
    /// the member list is incomplete while this node is joining.
    fn evict_clients(&mut self, now: Now) {
        let is_client = |id: &NodeId| self.cx.roles.is_member(id) && !self.cx.roles.admits(id);
        let clients: Vec<NodeId> =
            self.cx.table.iter().map(|known| known.contact.id).filter(is_client).collect();
        for id in &clients {
            self.cx.table.remove(id);
            self.cx.silent.remove(id);
            self.handovers.remove(id);
            self.replace_holder(now, id);
        }
    }

    /// Adds missing holders to the routing table, and probes the unresponsive ones. A holder's signed
    /// membership statement vouches for its contact.
    fn contact_holders(&mut self, now: Now, out: &mut Vec<Effect>) {
        let holders = self.cx.roles.site_holders().chain(self.cx.roles.servers());
        let needs_contact = |holder: &&Contact| match self.cx.table.get(&holder.id) {
            Some(_) => self.cx.silent.contains(&holder.id) && !self.probes.is_probing(&holder.id),
            None => holder.id != self.cx.local.id && self.cx.table.len() < self.cx.config.k,
        };
        let holders: Vec<Contact> = holders.filter(needs_contact).take(self.cx.config.k).cloned().collect();
        for holder in holders {
            if self.cx.table.get(&holder.id).is_none() {
                self.observe(now, holder, None, out);
            } else if self.probes.has_room() {
                self.probes.start(&mut self.cx, now, holder, out);
            }
        }
    }

    /// Sends a holder the records and watches that it missed while it was unresponsive.
    pub(super) fn on_holder_recovered(&mut self, now: Now, holder: &Contact) {
        self.own.republish_unplaced(&mut self.cx, now);
        self.handovers.schedule_own(&mut self.cx, now, holder);
        self.watches.rewatch_at(&mut self.cx, now, holder);
        self.watches.retry_failed(&mut self.cx, now);
    }
}

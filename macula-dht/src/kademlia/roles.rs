//! Decides which members store records, from the reachability that they publish.
//!
//! Without private members, there are no roles and every node takes part in Kademlia equally. Otherwise one
//! *server*, a member that is not private, is enough to turn all private members into *clients*. Clients
//! announce, look up and watch, but stay out of routing tables. With at most k servers, each server therefore
//! holds every record. If the last server dies or leaves, the clients wait for it for a while, and then the roles end.
//!
//! A few clients per site are *site holders*. They also store the records of their own site, which keeps that
//! site working while its uplink is down. Other sites never contact them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Contact, NetworkInfo, NodeId, Reachability, Timestamp};

/// Number of site holders per site. They are the members with the lowest ids.
const SITE_HOLDERS: usize = 2;

/// Time for which a member must have been `local` before it becomes a server. A private node starts in that
/// state, and would otherwise attract every client and receive every record after each restart.
const PROBATION: Duration = Duration::from_secs(5);

/// Time for which a client keeps its role without any server, in a mesh that has had a public member. It must be
/// shorter than the remaining life of the watched records, which only a holder renews.
const SERVER_WAIT: Duration = Duration::from_mins(10);

/// The live members, including this node, and their current roles.
#[derive(Debug, Default)]
pub(super) struct Roles {
    members: BTreeMap<NodeId, (Arc<Contact>, Position)>,
    /// Number of private members.
    private: usize,
    /// `None` while there are no roles.
    assignment: Option<Assignment>,
    /// Time at which the roles last began.
    assigned_at: Timestamp,
    /// The member that was most recently known to be public.
    last_public: Option<NodeId>,
    /// Time at which this node, being a client, lost its last server. `None` once there is one again.
    serverless_since: Option<Timestamp>,
    /// Whether a private member has named this node as its relay, so that it needs no probation.
    pub(super) is_relay: bool,
}

/// The part of a member's [`NetworkInfo`] that determines its role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Position {
    Public,
    Local {
        probation_ends: Timestamp,
    },
    Private {
        site: Option<IpAddr>,
    },
    /// A release without roles, whose reachability is unknown.
    Legacy,
}

#[derive(Debug, Default)]
struct Assignment {
    servers: BTreeSet<NodeId>,
    /// The site holders of this node's site, except this node.
    site_holders: BTreeSet<NodeId>,
    is_client: bool,
}

impl Roles {
    /// Adds or updates a member. Returns whether the roles may have to be [assigned](Self::assign) again.
    pub(super) fn insert(
        &mut self,
        now: Timestamp,
        contact: Arc<Contact>,
        network: Option<&NetworkInfo>,
    ) -> bool {
        let before = self.position(&contact.id);
        let position = match (network.map(|info| (info.reachability, info.site)), before) {
            (None, _) => Position::Legacy,
            (Some((Reachability::Public, _)), _) => Position::Public,
            (Some((Reachability::Private, site)), _) => Position::Private { site },
            (Some(_), Some(local @ Position::Local { .. })) => local,
            // A server keeps its role through a restart.
            (Some(_), Some(Position::Public)) => Position::Local { probation_ends: now },
            (Some(_), None) if self.last_public == Some(contact.id) => {
                Position::Local { probation_ends: now }
            }
            (Some(_), _) => Position::Local { probation_ends: now + PROBATION },
        };
        self.remove(&contact.id);
        if position == Position::Public {
            self.last_public = Some(contact.id);
        }
        self.private += usize::from(matches!(position, Position::Private { .. }));
        self.members.insert(contact.id, (contact, position));
        before != Some(position)
    }

    pub(super) fn remove(&mut self, id: &NodeId) {
        match self.members.remove(id) {
            Some((_, Position::Private { .. })) => self.private -= 1,
            Some((_, Position::Public)) => self.last_public = Some(*id),
            _ => {}
        }
    }

    /// Assigns the roles from the point of view of the node `me`.
    pub(super) fn assign(&mut self, now: Timestamp, me: &NodeId, k: usize) {
        let own = self.position(me);
        let is_client = matches!(own, Some(Position::Private { .. }));
        let mut assignment = Assignment { is_client, ..Assignment::default() };
        let mut legacy = 0;
        for (id, (_, position)) in &self.members {
            match *position {
                Position::Local { probation_ends }
                    if now < probation_ends && !(self.is_relay && id == me) => {}
                Position::Public | Position::Local { .. } => {
                    assignment.servers.insert(*id);
                }
                Position::Private { site } => {
                    let is_same_site = site.is_some() && own == Some(*position);
                    if is_same_site && assignment.site_holders.len() < SITE_HOLDERS {
                        assignment.site_holders.insert(*id);
                    }
                }
                Position::Legacy => legacy += 1,
            }
        }
        assignment.site_holders.remove(me);
        // The lookups of a legacy member may end at clients, so it relies on holding every record itself.
        let suits_legacy = legacy == 0 || assignment.servers.len() + legacy <= k;
        let has_servers = !assignment.servers.is_empty();
        if has_servers || !is_client {
            self.serverless_since = None;
        } else if self.is_assigned() && self.last_public.is_some() {
            self.serverless_since.get_or_insert(now);
        }
        let is_waiting = legacy == 0 && self.serverless_since.is_some_and(|since| now < since + SERVER_WAIT);
        let has_roles = self.private > 0 && (has_servers || is_waiting) && suits_legacy;
        if has_roles && self.assignment.is_none() {
            self.assigned_at = now;
        }
        self.assignment = has_roles.then_some(assignment);
    }

    pub(super) const fn private_members(&self) -> usize {
        self.private
    }

    pub(super) const fn is_assigned(&self) -> bool {
        self.assignment.is_some()
    }

    pub(super) const fn assigned_at(&self) -> Timestamp {
        self.assigned_at
    }

    /// Returns whether this node is a client.
    pub(super) fn is_client(&self) -> bool {
        self.assignment.as_ref().is_some_and(|it| it.is_client)
    }

    pub(super) fn is_server(&self, id: &NodeId) -> bool {
        self.assignment.as_ref().is_some_and(|it| it.servers.contains(id))
    }

    /// Returns whether every client can store its records at `id`. In a mesh with public members, a `local` server
    /// may be a private node that has started without its uplink.
    pub(super) fn serves_all_sites(&self, id: &NodeId) -> bool {
        if self.last_public.is_some() {
            self.position(id) == Some(Position::Public)
        } else {
            self.is_server(id)
        }
    }

    pub(super) fn is_site_holder(&self, id: &NodeId) -> bool {
        self.assignment.as_ref().is_some_and(|it| it.site_holders.contains(id))
    }

    /// Returns whether `id` is a server or a holder of this node's site.
    pub(super) fn is_holder(&self, id: &NodeId) -> bool {
        self.is_server(id) || self.is_site_holder(id)
    }

    pub(super) fn is_private(&self, id: &NodeId) -> bool {
        matches!(self.position(id), Some(Position::Private { .. }))
    }

    pub(super) fn is_legacy(&self, id: &NodeId) -> bool {
        self.position(id) == Some(Position::Legacy)
    }

    pub(super) fn is_member(&self, id: &NodeId) -> bool {
        self.members.contains_key(id)
    }

    /// Returns whether other nodes may be referred to `id`.
    pub(super) fn may_refer_to(&self, id: &NodeId) -> bool {
        !self.is_assigned() || self.is_server(id) || self.is_legacy(id)
    }

    /// Returns whether `id` may enter this node's routing table.
    pub(super) fn admits(&self, id: &NodeId) -> bool {
        self.may_refer_to(id) || self.is_site_holder(id)
    }

    /// Returns whether a lookup may follow a referral to `id`. A client that has lost its servers has no relay either,
    /// so it keeps to the members that it still reaches.
    pub(super) fn follows_referral_to(&self, id: &NodeId) -> bool {
        self.admits(id) && (self.serverless_since.is_none() || self.is_member(id))
    }

    pub(super) fn servers(&self) -> impl Iterator<Item = &Contact> {
        self.assignment.iter().flat_map(|it| &it.servers).filter_map(|id| self.contact(id))
    }

    pub(super) fn site_holders(&self) -> impl Iterator<Item = &Contact> {
        self.assignment.iter().flat_map(|it| &it.site_holders).filter_map(|id| self.contact(id))
    }

    fn contact(&self, id: &NodeId) -> Option<&Contact> {
        self.members.get(id).map(|(contact, _)| &**contact)
    }

    fn position(&self, id: &NodeId) -> Option<Position> {
        self.members.get(id).map(|(_, position)| *position)
    }
}

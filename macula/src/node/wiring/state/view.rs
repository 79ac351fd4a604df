//! Decides which members this node treats as the replicas of a realm.
//!
//! A *server* is a public replica with a disk. A mesh that has one keeps each site's data out of the other sites:
//!
//! | This node | Its replicas |
//! |---|---|
//! | Public, in a LAN, or a volunteer | The members that offer to be replicas |
//! | On standby | The same, without those in other sites |
//! | Without any replica outside its site | Also the spare nodes of its site, which do not announce this |

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use macula_membership::Member;
use macula_platform::ReplicaNode;
use macula_platform::state::volunteers::{CHANGE_DELAY, Candidate, Uplink};
use macula_proto::sort::CollectTree as _;
use macula_proto::{Access, Action, Gate, NodeId, Realm};
use tokio::time::Instant;

use super::members::{candidate, is_behind_nat, is_public, is_undecided, site_of, spare};
use super::{realm_hash, replica_durability};

/// The knowledge of one realm's members that the member list does not hold.
pub(super) struct MeshView {
    me: NodeId,
    realm: Realm,
    hash: String,
    gate: Arc<dyn Gate>,
    /// The servers, including absent ones until the membership forgets them.
    servers: BTreeSet<NodeId>,
    /// Since when the mesh has had no server, although this node reaches a member that is not behind a NAT.
    serverless_since: Option<Instant>,
    /// The members behind the NAT of this node's site, including this node.
    site: BTreeSet<NodeId>,
    /// When each member counts as a replica even if it is undecided. `None` before the first update.
    admitted_at: Option<BTreeMap<NodeId, Instant>>,
}

impl MeshView {
    pub(super) fn new(me: NodeId, realm: Realm, gate: Arc<dyn Gate>) -> Self {
        Self {
            me,
            hash: realm_hash(&realm),
            realm,
            gate,
            servers: BTreeSet::new(),
            serverless_since: None,
            site: BTreeSet::new(),
            admitted_at: None,
        }
    }

    /// Updates the servers and the newcomers from the current and the `gone` members.
    pub(super) fn update(&mut self, now: Instant, members: &[Member], gone: &[Member]) {
        let mut servers: BTreeSet<_> =
            present(members).filter(|it| self.is_server(it)).map(Member::id).collect_tree();
        let has_server = !servers.is_empty();
        // A server that has restarted is undecided for a moment.
        let restarted = present(members).filter(|it| is_undecided(it) && self.offered_by(it) == Some(true));
        let absent = members.iter().filter(|it| !it.state.is_present()).chain(gone);
        servers.extend(restarted.chain(absent).map(Member::id).filter(|id| self.servers.contains(id)));
        self.servers = servers;

        let is_serverless = self.servers.is_empty() && present(members).any(|it| !is_behind_nat(it));
        self.serverless_since = is_serverless.then(|| self.serverless_since.unwrap_or(now));

        let admission = |id: NodeId| match &self.admitted_at {
            Some(known) if known.contains_key(&id) => known[&id],
            None if id != self.me => now,
            _ if has_server => now + CHANGE_DELAY,
            _ => now,
        };
        let tracked = present(members).filter(|it| is_undecided(it) || is_public(it)).map(Member::id);
        self.admitted_at = Some(tracked.map(|id| (id, admission(id))).collect_tree());
    }

    /// Updates the members of this node's site. A node that started without an uplink does not know its site, but
    /// then has direct paths only within it.
    pub(super) fn update_site(
        &mut self,
        members: &[Member],
        own: Option<IpAddr>,
        is_direct: impl Fn(&NodeId) -> bool,
    ) {
        let is_in_site = |member: &&Member| match (own, site_of(member)) {
            _ if member.id() == self.me => true,
            (Some(own), Some(other)) => own == other,
            _ => self.site.contains(&member.id()) || is_direct(&member.id()),
        };
        let is_private = members.iter().any(|it| it.id() == self.me && is_behind_nat(it));
        let private = members.iter().filter(|it| is_private && is_behind_nat(it));
        self.site = private.filter(is_in_site).map(Member::id).collect();
    }

    /// Returns whether the mesh has a server, even if it is away.
    pub(super) fn has_server(&self) -> bool {
        !self.servers.is_empty()
    }

    pub(super) fn reaches_server(&self, members: &[Member]) -> bool {
        present(members).any(|member| self.is_server(member))
    }

    /// Returns whether the nodes behind NATs must volunteer, because the mesh has no server.
    pub(super) fn needs_volunteers(&self, now: Instant) -> bool {
        self.serverless_since.is_some_and(|since| now - since >= CHANGE_DELAY)
    }

    /// Returns the other members that take part in the selection of volunteers.
    pub(super) fn candidates(&self, now: Instant, members: &[Member]) -> Vec<Candidate> {
        let takes_part = |it: &&Member| self.needs_volunteers(now) || spare(it, &self.hash).is_none();
        let others = present(members).filter(|it| it.id() != self.me).filter(takes_part);
        others.filter_map(|it| candidate(it, &self.hash)).filter(|it| self.may_store(it.id)).collect()
    }

    /// Returns this node's replicas with their instance numbers, given those that have `offered` to be replicas.
    pub(super) fn replicas(
        &self,
        now: Instant,
        members: &[Member],
        is_standby: bool,
        mut offered: Vec<(ReplicaNode, u64)>,
    ) -> Vec<(ReplicaNode, u64)> {
        let offering = || present(members).filter(|member| self.offered_by(member).is_some());
        let mut omitted = BTreeSet::new();
        // Beside a server, a new member is probably about to learn that it is behind a NAT.
        if self.reaches_server(members) {
            omitted.extend(offering().filter(|it| is_undecided(it)).map(Member::id));
            if omitted.iter().any(|id| self.is_admitted(now, id)) {
                omitted.clear();
            }
        }
        if is_standby && self.serverless_since.is_none() {
            let in_other_sites = offering().filter(|it| is_behind_nat(it) && !self.site.contains(&it.id()));
            omitted.extend(in_other_sites.map(Member::id));
        }
        offered.retain(|(replica, _)| !omitted.contains(&replica.node));

        if offered.iter().all(|(replica, _)| self.site.contains(&replica.node)) {
            let is_there = |it: &&Member| it.state.is_present() || it.id() == self.me;
            let in_site = members.iter().filter(|it| self.site.contains(&it.id())).filter(is_there);
            offered
                .extend(in_site.filter_map(|it| Some((replica_node(&spare(it, &self.hash)?), it.instance))));
        }
        offered
    }

    /// Returns the other spare nodes of this node's site, those with disks first.
    pub(super) fn spares_in_site(&self, members: &[Member]) -> Vec<ReplicaNode> {
        self.spares(present(members).filter(|it| self.site.contains(&it.id())), Uplink::Metered)
    }

    /// Returns the spare nodes of other sites that are not metered, those with disks and good uplinks first.
    pub(super) fn spares_in_other_sites(&self, members: &[Member]) -> Vec<ReplicaNode> {
        self.spares(present(members).filter(|it| !self.site.contains(&it.id())), Uplink::Relayed)
    }

    fn spares<'a>(&self, members: impl Iterator<Item = &'a Member>, worst: Uplink) -> Vec<ReplicaNode> {
        let mut spares: Vec<_> = members.filter_map(|member| spare(member, &self.hash)).collect();
        spares.retain(|spare| spare.id != self.me && spare.uplink <= worst);
        macula_proto::sort::by_key(&mut spares, |spare| (!spare.is_durable, spare.uplink, spare.id));
        spares.iter().map(replica_node).collect()
    }

    fn is_admitted(&self, now: Instant, id: &NodeId) -> bool {
        match &self.admitted_at {
            Some(known) => known.get(id).is_some_and(|at| *at <= now),
            None => *id != self.me,
        }
    }

    fn is_server(&self, member: &Member) -> bool {
        self.offered_by(member) == Some(true) && is_public(member) && self.may_store(member.id())
    }

    /// Returns whether a member's replicas are durable, or `None` if it offers none.
    fn offered_by(&self, member: &Member) -> Option<bool> {
        replica_durability(&member.tags, &self.hash)
    }

    fn may_store(&self, peer: NodeId) -> bool {
        self.gate.check_further(Access { peer, realm: &self.realm, action: Action::Keep }).is_ok()
    }
}

fn present(members: &[Member]) -> impl Iterator<Item = &Member> {
    members.iter().filter(|member| member.state.is_present())
}

const fn replica_node(candidate: &Candidate) -> ReplicaNode {
    ReplicaNode { node: candidate.id, is_durable: candidate.is_durable }
}

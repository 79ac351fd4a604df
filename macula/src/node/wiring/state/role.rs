//! Decides for which realms this node offers to be a replica, and publishes the decision.
//!
//! All releases place replicas by the `@state` tag, which lists those realms. A node behind a NAT also
//! publishes `@standby`, with all the realms that it could store, so that `selection.rs` can consider it. It stays on
//! standby beside a server, and while the server is away, unless `state.keep` is set explicitly.
//!
//! A node starts without knowing its reachability. It therefore saves its role, and resumes it at the next
//! start instead of displacing a public replica for a moment.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use macula_membership::{Member, Membership as _};
use macula_platform::state::volunteers::{CHANGE_DELAY, Candidate, Change, Status, Uplink, change_for};
use macula_platform::{REPLICATION_FACTOR, ReplicaNode, StatePeers};
use macula_proto::pacing::pause_after_scan;
use macula_proto::sort::CollectTree as _;
use macula_proto::{Gate, NetworkInfo, NodeId, Reachability, Realm};
use macula_transport::tasks::spawn_blocking;
use macula_transport::{PathKind, Transport as _, is_global};
use macula_trust::policy::certified_scope;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep};

use super::members::{
    ESTABLISHED, HAS_DISK, PROVISIONAL, SPARE, is_behind_nat, is_public, site_of, uplink_of,
};
use super::view::MeshView;
use super::{REPLICA_TAG, offer};
use crate::config::{Config, Origin};
use crate::data_dir::DataDir;
use crate::node::core::{Core, PeerView};
use crate::node::wiring::discovery::Discovery;
use crate::node::wiring::scope::{ScopeMember, ScopeTag};
use crate::node::wiring::tags::{self, STANDBY_TAG};

/// Interval between reviews of the role.
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);

/// How long a starting node waits to join before it treats its site as cut off.
const JOIN_GRACE: Duration = Duration::from_secs(5);

/// How long a node that was behind a NAT must be in contact with a LAN mesh before it drops its saved role.
const MOVED_AFTER: Duration = Duration::from_secs(30);

/// Maximum size of a mesh whose sites hold all retained values of the servers.
const SMALL_MESH_MEMBERS_MAX: usize = 8;

/// This node's role in shared state.
pub(crate) struct ReplicaRole {
    peers: Arc<PeerView>,
    scope: Option<Arc<ScopeMember>>,
    /// The view of each of this node's realms.
    views: BTreeMap<Realm, Mutex<MeshView>>,
    /// The realms that this node is configured to store.
    realms: Vec<Realm>,
    /// Whether the configuration asks for the role, so that this node also volunteers beside a server.
    is_requested: bool,
    is_durable: bool,
    /// The file that lists the standby realms, one per line. It exists only on a node behind a NAT.
    file: Option<PathBuf>,
    /// Weak, because the discovery owns the shared state layer.
    discovery: OnceLock<Weak<Discovery>>,
    role: Mutex<Role>,
    /// Whether enough replicas have failed to take a whole shard with them, and fewer remain.
    is_in_minority: AtomicBool,
}

#[derive(Clone, Debug, Default)]
struct Role {
    /// The realms for which this node does not offer to be a replica, or `None` unless it is behind a NAT.
    standby: Option<BTreeSet<Realm>>,
    /// Since when the node has been private and in contact with a public node.
    connected_since: Option<Instant>,
    is_established: bool,
    /// When a delayed change became due, for each realm that has one.
    due_since: BTreeMap<Realm, Instant>,
    /// Since when the node has appeared to be in a LAN mesh, contrary to its saved role.
    local_since: Option<Instant>,
}

impl ReplicaRole {
    pub(crate) fn new(core: &Core, config: &Config, gate: &Arc<dyn Gate>, data: Option<&DataDir>) -> Self {
        let has_reachability = core.transport.as_quic().is_some() && core.membership.supports_tags();
        let file = data.filter(|_| has_reachability).map(DataDir::state_role_file);
        let saved = file.as_ref().and_then(|file| std::fs::read_to_string(file).ok());
        let standby = saved.map(|text| text.lines().filter_map(|realm| realm.parse().ok()).collect());
        let me = core.transport.local().id;
        let view =
            |realm: &Realm| (realm.clone(), Mutex::new(MeshView::new(me, realm.clone(), gate.clone())));
        Self {
            peers: core.peer_view.clone(),
            scope: core.scope.clone(),
            views: config.node.realms.iter().map(view).collect_tree(),
            is_requested: config.entry("state.keep").is_ok_and(|entry| entry.origin != Origin::Default),
            realms: if config.state.keep { config.node.realms.clone() } else { Vec::new() },
            is_durable: data.is_some(),
            file,
            discovery: OnceLock::new(),
            role: Mutex::new(Role { standby, ..Role::default() }),
            is_in_minority: AtomicBool::new(false),
        }
    }

    /// Returns the value of the `@state` tag.
    pub(crate) fn replica_tag(&self) -> String {
        let role = self.role.lock();
        let is_offered = |realm: &&Realm| !role.standby.as_ref().is_some_and(|all| all.contains(*realm));
        offer(self.realms.iter().filter(is_offered), self.is_durable)
    }

    fn standby_tag(&self) -> Option<String> {
        let role = self.role.lock();
        let standby = role.standby.as_ref()?;
        // The status of a node that stores nothing is irrelevant, so avoid gossiping its changes.
        let is_volunteer = self.realms.iter().any(|realm| !standby.contains(realm));
        let status = if is_volunteer && role.is_established {
            ESTABLISHED
        } else if self.is_requested {
            PROVISIONAL
        } else {
            SPARE
        };
        if self.is_durable
            && !self.realms.is_empty()
            && Uplink::of_private(&self.own_network()).is_expensive()
        {
            return Some(format!("{status}{}{HAS_DISK}", offer(&self.realms, false)));
        }
        Some(format!("{status}{}", offer(&self.realms, self.is_durable)))
    }

    /// Reviews the role periodically, and publishes and saves its changes. Never returns.
    pub(crate) async fn run(&self, discovery: &Arc<Discovery>) {
        self.discovery.get_or_init(|| Arc::downgrade(discovery));
        let core = discovery.core();
        if !core.membership.supports_tags() {
            return std::future::pending().await;
        }
        let started = Instant::now();
        let mut saved = self.role.lock().standby.clone();
        let mut resume_at = started;
        loop {
            let is_joining = !discovery.has_arrived() || discovery.is_alone();
            let is_paused = Instant::now() < resume_at && self.is_settled();
            if !is_paused && (!is_joining || started.elapsed() >= JOIN_GRACE) {
                self.review(Instant::now());
                resume_at = Instant::now() + pause_after_scan(core.membership.members_len());
            }
            let standby = self.role.lock().standby.clone();
            if standby.is_some() || core.membership.local().tags.contains_key(STANDBY_TAG) {
                let values = [(REPLICA_TAG, Some(self.replica_tag())), (STANDBY_TAG, self.standby_tag())];
                tags::set_all_reserved(core, values);
            }
            if saved != standby {
                saved.clone_from(&standby);
                self.save(standby).await;
            }
            sleep(REVIEW_INTERVAL).await;
        }
    }

    /// Returns whether this node is private and leaves all its realms to a server, so that other sites cannot change its role.
    fn is_settled(&self) -> bool {
        let has_server = |realm: &Realm| self.view(realm).is_some_and(|view| view.has_server());
        !self.is_requested
            && self.own_network().is_private()
            && self.realms.iter().all(|realm| self.is_standby(realm) && has_server(realm))
    }

    fn review(&self, now: Instant) {
        let members = self.peers.membership.members();
        let gone = self.peers.membership.gone_members();
        let network = self.own_network();
        for view in self.views.values() {
            let mut view = view.lock();
            view.update(now, &members, &gone);
            view.update_site(&members, network.site, |id| self.has_direct_path(id));
        }

        let mut role = self.role.lock().clone();
        let is_in_lan = role.standby.is_some()
            && network.reachability == Reachability::Local
            && self.others(&members).any(|member| !is_behind_nat(member));
        role.local_since = is_in_lan.then(|| role.local_since.unwrap_or(now));
        let has_moved = role.local_since.is_some_and(|since| now - since >= MOVED_AFTER);
        // A neighbour's test of a global IPv6 address passes even while the uplink is down.
        let has_become_public = role.standby.is_some()
            && network.reachability == Reachability::Public
            && reaches_other_site(&self.peers.membership.local(), self.others(&members));
        if network.is_private() {
            role.standby.get_or_insert_default();
        } else if has_become_public || has_moved {
            role = Role::default();
        }
        if role.standby.is_some() {
            let is_connected = network.is_private() && self.others(&members).any(is_public);
            role.connected_since = is_connected.then(|| role.connected_since.unwrap_or(now));
            // After an outage, the member list needs time to show the node that replaced this one.
            role.is_established = role.connected_since.is_some_and(|since| now - since >= CHANGE_DELAY);
            for realm in &self.realms {
                self.review_realm(&mut role, now, realm, &members, &network);
            }
        }
        *self.role.lock() = role;

        let is_in_minority = |realm: &Realm| {
            is_minority(self.peers.keepers(realm).len(), &self.peers.failed_keepers(realm), &gone)
        };
        self.is_in_minority.store(self.realms.iter().any(is_in_minority), Relaxed);
    }

    fn review_realm(
        &self,
        role: &mut Role,
        now: Instant,
        realm: &Realm,
        members: &[Member],
        network: &NetworkInfo,
    ) {
        let Some(standby) = &mut role.standby else { return };
        let status = match (standby.contains(realm), role.is_established) {
            (true, _) => Status::Standby,
            (false, true) => Status::Established,
            (false, false) => Status::Provisional,
        };
        let id = self.peers.transport.local().id;
        let uplink = Uplink::of_private(network);
        let me = Candidate { id, status, is_durable: self.is_durable, uplink, site: network.site };

        let due_since = role.due_since.remove(realm).unwrap_or(now);
        match self.due_change(now, realm, &me, members) {
            Change::None => {}
            Change::Delayed if now - due_since < CHANGE_DELAY => {
                role.due_since.insert(realm.clone(), due_since);
            }
            _ if status == Status::Standby => {
                standby.remove(realm);
                tracing::info!(%realm, "serving as a replica of shared state, since too few others are reachable");
            }
            _ => {
                standby.insert(realm.clone());
                tracing::info!(%realm, "no longer a replica of shared state, since enough others are reachable");
            }
        }
    }

    fn due_change(&self, now: Instant, realm: &Realm, me: &Candidate, members: &[Member]) -> Change {
        let Some(view) = self.view(realm) else { return Change::None };
        if self.is_requested || view.needs_volunteers(now) {
            let mut candidates = view.candidates(now, members);
            candidates.push(*me);
            return change_for(me, &candidates);
        }
        match me.status {
            Status::Established if view.reaches_server(members) => Change::Delayed,
            Status::Provisional if view.reaches_server(members) => Change::Immediate,
            _ => Change::None,
        }
    }

    fn view(&self, realm: &Realm) -> Option<MutexGuard<'_, MeshView>> {
        self.views.get(realm).map(Mutex::lock)
    }

    fn has_direct_path(&self, node: &NodeId) -> bool {
        let path = self.peers.transport.as_quic().and_then(|quic| quic.path_to(node));
        path.is_some_and(|path| path.kind == PathKind::Direct)
    }

    async fn save(&self, standby: Option<BTreeSet<Realm>>) {
        let Some(file) = self.file.clone() else { return };
        let saved = spawn_blocking(move || write(&file, standby)).await;
        if let Ok(Err(error)) = saved {
            tracing::warn!(%error, "failed to save this node's role in shared state");
        }
    }

    fn own_network(&self) -> NetworkInfo {
        let quic = self.peers.transport.as_quic();
        let mut network =
            quic.map(|quic| NetworkInfo::clone(&quic.watch_network().borrow())).unwrap_or_default();
        // The tag ignores a brief dependence on the relay.
        network.is_relayed &= self.peers.membership.local().network().is_some_and(|it| it.is_relayed);
        network
    }

    fn others<'a>(&self, members: &'a [Member]) -> impl Iterator<Item = &'a Member> + use<'a> {
        let me = self.peers.transport.local().id;
        members.iter().filter(move |member| member.id() != me && member.state.is_present())
    }
}

impl StatePeers for ReplicaRole {
    fn keepers(&self, realm: &Realm) -> Vec<(ReplicaNode, u64)> {
        let members = self.peers.membership.members();
        if let Some(scope) = self.scope.as_ref().filter(|_| self.is_private(realm)) {
            let claimants = scope.claimants(&members).filter(|(it, _)| scope.scope.has_met(&it.id()));
            return claimants
                .map(|(it, tag)| (ReplicaNode { node: it.id(), is_durable: tag.is_durable }, it.instance))
                .collect();
        }
        let offered = self.peers.keepers(realm);
        let is_standby = self.is_standby(realm);
        match self.view(realm) {
            Some(view) => view.replicas(Instant::now(), &members, is_standby, offered),
            None => offered,
        }
    }

    fn omitted_keepers(&self, realm: &Realm) -> Vec<ReplicaNode> {
        let used: BTreeSet<_> =
            self.keepers(realm).into_iter().map(|(replica, _)| replica.node).collect_tree();
        let offered = self.peers.keepers(realm).into_iter().map(|(replica, _)| replica);
        let me = self.peers.transport.local().id;
        offered.filter(|replica| replica.node != me && !used.contains(&replica.node)).collect()
    }

    /// Omits the volunteers on which the mesh does not depend.
    fn failed_keepers(&self, realm: &Realm) -> Vec<NodeId> {
        let mut failed = self.peers.failed_keepers(realm);
        if failed.is_empty() {
            return failed;
        }
        let has_server = self.view(realm).is_some_and(|view| view.has_server());
        let is_optional =
            |member: &&Member| is_behind_nat(member) && (has_server || uplink_of(member).is_expensive());
        let optional: BTreeSet<_> =
            self.peers.membership.gone_members().iter().filter(is_optional).map(Member::id).collect_tree();
        failed.retain(|id| !optional.contains(id));
        failed
    }

    fn is_standby(&self, realm: &Realm) -> bool {
        let role = self.role.lock();
        !self.is_private(realm)
            && role
                .standby
                .as_ref()
                .is_some_and(|standby| standby.contains(realm) || !self.realms.contains(realm))
    }

    fn caches_values_of_replicas(&self, realm: &Realm) -> bool {
        let members = self.peers.membership.members();
        self.is_standby(realm)
            && self.realms.contains(realm)
            && members.len() <= SMALL_MESH_MEMBERS_MAX
            && members.iter().all(|member| ScopeTag::of(member).is_none())
            && !self.own_network().is_metered
    }

    fn is_private(&self, realm: &Realm) -> bool {
        self.scope.as_ref().is_some_and(|member| member.scope.store_realm() == realm)
    }

    fn spares_in_site(&self, realm: &Realm) -> Vec<ReplicaNode> {
        let members = self.peers.membership.members();
        self.view(realm).map(|view| view.spares_in_site(&members)).unwrap_or_default()
    }

    fn spares_in_other_sites(&self, realm: &Realm) -> Vec<ReplicaNode> {
        let members = self.peers.membership.members();
        self.view(realm).map(|view| view.spares_in_other_sites(&members)).unwrap_or_default()
    }

    fn is_in_other_site(&self, node: &NodeId) -> bool {
        let members = self.peers.membership.members();
        let member = members.iter().find(|member| member.id() == *node);
        member.is_some_and(|member| is_behind_nat(member) && site_of(member) != self.own_network().site)
    }

    /// Treats each scope as a site, and so each node without one that is behind another NAT.
    fn other_sites(&self) -> Vec<Vec<NodeId>> {
        let members = self.peers.membership.members();
        let local = self.peers.membership.local();
        let own_scope = ScopeTag::of(&local).map(|tag| tag.identity);
        let own_site = site_of(&local);
        let mut scopes = BTreeMap::<&str, Vec<NodeId>>::new();
        let mut sites = Vec::new();
        for member in self.others(&members) {
            if let Some(tag) = ScopeTag::of(member) {
                if Some(tag.identity) != own_scope {
                    scopes.entry(tag.identity).or_default().push(member.id());
                }
            } else if is_behind_nat(member) && (own_site.is_none() || site_of(member) != own_site) {
                sites.push(vec![member.id()]);
            }
        }
        // A returning site sends its backlog before the next update of this list.
        let mut present = BTreeSet::new();
        present.extend(members.iter().map(Member::id));
        for (id, claims) in self.peers.trust_store.members() {
            if !present.contains(&id) && certified_scope(&claims.roles).is_some() {
                sites.push(vec![id]);
            }
        }
        sites.extend(scopes.into_values());
        sites
    }

    /// Also true after a restart without an uplink, when the transport cannot tell.
    fn is_behind_nat(&self) -> bool {
        self.role.lock().standby.is_some()
    }

    fn is_cut_off(&self) -> bool {
        let swim = self.peers.membership.as_swim();
        if swim.is_some_and(|swim| swim.silence().is_some() && swim.members_len() > 1) {
            return true;
        }
        if self.is_behind_nat() {
            let answers = |member: &Member| self.peers.transport.silent_for(&member.id()).is_none();
            return !self
                .others(&self.peers.membership.members())
                .any(|member| is_public(member) && answers(member));
        }
        let discovery = self.discovery.get().and_then(Weak::upgrade);
        let is_joining = discovery.is_some_and(|discovery| !discovery.has_arrived() && discovery.is_alone());
        is_joining || self.is_in_minority.load(Relaxed)
    }
}

/// Writes or removes the role file. A lost write is harmless, since the next review corrects the role.
fn write(file: &Path, standby: Option<BTreeSet<Realm>>) -> io::Result<()> {
    let Some(standby) = standby else { return std::fs::remove_file(file) };
    let lines: Vec<_> = standby.iter().map(ToString::to_string).collect();
    macula_files::replace_unsynced(file, lines.join("\n").as_bytes())
}

/// Returns whether the `failed` replicas could hold a whole shard and outnumber the `live` ones. Replicas
/// behind a NAT do not count, since the public nodes store everything that they do.
fn is_minority(live: usize, failed: &[NodeId], gone: &[Member]) -> bool {
    let private: BTreeSet<_> =
        gone.iter().filter(|member| is_behind_nat(member)).map(Member::id).collect_tree();
    let count = failed.iter().filter(|id| !private.contains(*id)).count();
    count >= REPLICATION_FACTOR && count > live
}

/// Returns whether one of `others` is outside the site of `me`, a node that considers itself public and
/// therefore reports no site. Its neighbours are recognized by their IPv6 prefix.
fn reaches_other_site<'a>(me: &Member, others: impl Iterator<Item = &'a Member>) -> bool {
    let own = ipv6_prefixes(me);
    let (neighbours, rest): (Vec<&Member>, Vec<&Member>) =
        others.partition(|member| !ipv6_prefixes(member).is_disjoint(&own));
    rest.into_iter().any(|member| match site_of(member) {
        Some(site) => neighbours.iter().all(|neighbour| site_of(neighbour) != Some(site)),
        None => member.contact.addrs.iter().any(|addr| is_global(addr.ip())),
    })
}

/// Returns the /64 prefixes of a member's global IPv6 addresses.
fn ipv6_prefixes(member: &Member) -> BTreeSet<u128> {
    let prefixes = member.contact.addrs.iter().filter_map(|addr| match addr.ip() {
        IpAddr::V6(ip) if is_global(addr.ip()) => Some(ip.to_bits() >> 64),
        _ => None,
    });
    prefixes.collect_tree()
}

#[cfg(test)]
#[path = "role_test.rs"]
mod tests;

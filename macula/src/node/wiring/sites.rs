//! Keeps the [`Roster`] in step with the certificates and the membership, and saves it in `sites.json`.
//!
//! The roster causes no traffic. Every node saves new names, and saves when it stops. Only servers also save that a
//! node has come or gone, so a flapping site causes no writes at the other sites.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use macula_diagnostics::sites::roster::{Occasion, Roster, Sighting, Unsaved};
use macula_diagnostics::sites::schedule::Schedule;
use macula_files::{JournaledFile, load_or_quarantine};
use macula_membership::{EventError, MemberState, Membership as _};
use macula_proto::sort::CollectTree as _;
use macula_proto::{Clock, NodeId, RateLimit, RateLimiter, Reachability, Timestamp, UnixMillis, report};
use macula_transport::tasks::spawn_blocking;
use macula_transport::{Arrival, BoardVerdict, Transport as _};
use macula_trust::succession::{Change, ClonedBoard};
use macula_trust::{CertificateManager, MeshError};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, Semaphore};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::config::Config;
use crate::data_dir::DataDir;
use crate::node::core::Core;
use crate::node::wiring::saved_members::SavedMembers;
use crate::node::wiring::tags;

/// Time for which changes are collected before the roster is updated, for each entry that an update has to visit.
const UPDATE_DELAY_PER_ENTRY: Duration = Duration::from_millis(2);

/// Limit on the writes of the file. A further change waits for its turn.
const WRITE_RATE: RateLimit = RateLimit::per(20, Duration::from_hours(1));

const FILE_BYTES_MAX: u64 = 64 << 20;

/// Maximum number of status queries in progress. Further ones wait.
const QUERIES_MAX: usize = 128;

pub(crate) struct SiteKeeper {
    core: Core,
    manager: Option<Arc<CertificateManager>>,
    clock: Arc<dyn Clock>,
    file: Option<Arc<Mutex<JournaledFile>>>,
    /// Whether the node opens a port on a home router, which makes it public without making it a server.
    maps_port: bool,
    roster: Mutex<Roster>,
    members: Option<SavedMembers>,
    /// Wakes the task after a change from another source than the membership or the certificates.
    pub(crate) changed: Notify,
    pub(crate) queries: Semaphore,
    /// Locked before the roster.
    pub(crate) monitor: Mutex<Monitor>,
    /// Wakes the monitor's task when its deadlines may have changed.
    pub(crate) monitor_changed: Notify,
}

/// The state of `fleet.monitor`.
#[derive(Default)]
pub(crate) struct Monitor {
    pub(crate) schedule: Schedule,
    /// All nodes, sorted by the names of their sites.
    pub(crate) by_name: Vec<(String, NodeId)>,
}

impl SiteKeeper {
    /// Loads the saved roster. Blocks on disk I/O.
    pub(crate) fn open(
        config: &Config,
        data: Option<&DataDir>,
        core: &Core,
        manager: Option<Arc<CertificateManager>>,
        clock: Arc<dyn Clock>,
    ) -> Arc<Self> {
        let file = data.map(|data| JournaledFile::new(data.sites_file(), data.path()));
        let load = |file: &JournaledFile| {
            let decode = |content: &[u8]| Roster::decode(content, &file.changes(content));
            load_or_quarantine(file.path(), "the list of sites", FILE_BYTES_MAX, decode)
        };
        let mut roster = file.as_ref().and_then(load).unwrap_or_default();
        if file.as_ref().is_some_and(JournaledFile::has_journal) {
            roster.unsaved = Unsaved::Identity;
        }
        let keeper = Self {
            core: core.clone(),
            manager,
            clock,
            roster: Mutex::new(roster),
            members: SavedMembers::open(core, data),
            file: file.map(|file| Arc::new(Mutex::new(file))),
            maps_port: config.node.port_mapping,
            changed: Notify::new(),
            monitor: Mutex::default(),
            monitor_changed: Notify::new(),
            queries: Semaphore::new(QUERIES_MAX),
        };
        drop(keeper.updated());
        let keeper = Arc::new(keeper);
        if let Some(quic) = core.transport.as_quic() {
            let keeper = Arc::downgrade(&keeper);
            quic.set_board_check(Arc::new(move |arrival| {
                keeper.upgrade().map_or(BoardVerdict::Undecided, |keeper| keeper.judge(arrival))
            }));
        }
        keeper
    }

    /// Decides whether a process with a site's key is the site's board. Only servers do, since an operator can overrule them.
    fn judge(&self, arrival: Arrival<'_>) -> BoardVerdict {
        let Arrival { peer, board, address, rival, .. } = arrival;
        let is_site = || {
            board.epoch().is_some()
                || rival.is_some() && self.core.peer_view.trust_store.certified_scope(&peer).is_some()
        };
        if !self.has_key() || !is_site() {
            return BoardVerdict::Undecided;
        }
        let mut roster = self.roster.lock();
        let Some(succession) = roster.succession_mut(peer) else { return BoardVerdict::Undecided };
        let address = address.map(|address| address.ip().to_canonical());
        let (verdict, change) = succession.judge(board, address, rival, self.now(), self.clock.unix());
        let Some(change) = change else { return verdict };
        roster.mark_unsaved(
            &peer,
            if matches!(change, Change::Cloned(_)) { Unsaved::Incident } else { Unsaved::Identity },
        );
        drop(roster);
        self.changed.notify_one();
        let events = &self.core.events;
        let site = self.core.naming.display(peer);
        match change {
            Change::Recorded => {}
            Change::Moved => report!(
                events,
                Info,
                "board_moved",
                "a site's card runs on other hardware",
                node = peer,
                site = site
            ),
            Change::Cloned(clone) => report!(
                events,
                Warn,
                "clone_refused",
                "a second board has a site's key, and needs `macula_ctl fleet reset`",
                node = peer,
                site = site,
                clone = clone,
                served_ms =
                    clone.served.map(|(start, end)| format!("{}..{}", start.0, end.0)).unwrap_or_default()
            ),
        }
        verdict
    }

    /// Returns the time by which clones count as active.
    pub(crate) fn now(&self) -> Timestamp {
        self.clock.now()
    }

    /// Makes a site's clone its board, and saves that.
    pub(crate) async fn adopt_clone(&self, site: NodeId) -> Result<ClonedBoard, MeshError> {
        let adopted = {
            let mut roster = self.updated();
            let refusal = |reason| MeshError::NotAdoptable { site, reason };
            let entry = roster.entries().get(&site).ok_or(MeshError::NoSite(site))?;
            if entry.presence == Some(MemberState::Alive) {
                return Err(refusal("the site's board is online, so switch it off first"));
            }
            let succession = roster.succession_mut(site).ok_or(MeshError::NoSite(site))?;
            let adopted = succession.adopt(self.now()).map_err(refusal)?;
            roster.mark_unsaved(&site, Unsaved::Incident);
            adopted
        };
        self.save(false).await;
        report!(
            self.core.events,
            Info,
            "clone_adopted",
            "a clone has become its site's board",
            node = site,
            clone = adopted
        );
        Ok(adopted)
    }

    /// Records that a replaced board may have had undelivered messages.
    pub(crate) fn warn(&self, board: NodeId, message: String) {
        self.roster().warn(board, message, self.clock.unix());
        self.changed.notify_one();
    }

    pub(crate) fn warnings(&self) -> Vec<String> {
        self.roster().warnings(self.clock.unix()).map(str::to_owned).collect()
    }

    pub(crate) fn clear_warnings(&self) {
        self.roster().clear_warnings();
        self.changed.notify_one();
    }

    /// Returns the roster as it is.
    pub(crate) fn roster(&self) -> MutexGuard<'_, Roster> {
        self.roster.lock()
    }

    /// Returns the roster after applying the current certificates and membership.
    pub(crate) fn updated(&self) -> MutexGuard<'_, Roster> {
        let core = &self.core;
        let store = &core.peer_view.trust_store;
        let mut roster = self.roster.lock();
        roster.prune(|id| store.is_retired(id));
        let local = core.transport.local().id;
        for id in store.enrolled() {
            // A site of another segment would look missing.
            if store.is_hidden_from(&id, &local) { roster.remove(&id) } else { roster.enrol(id) }
        }
        let members = core.membership.members();
        let present = members.iter().filter(|member| member.state.is_present());
        roster.observe(present, &core.membership.gone(), self.clock.unix());
        if roster.entries().values().any(|entry| entry.sighting.at_ms.is_none()) {
            self.add_ticket_uses(&mut roster);
        }
        for (id, entry) in roster.entries().iter().filter(|(_, entry)| entry.presence.is_none()) {
            entry.sighting.name.iter().for_each(|name| core.names.restore(*id, name));
        }
        roster
    }

    /// Completes the entries of nodes that have enrolled here, but were never seen as members.
    fn add_ticket_uses(&self, roster: &mut Roster) {
        let invitations = self.manager.iter().flat_map(|manager| manager.invitations());
        for used in invitations.flat_map(|invitation| invitation.used) {
            if roster.entries().get(&used.node).is_some_and(|entry| entry.sighting.at_ms.is_none()) {
                let at_ms = Some(used.at.0);
                let seen =
                    Sighting { name: Some(used.name), at_ms, is_approximate: true, ..Default::default() };
                roster.merge(&used.node, seen);
            }
        }
    }

    /// Returns the nodes that have not left the mesh and have not enrolled here after `since`, each with whether it is alive.
    pub(crate) fn enrolled_before(&self, since: UnixMillis) -> Vec<(NodeId, bool)> {
        let invitations = self.manager.iter().flat_map(|manager| manager.invitations());
        let uses = invitations.flat_map(|invitation| invitation.used);
        let mut excluded: BTreeSet<NodeId> =
            uses.filter(|used| used.at >= since).map(|used| used.node).collect_tree();
        excluded.insert(self.core.transport.local().id);
        let store = &self.core.peer_view.trust_store;
        let roster = self.updated();
        let entries = roster.entries().iter();
        let others = entries.filter(|(id, it)| {
            !excluded.contains(id)
                && !store.is_retired(id)
                && (it.presence.is_some() || !it.sighting.has_left)
        });
        others.map(|(id, it)| (*id, it.presence == Some(MemberState::Alive))).collect()
    }

    /// Returns whether this node has the authority's key, even if it is locked.
    pub(crate) fn has_key(&self) -> bool {
        self.manager.as_ref().is_some_and(|manager| manager.holds_key() || manager.is_locked())
    }

    fn is_server(&self) -> bool {
        let network = self.core.transport.as_quic().map(|quic| quic.network().info).unwrap_or_default();
        self.has_key()
            || network.reachability == Reachability::Public && !network.is_metered && !self.maps_port
    }

    pub(crate) async fn run(self: Arc<Self>, stop: CancellationToken) {
        let save_members = async {
            if let Some(members) = &self.members {
                members.run(&stop).await;
            }
        };
        tokio::join!(self.follow(&stop), save_members);
    }

    async fn follow(&self, stop: &CancellationToken) {
        let mut list_writes = RateLimiter::default();
        // Flapping sites must not delay the record of an incident.
        let mut incident_writes = RateLimiter::default();
        let mut certificates = self.core.peer_view.trust_store.subscribe();
        while !stop.is_cancelled() {
            // A new subscription skips the events that the update covers.
            let mut members = self.core.membership.subscribe();
            certificates.mark_unchanged();
            // A new certificate may have changed this node's segment.
            tags::update_segment(&self.core);
            let threshold = if self.is_server() { Unsaved::Presence } else { Unsaved::Identity };
            let unsaved = self.updated().unsaved;
            let is_due = unsaved >= threshold;
            let writes = if unsaved == Unsaved::Incident { &mut incident_writes } else { &mut list_writes };
            let delay = writes.delay(WRITE_RATE, self.clock.now()).filter(|_| is_due);
            if is_due && delay.is_none() {
                writes.charge(WRITE_RATE, 1, self.clock.now());
                self.save(false).await;
            }
            tokio::select! {
                () = stop.cancelled() => {}
                Ok(_) | Err(EventError::Lagged(_)) = members.recv() => {}
                Ok(()) = certificates.changed() => {}
                () = self.changed.notified() => {}
                () = sleep(delay.unwrap_or_default()), if delay.is_some() => {}
            }
            let entries = u32::try_from(self.roster().entries().len()).unwrap_or(u32::MAX);
            stop.run_until_cancelled(sleep(UPDATE_DELAY_PER_ENTRY * entries)).await;
        }
        drop(self.updated());
        self.save(true).await;
    }

    async fn save(&self, is_final: bool) {
        let occasion = Occasion { tracks_presence: self.is_server(), is_final };
        let (unsaved, changes, content) = {
            let mut roster = self.roster.lock();
            (std::mem::take(&mut roster.unsaved), roster.take_changes(occasion), roster.encode(occasion))
        };
        let Some((file, content)) = self.file.clone().zip(content) else { return };
        let write = move || {
            let mut file = file.lock();
            let is_appended = !is_final && changes.is_some_and(|changes| file.append(&changes));
            if is_appended { Ok(()) } else { file.replace(&content) }
        };
        if let Ok(Err(error)) = spawn_blocking(write).await {
            tracing::warn!(%error, "could not save the list of sites");
            let mut roster = self.roster.lock();
            roster.unsaved = roster.unsaved.max(unsaved);
            self.changed.notify_one();
        }
    }
}

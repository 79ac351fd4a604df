//! Brings the fleet file from a server to its sites.
//!
//! The file is desired state. A site is asked for the digest of its part whenever it appears or changes, and gets that part if the digest
//! differs. Its certified scope selects the part. The other key holders get the whole file, and do the same.

mod plan;
mod reports;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use macula::authorization::Policy;
use macula::config::fleet::{FleetFile, is_hash, without_comments};
use macula::{Member, Node, NodeId, Realm, WeakNode};
use macula_proto::erase::boxed;
use macula_proto::pacing::pause_after_scan;
use macula_proto::{Clock as _, SystemClock};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use self::plan::{Plan, Step};
use self::reports::SavedReports;
use crate::request::{self, ASSIGNMENT_ROUTE, RequestError};
use crate::{Assignment, AssignmentStatus, Fleet, FleetError, SettingsState, files, replacement};

const FLEET_FILE: &str = "fleet.json";

const REVIEW_INTERVAL: Duration = Duration::from_millis(500);

/// Interval between reviews while all live sites are done and the membership is unchanged. They notice changed certificates.
const IDLE_REVIEW_INTERVAL: Duration = Duration::from_secs(10);

/// Time by which a site's version may be ahead of this clock, and still raise the next one.
const VERSION_LEAD_MAX_MS: u64 = 100 * 365 * 86_400_000;

/// Maximum number of a site's own keys that the server keeps.
const OWN_KEYS_MAX: usize = 32;

pub(crate) struct Rollout {
    node: WeakNode,
    desired: Mutex<DesiredState>,
    /// Ends the rest of a node that has had neither a file nor a board to replace.
    has_work: Notify,
}

#[derive(Default)]
struct DesiredState {
    fleet: Fleet,
    file: FleetFile,
    /// Whether a file was applied before this start. If `fleet` is empty, that file was lost.
    has_had_file: bool,
    sites: Plan,
    servers: Plan,
    /// `None` if the node has no data directory.
    saved_reports: Option<SavedReports>,
    has_unsaved_reports: bool,
    /// The time before which reports are saved only for the sake of a stage.
    next_save: Option<Instant>,
    /// The members and the time of the last review, if it has left nothing to do.
    idle_since: Option<(Arc<[Member]>, Instant)>,
}

impl Rollout {
    pub(crate) fn open(node: &Node) -> Arc<Self> {
        let mut desired = DesiredState::default();
        let loaded: Option<Fleet> = files::load(node, FLEET_FILE);
        let is_damaged = loaded.is_none();
        let fleet = loaded.unwrap_or_default();
        match FleetFile::parse(FLEET_FILE, &fleet.text) {
            Ok(file) => desired = DesiredState { fleet, file, ..desired },
            Err(error) => {
                tracing::warn!(%error, "the sites keep their settings until a fleet file is applied again");
            }
        }
        desired.saved_reports = node.operator().data_dir().map(SavedReports::open);
        desired.has_unsaved_reports = desired.saved_reports.as_ref().is_some_and(SavedReports::has_journal);
        for (id, reported) in desired.saved_reports.iter().flat_map(SavedReports::reports) {
            desired.sites.sites.entry(*id).or_default().reported = reported.clone();
        }
        // A node keeps reports only while it has a file.
        desired.has_had_file = is_damaged || !desired.sites.sites.is_empty();
        Arc::new(Self { node: node.downgrade(), desired: desired.into(), has_work: Notify::new() })
    }

    pub(crate) fn fleet(&self) -> Fleet {
        self.desired.lock().fleet.clone()
    }

    pub(crate) fn policy_warnings(&self, policy: &Policy, realm: &Realm) -> Vec<String> {
        self.desired.lock().file.policy_warnings(policy, realm)
    }

    /// Stores a file and returns its version, unless this node has that version or a later one.
    pub(crate) fn replace(&self, node: &Node, mut fleet: Fleet) -> Result<Option<u64>, FleetError> {
        let file = FleetFile::parse("text", &fleet.text)
            .map_err(|errors| FleetError::Invalid(errors.to_string()))?;
        if file.users().iter().any(|user| !user.passwords.iter().all(|password| is_hash(password))) {
            return Err(FleetError::Invalid(
                "a password is not hashed; `macula_ctl fleet apply` does that".into(),
            ));
        }
        // An older `macula_ctl` sends the comments.
        fleet.text = without_comments(&fleet.text);
        let desired = &mut *self.desired.lock();
        if fleet.version == 0 {
            // This node may have been restored, and its clock may be behind.
            let now_ms = SystemClock::default().unix().0;
            let reported = desired.sites.sites.values().map(|site| site.reported.version);
            let highest = reported
                .filter(|it| *it < now_ms + VERSION_LEAD_MAX_MS)
                .fold(desired.fleet.version, u64::max);
            fleet.version = highest.saturating_add(1).max(now_ms);
        } else if fleet.version <= desired.fleet.version {
            return Ok(None);
        }
        files::save(node, FLEET_FILE, &fleet)?;
        desired.fleet = fleet;
        desired.file = file;
        desired.idle_since = None;
        for plan in [&mut desired.sites, &mut desired.servers] {
            plan.sites.values_mut().for_each(|site| site.is_planned = false);
        }
        self.wake();
        Ok(Some(desired.fleet.version))
    }

    /// Returns a node's state with any problem, or `None` if no file applies to it.
    pub(crate) fn state_of(&self, node: &Node, id: NodeId) -> Option<(SettingsState, Option<String>)> {
        let desired = self.desired.lock();
        if desired.fleet.version == 0 {
            let problem = "the server has lost its fleet file; apply it again";
            let is_waiting = desired.has_had_file && scope_of(node, &id).is_some();
            return is_waiting.then(|| (SettingsState::Pending, Some(problem.into())));
        }
        match desired.sites.sites.get(&id).or(desired.servers.sites.get(&id)) {
            Some(site) => Some(site.state()),
            None => scope_of(node, &id).map(|_| (SettingsState::Pending, None)),
        }
    }

    /// Returns the keys that a current site has from its own configuration.
    pub(crate) fn own_keys_of(&self, id: NodeId) -> BTreeMap<String, String> {
        let desired = self.desired.lock();
        let site = desired.sites.sites.get(&id).filter(|site| site.state().0 == SettingsState::Current);
        site.map(|site| site.reported.own_keys.clone()).unwrap_or_default()
    }

    pub(crate) fn wake(&self) {
        self.has_work.notify_one();
    }

    pub(crate) async fn run(self: Arc<Self>) {
        let has_replacements =
            self.node.upgrade().is_some_and(|it| !it.operator().mesh().replaced_boards().is_empty());
        if self.desired.lock().fleet.version == 0 && !has_replacements {
            self.has_work.notified().await;
        }
        let review = async {
            while self.node.upgrade().map(|node| self.review(&node)).is_some() {
                sleep(REVIEW_INTERVAL).await;
            }
        };
        let lacks_settings = |node: &Node, id| {
            self.state_of(node, id).is_some_and(|(state, _)| state != SettingsState::Current)
        };
        tokio::join!(review, replacement::run(&self.node, &lacks_settings));
    }

    /// Applies the membership, and starts the requests that are due.
    fn review(self: &Arc<Self>, node: &Node) {
        let desired = &mut *self.desired.lock();
        let members = node.members();
        let is_idle = desired
            .idle_since
            .as_ref()
            .is_some_and(|(seen, at)| Arc::ptr_eq(seen, &members) && at.elapsed() < IDLE_REVIEW_INTERVAL);
        if desired.fleet.version == 0 || is_idle {
            return;
        }
        let (sites, servers) = desired.observe(node);
        let batch = usize::try_from(desired.fleet.batch).unwrap_or(usize::MAX);
        let steps = desired.sites.steps(Instant::now(), batch, &sites);
        // After a restart, this node must know the sites that a stage may have cut off.
        let is_stage = batch > 0 && steps.iter().any(|(_, step)| *step == Step::Assign);
        if is_stage || desired.has_unsaved_reports && desired.next_save.is_none_or(|at| at <= Instant::now())
        {
            desired.save_reports();
        }
        for (id, step) in steps {
            let site = desired.sites.sites.get(&id).filter(|_| step == Step::Assign);
            let body = site.and_then(|site| {
                serde_json::to_vec(&assignment(&desired.fleet, &desired.file, &site.names)).ok()
            });
            tokio::spawn(boxed(self.clone().request_site(node.clone(), id, body)));
        }
        for (id, _) in desired.servers.steps(Instant::now(), 0, &servers) {
            tokio::spawn(boxed(self.clone().send_file(node.clone(), id, desired.fleet.clone())));
        }
        let is_done = !desired.has_unsaved_reports && desired.sites.is_done() && desired.servers.is_done();
        desired.idle_since = is_done.then(|| (members, Instant::now()));
    }

    async fn request_site(self: Arc<Self>, node: Node, id: NodeId, body: Option<Vec<u8>>) {
        if body.is_some() {
            replacement::deliver_sessions_to(&node, id).await;
        }
        let response = request::send(&node, id, ASSIGNMENT_ROUTE, body).await.and_then(|body| {
            let status: AssignmentStatus =
                serde_json::from_slice(&body).map_err(|_| RequestError::Unreachable)?;
            let problem = status.problem.as_deref().map(request::printable);
            let own_keys = status.own_keys.iter().take(OWN_KEYS_MAX);
            let own_keys =
                own_keys.map(|(key, place)| (request::printable(key), request::printable(place))).collect();
            Ok(AssignmentStatus { digest: request::printable(&status.digest), problem, own_keys, ..status })
        });
        let desired = &mut *self.desired.lock();
        if let Some(site) = desired.sites.sites.get_mut(&id) {
            desired.has_unsaved_reports |= response.as_ref().is_ok_and(|status| *status != site.reported);
            site.on_response(Instant::now(), response);
        }
    }

    async fn send_file(self: Arc<Self>, node: Node, id: NodeId, fleet: Fleet) {
        let sent = request::send(&node, id, "/v1/fleet", serde_json::to_vec(&fleet).ok()).await;
        let status = AssignmentStatus {
            digest: fleet.version.to_string(),
            state: SettingsState::Current,
            ..Default::default()
        };
        if let Some(server) = self.desired.lock().servers.sites.get_mut(&id) {
            server.on_response(Instant::now(), sent.map(|_| status));
        }
    }
}

impl DesiredState {
    fn save_reports(&mut self) {
        let reports = self.sites.sites.iter().map(|(id, it)| (*id, it.reported.clone())).collect();
        self.has_unsaved_reports = self.saved_reports.as_mut().is_some_and(|it| it.save(reports).is_err());
        self.next_save = Some(Instant::now() + pause_after_scan(self.sites.sites.len()));
    }

    /// Updates the plans, and returns the sites in the order of their names, and the other servers.
    fn observe(&mut self, node: &Node) -> (Vec<NodeId>, Vec<NodeId>) {
        let mut instances = HashMap::new();
        for member in node.members().iter() {
            instances.insert(member.id(), member.instance);
            if scope_of(node, &member.id()).is_some() {
                self.sites.sites.entry(member.id()).or_default();
            }
        }
        let changes = node.operator().proxy().settings_changes();
        let mut sites = Vec::new();
        self.sites.sites.retain(|id, site| {
            let Some(scope) = scope_of(node, id) else { return false };
            let names = node.operator().mesh().site_names(id);
            if !site.is_planned || site.names != names {
                site.plan(assignment(&self.fleet, &self.file, &names).digest());
                site.names = names;
            }
            site.set_instance(instances.get(id).copied());
            site.set_changes(changes.get(id).copied().unwrap_or(0));
            sites.push((scope, *id));
            true
        });
        for (old, name) in node.operator().mesh().replaced_boards() {
            if let Some(new) = replacement::successor(node, old, &name) {
                self.sites.pass_stage(old, new);
            }
        }
        macula_proto::sort::by(&mut sites, Ord::cmp);
        let mut servers = node.operator().mesh().info().map(|mesh| mesh.holders).unwrap_or_default();
        servers.retain(|id| *id != node.node_id());
        self.servers.sites.retain(|id, _| servers.contains(id));
        for id in &servers {
            let server = self.servers.sites.entry(*id).or_default();
            if !server.is_planned {
                server.plan(self.fleet.version.to_string());
            }
            server.set_instance(instances.get(id).copied());
        }
        (sites.into_iter().map(|(_, id)| id).collect(), servers)
    }
}

/// Returns the certified scope of another node.
fn scope_of(node: &Node, id: &NodeId) -> Option<String> {
    node.operator().mesh().scope_of(id).filter(|_| *id != node.node_id())
}

fn assignment(fleet: &Fleet, file: &FleetFile, names: &[String]) -> Assignment {
    let values = file.values_for_names(names);
    Assignment {
        version: fleet.version,
        attempt: fleet.attempt,
        settings: values.settings,
        users: values.users,
    }
}

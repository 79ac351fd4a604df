//! Keeps the plugins on this node in line with the deployments, the node's tags and its configuration.
//!
//! Anything that may wait for the mesh runs in a task of its own, so that an offline node still starts its plugins.

mod tasks;

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use macula::plugin::PluginSpec;
use macula::pubsub::durable::DurableError;
use macula::state::StateError;
use macula::{Error, Node};
use macula_proto::erase::boxed;
use macula_proto::report;
use macula_proto::sort::CollectTree as _;
use tokio::sync::oneshot;
use tokio::time::sleep;

use self::tasks::{CatalogFollower, Download, Reporter, Task};
use crate::catalog::{self, Entries};
use crate::deployment::{Deployment, ModuleHash, is_mesh_closed, is_revoked};
use crate::monitor::Monitor;
use crate::runner::{self, Runner};
use crate::shared::{NO_DATA_DIR, Shared};
use crate::storage::{Record, Records, Version};

/// Interval at which certificates and the policy are checked again.
const REVIEW_INTERVAL: Duration = Duration::from_secs(5);

struct Reconciler {
    shared: Arc<Shared>,
    node: Node,
    runners: BTreeMap<String, Runner>,
    downloads: BTreeMap<ModuleHash, Download>,
    catalog: Option<CatalogFollower>,
    reporter: Option<Reporter>,
    log_server: Option<Task>,
    /// The records as they are on disk.
    saved: Records,
    problems: Vec<(String, String)>,
}

/// Runs until the host stops. `started` is notified once the stored plugins have been tried.
pub(crate) async fn run(shared: Arc<Shared>, started: oneshot::Sender<()>) {
    let _stopped = shared.stopped.clone().drop_guard();
    let Ok(node) = shared.node() else { return };
    let saved = shared.records.lock().await.clone();
    let mut reconciler = Reconciler {
        shared: shared.clone(),
        node,
        runners: BTreeMap::new(),
        downloads: BTreeMap::new(),
        catalog: None,
        reporter: None,
        log_server: None,
        saved,
        problems: Vec::new(),
    };
    reconciler.reconcile().await;
    let attempts = join_all(reconciler.runners.values().map(Runner::first_attempt));
    tokio::spawn(boxed(async move {
        attempts.await;
        let _ = started.send(());
    }));
    loop {
        let is_enabled = reconciler.node.operator().config().plugins.enabled;
        let has_problems = !shared.problems.lock().is_empty();
        tokio::select! {
            biased;
            () = shared.stop.cancelled() => break,
            () = shared.changed.notified() => {}
            () = sleep(REVIEW_INTERVAL), if is_enabled || has_problems => {}
        }
        reconciler.reconcile().await;
    }
    let mut records = shared.records.lock().await;
    records.values_mut().for_each(|record| reconciler.note_running(record));
    let runners = std::mem::take(&mut reconciler.runners).into_values();
    tokio::join!(join_all(runners.map(Runner::stop)), reconciler.save(&records));
}

impl Reconciler {
    async fn reconcile(&mut self) {
        let shared = self.shared.clone();
        let is_enabled = self.node.operator().config().plugins.enabled;
        let is_closed = is_mesh_closed(&self.node);
        let mut records = shared.records.lock().await;
        if is_enabled && shared.storage.is_none() {
            self.problems.push((NO_DATA_DIR.into(), "set `node.data_dir`".into()));
        } else if is_enabled && is_closed {
            self.accept_deployments(&mut records);
        } else {
            self.catalog = None;
        }
        let names: Vec<String> = records.keys().cloned().collect();
        for name in &names {
            self.reconcile_plugin(&mut records, name, is_enabled).await;
        }
        self.save(&records).await;
        let latest: BTreeSet<_> =
            records.values().filter_map(|it| Some(&it.deployment.release.as_ref()?.module)).collect_tree();
        self.downloads
            .retain(|hash, download| is_enabled && latest.contains(hash) && !download.is_finished());
        if is_closed && records.values().any(|record| record.deployment.is_mesh_wide()) {
            self.report(&records);
        }
        self.serve_logs(is_closed && !shared.monitors.read().is_empty());
        *shared.problems.lock() = std::mem::take(&mut self.problems);
    }

    /// Adopts the catalog's deployments that supersede the recorded ones.
    fn accept_deployments(&mut self, records: &mut Records) {
        let follower = self
            .catalog
            .get_or_insert_with(|| CatalogFollower::spawn(self.shared.clone(), self.node.clone()));
        let entries = match &*follower.fields.borrow() {
            Ok(fields) => Entries::verify(&self.node, fields),
            Err(error) => {
                let is_forbidden = matches!(error, Error::State(StateError::Forbidden(_)));
                let fix = if is_forbidden { catalog::POLICY_FIX } else { "check the node's shared state" };
                return self
                    .problems
                    .push((format!("cannot read the deployed plugins: {error}"), fix.into()));
            }
        };
        for (name, reason) in entries.rejections {
            // An accepted deployment outlives its signer's certificate and rights.
            if entries
                .untrusted
                .iter()
                .any(|it| records.get(&name).is_some_and(|record| record.deployment == *it))
            {
                continue;
            }
            let fix = "add or remove the plugin again on an operator's node";
            self.problems.push((format!("ignored a deployment of plugin `{name}`: {reason}"), fix.into()));
        }
        for (name, deployment) in entries.trusted {
            let is_superseded = |known: &Deployment| {
                known.precedence() < deployment.precedence() || is_revoked(&self.node, &known.signer)
            };
            if records.get(&name).is_some_and(|record| !is_superseded(&record.deployment)) {
                continue;
            }
            report!(
                self.node.operator().plugin_events(),
                Info,
                "plugin_deployed",
                "an operator changed a plugin",
                plugin = name,
                version = deployment.version,
                removed = deployment.release.is_none(),
                by = deployment.signer,
            );
            match records.get_mut(&name) {
                Some(record) => record.deployment = deployment,
                None => _ = records.insert(name, Record { deployment, installed: None, active: None }),
            }
        }
    }

    async fn reconcile_plugin(&mut self, records: &mut Records, name: &str, is_enabled: bool) {
        let Some(record) = records.get_mut(name) else { return };
        self.note_running(record);
        let tags = self.node.operator().tags();
        let matches = |spec: &PluginSpec| spec.tags.iter().all(|(name, value)| tags.get(name) == Some(value));
        let release = record.deployment.release.clone();
        let is_selected = release.as_ref().is_some_and(|release| matches(&release.spec));
        // A node that has lost a tag may get it back, so only a deployment deletes the plugin's data.
        let is_moved =
            !is_selected && record.active.as_ref().is_some_and(|active| matches(&active.release.spec));
        let is_obsolete =
            |installed| installed != record.deployment.incarnation || release.is_none() || is_moved;
        if record.installed.is_some_and(is_obsolete) && !self.uninstall(record).await {
            return;
        }
        let Some(release) = release.filter(|_| is_selected && is_enabled) else {
            if record.installed.is_some() {
                self.report_parked(name, is_enabled);
            }
            return self.unassign(name).await;
        };

        let incarnation = record.deployment.incarnation;
        let latest =
            Version { number: record.deployment.version, signer: record.deployment.signer.clone(), release };
        let (is_runnable, obstacle) = match self.prepare(name, &latest, record.deployment.is_mesh_wide()) {
            Ok(is_runnable) => (is_runnable, None),
            Err(obstacle) => (false, Some(obstacle)),
        };
        let monitor = self.monitor(name);
        let number = latest.number;
        monitor.set_latest(number, obstacle);
        let fallback = record.active.clone().filter(|active| {
            *active != latest && self.has_room_for(name) && !is_revoked(&self.node, &active.signer)
        });
        let candidates: Vec<Version> = is_runnable.then_some(latest).into_iter().chain(fallback).collect();
        let Some(storage) = self.shared.storage.clone().filter(|_| !candidates.is_empty()) else {
            return self.stop(name).await;
        };
        if record.installed.replace(incarnation).is_none() {
            self.save(records).await;
        }
        let plan = runner::plan(&self.node, candidates);
        match self.runners.get(name).filter(|runner| !runner.is_finished()) {
            Some(runner) => runner.update(plan),
            None => match Runner::spawn(self.node.clone(), storage, monitor.clone(), incarnation, plan) {
                Ok(runner) => _ = self.runners.insert(name.to_owned(), runner),
                Err(error) => monitor.set_latest(number, Some(format!("cannot start a thread: {error}"))),
            },
        }
    }

    /// Reports the durable subscription of a plugin that this node no longer runs, if it has one.
    fn report_parked(&mut self, name: &str, is_enabled: bool) {
        let subscription = runner::subscription_name(name);
        if self
            .node
            .operator()
            .backlogs()
            .iter()
            .any(|backlog| backlog.is_local && backlog.name == subscription)
        {
            let (cause, remedy) = match is_enabled {
                true => ("this node lacks its tags", "restore the tags"),
                false => ("`plugins.enabled` is not set", "set `plugins.enabled`"),
            };
            self.problems.push((
                format!(
                    "plugin `{name}` is not running because {cause}, but messages are still stored for it"
                ),
                format!("{remedy}, or delete the messages with `macula_ctl durable delete {subscription}`"),
            ));
        }
    }

    /// Returns whether a version can be started now, and downloads its module if necessary.
    fn prepare(&mut self, name: &str, version: &Version, is_mesh_wide: bool) -> Result<bool, String> {
        let Version { number, signer, release } = version;
        let config = self.node.operator().config();
        if is_revoked(&self.node, signer) {
            return Err(format!(
                "version {number} was deployed by a node that is now revoked: add the plugin again"
            ));
        }
        if !self.has_room_for(name) {
            return Err(format!(
                "this node already runs `plugins.count_max` = {} plugins",
                config.plugins.count_max
            ));
        }
        if release.module_bytes > config.plugins.module_bytes_max {
            return Err(format!(
                "the module of version {number} exceeds this node's `plugins.module_bytes_max`"
            ));
        }
        if self.shared.storage.as_ref().is_some_and(|storage| storage.has_module(&release.module)) {
            return Ok(true);
        }
        if !is_mesh_wide {
            return Err(format!(
                "the module of version {number} is missing or damaged: add the plugin again"
            ));
        }
        let start = || Download::spawn(self.shared.clone(), self.node.clone(), release.module.clone());
        let download = self.downloads.entry(release.module.clone()).or_insert_with(start);
        download
            .problem()
            .map_or(Ok(false), |problem| Err(format!("the module of version {number} {problem}")))
    }

    fn has_room_for(&self, name: &str) -> bool {
        self.runners.contains_key(name)
            || self.runners.len() < self.node.operator().config().plugins.count_max
    }

    fn monitor(&self, name: &str) -> Arc<Monitor> {
        let new = || {
            Arc::new(Monitor::new(name, self.node.operator().plugin_events(), self.shared.changed.clone()))
        };
        self.shared.monitors.write().entry(name.to_owned()).or_insert_with(new).clone()
    }

    fn note_running(&self, record: &mut Record) {
        if let Some(running) =
            self.shared.monitors.read().get(&record.deployment.name).and_then(|it| it.running())
        {
            record.active = Some(running);
        }
    }

    async fn stop(&mut self, name: &str) {
        if let Some(runner) = self.runners.remove(name) {
            runner.stop().await;
        }
    }

    async fn unassign(&mut self, name: &str) {
        self.stop(name).await;
        self.shared.monitors.write().remove(name);
    }

    /// Stops a plugin, and deletes its backlog and state. Returns whether that succeeded.
    async fn uninstall(&mut self, record: &mut Record) -> bool {
        let name = record.deployment.name.clone();
        self.unassign(&name).await;
        let subscription =
            self.node.operator().delete_durable(self.node.realm(), &runner::subscription_name(&name));
        let subscription = match subscription.await {
            Ok(()) | Err(Error::Durable(DurableError::NotFound(_))) => Ok(()),
            Err(error) => Err(error.to_string()),
        };
        let journal = self.shared.on_disk({
            let name = name.clone();
            move |storage| std::fs::remove_file(storage.journal_path(&name))
        });
        let journal = match journal.await {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error.to_string()),
            _ => Ok(()),
        };
        if let Err(error) = subscription.and(journal) {
            self.problems.push((
                format!("cannot delete the data of plugin `{name}`: {error}"),
                "check the disk".into(),
            ));
            return false;
        }
        let is_single = record.active.as_ref().is_some_and(|active| active.release.spec.single);
        let is_gone = |installed: &u32| {
            record.deployment.release.is_none() || *installed != record.deployment.incarnation
        };
        if let Some(incarnation) = record.installed.filter(is_gone).filter(|_| is_single)
            && let Ok(log) = self.node.log(&runner::group_object_name(&name, incarnation))
        {
            // Every candidate tries this, and a failure only leaves garbage behind.
            tokio::spawn(boxed(log.delete()));
        }
        record.installed = None;
        record.active = None;
        true
    }

    /// Saves the records if they have changed, and deletes the modules that they no longer use.
    async fn save(&mut self, records: &Records) {
        if *records == self.saved {
            return;
        }
        let modules = records.values().flat_map(|record| {
            record.deployment.modules().chain(record.active.iter().map(|active| &active.release.module))
        });
        // A deployment stores its module before its record.
        let idle = self.shared.deploying.try_lock();
        let used: Option<BTreeSet<ModuleHash>> = idle.is_ok().then(|| modules.cloned().collect());
        let copy = records.clone();
        let saved = self.shared.on_disk(move |storage| {
            storage.save_records(copy)?;
            used.inspect(|used| storage.retain_modules(used));
            Ok(())
        });
        match saved.await {
            Ok(()) => self.saved = records.clone(),
            Err(error) => {
                self.problems
                    .push((format!("cannot save the deployments: {error}"), "check the disk".into()));
            }
        }
    }

    /// Publishes the status of the mesh-wide plugins if it has changed.
    fn report(&mut self, records: &Records) {
        let mut report = self.shared.statuses();
        report.retain(|name, _| records.get(name).is_some_and(|record| record.deployment.is_mesh_wide()));
        report.values_mut().for_each(|status| status.counts = None);
        self.reporter.get_or_insert_with(|| Reporter::spawn(self.node.clone())).update(report);
    }

    fn serve_logs(&mut self, is_needed: bool) {
        let spawn = || tasks::serve_logs(self.shared.clone(), self.node.clone());
        self.log_server = is_needed.then(|| self.log_server.take().unwrap_or_else(spawn));
    }
}

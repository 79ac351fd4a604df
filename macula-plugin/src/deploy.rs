//! The operator's side: adds, rolls back, removes and lists plugins.

use std::collections::BTreeMap;
use std::fmt::Display;

use bytes::Bytes;
use macula::authorization::AdminLevel;
use macula::plugin::{PluginError, PluginInfo, PluginSpec};
use macula::state::{Map, StateError};
use macula::tasks::spawn_blocking;
use macula::{Error, Node};
use macula_proto::sort::CollectTree as _;

use crate::bindings::{Bindings, check_plugin_name};
use crate::catalog::{self, Entries};
use crate::deployment::{Deployment, ModuleHash, Release, is_mesh_closed, is_revoked};
use crate::runner::{self, environment};
use crate::sandbox::{Guest, Limits, Module};
use crate::shared::Shared;
use crate::storage::Record;

/// Versions from here on are not continued unless they are trusted, so that a forged one cannot exhaust the range.
const UNTRUSTED_VERSION_MAX: u32 = 1 << 24;

pub(crate) enum Change {
    Add { module: Bytes, spec: Box<PluginSpec> },
    Rollback,
    Remove,
}

/// Makes a deployment. The result is empty for a removal.
pub(crate) async fn apply(shared: &Shared, name: String, change: Change) -> Result<PluginInfo, PluginError> {
    check_plugin_name(&name).map_err(PluginError::Invalid)?;
    let node = &shared.node()?;
    let _deploying = shared.deploying.lock().await;
    let is_local = shared
        .records
        .lock()
        .await
        .get(&name)
        .is_some_and(|record| record.deployment.release.is_some() && !record.deployment.is_mesh_wide());
    // A plugin from before the mesh was closed stays local until it is added again.
    let is_mesh_wide = is_mesh_closed(node) && (!is_local || matches!(change, Change::Add { .. }));
    let catalog = match is_mesh_wide {
        true => Some(open_for_writing(node).await?),
        false => None,
    };
    let entries = known_entries(shared, node, catalog.as_ref()).await;
    let current = entries.trusted.get(&name);
    let mut next = successor(node, &name, &entries, is_mesh_wide);
    let not_found = || PluginError::NotFound(format!("there is no plugin `{name}`"));
    match change {
        Change::Add { module, spec } => {
            let release = check_release(node, module.clone(), *spec).await?;
            check_update(next.previous.as_ref(), &release)?;
            store_module(shared, node, &release.module, module, is_mesh_wide).await?;
            let is_same = |it: &&Deployment| it.release.as_ref() == Some(&release) && it.realm == next.realm;
            // Adding the same again changes nothing, and keeps the version that a rollback restores.
            if let Some(current) = current.filter(is_same) {
                next.previous.clone_from(&current.previous);
                if current.check_signer(node).is_ok() || !is_mesh_wide {
                    next = current.clone();
                }
            }
            next.release = Some(release);
        }
        Change::Rollback => {
            let current = current.filter(|current| current.release.is_some()).ok_or_else(not_found)?;
            let no_previous = || PluginError::NotFound(format!("plugin `{name}` has no previous version"));
            next.release = Some(current.previous.clone().ok_or_else(no_previous)?);
        }
        Change::Remove => {
            let is_untrusted = entries.rejections.contains_key(&name);
            if next.previous.take().is_none() && !is_untrusted {
                return Err(not_found());
            }
        }
    }
    match &catalog {
        Some(catalog) => publish(node, catalog, &next, &entries).await?,
        None => store_locally(shared, &next).await?,
    }
    shared.changed.notify_one();
    Ok(describe(&next).unwrap_or_default())
}

/// Returns the deployment that follows all known ones, without a release.
fn successor(node: &Node, name: &str, entries: &Entries, is_mesh_wide: bool) -> Deployment {
    let current = entries.trusted.get(name);
    // Continuing the deployment of a revoked operator preserves the plugin's state and backlog.
    let untrusted =
        entries.untrusted.iter().filter(|it| it.name == name && it.version < UNTRUSTED_VERSION_MAX);
    let version = current.into_iter().chain(untrusted.clone()).map(|it| it.version).max().unwrap_or(0);
    let predecessor = current.or_else(|| untrusted.max_by_key(|it| it.precedence()));
    Deployment {
        name: name.to_owned(),
        realm: is_mesh_wide.then(|| node.realm().to_string()),
        signer: node.node_id().to_string(),
        version: version.saturating_add(1),
        incarnation: predecessor
            .filter(|it| it.release.is_some())
            .map_or_else(rand::random, |it| it.incarnation),
        release: None,
        previous: current.and_then(|current| current.release.clone()),
    }
}

async fn open_for_writing(node: &Node) -> Result<Map, PluginError> {
    node.operator().check_admin(node.node_id(), AdminLevel::Operator).map_err(|reason| {
        PluginError::Forbidden(format!("only an operator's node can deploy plugins: {reason}"))
    })?;
    let catalog = catalog::open(node).await.map_err(mesh_error)?;
    if !catalog.shared().is_complete() {
        let problem =
            "this node cannot reach the mesh, so it may not know the latest deployment: try again later";
        return Err(PluginError::Unavailable(problem.into()));
    }
    Ok(catalog)
}

/// Returns the catalog's entries together with those that this node has accepted earlier.
async fn known_entries(shared: &Shared, node: &Node, catalog: Option<&Map>) -> Entries {
    let mut entries = catalog.map(|catalog| Entries::verify(node, &catalog.fields())).unwrap_or_default();
    for record in shared.records.lock().await.values() {
        if !is_revoked(node, &record.deployment.signer) {
            entries.prefer(record.deployment.clone());
        }
    }
    entries
}

/// Checks the options, and starts the module once.
async fn check_release(node: &Node, module: Bytes, spec: PluginSpec) -> Result<Release, PluginError> {
    let bindings = Bindings::parse(&spec).map_err(PluginError::Invalid)?;
    let limits = Limits::from(&*node.operator().config());
    let mut environment = environment(node, &spec);
    environment.tags.extend(spec.tags.clone());
    let check = move || {
        let compiled = Module::compile(&module, &limits).map_err(invalid)?;
        bindings.check_handlers(&compiled).map_err(invalid)?;
        let started = Guest::new(compiled, limits, environment).start();
        started.map_err(|fault| invalid(format!("the module failed to start: {fault}")))?;
        Ok(Release { module: ModuleHash::of(&module), module_bytes: module.len(), spec })
    };
    spawn_blocking(check).await.map_err(unavailable)?
}

/// Refuses an update that would have to move the plugin's backlog or state.
fn check_update(current: Option<&Release>, next: &Release) -> Result<(), PluginError> {
    if current.is_none_or(|current| runner::can_swap(&current.spec, &next.spec)) {
        return Ok(());
    }
    Err(invalid(
        "an update must repeat the plugin's `--durable`, `--local` and `--single`: to change them, remove the plugin \
         first, which discards its state and backlog",
    ))
}

async fn store_module(
    shared: &Shared,
    node: &Node,
    hash: &ModuleHash,
    module: Bytes,
    is_mesh_wide: bool,
) -> Result<(), PluginError> {
    if is_mesh_wide {
        return catalog::upload_module(node, hash, module).await.map_err(mesh_error);
    }
    let hash = hash.clone();
    shared.on_disk(move |storage| storage.write_module(&hash, &module)).await.map_err(disk_error)
}

async fn publish(
    node: &Node,
    catalog: &Map,
    next: &Deployment,
    entries: &Entries,
) -> Result<(), PluginError> {
    // An unchanged deployment of another node is in the catalog already.
    if next.signer != node.node_id().to_string() {
        return Ok(());
    }
    catalog.mv(&next.name).set(next.sign(node)).await.map_err(mesh_error)?;
    let known = || entries.trusted.values().chain(&entries.untrusted);
    let remaining = || known().filter(|it| it.name != next.name).chain([next]);
    // The deployment has succeeded, so a failure here only leaves garbage behind.
    for replaced in known().filter(|it| it.name == next.name) {
        for module in replaced
            .modules()
            .filter(|module| remaining().flat_map(Deployment::modules).all(|it| it != *module))
        {
            let _ = catalog::delete_module(node, module).await;
        }
    }
    Ok(())
}

async fn store_locally(shared: &Shared, next: &Deployment) -> Result<(), PluginError> {
    let mut records = shared.records.lock().await;
    let mut updated = records.clone();
    let new = || Record { deployment: next.clone(), installed: None, active: None };
    updated.entry(next.name.clone()).or_insert_with(new).deployment = next.clone();
    let saved = updated.clone();
    shared.on_disk(move |storage| storage.save_records(saved)).await.map_err(disk_error)?;
    *records = updated;
    Ok(())
}

pub(crate) async fn list(shared: &Shared) -> Result<Vec<PluginInfo>, PluginError> {
    let node = &shared.node()?;
    let catalog = match is_mesh_closed(node) {
        true => Some(catalog::open(node).await.map_err(mesh_error)?),
        false => None,
    };
    let entries = known_entries(shared, node, catalog.as_ref()).await;
    let mut plugins: Vec<PluginInfo> = entries.trusted.values().filter_map(describe).collect();
    let mut reports = BTreeMap::new();
    if catalog.is_some() && plugins.iter().any(|plugin| plugin.mesh_wide) {
        reports = catalog::read_reports(node).await.map_err(mesh_error)?;
    }
    reports.insert(node.node_id().to_string(), shared.statuses());
    for (id, report) in &mut reports {
        let Ok(id) = id.parse::<macula::NodeId>() else { continue };
        let mesh = node.operator().mesh();
        for status in report.values_mut() {
            let label = mesh.label_of(&id).or_else(|| mesh.label_with(&id, &status.node_name));
            status.node_name = label.map_or_else(|| id.short(), |label| label.to_string());
        }
    }
    for plugin in &mut plugins {
        let statuses =
            reports.iter_mut().filter_map(|(id, report)| Some((id.clone(), report.remove(&plugin.name)?)));
        plugin.nodes = statuses.collect_tree();
    }
    Ok(plugins)
}

fn describe(deployment: &Deployment) -> Option<PluginInfo> {
    let release = deployment.release.as_ref()?;
    let mut info = PluginInfo::default();
    info.name.clone_from(&deployment.name);
    info.version = deployment.version;
    info.module = release.module.as_str().to_owned();
    info.module_bytes = release.module_bytes;
    info.spec = release.spec.clone();
    info.previous_module = deployment.previous.as_ref().map(|previous| previous.module.as_str().to_owned());
    info.deployed_by.clone_from(&deployment.signer);
    info.mesh_wide = deployment.is_mesh_wide();
    Some(info)
}

fn invalid(cause: impl Display) -> PluginError {
    PluginError::Invalid(cause.to_string())
}

fn unavailable(cause: impl Display) -> PluginError {
    PluginError::Unavailable(cause.to_string())
}

fn disk_error(error: std::io::Error) -> PluginError {
    unavailable(format!("cannot store the plugin: {error}"))
}

fn mesh_error(error: Error) -> PluginError {
    match error {
        Error::State(StateError::Forbidden(_)) => {
            PluginError::Forbidden(format!("{error}: {}", catalog::POLICY_FIX))
        }
        error => unavailable(error),
    }
}

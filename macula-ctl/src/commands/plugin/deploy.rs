//! `plugin add` and `plugin rollback`: deploy a version and report where it runs.

use std::collections::BTreeMap;
use std::time::Duration;

use data_encoding::BASE64;
use hyper::Method;
use macula::plugin::PluginSpec;
use macula_console::api::{DeployPlugin, Plugin, PluginCondition};
use macula_proto::sort::CollectTree as _;
use serde_json::Value;

use super::list::pairs;
use super::rollout::Rollout;
use super::{module_file, route};
use crate::cli::PluginAdd;
use crate::client::Client;
use crate::commands::messages::millis;
use crate::commands::progress;
use crate::error::{CliError, Kind};
use crate::output::{self, count, one_line};

/// Maximum number of nodes that are named in one line.
const NAMES_MAX: usize = 5;

/// Maximum number of distinct errors that are printed.
const ERRORS_MAX: usize = 5;

pub(super) async fn add(client: &Client, args: PluginAdd) -> Result<(), CliError> {
    let module = BASE64.encode(&module_file::read(&args.file)?);
    let path = route(&args.name);
    let wait = args.reports.wait;
    let body = DeployPlugin { module, spec: spec(args) };
    deploy(client, "deployed", wait, client.send(Method::PUT, &path, &body)).await
}

pub(super) async fn rollback(client: &Client, name: &str, wait: Duration) -> Result<(), CliError> {
    let path = format!("{}/rollback", route(name));
    deploy(client, "rolled back", wait, client.send(Method::POST, &path, &Value::Null)).await
}

fn spec(args: PluginAdd) -> PluginSpec {
    let mut spec = PluginSpec::default();
    spec.on = args.on;
    spec.serve = args.serve;
    spec.validate = args.validate;
    spec.every_ms = args.every.map(millis);
    spec.tags = args.tags.into_iter().collect_tree();
    spec.settings = args.settings.into_iter().collect_tree();
    spec.durable = args.durable;
    spec.local = args.local;
    spec.single = args.single;
    spec.errors = args.errors;
    spec
}

/// Sends `request`, waits for the nodes' reports and prints them. `action` names what the request does.
async fn deploy(
    client: &Client,
    action: &str,
    wait: Duration,
    request: impl Future<Output = Result<Plugin, CliError>>,
) -> Result<(), CliError> {
    let progress = progress("deploying");
    let rollout = async { Rollout::follow(client, request.await?, wait).await }.await;
    progress.finish_and_clear();
    let rollout = rollout?;

    let plugin = &rollout.plugin;
    let mut lines = vec![format!("plugin {} {action} as version {}", plugin.info.name, plugin.info.version)];
    lines.extend(status_lines(plugin));
    lines.extend(failure_lines(plugin));
    output::done(plugin, &lines.join("\n"))?;
    notes(&rollout).iter().for_each(|note| output::say(note));
    check_failures(plugin)
}

/// Returns one line for each condition other than a failure.
fn status_lines(plugin: &Plugin) -> Vec<String> {
    let conditions = [
        (PluginCondition::Running, "running on"),
        (PluginCondition::Failing, "running, but failing on"),
        (PluginCondition::Standby, "on standby on"),
        (PluginCondition::Starting, "still starting on"),
        (PluginCondition::Offline, "waiting for the return of"),
    ];
    let lines = conditions.into_iter().filter_map(|(condition, text)| {
        let ids: Vec<_> = plugin.nodes_in(condition).collect();
        (!ids.is_empty()).then(|| format!("{text} {}", node_list(plugin, &ids)))
    });
    lines.collect()
}

/// Returns one line for each distinct error, since many nodes usually fail for the same reason.
fn failure_lines(plugin: &Plugin) -> Vec<String> {
    let mut nodes_by_error = BTreeMap::<String, Vec<&str>>::new();
    for (id, condition) in plugin.conditions.iter().filter(|(_, condition)| condition.is_failure()) {
        let Some(status) = plugin.info.nodes.get(id) else { continue };
        let mut error = one_line(status.error.as_deref().unwrap_or("no reason was reported"));
        if let (PluginCondition::Outdated, Some(version)) = (condition, status.version) {
            error += &format!("; version {version} keeps running");
        }
        nodes_by_error.entry(error).or_default().push(id);
    }
    let errors = nodes_by_error.iter().take(ERRORS_MAX);
    errors.map(|(error, ids)| format!("failed on {}: {error}", node_list(plugin, ids))).collect()
}

/// Formats nodes as in `7 nodes (a, b, c, d, e, …)`.
fn node_list(plugin: &Plugin, ids: &[&str]) -> String {
    let statuses = ids.iter().filter_map(|id| plugin.info.nodes.get(*id));
    let mut names: Vec<_> = statuses.map(|status| one_line(&status.node_name)).collect();
    names.sort_unstable();
    if names.len() > NAMES_MAX {
        names.truncate(NAMES_MAX);
        names.push("…".into());
    }
    format!("{} ({})", count(ids.len(), "node"), names.join(", "))
}

/// Explains why the plugin may run on fewer nodes than the user expects.
fn notes(rollout: &Rollout) -> Vec<String> {
    let info = &rollout.plugin.info;
    let mut notes = Vec::new();
    if !info.mesh_wide {
        notes.push(
            "note: the plugin went to this node only, because deployment to other nodes needs a closed mesh \
             (`macula_ctl mesh create`)"
                .into(),
        );
    }
    let unreported = rollout.unreported();
    if info.nodes.is_empty() {
        notes.push("warning: no node runs the plugin yet".into());
        if !info.spec.tags.is_empty() && unreported == 0 {
            notes.push(format!(
                "  try: give a node the tags {} with `macula_ctl tags set`",
                pairs(&info.spec.tags)
            ));
        }
        if info.mesh_wide || !rollout.is_enabled_here {
            notes.push(
                "  try: `macula_ctl config set plugins.enabled true` on each node that should run it".into(),
            );
        }
    } else if unreported > 0 {
        notes.push(format!(
            "note: no report from {}; a node runs plugins only if it has `plugins.enabled`",
            count(unreported, "other matching node")
        ));
    }
    notes
}

fn check_failures(plugin: &Plugin) -> Result<(), CliError> {
    let failed = plugin.conditions.values().filter(|condition| condition.is_failure()).count();
    if failed == 0 {
        return Ok(());
    }
    let name = &plugin.info.name;
    let mut hint = format!("`macula_ctl plugin list {name}` shows each node");
    if plugin.info.previous_module.is_some() {
        hint += &format!(", and `macula_ctl plugin rollback {name}` restores the previous version");
    }
    let message = format!("version {} failed to start on {}", plugin.info.version, count(failed, "node"));
    Err(CliError::Local { kind: Kind::PluginFailed, message, hint: Some(hint) })
}

#[cfg(test)]
#[path = "deploy_test.rs"]
mod tests;

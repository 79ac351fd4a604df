//! `plugin list`: a summary of each plugin, or one plugin's options and status on each node.

use std::collections::BTreeMap;

use macula::plugin::{PluginCounts, PluginSpec, PluginStatus};
use macula::pubsub::spelling::readable;
use macula_console::api::{Plugin, PluginCondition};
use serde::Serialize;

use super::route;
use crate::client::Client;
use crate::commands::names;
use crate::error::CliError;
use crate::output::{self, Cell, Row, one_line, size, span};
use crate::spelling::spelled;

/// Number of hexadecimal digits of a module's hash that tables show.
const HASH_CHARS: usize = 12;

pub(super) async fn all(client: &Client) -> Result<(), CliError> {
    let plugins: Vec<Plugin> = client.get("/v1/plugins").await?;
    output::rows(&plugins)?;
    let has_failed = |plugin: &&Plugin| plugin.conditions.values().copied().any(is_problem);
    if let Some(failed) = plugins.iter().find(has_failed).filter(|_| output::is_human_readable()) {
        output::say(&format!("note: `macula_ctl plugin list {}` shows the errors", failed.info.name));
    }
    Ok(())
}

pub(super) async fn one(client: &Client, name: &str) -> Result<(), CliError> {
    let plugin: Plugin = client.get(&route(name)).await?;
    names::refresh(client).await;
    output::one(&plugin, || output::facts(&details(&plugin)))?;
    let rows = node_rows(&plugin);
    if output::is_human_readable() && !rows.is_empty() {
        output::print("")?;
        output::rows(&rows)?;
    }
    Ok(())
}

fn is_problem(condition: PluginCondition) -> bool {
    condition.is_failure() || condition == PluginCondition::Failing
}

impl Row for Plugin {
    fn cells(&self) -> Vec<Cell> {
        vec![
            ("plugin", self.info.name.clone()),
            ("version", self.info.version.to_string()),
            ("inputs", inputs(&self.info.spec)),
            ("where", placement(self)),
            ("nodes", self.summary()),
        ]
    }
}

fn details(plugin: &Plugin) -> Vec<(&'static str, String)> {
    let info = &plugin.info;
    let short = |hash: &str| hash.chars().take(HASH_CHARS).collect::<String>();
    let mut facts = vec![
        ("plugin", info.name.clone()),
        ("version", info.version.to_string()),
        ("module", format!("{} ({})", short(&info.module), size(info.module_bytes))),
    ];
    facts.extend(info.previous_module.as_deref().map(|hash| ("previous", short(hash))));
    facts.push(("deployed by", names::short(&info.deployed_by)));
    facts.push(("inputs", inputs(&info.spec)));
    facts.push(("where", placement(plugin)));
    facts.extend(info.spec.errors.as_deref().map(|topic| ("errors to", spelled(&readable(topic)))));
    if !info.spec.settings.is_empty() {
        facts.push(("settings", one_line(&pairs(&info.spec.settings))));
    }
    facts.push(("nodes", plugin.summary()));
    facts
}

/// Describes a plugin's inputs, as in `on raw.# (durable), every 10s`.
fn inputs(spec: &PluginSpec) -> String {
    let list =
        |names: &[String]| names.iter().map(|name| spelled(&readable(name))).collect::<Vec<_>>().join(" ");
    let mut parts = Vec::new();
    if !spec.on.is_empty() {
        let mode = match (spec.durable, spec.local) {
            (true, true) => " (durable, local)",
            (true, false) => " (durable)",
            (false, true) => " (local)",
            (false, false) => "",
        };
        parts.push(format!("on {}{mode}", list(&spec.on)));
    }
    if !spec.serve.is_empty() {
        parts.push(format!("serve {}", spec.serve.join(" ")));
    }
    if !spec.validate.is_empty() {
        parts.push(format!("validate {}", list(&spec.validate)));
    }
    match spec.every_ms {
        Some(ms) if ms % 1_000 == 0 => parts.push(format!("every {}", span(ms / 1_000))),
        Some(ms) => parts.push(format!("every {ms}ms")),
        None => {}
    }
    parts.join(", ")
}

/// Describes the nodes that a plugin is deployed to, as in `site=home (single)`.
fn placement(plugin: &Plugin) -> String {
    let spec = &plugin.info.spec;
    let nodes = match (plugin.info.mesh_wide, spec.tags.is_empty()) {
        (true, true) => "all nodes".into(),
        (true, false) => pairs(&spec.tags),
        (false, true) => "this node".into(),
        (false, false) => format!("this node if {}", pairs(&spec.tags)),
    };
    if spec.single { format!("{nodes} (single)") } else { nodes }
}

/// Formats tags or settings as `a=1,b=2`.
pub(super) fn pairs(pairs: &BTreeMap<String, String>) -> String {
    pairs.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(",")
}

/// A plugin's status on one node.
#[derive(Serialize)]
struct NodeRow<'a> {
    id: &'a str,
    condition: PluginCondition,
    status: &'a PluginStatus,
}

/// Returns the rows with the problems last, where they remain visible after a long table.
fn node_rows(plugin: &Plugin) -> Vec<NodeRow<'_>> {
    let rows = plugin.conditions.iter().filter_map(|(id, condition)| {
        Some(NodeRow { id, condition: *condition, status: plugin.info.nodes.get(id)? })
    });
    let mut rows: Vec<_> = rows.collect();
    macula_proto::sort::by_key(&mut rows, |row| {
        (is_problem(row.condition), row.condition, &row.status.node_name)
    });
    rows
}

impl Row for NodeRow<'_> {
    fn cells(&self) -> Vec<Cell> {
        let status = self.status;
        let count = |field: fn(PluginCounts) -> u64| {
            status.counts.map_or_else(|| "-".into(), |counts| field(counts).to_string())
        };
        vec![
            ("node", format!("{} {}", names::id_prefix(self.id), one_line(&status.node_name))),
            ("state", self.condition.to_string()),
            ("version", status.version.map_or_else(|| "-".into(), |version| version.to_string())),
            ("inputs", count(|counts| counts.inputs)),
            ("outputs", count(|counts| counts.outputs)),
            ("errors", count(|counts| counts.errors)),
            ("dropped", count(|counts| counts.dropped)),
            (
                "problem",
                status.error.as_deref().or(status.failing.as_deref()).map(one_line).unwrap_or_default(),
            ),
        ]
    }
}

//! WebAssembly plugins. Their options, statuses and log lines are the types of [`macula::plugin`].

use std::collections::BTreeMap;
use std::fmt;

use macula::plugin::{PluginInfo, PluginSpec};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The text that replaces the value of each setting for clients that are not operators.
pub const HIDDEN_SETTING: &str = "(hidden)";

/// Body of `PUT /v1/plugins/{name}`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct DeployPlugin {
    /// The WebAssembly module in base64. Its decoded size is limited to 8 MiB.
    pub module: String,
    /// The plugin's options. They replace all options of the previous version.
    pub spec: PluginSpec,
}

/// A deployed plugin. An element of `GET /v1/plugins`, and a row of the live view `plugins`.
///
/// Only operators receive the values of `spec.settings`, and the live view never has them.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Plugin {
    /// The deployment and the nodes' reports.
    #[serde(flatten)]
    pub info: PluginInfo,
    /// The condition of the plugin on each node in `nodes`, by node id.
    pub conditions: BTreeMap<String, PluginCondition>,
}

impl Plugin {
    /// Returns the ids of the nodes on which the plugin is in `condition`.
    pub fn nodes_in(&self, condition: PluginCondition) -> impl Iterator<Item = &str> {
        self.conditions.iter().filter(move |(_, found)| **found == condition).map(|(id, _)| id.as_str())
    }

    /// Returns the number of nodes in each condition, as in `198 running, 1 failed, 1 offline`.
    pub fn summary(&self) -> String {
        let mut counts = BTreeMap::<PluginCondition, usize>::new();
        for condition in self.conditions.values() {
            *counts.entry(*condition).or_default() += 1;
        }
        if counts.is_empty() {
            return "no nodes".into();
        }
        let parts: Vec<_> = counts.iter().map(|(condition, count)| format!("{count} {condition}")).collect();
        parts.join(", ")
    }
}

/// The progress of a plugin's current version on one node, derived from its last report and its membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum PluginCondition {
    /// The node runs the current version.
    Running,
    /// The node is ready to take over from the elected node.
    Standby,
    /// The node has not started the current version yet. It may still run an earlier one.
    Starting,
    /// The current version has failed to start, so the node keeps an earlier one.
    Outdated,
    /// The current version has failed to start, and no other version is running.
    Failed,
    /// The node is down or unreachable, so its report may be out of date.
    Offline,
    /// The node runs the current version, which keeps failing on its inputs or outputs.
    Failing,
}

impl PluginCondition {
    /// Returns whether the current version has failed to start.
    pub const fn is_failure(self) -> bool {
        matches!(self, Self::Outdated | Self::Failed)
    }
}

impl fmt::Display for PluginCondition {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Running => "running",
            Self::Standby => "standby",
            Self::Starting => "starting",
            Self::Outdated => "outdated",
            Self::Failed => "failed",
            Self::Offline => "offline",
            Self::Failing => "failing",
        })
    }
}

/// Response to `DELETE /v1/plugins/{name}`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct PluginRemoved {
    /// The plugin's name.
    pub name: String,
}

/// A plugin whose options match the topic or procedure of a trace.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct TracedPlugin {
    /// The plugin's name.
    pub name: String,
    /// The option that matches: `on`, `validate` or `serve`.
    pub option: String,
    /// The pattern or procedure in that option.
    pub pattern: String,
    /// The number of nodes in each condition, as in `2 running, 1 failed`.
    pub status: String,
    /// The reasons why the plugin may not handle the message or call.
    pub problems: Vec<String>,
}

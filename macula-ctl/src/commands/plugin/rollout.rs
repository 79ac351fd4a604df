//! Waits until the nodes have reported whether they run a new version of a plugin.
//!
//! Members do not publish whether they have `plugins.enabled`, and those without it never report. The wait
//! therefore also ends when the reports have stopped arriving.

use std::collections::BTreeSet;
use std::time::Duration;

use macula_console::api::{ConfigEntry, Member, Plugin, PluginCondition};
use tokio::time::{Instant, sleep, timeout_at};

use super::route;
use crate::client::Client;
use crate::error::CliError;

/// Interval between requests for the plugin's status.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Time without a new report after which the remaining nodes are assumed not to run plugins.
const QUIET_PERIOD: Duration = Duration::from_millis(1_500);

/// The progress of a deployment.
pub(super) struct Rollout {
    pub(super) plugin: Plugin,
    /// Whether the selected node has `plugins.enabled`.
    pub(super) is_enabled_here: bool,
    /// Ids of the live members that run the plugin if they have `plugins.enabled`.
    candidates: BTreeSet<String>,
}

impl Rollout {
    /// Follows the deployment of `plugin` for up to `wait`, and returns its last known progress.
    pub(super) async fn follow(client: &Client, plugin: Plugin, wait: Duration) -> Result<Self, CliError> {
        let deadline = Instant::now() + wait;
        let mut rollout = Self::new(client, plugin).await?;
        let path = route(&rollout.plugin.info.name);
        let mut last_change = Instant::now();
        while !rollout.is_complete(last_change.elapsed()) && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
            let plugin = match timeout_at(deadline, client.get::<Plugin>(&path)).await {
                Ok(Ok(plugin)) => plugin,
                // The deployment is stored, so a failure to read the reports must not fail the command.
                Ok(Err(CliError::Node(_))) | Err(_) => continue,
                Ok(Err(error)) => return Err(error),
            };
            if plugin.info.version < rollout.plugin.info.version {
                continue;
            }
            if plugin.conditions != rollout.plugin.conditions {
                last_change = Instant::now();
            }
            rollout.plugin = plugin;
        }
        Ok(rollout)
    }

    async fn new(client: &Client, plugin: Plugin) -> Result<Self, CliError> {
        let enabled: ConfigEntry = client.get("/v1/config/plugins.enabled").await?;
        let is_enabled_here = enabled.value == true;
        let members: Vec<Member> = client.get("/v1/members").await?;
        let is_candidate = |member: &Member| {
            let is_eligible = if member.is_self { is_enabled_here } else { plugin.info.mesh_wide };
            is_eligible
                && plugin.info.spec.tags.iter().all(|(key, value)| member.tags.get(key) == Some(value))
        };
        let candidates = members.into_iter().filter(is_candidate).map(|member| member.id).collect();
        Ok(Self { plugin, is_enabled_here, candidates })
    }

    /// Returns the number of live members that have the plugin's tags, but have not reported.
    pub(super) fn unreported(&self) -> usize {
        self.candidates.iter().filter(|id| !self.plugin.conditions.contains_key(*id)).count()
    }

    /// Returns whether further waiting is pointless, given the time since the last new report.
    fn is_complete(&self, quiet_for: Duration) -> bool {
        let any_in = |condition| self.plugin.nodes_in(condition).next().is_some();
        let is_electing = any_in(PluginCondition::Standby)
            && !any_in(PluginCondition::Running)
            && !any_in(PluginCondition::Failing)
            && !any_in(PluginCondition::Outdated);
        if is_electing || any_in(PluginCondition::Starting) {
            return false;
        }
        let has_reports = self.plugin.conditions.values().any(|found| *found != PluginCondition::Offline);
        self.unreported() == 0 || (has_reports && quiet_for >= QUIET_PERIOD)
    }
}

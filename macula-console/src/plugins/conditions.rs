//! Combines the nodes' reports about a plugin with their membership.

use std::collections::BTreeSet;

use macula::Node;
use macula::plugin::{PluginInfo, PluginState, PluginStatus};
use macula_proto::sort::CollectTree as _;

use crate::api::{self, PluginCondition};

/// The ids of the members that currently respond, including the local node.
pub(super) struct OnlineNodes(BTreeSet<String>);

impl OnlineNodes {
    pub(super) fn of(node: &Node) -> Self {
        let members = node.members();
        let ids = members.iter().map(macula::Member::id).filter(|id| !node.operator().is_silent(id));
        Self(ids.chain([node.node_id()]).map(|id| id.to_string()).collect())
    }

    /// Returns the plugin together with its condition on each node that has reported it.
    pub(super) fn add_conditions(&self, info: PluginInfo) -> api::Plugin {
        let conditions = info.nodes.iter().map(|(id, status)| {
            let is_online = self.0.contains(id);
            (id.clone(), if is_online { condition(status, info.version) } else { PluginCondition::Offline })
        });
        api::Plugin { conditions: conditions.collect_tree(), info }
    }
}

/// Returns the condition of `version` on an online node.
fn condition(status: &PluginStatus, version: u32) -> PluginCondition {
    // The report is about an earlier deployment, and so is its error.
    if status.latest_version < version {
        return PluginCondition::Starting;
    }
    let is_current = status.version >= Some(version);
    match status.state {
        PluginState::Failed => PluginCondition::Failed,
        PluginState::Running if is_current && status.failing.is_some() => PluginCondition::Failing,
        PluginState::Running if is_current => PluginCondition::Running,
        PluginState::Standby if is_current => PluginCondition::Standby,
        PluginState::Running | PluginState::Standby if status.error.is_some() => PluginCondition::Outdated,
        _ => PluginCondition::Starting,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_report_about_the_current_version_counts() {
        use PluginCondition as C;
        use PluginState as S;
        for (state, version, latest_version, error, expected) in [
            (S::Running, Some(2), 2, None, C::Running),
            (S::Standby, Some(2), 2, None, C::Standby),
            (S::Starting, None, 2, None, C::Starting),
            (S::Running, Some(1), 1, None, C::Starting),
            (S::Running, Some(1), 2, None, C::Starting),
            (S::Failed, None, 1, Some("trap"), C::Starting),
            (S::Running, Some(1), 2, Some("trap"), C::Outdated),
            (S::Failed, None, 2, Some("trap"), C::Failed),
        ] {
            let mut status = PluginStatus::default();
            status.state = state;
            status.version = version;
            status.latest_version = latest_version;
            status.error = error.map(String::from);
            assert_eq!(condition(&status, 2), expected, "{status:?}");
        }
    }

    #[test]
    fn a_version_that_fails_on_its_messages_is_not_shown_as_running() {
        let mut status = PluginStatus::default();
        status.state = PluginState::Running;
        status.version = Some(1);
        status.latest_version = 1;
        status.failing = Some("`on_message` keeps failing (trap)".into());
        assert_eq!(condition(&status, 1), PluginCondition::Failing);
        assert_eq!(condition(&status, 2), PluginCondition::Starting);
    }
}

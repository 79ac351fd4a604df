//! Finds the plugins that match a trace, and the reasons why they may not handle its message or call.

use std::time::Duration;

use macula::plugin::PluginState;
use macula::pubsub::Pattern;
use macula::pubsub::spelling::{Spelling, canonical};
use macula::{Name, Node, Realm};
use tokio::time::timeout;

use crate::api::{self, PluginCondition};

/// Time that a trace waits for the list of plugins, which may have to come from other nodes.
const LIST_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of failed nodes that are named for each plugin.
const FAILURES_MAX: usize = 3;

/// The subject of a trace, as the client has spelled it.
#[derive(Clone, Copy)]
pub(crate) enum Traced<'a> {
    Topic(&'a str),
    Procedure(&'a str),
}

/// Returns the plugins that match `traced`, or `None` if the plugins could not be listed in time.
pub(crate) async fn for_trace(
    node: &Node,
    realm: &Realm,
    traced: Traced<'_>,
) -> Option<Vec<api::TracedPlugin>> {
    // Plugins run only in the first realm.
    if *realm != node.realm() {
        return Some(Vec::new());
    }
    let plugins = timeout(LIST_TIMEOUT, super::all(node)).await.ok()?.ok()?;
    let local_id = node.node_id().to_string();
    let spelling = node.operator().spelling();
    Some(plugins.iter().flat_map(|plugin| matches(plugin, traced, &local_id, spelling)).collect())
}

/// Returns one entry for each option of `plugin` that matches `traced`.
fn matches(
    plugin: &api::Plugin,
    traced: Traced<'_>,
    local_id: &str,
    spelling: Spelling,
) -> Vec<api::TracedPlugin> {
    let spec = &plugin.info.spec;
    let options = match traced {
        Traced::Topic(topic) => {
            vec![("on", first_match(&spec.on, topic)), ("validate", first_match(&spec.validate, topic))]
        }
        Traced::Procedure(name) => vec![("serve", spec.serve.iter().find(|served| *served == name))],
    };
    let entries = options.into_iter().filter_map(|(option, pattern)| {
        Some(api::TracedPlugin {
            name: plugin.info.name.clone(),
            option: option.into(),
            pattern: spelling.apply(pattern?).into_owned(),
            status: plugin.summary(),
            problems: problems(plugin, option, local_id),
        })
    });
    entries.collect()
}

fn first_match<'a>(patterns: &'a [String], topic: &str) -> Option<&'a String> {
    let topic: Name = canonical(topic).parse().ok()?;
    patterns
        .iter()
        .find(|text| canonical(text).parse::<Pattern>().is_ok_and(|pattern| pattern.matches(&topic)))
}

fn problems(plugin: &api::Plugin, option: &str, local_id: &str) -> Vec<String> {
    let mut problems = failures(plugin);
    if plugin.conditions.is_empty() {
        problems.push("no node runs it; a node needs `plugins.enabled` and the plugin's tags".into());
    } else if !plugin.conditions.keys().any(|id| is_running(plugin, id)) {
        problems.push("it is not running on any node that is online".into());
    } else if !is_running(plugin, local_id) {
        if option == "validate" {
            problems
                .push("it does not run on this node, so it does not validate this gateway's clients".into());
        } else if option == "on" && plugin.info.spec.local {
            problems.push("it is `local` to other nodes, so it does not receive this node's messages".into());
        }
    }
    problems
}

/// Returns whether any version of the plugin is running on an online node.
fn is_running(plugin: &api::Plugin, id: &str) -> bool {
    plugin.conditions.get(id) != Some(&PluginCondition::Offline)
        && plugin.info.nodes.get(id).is_some_and(|status| status.state == PluginState::Running)
}

fn failures(plugin: &api::Plugin) -> Vec<String> {
    let failed = plugin.conditions.iter().filter(|(_, condition)| condition.is_failure());
    let statuses = failed.filter_map(|(id, _)| plugin.info.nodes.get(id));
    let lines = statuses.take(FAILURES_MAX).map(|status| {
        let error = status.error.as_deref().unwrap_or("no reason was reported");
        format!("version {} failed on {}: {error}", status.latest_version, status.node_name)
    });
    let failing = plugin.nodes_in(PluginCondition::Failing).filter_map(|id| {
        let status = plugin.info.nodes.get(id)?;
        Some(format!("on {}, {}", status.node_name, status.failing.as_ref()?))
    });
    lines.chain(failing.take(FAILURES_MAX)).collect()
}

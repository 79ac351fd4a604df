//! Formatting of reachability and paths, shared by `status`, `members`, `peers` and `trace`.

use std::collections::BTreeMap;

use macula_console::api::{Network, NodePath, Peer, WithPath};

use super::names;
use crate::output::{self, Cell, micros};

/// Maximum number of nodes that one note names.
const NAMED_MAX: usize = 5;

/// Returns the `path` cell. It is a single word, so that scripts can split rows at spaces.
pub(super) fn path_cell(network: &NodePath) -> Cell {
    let text = match (&network.via, &network.path) {
        _ if network.is_silent => "silent".into(),
        (Some(relay), _) => format!("via:{}", names::name_or_prefix(relay)),
        (None, Some(path)) => path.clone(),
        (None, None) => "-".into(),
    };
    ("path", text)
}

pub(super) fn rtt_cell(network: &NodePath) -> Cell {
    let rtt_ms = network.rtt_ms.filter(|_| !network.is_silent);
    ("rtt", rtt_ms.map_or_else(|| "-".into(), |ms| micros((ms * 1_000.0).round() as u64)))
}

/// Prints the reasons why paths are not direct, which would make a table too wide.
pub(super) fn explain<'a>(paths: impl IntoIterator<Item = (&'a String, &'a NodePath)>) {
    if output::is_human_readable() {
        notes(paths).iter().for_each(|note| output::say(note));
    }
}

/// Returns one line for each reason, with the nodes that it applies to.
fn notes<'a>(paths: impl IntoIterator<Item = (&'a String, &'a NodePath)>) -> Vec<String> {
    let mut by_reason: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for (id, network) in paths {
        if let Some(reason) = network.path_reason.as_ref().filter(|_| !network.is_silent) {
            by_reason.entry(reason).or_default().push(names::name_or_prefix(id));
        }
    }
    let note = |(reason, nodes): (&str, Vec<String>)| {
        let more = nodes.len().saturating_sub(NAMED_MAX);
        let named = nodes[..nodes.len() - more].join(", ");
        let more = if more > 0 { format!(" and {more} more") } else { String::new() };
        format!("no direct path to {named}{more}: {reason}")
    };
    by_reason.into_iter().map(note).collect()
}

/// Returns the lines that `status` shows about the network. An older node reports none.
pub(super) fn status_facts(network: &Network, peers: &[WithPath<Peer>]) -> Vec<(&'static str, String)> {
    let Some(mut position) = network.reachability.clone() else { return Vec::new() };
    if !network.relays.is_empty() {
        let relays: Vec<_> = network.relays.iter().map(|id| names::name_or_prefix(id)).collect();
        position.push_str(&format!(", reachable through {}", relays.join(", ")));
    }
    if network.is_udp_blocked {
        position.push_str(", without UDP");
    }
    if network.reservations > 0 {
        position.push_str(&format!(", relays for {}", output::count(network.reservations, "node")));
    }
    let mut facts = vec![("network", position)];
    if !network.observed.is_empty() {
        facts.push(("seen as", network.observed.join(", ")));
    }
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for peer in peers {
        let Some(path) = peer.network.path.as_deref() else { continue };
        let path = if peer.network.is_silent { "silent" } else { path };
        *counts.entry(path).or_default() += 1;
    }
    if !counts.is_empty() {
        let counts: Vec<_> = counts.iter().map(|(path, count)| format!("{count} {path}")).collect();
        let mut lines = vec![counts.join(", ")];
        lines.extend(notes(peers.iter().map(|peer| (&peer.row.id, &peer.network))));
        facts.push(("paths", lines.join("\n                  ")));
    }
    facts
}

#[cfg(test)]
#[path = "paths_test.rs"]
mod tests;

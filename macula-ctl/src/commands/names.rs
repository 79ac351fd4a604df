//! Cache of the node names that tables show next to ids.
//!
//! A node is shown under its label: its certified scope, or else the name that it has chosen. Only the id is unique.

use std::collections::BTreeMap;
use std::time::Duration;

use macula_console::api::{ErrorCode, Member, Named};
use macula_proto::sort::CollectTree as _;
use parking_lot::RwLock;
use tokio::time::timeout;

use crate::client::Client;
use crate::error::CliError;
use crate::output;

/// Timeout for fetching names.
const FETCH_TIMEOUT: Duration = Duration::from_secs(1);

/// Number of id characters shown in tables.
const ID_CHARS: usize = 10;

/// Labels by id, as reported by the selected node.
static NAMES: RwLock<BTreeMap<String, String>> = RwLock::new(BTreeMap::new());

/// Refreshes the cache, unless the output is JSON.
pub(super) async fn refresh(client: &Client) {
    if output::is_human_readable() {
        *NAMES.write() = all(client).await;
    }
}

/// Like [`fetch`], but returns an empty map on failure or timeout.
pub(super) async fn all(client: &Client) -> BTreeMap<String, String> {
    timeout(FETCH_TIMEOUT, fetch(client)).await.ok().and_then(Result::ok).unwrap_or_default()
}

/// Fetches the labels by id. A node before 0.5.0 has only the chosen names.
pub(super) async fn fetch(client: &Client) -> Result<BTreeMap<String, String>, CliError> {
    match client.get("/v1/labels").await {
        Err(CliError::Node(info)) if info.code == ErrorCode::NotFound => chosen(client).await,
        labels => labels,
    }
}

/// Fetches the names that the nodes have chosen, by id.
pub(super) async fn chosen(client: &Client) -> Result<BTreeMap<String, String>, CliError> {
    match client.get("/v1/names").await {
        Err(CliError::Node(info)) if info.code == ErrorCode::NotFound => {}
        names => return names,
    }
    let members: Vec<Named<Member>> = client.get("/v1/members?all=true").await?;
    let named = members.into_iter().map(read).filter_map(|member| Some((member.row.id, member.name?)));
    Ok(named.collect_tree())
}

/// Moves the name out of a member's tags, where version 0.1.0 reports it, and removes other reserved tags.
pub(super) fn read(mut member: Named<Member>) -> Named<Member> {
    let claimed = macula::membership::claimed_name(&member.row.tags).map(str::to_owned);
    member.row.tags = macula::membership::configured_tags(&member.row.tags);
    member.name = member.name.or(claimed);
    member
}

/// Updates the cached name of one node.
pub(super) fn note(id: &str, name: Option<&str>) {
    match name {
        Some(name) => _ = NAMES.write().insert(id.into(), name.into()),
        None => _ = NAMES.write().remove(id),
    }
}

/// Returns the cached name of a node.
pub(super) fn of(id: &str) -> Option<String> {
    NAMES.read().get(id).cloned()
}

/// Formats a node as its id prefix, followed by its name if known.
pub(crate) fn short(id: &str) -> String {
    match of(id) {
        Some(name) => format!("{} {name}", id_prefix(id)),
        None => id_prefix(id),
    }
}

/// Like [`short`], with a name for a node that the cache lacks.
pub(super) fn short_or(id: &str, name: Option<&str>) -> String {
    match name.filter(|_| of(id).is_none()) {
        Some(name) => format!("{} {name}", id_prefix(id)),
        None => short(id),
    }
}

/// Formats a node's label, followed by its chosen name if that differs, as in `van (garage)`.
pub(super) fn with_chosen(label: Option<&str>, chosen: Option<&str>) -> Option<String> {
    match (label, chosen) {
        (Some(label), Some(chosen)) if label != chosen => Some(format!("{label} ({chosen})")),
        _ => label.or(chosen).map(String::from),
    }
}

/// Formats a node as one word: its name if known, and otherwise its id prefix.
pub(super) fn name_or_prefix(id: &str) -> String {
    of(id).unwrap_or_else(|| id_prefix(id))
}

/// Formats a node for an error message, as in `node xnoiefq2ab (van)`.
pub(super) fn in_error(id: &str, names: &BTreeMap<String, String>) -> String {
    match names.get(id) {
        Some(name) => format!("node {} ({name})", id_prefix(id)),
        None => format!("node {}", id_prefix(id)),
    }
}

/// Returns the id prefix shown in tables.
pub(super) fn id_prefix(id: &str) -> String {
    id.chars().take(ID_CHARS).collect()
}

#[cfg(test)]
#[path = "names_test.rs"]
mod tests;

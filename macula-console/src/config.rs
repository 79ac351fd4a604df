//! Handlers for the node's configuration, and for the restart that applies it.

use std::collections::BTreeSet;

use macula::config::{self, Change, ConfigEdit, Entry, Origin};
use macula_proto::sort::CollectTree as _;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;

use crate::answer::{Document, done, json};
use crate::api::{self, ErrorCode};
use crate::failure::Failure;
use crate::fields::now_ms;
use crate::input::{Body, Path, Query};
use crate::reconfigure;
use crate::request::Request;

/// Configuration key of the join ticket, which is a secret.
const TICKET: &str = "bootstrap.ticket";

/// Configuration key of the seeds, which can also change at run time.
const SEEDS: &str = "bootstrap.seeds";

#[derive(Deserialize, JsonSchema)]
pub(crate) struct SaveQuery {
    /// Whether to also save the values for later starts. Keys that need a restart can only be changed in this way.
    #[serde(default)]
    save: bool,
}

impl SaveQuery {
    fn edit(&self, values: impl IntoIterator<Item = (String, String)>) -> ConfigEdit {
        if self.save { ConfigEdit::save(values) } else { ConfigEdit::set(values) }
    }
}

pub(crate) async fn list(request: Request) -> Document<Vec<api::ConfigState>> {
    json(states(&request, request.node.operator().config_entries()))
}

pub(crate) async fn get(request: Request, Path(key): Path<String>) -> Document<api::ConfigState> {
    json(state(&request, request.node.operator().get_config(&key)?))
}

pub(crate) async fn set(
    request: Request,
    Path(key): Path<String>,
    Query(query): Query<SaveQuery>,
    Body(api::SetValue { value }): Body<api::SetValue>,
) -> Document<api::ConfigState> {
    let mut changed = reconfigure::edit(&request, query.edit([(key, value.clone())])).await?;
    json(state_after_set(&request, changed.remove(0), Some(&value)))
}

pub(crate) async fn set_all(
    request: Request,
    Query(query): Query<SaveQuery>,
    Body(api::SetValues { values }): Body<api::SetValues>,
) -> Document<Vec<api::ConfigState>> {
    let changed = reconfigure::edit(&request, query.edit(values.clone())).await?;
    let convert = |entry: Entry| {
        let written = values.get(entry.key.name);
        state_after_set(&request, entry, written)
    };
    json(changed.into_iter().map(convert).collect())
}

pub(crate) async fn unset(
    request: Request,
    Body(api::UnsetKeys { keys }): Body<api::UnsetKeys>,
) -> Document<Vec<api::ConfigState>> {
    json(states(&request, reconfigure::edit(&request, ConfigEdit::unset(keys)).await?))
}

pub(crate) async fn set_log(
    request: Request,
    Body(api::SetValue { value }): Body<api::SetValue>,
) -> Document<()> {
    reconfigure::edit(&request, ConfigEdit::set([(reconfigure::LOG_LEVEL, value)])).await?;
    done()
}

/// Requests a restart, and responds before it begins.
pub(crate) async fn restart(request: Request) -> Document<api::Restarting> {
    let requested_ms = now_ms();
    let refused = |why| Failure::new(ErrorCode::Conflict, format!("the node cannot restart: {why}"));
    request.node.operator().restart().map_err(refused)?;
    json(api::Restarting { requested_ms })
}

fn states(request: &Request, entries: Vec<Entry>) -> Vec<api::ConfigState> {
    entries.into_iter().map(|entry| state(request, entry)).collect()
}

fn state_after_set(request: &Request, entry: Entry, written: Option<&String>) -> api::ConfigState {
    let warning = written.and_then(|written| entry.key.unit_warning(&written.into()));
    api::ConfigState { warning, ..state(request, entry) }
}

fn state(request: &Request, entry: Entry) -> api::ConfigState {
    let operator = request.node.operator();
    let is_pending =
        |next: &Entry| next.value != entry.value && [&next.origin, &entry.origin].contains(&&Origin::Saved);
    api::ConfigState {
        next_start: operator.get_config_at_next_start(entry.key.name).ok().filter(is_pending).map(convert),
        on_trial: operator.config_on_trial().contains(&entry.key.name),
        warning: None,
        entry: effective_entry(request, entry),
    }
}

fn convert(entry: Entry) -> api::ConfigEntry {
    api::ConfigEntry {
        key: entry.key.name.to_owned(),
        value: json_value(entry.value),
        source: entry.origin.to_string(),
        runtime: entry.key.change == Change::Live,
    }
}

/// Converts a configuration value to JSON, without the passwords of URLs. Durations become strings with a unit.
fn json_value(value: config::Value) -> Value {
    match value {
        config::Value::Text(text) => config::redacted(&text).into(),
        config::Value::Count(count) => count.into(),
        config::Value::Flag(flag) => flag.into(),
        config::Value::List(items) => items.iter().map(|item| config::redacted(item)).collect(),
        config::Value::Duration(_) => value.to_string().trim_matches('"').into(),
        _ => Value::Null,
    }
}

/// Returns an entry with its effective value. Redacts the ticket, and reflects seeds that changed at run
/// time.
fn effective_entry(request: &Request, entry: Entry) -> api::ConfigEntry {
    let node = &request.node;
    let is_saved = entry.origin == Origin::Saved;
    let shown = convert(entry);
    if shown.key == TICKET {
        let config = node.operator().config();
        let ticket = config.bootstrap.ticket.as_ref().filter(|_| request.caller.check_secrets().is_ok());
        let value = ticket.map(|ticket| format!("[ticket {}]", ticket.id().short()));
        return api::ConfigEntry { value: value.into(), ..shown };
    }
    if shown.key != SEEDS {
        return shown;
    }
    let seeds: BTreeSet<_> = node.operator().seeds().into_iter().map(|entry| entry.seed).collect_tree();
    let configured: BTreeSet<_> = node.operator().config().bootstrap.seeds.iter().cloned().collect_tree();
    // The addresses in a ticket are seeds too, and must not hide that the key is saved.
    if seeds == configured || is_saved && seeds.is_superset(&configured) {
        return shown;
    }
    let seeds: Vec<_> = seeds.iter().map(ToString::to_string).collect();
    api::ConfigEntry { value: seeds.into(), source: Origin::Runtime.to_string(), ..shown }
}

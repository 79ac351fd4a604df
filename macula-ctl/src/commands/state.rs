//! `state`: reads and writes shared state (CRDTs).

use std::pin::pin;

use hyper::Method;
use macula_console::api::{
    ChangeState, Payload, StateChanged, StateContent, StateDelta, StateEdit, StateField, StateLine,
    StateLocation, StateObject,
};
use serde::Serialize;
use serde_json::json;

use super::append::batches;
use super::lines::Lines;
use super::messages::{input, millis, no_document, query, shown};
use crate::cli::{Elements, RealmArg, Replication, StateCommand, StatePath};
use crate::client::Client;
use crate::error::CliError;
use crate::output::{self, Cell, Row, count, one_line};
use crate::signals;

/// Maximum total size of the set elements in one request.
const BATCH_BYTES: usize = 200_000;

pub(crate) async fn state(client: &Client, command: StateCommand) -> Result<(), CliError> {
    match command {
        StateCommand::Get { location, kind, raw } => get(client, &location.of(kind), raw).await,
        StateCommand::Set { location, value, kind, lifetime, replication } => {
            let set = StateEdit::Set { value: input(&value)?, for_ms: lifetime.map(millis) };
            let name = location.shown();
            let changed = change(client, location.of(kind), set, &replication).await?;
            let done = if changed.created { "created" } else { "changed" };
            output::done(&changed, &format!("{done} {name}"))
        }
        StateCommand::Add(Elements { location, elements, replication }) => {
            let add = |elements| StateEdit::Add { elements };
            let changed = change_elements(client, &location.of(None), elements, add, &replication).await?;
            output::done(&changed, &describe_count(&changed, "added", "no new elements"))
        }
        StateCommand::Remove(Elements { location, elements, replication }) => {
            let remove = |elements| StateEdit::Remove { elements };
            let changed = change_elements(client, &location.of(None), elements, remove, &replication).await?;
            output::done(&changed, &describe_count(&changed, "removed", "no such elements"))
        }
        StateCommand::Incr { location, by, replication } => {
            let changed = change(client, location.of(None), StateEdit::Incr { by }, &replication).await?;
            output::one(&changed, || changed.count.unwrap_or_default().to_string())
        }
        StateCommand::List { prefix, scope } => list(client, &prefix, &scope).await,
        StateCommand::Watch { location, kind } => watch(client, &location.of(kind)).await,
        StateCommand::Delete { location, kind, replication } => {
            let name = location.shown();
            change(client, location.of(kind), StateEdit::Delete, &replication).await?;
            output::done(&json!({ "deleted": name }), &format!("deleted {name}"))
        }
    }
}

impl StatePath {
    fn of(self, kind: Option<String>) -> StateLocation {
        let Self { name, field, scope } = self;
        StateLocation { name, path: field, kind: kind.map(|kind| kind.to_lowercase()), realm: scope.realm }
    }

    /// Formats the path for display.
    fn shown(&self) -> String {
        path([&self.name].into_iter().chain(&self.field))
    }
}

/// Joins path components with slashes.
fn path<'a>(names: impl IntoIterator<Item = &'a String>) -> String {
    names.into_iter().map(String::as_str).collect::<Vec<_>>().join("/")
}

/// Encodes `location` as query parameters.
fn location_query(location: &StateLocation) -> String {
    let StateLocation { name, path, kind, realm } = location;
    let path = path.iter().map(|field| ("path", field));
    let all = [("name", name)].into_iter().chain(path);
    let all =
        all.chain(kind.iter().map(|kind| ("kind", kind))).chain(realm.iter().map(|realm| ("realm", realm)));
    all.map(|(what, value)| format!("{what}={}", query(value))).collect::<Vec<_>>().join("&")
}

async fn get(client: &Client, location: &StateLocation, raw: bool) -> Result<(), CliError> {
    no_document(raw)?;
    let object: StateObject = client.get(&format!("/v1/state/get?{}", location_query(location))).await?;
    match &object.content {
        Some(StateContent::Value(value)) if raw => {
            let (bytes, _) = value.to_bytes().map_err(CliError::broken)?;
            output::write(&bytes)
        }
        _ if raw => {
            Err(CliError::usage("--raw only works for a single value written with `set`", "omit --raw"))
        }
        Some(StateContent::Fields { fields }) if output::is_human_readable() => {
            output::rows(&field_rows(fields))
        }
        Some(StateContent::Values { values: all } | StateContent::Elements { elements: all })
            if output::is_human_readable() =>
        {
            if all.is_empty() {
                output::say("none");
            }
            all.iter().try_for_each(|one| output::print(&one_line(&shown(one))))
        }
        content => output::one(&object, || content.as_ref().map(summary).unwrap_or_default()),
    }
}

async fn change(
    client: &Client,
    location: StateLocation,
    change: StateEdit,
    replication: &Replication,
) -> Result<StateChanged, CliError> {
    let keepers = replication.keepers.map_or(0, usize::from);
    client.send(Method::POST, "/v1/state/change", &ChangeState { place: location, change, keepers }).await
}

/// Adds or removes the `given` set elements, or the lines of stdin for `-`.
async fn change_elements(
    client: &Client,
    location: &StateLocation,
    given: Vec<String>,
    edit: impl Fn(Vec<Payload>) -> StateEdit,
    replication: &Replication,
) -> Result<StateChanged, CliError> {
    let mut all = StateChanged { kind: "set".into(), created: false, elements: Some(0), count: None };
    let mut add = async |elements: &[Vec<u8>]| {
        for elements in batches(elements, BATCH_BYTES) {
            let edit = edit(elements.iter().map(|element| Payload::show(element, "")).collect());
            let changed = change(client, location.clone(), edit, replication).await?;
            all.created |= changed.created;
            all.elements = all.elements.zip(changed.elements).map(|(all, changed)| all + changed);
        }
        Ok::<_, CliError>(())
    };
    if given != ["-"] {
        add(&given.into_iter().map(String::into_bytes).collect::<Vec<_>>()).await?;
        return Ok(all);
    }
    let mut lines = Lines::of_text("stdin", tokio::io::stdin(), BATCH_BYTES);
    loop {
        let elements = lines.next().await?;
        if elements.is_empty() {
            return Ok(all);
        }
        add(&elements).await?;
    }
}

/// Describes the number of changed elements, or returns `none` if there were none.
fn describe_count(changed: &StateChanged, done: &str, none: &str) -> String {
    match changed.elements {
        Some(0) | None => none.to_owned(),
        Some(elements) => format!("{done} {}", count(elements, "element")),
    }
}

async fn list(client: &Client, prefix: &str, scope: &RealmArg) -> Result<(), CliError> {
    let progress = super::progress("querying the replicas");
    let mut lines = client.lines(&format!("/v1/state?prefix={}{}", query(prefix), scope.query())).await?;
    let mut objects = Vec::new();
    while let Some(object) = lines.next::<StateObject>().await? {
        objects.push(object);
    }
    progress.finish_and_clear();
    output::fitted(&objects)
}

async fn watch(client: &Client, location: &StateLocation) -> Result<(), CliError> {
    let mut changes = client.lines(&format!("/v1/state/watch?{}", location_query(location))).await?;
    let mut stop_or_stdout_closed = pin!(signals::stop_or_stdout_closed());
    output::say(&format!(
        "watching {}; press Ctrl-C to stop",
        path([&location.name].into_iter().chain(&location.path))
    ));
    loop {
        let change = tokio::select! {
            change = changes.next::<StateLine>() => change?.ok_or_else(CliError::stopped)?,
            outcome = &mut stop_or_stdout_closed => return outcome,
        };
        if output::is_human_readable() {
            format_change(&change, location.path.len())
                .iter()
                .try_for_each(|line| output::print(&one_line(line)))?;
        } else {
            output::line(&change)?;
        }
    }
}

/// Formats a change for display, omitting the first `watched_depth` path components.
fn format_change(change: &StateLine, watched_depth: usize) -> Vec<String> {
    let at = match change.path.get(watched_depth..).unwrap_or_default() {
        [] => String::new(),
        fields => format!("{}  ", path(fields)),
    };
    match &change.news {
        StateDelta::Elements { added, removed } => {
            let removed = removed.iter().map(|element| format!("{at}- {}", shown(element)));
            removed.chain(added.iter().map(|element| format!("{at}+ {}", shown(element)))).collect()
        }
        StateDelta::Gone { .. } => vec![format!("{at}(nothing)")],
        StateDelta::Content(content) => vec![format!("{at}{}", summary(content))],
    }
}

/// Formats the entire content of an object for display.
fn summary(content: &StateContent) -> String {
    let all = |all: &[Payload], between| all.iter().map(shown).collect::<Vec<_>>().join(between);
    match content {
        StateContent::Value(value) => shown(value),
        StateContent::Values { values } => all(values, " | "),
        StateContent::Count { count } => count.to_string(),
        StateContent::Elements { elements } => all(elements, ", "),
        StateContent::Fields { fields } => {
            let fields = field_rows(fields).into_iter().map(|row| format!("{}={}", row.field, row.value));
            fields.collect::<Vec<_>>().join(", ")
        }
    }
}

/// A row for one field of a map. Nested maps are flattened.
#[derive(Serialize)]
struct FieldRow {
    field: String,
    kind: String,
    value: String,
}

fn field_rows(fields: &[StateField]) -> Vec<FieldRow> {
    let rows_of = |StateField { field, kind, content }: &StateField| match content {
        StateContent::Fields { fields } => {
            let within = field_rows(fields).into_iter();
            within.map(|row| FieldRow { field: path([field, &row.field]), ..row }).collect()
        }
        content => vec![FieldRow { field: field.clone(), kind: kind.clone(), value: summary(content) }],
    };
    fields.iter().flat_map(rows_of).collect()
}

impl Row for FieldRow {
    fn cells(&self) -> Vec<Cell> {
        vec![("field", one_line(&self.field)), ("kind", self.kind.clone()), ("value", one_line(&self.value))]
    }
}

impl Row for StateObject {
    fn cells(&self) -> Vec<Cell> {
        let value = match &self.content {
            Some(content) => one_line(&summary(content)),
            None => format!("({})", output::size(self.bytes)),
        };
        vec![("name", self.name.clone()), ("kind", self.kind.clone()), ("value", value)]
    }
}

//! Read-only commands that display a node's state.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::BTreeMap;

use macula_console::api::{
    Access, Bucket, Lookup, LookupAnswer, LookupQuestion, LookupRecord, Mesh, Peer, Provider, Registration,
    Seed, StateHeld, Status, StatusWithNetwork, Subscription, Task, Tree, Usage, WithPath,
};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::manage::last_attempt;
use super::messages::query;
pub(crate) use super::names::short;
use super::{names, paths};
use crate::cli::{self, RealmArg};
use crate::client::Client;
use crate::context::{self, Running};
use crate::error::CliError;
use crate::output::{self, Cell, Row, count, micros, span};
use crate::socket_discovery;
use crate::spelling::spelled;

/// Maximum number of seeds listed by `status`.
const SEEDS_SHOWN: usize = 5;

pub(crate) async fn status(client: &Client) -> Result<(), CliError> {
    let status: StatusWithNetwork = client.get("/v1/status").await?;
    let mut network = Vec::new();
    if output::is_human_readable() {
        let peers: Vec<WithPath<Peer>> = client.get("/v1/peers").await?;
        names::refresh(client).await;
        network = paths::status_facts(&status.network, &peers);
        network.extend(status.network.usage.iter().flat_map(usage_facts));
    }
    output::one(&status, || status_text(&status.status, network))
}

pub(crate) async fn peers(client: &Client) -> Result<(), CliError> {
    let peers: Vec<WithPath<Peer>> = client.get("/v1/peers").await?;
    names::refresh(client).await;
    output::rows(&peers)?;
    paths::explain(peers.iter().map(|peer| (&peer.row.id, &peer.network)));
    Ok(())
}

pub(crate) async fn list<R>(client: &Client, path: &str) -> Result<(), CliError>
where
    R: Row + for<'a> Deserialize<'a>,
{
    let rows: Vec<R> = client.get(path).await?;
    names::refresh(client).await;
    output::rows(&rows)
}

/// Fetches all pages of a list, using the last name of each page as the cursor.
pub(super) async fn pages<R: for<'a> Deserialize<'a>>(
    client: &Client,
    path: &str,
    scope: &RealmArg,
    name: fn(&R) -> &str,
) -> Result<Vec<R>, CliError> {
    let mut rows: Vec<R> = Vec::new();
    loop {
        let after = rows.last().map(|last| format!("&after={}", query(name(last)))).unwrap_or_default();
        let params = format!("{}{after}", scope.query());
        let page: Vec<R> = client.get(&format!("{path}?{}", params.trim_start_matches('&'))).await?;
        if page.is_empty() {
            return Ok(rows);
        }
        rows.extend(page);
    }
}

pub(crate) async fn lookup(client: &Client, args: &cli::Lookup) -> Result<(), CliError> {
    let params = match (&args.key, &args.topic, &args.procedure) {
        (Some(key), _, _) => format!("key={}", query(key)),
        (_, Some(topic), _) => format!("topic={}", query(topic)),
        (_, _, Some(procedure)) => format!("procedure={}", query(procedure)),
        (None, None, None) => unreachable!("clap requires one of the arguments"),
    };
    let progress = super::progress("querying the directory");
    let lookup: Lookup = client.get(&format!("/v1/lookup?{params}")).await?;
    names::refresh(client).await;
    progress.finish_and_clear();
    if output::is_human_readable() {
        if args.trace && !lookup.questions.is_empty() {
            output::rows(&lookup.questions)?;
        }
        if !lookup.records.is_empty() {
            output::rows(&lookup.records)?;
        }
    }
    output::one(&lookup, || lookup_summary(&lookup))
}

/// A row of `nodes` and `dev`.
#[derive(Debug, Serialize)]
pub(crate) struct RunningNode {
    pub(super) name: String,
    /// `running`, `not answering`, or the owner if the node belongs to another user.
    pub(super) state: Cow<'static, str>,
    /// `None` if the node could not be queried.
    pub(super) id: Option<String>,
    pub(super) listen: Vec<String>,
    /// `None` if the node belongs to another user.
    pub(super) pid: Option<u32>,
    pub(super) socket: String,
}

pub(crate) async fn nodes() -> Result<(), CliError> {
    let row = |node: Running| RunningNode {
        name: node.name.clone(),
        state: if node.status.is_some() { "running" } else { "not answering" }.into(),
        pid: Some(node.pid),
        socket: node.client.socket().display().to_string(),
        id: node.status.as_ref().map(|status| status.id.clone()),
        listen: node.status.map(|status| status.listen).unwrap_or_default(),
    };
    let mut rows: Vec<_> = context::running().await?.into_iter().map(row).collect();
    let is_listed = |socket: &str| rows.iter().any(|row| row.socket == socket);
    let others = socket_discovery::of_others().into_iter().filter_map(|node| {
        let socket = node.path.display().to_string();
        (!is_listed(&socket)).then(|| RunningNode {
            name: node.name,
            state: node.owner.map_or("another user's".into(), |owner| format!("of user {owner}").into()),
            id: None,
            listen: Vec::new(),
            pid: None,
            socket,
        })
    });
    let others: Vec<_> = others.collect();
    rows.extend(others);
    if rows.is_empty() && output::is_human_readable() {
        let advice = crate::service::start_advice("`macula_ctl start` starts one");
        output::say(&format!("no node is running; {advice}"));
        return Ok(());
    }
    output::rows(&rows)
}

/// Describes the traffic and the disk writes, with the largest purposes first.
fn usage_facts(usage: &Usage) -> Vec<(&'static str, String)> {
    let size = |bytes: u64| output::size(bytes);
    let describe = |by_purpose: &BTreeMap<String, u64>, note: String| {
        let mut parts: Vec<_> = by_purpose.iter().filter(|(_, bytes)| **bytes > 0).collect();
        macula_proto::sort::by_key(&mut parts, |(_, bytes)| Reverse(**bytes));
        let parts: Vec<_> =
            parts.iter().map(|(purpose, bytes)| format!("{purpose} {}", size(**bytes))).collect();
        let parts = if parts.is_empty() { String::new() } else { format!(": {}", parts.join(", ")) };
        format!("{} a day{note}{parts}", size(by_purpose.values().sum::<u64>()))
    };
    let note = format!(" over the last {} ({} on the internet)", span(usage.period_s), size(usage.internet));
    let disk = match usage.disk.is_empty() {
        true => "not reported by this operating system".into(),
        false => describe(&usage.disk, String::new()),
    };
    vec![("traffic", describe(&usage.traffic, note)), ("disk writes", disk)]
}

fn status_text(status: &Status, network: Vec<(&'static str, String)>) -> String {
    let tasks = |task: &Task| match (&task.last_failure, task.restarts) {
        (Some(failure), restarts) => {
            let restarts = count(restarts, "restart");
            format!("{}: {}, {restarts} ({failure})", task.name, task.state)
        }
        (None, _) => format!("{}: {}", task.name, task.state),
    };
    let wait = status.join_failure.clone().filter(|_| status.access.as_ref().is_some_and(is_unenrolled));
    let mut facts = Vec::from_iter(wait.map(|wait| ("waiting", wait)));
    facts.extend([
        ("node", status.name.clone()),
        ("id", status.id.clone()),
        ("health", status.health.clone()),
        ("mesh", mesh(status)),
    ]);
    let through = status.seeds.iter().find(|seed| seed.joined);
    facts.extend(through.map(|seed| ("joined through", format!("{} ({})", seed.addr, seed.source))));
    facts.extend([
        ("access", access(status.access.as_ref())),
        ("version", status.version.clone()),
        ("up", span(status.uptime_s)),
        ("pid", status.pid.to_string()),
        ("listens on", status.listen.join(", ")),
        ("advertises", status.advertise.join(", ")),
    ]);
    facts.extend(network);
    facts.extend(status.http.clone().map(|http| ("web console", http)));
    if !status.doors.is_empty() {
        let doors = status.doors.iter().map(|door| format!("{} at {}", door.key, door.addr));
        facts.push(("clients", format!("{}; {}", status.clients, doors.collect::<Vec<_>>().join(", "))));
    }
    facts.extend([
        ("realms", status.realms.join(", ")),
        ("members", status.members.to_string()),
        ("connections", status.connections.to_string()),
        ("routing contacts", status.routing_contacts.to_string()),
        ("subscriptions", status.subscriptions.to_string()),
        ("registrations", status.registrations.to_string()),
    ]);
    if !status.seeds.is_empty() {
        facts.push(("seeds", seeds(&status.seeds)));
    }
    let held = |held: &StateHeld| format!("{}, {}", count(held.objects, "object"), output::size(held.bytes));
    facts.extend(status.state.as_ref().map(|state| ("shared state", held(state))));
    facts.push(("tasks", status.tasks.iter().map(tasks).collect::<Vec<_>>().join("\n                  ")));
    output::facts(&facts)
}

/// Formats the first few seeds with the result of their last attempt.
fn seeds(all: &[Seed]) -> String {
    let shown = all.iter().take(SEEDS_SHOWN);
    let mut lines: Vec<_> = shown.map(|seed| format!("{}: {}", seed.addr, last_attempt(seed))).collect();
    if all.len() > SEEDS_SHOWN {
        lines.push(format!("and {} more: see `macula_ctl seeds list`", all.len() - SEEDS_SHOWN));
    }
    lines.join("\n                  ")
}

/// Returns whether a board has yet to get its certificate.
pub(super) fn is_unenrolled(access: &Access) -> bool {
    access.closed && access.name.is_none()
}

/// The admission of such a board.
pub(super) const UNENROLLED_ACCESS: &str = "closed: this node talks to no other until it has enrolled";

fn mesh(status: &Status) -> String {
    if status.access.as_ref().is_some_and(is_unenrolled) {
        return "not enrolled yet".into();
    }
    if status.cut_off.is_some() {
        return "cut off; keeps working locally and trying to reconnect".into();
    }
    match (status.mesh, &status.join_failure) {
        (Mesh::Joined, _) => "joined".into(),
        (Mesh::Alone, None) => "alone: no other member is known".into(),
        (Mesh::Alone, Some(failure)) => format!("alone; keeps trying to join. Last failure: {failure}"),
        (Mesh::Left, _) => "left; `macula_ctl join ADDR` joins one again".into(),
    }
}

/// Describes the mesh's access mode and the expiry of this node's certificate.
fn access(access: Option<&Access>) -> String {
    if access.is_some_and(is_unenrolled) {
        return UNENROLLED_ACCESS.into();
    }
    let Some((access, name)) = access.and_then(|access| Some((access, access.name.as_deref()?))) else {
        return "open: any node that reaches this one may join".into();
    };
    let state = if access.closed { "closed" } else { "open" };
    let others =
        [(access.without_certificate.len(), "without a certificate"), (access.revoked.len(), "revoked")];
    let others = others.iter().filter(|(nodes, _)| *nodes > 0);
    let others: String = others.map(|(nodes, what)| format!("; {} {what}", count(*nodes, "node"))).collect();
    match &access.certificate {
        Some(own) => {
            format!("mesh `{name}`, {state}; this node's certificate is valid until {}{others}", own.until)
        }
        None => format!("mesh `{name}`, {state}{others}"),
    }
}

fn lookup_summary(lookup: &Lookup) -> String {
    let rounds = lookup.questions.iter().map(|question| question.round).max().unwrap_or(0);
    let sampled = match lookup.records_estimate {
        all if all > lookup.records.len() => format!(", a sample of about {all},"),
        _ => String::new(),
    };
    format!(
        "key {}: {}{sampled} in {}; {} in {}",
        lookup.key,
        count(lookup.records.len(), "record"),
        micros(lookup.took_us),
        count(lookup.questions.len(), "question"),
        count(rounds, "round"),
    )
}

/// Formats a configuration value in file syntax. An unset value is empty.
pub(super) fn config_value(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::Array(items) => format!("[{}]", items.iter().map(config_value).collect::<Vec<_>>().join(", ")),
        other => other.to_string(),
    }
}

impl Row for WithPath<Peer> {
    fn cells(&self) -> Vec<Cell> {
        let peer = &self.row;
        vec![
            ("id", short(&peer.id)),
            ("remote", peer.remote.clone()),
            ("dir", peer.direction.clone()),
            ("rtt", if self.network.is_silent { "-".into() } else { micros(peer.rtt_us) }),
            ("sent", peer.frames_sent.to_string()),
            ("received", peer.frames_received.to_string()),
            ("agent", peer.agent.clone()),
            paths::path_cell(&self.network),
        ]
    }
}

impl Row for Bucket {
    fn cells(&self) -> Vec<Cell> {
        let contact = |contact: &macula_console::api::BucketContact| {
            let rtt = contact.rtt_us.map_or_else(|| "-".into(), micros);
            let addr = contact.addrs.first().map_or("-", String::as_str);
            format!("{} {addr} seen {} ago, rtt {rtt}", short(&contact.id), span(contact.seen_s))
        };
        vec![
            ("shared bits", self.shared_bits.to_string()),
            ("contacts", self.contacts.len().to_string()),
            ("waiting", self.waiting.to_string()),
            ("nodes", self.contacts.iter().map(contact).collect::<Vec<_>>().join("\n")),
        ]
    }
}

impl Row for Subscription {
    fn cells(&self) -> Vec<Cell> {
        vec![
            ("id", self.id.to_string()),
            ("realm", self.realm.clone()),
            ("pattern", spelled(&self.pattern)),
            ("group", self.group.clone().unwrap_or_default()),
            ("filter", self.filter.clone().unwrap_or_default()),
            ("queued", self.queued.to_string()),
            ("delivered", self.delivered.to_string()),
            ("dropped", self.dropped.to_string()),
        ]
    }
}

impl Row for Tree {
    fn cells(&self) -> Vec<Cell> {
        let short_ids = |ids: &[String]| ids.iter().map(|id| short(id)).collect::<Vec<_>>().join("\n");
        vec![
            ("pattern", spelled(&self.pattern)),
            ("realm", self.realm.clone()),
            ("pushes to", short_ids(&self.eager)),
            ("announces to", short_ids(&self.lazy)),
            ("announced", if self.announced { "yes" } else { "no" }.to_owned()),
            ("hops", self.hops.to_string()),
        ]
    }
}

impl Row for Registration {
    fn cells(&self) -> Vec<Cell> {
        vec![
            ("procedure", spelled(&self.procedure)),
            ("realm", self.realm.clone()),
            ("in flight", self.in_flight.to_string()),
            ("limit", self.concurrency_max.to_string()),
            ("calls", self.calls.to_string()),
            ("errors", self.errors.to_string()),
            ("kept for", cache_time(self.cache_ms)),
        ]
    }
}

impl Row for Provider {
    fn cells(&self) -> Vec<Cell> {
        let state = match (self.is_self, self.penalised) {
            (true, _) => "this node",
            (false, true) => "failed recently",
            (false, false) => "ready",
        };
        vec![
            ("provider", short(&self.id)),
            ("address", self.addrs.first().cloned().unwrap_or_default()),
            ("limit", self.concurrency_max.to_string()),
            ("load", self.load.to_string()),
            ("state", state.into()),
            ("kept for", cache_time(self.cache_ms)),
            ("description", self.description.clone()),
        ]
    }
}

/// Formats the time for which responses may be cached.
fn cache_time(cache_ms: Option<u64>) -> String {
    cache_ms.map_or_else(|| "-".into(), |millis| micros(millis.saturating_mul(1_000)))
}

impl Row for LookupQuestion {
    fn cells(&self) -> Vec<Cell> {
        vec![
            ("round", self.round.to_string()),
            ("at", micros(self.asked_us)),
            ("asked", short(&self.asked)),
            ("shared bits", self.shared_bits.to_string()),
            (
                "answer",
                match self.answer {
                    LookupAnswer::Answered { contacts, records } => {
                        format!("{}, {}", count(contacts, "contact"), count(records, "record"))
                    }
                    LookupAnswer::Failed => "failed".into(),
                    LookupAnswer::Unanswered => "not waited for".into(),
                },
            ),
            ("took", self.took_us.map_or_else(|| "-".into(), micros)),
        ]
    }
}

impl Row for LookupRecord {
    fn cells(&self) -> Vec<Cell> {
        vec![
            ("announcer", short(&self.announcer)),
            ("address", self.addrs.first().cloned().unwrap_or_default()),
            ("sequence", self.sequence.to_string()),
            ("bytes", self.value_bytes.to_string()),
        ]
    }
}

impl Row for RunningNode {
    fn cells(&self) -> Vec<Cell> {
        vec![
            ("name", self.name.clone()),
            ("state", self.state.clone().into_owned()),
            ("id", self.id.as_deref().map_or_else(|| "-".into(), short)),
            ("listens on", self.listen.join(", ")),
            ("pid", self.pid.map_or_else(|| "-".into(), |pid| pid.to_string())),
            ("socket", self.socket.clone()),
        ]
    }
}

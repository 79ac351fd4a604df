//! Definitions of the live views.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use macula::directory::TableEntry;
use macula::gateway::{ClientAction, ClientRequest};
use macula::sites::SiteState;
use macula::{Member, Node};
use serde::Serialize;
use serde_json::{Value, json};

use super::history::{History, Range};
use super::realm;
use super::source::Sources;
use super::view::{Rows, View, rows, view};
use crate::api::{self, LiveBucket, LiveCertificate, LiveContact, LiveMember, LiveName};
use crate::durable::backlogs;
use crate::failure::Failure;
use crate::fields::{micros, now_ms, texts};
use crate::groups::group;
use crate::members::certificate;
use crate::network::{NodePaths, own_network};
use crate::node::{node_status, subscriptions_of, visible_registrations};
use crate::request::millis;
use crate::{clients, mesh_clients, plugins, sites};

/// Polling interval of the view `gateways`, which queries other nodes.
const GATEWAYS_PERIOD: Duration = Duration::from_secs(3);

/// Number of subscriptions that the view `gateways` lists for each client.
const LISTED_SUBSCRIPTIONS_MAX: usize = 3;

/// Smallest change of the wall clock that is treated as an adjustment rather than jitter.
const CLOCK_SET_MS: u64 = 1000;

/// Returns the view for `spec`, which is a name followed by space-separated arguments.
pub(super) fn named(spec: &str, sources: &Sources) -> Result<View, Failure> {
    let (name, arguments) = spec.split_once(' ').unwrap_or((spec, ""));
    let times = WallClock::default();
    let history = sources.history.clone();
    let rollout = sources.rollout.clone();
    let view = match name {
        "node" => view(move |node| {
            let start_ms = times.start_ms(&node);
            async move {
                let status = node_status(&node).await?;
                // Omit the seeds, because they contain ages.
                let status = api::Status { started_ms: start_ms, seeds: Vec::new(), ..status };
                let status = api::StatusWithNetwork { status, network: own_network(&node) };
                rows([("node", without("uptime_s", labelled(&node, node.node_id(), status)))])
            }
        }),
        "names" => view(|node| async move { names(&node) }),
        "members" => view(move |node| {
            let start_ms = times.start_ms(&node);
            async move { members(&node, start_ms) }
        }),
        "sites" => view(move |node| {
            let sites = sites::for_live_view(&node, &rollout);
            async move { rows(sites.into_iter().map(|site| (site.id.clone(), site))) }
        }),
        "certificates" => view(|node| async move { certificates(&node) }),
        "clients" => view(|node| async move {
            let clients = clients::of(&node).into_iter();
            rows(clients.enumerate().map(|(at, client)| (key_of(&client, at), client)))
        }),
        "gateways" => view(gateways).every(GATEWAYS_PERIOD),
        "links" => view(|node| async move {
            let key = |row: &api::LinkWithRole| format!("{} {}", row.link.name, row.link.with);
            rows(clients::links_of(&node).into_iter().map(|link| (key(&link), without("since_s", link))))
        }),
        "plugins" => view(|node| async move {
            let plugins = plugins::for_live_view(&node).await?;
            rows(plugins.iter().map(|plugin| (&plugin.info.name, plugin)))
        }),
        "peers" => view(|node| async move {
            rows(node.operator().peers().into_iter().map(|peer| (peer.id, api::Peer::from(peer))))
        }),
        "directory" => view(move |node| {
            let start_ms = times.start_ms(&node);
            directory(node, start_ms)
        }),
        "subscriptions" => view(|node| async move {
            rows(subscriptions_of(&node).into_iter().map(|subscription| (subscription.id, subscription)))
        }),
        "durable" => view(|node| async move {
            let key = |backlog: &api::Backlog| format!("{} {} {}", backlog.realm, backlog.name, backlog.node);
            rows(backlogs(&node).into_iter().map(|backlog| (key(&backlog), without("idle_s", backlog))))
        }),
        "registrations" => view(|node| async move {
            let key = |info: &macula::rpc::RegistrationInfo| format!("{} {}", info.realm, info.procedure);
            rows(
                visible_registrations(&node)
                    .into_iter()
                    .map(|info| (key(&info), api::Registration::from(info))),
            )
        }),
        "events" => {
            let last = if arguments.is_empty() { Ok(usize::MAX) } else { arguments.parse() };
            let last =
                last.map_err(|_| Failure::invalid("the view `events` takes a number, as in `events 100`"))?;
            return Ok(view(move |node| async move { rows(latest_events(&node, last)) }));
        }
        "health" => view(|node| async move {
            let report = node.operator().health_report().await;
            rows(report.checks.into_iter().map(|check| (check.name, api::HealthCheck::from(check))))
        }),
        "metrics" => view(move |_| {
            let metrics = history.metrics();
            async move { rows(metrics) }
        }),
        "history" => return Ok(over_time(history, arguments)),
        "groups" => view(|node| async move {
            let groups = node.operator().groups();
            rows(groups.iter().map(|status| (&status.realm, group(&node, status))))
        }),
        _ => {
            let unknown = || Failure::not_found(format!("there is no live view `{name}`"));
            return realm::named(name, arguments, sources)?.ok_or_else(unknown);
        }
    };
    if !arguments.is_empty() {
        return Err(Failure::invalid(format!("the view `{name}` takes no arguments")));
    }
    Ok(view)
}

/// Serializes `document` without a field that would change every second.
fn without(field: &str, document: impl Serialize) -> Value {
    let mut row = json!(document);
    if let Some(row) = row.as_object_mut() {
        row.remove(field);
    }
    row
}

/// Returns a client's row key. Clients without an id are distinguished by their index.
fn key_of(client: &api::GatewayClient, at: usize) -> String {
    let place = if client.client.is_empty() { at.to_string() } else { String::new() };
    format!("{} {} {} {place}", client.user, client.client, client.protocol)
}

/// Returns one row per client of any gateway, and the gateways' status under the empty key.
async fn gateways(node: Node) -> Result<Rows, Failure> {
    let request = ClientRequest::new(ClientAction::List { subscriptions_max: LISTED_SUBSCRIPTIONS_MAX });
    let mut found = mesh_clients::send(&node, None, request).await?;
    let key = |client: &api::MeshClient| {
        json!([client.node, client.connection, client.status.user, client.status.client]).to_string()
    };
    let mut all = rows(found.clients.drain(..).map(|client| (key(&client), client)))?;
    all.extend(rows([("", found)])?);
    Ok(all)
}

/// Returns the last events, keyed by zero-padded numbers so that they sort as text.
fn latest_events(node: &Node, last: usize) -> Vec<(String, api::NodeEvent)> {
    let mut events = node.operator().events();
    let mut kept = Vec::new();
    while let Ok(Some(event)) = events.try_recv() {
        kept.push(event);
    }
    let latest = kept.iter().skip(kept.len().saturating_sub(last));
    let spelling = node.operator().spelling();
    latest
        .map(|event| (format!("{:012}", event.number), api::NodeEvent::with_spelling(event, spelling)))
        .collect()
}

/// Returns the `history` view. Its arguments are the range and the metric names.
fn over_time(history: Arc<History>, arguments: &str) -> View {
    let (range, metrics) = arguments.split_once(' ').unwrap_or((arguments, ""));
    let range = if range == "long" { Range::Long } else { Range::Short };
    let names: Vec<_> = metrics.split(' ').map(str::to_owned).collect();
    view(move |_| {
        let found = names.iter().filter_map(|name| Some((name.clone(), history.of(name, range)?)));
        let found: Vec<_> = found.collect();
        async move { rows(found) }
    })
}

/// Returns the names of the members, and of the absent and retired sites, which events and history still mention.
fn names(node: &Node) -> Result<Rows, Failure> {
    let operator = node.operator();
    let mut names = HashMap::new();
    for site in operator.known_sites() {
        let state = if site.state == SiteState::Left { "left" } else { "dead" };
        names.insert(site.id, LiveName { name: site.name, state: state.into() });
    }
    for member in all_members(node) {
        names.insert(member.id(), name_of(node, &member).1);
    }
    for id in operator.mesh().revoked() {
        names.entry(id).or_insert_with(|| LiveName { name: None, state: "retired".into() });
    }
    rows(names.into_iter().map(|(id, row)| (id.to_string(), labelled(node, id, row))))
}

/// Returns both departed and current members.
fn all_members(node: &Node) -> impl Iterator<Item = Member> + use<> {
    let mut gone = node.operator().gone_members();
    gone.extend(node.members().iter().cloned());
    gone.into_iter()
}

/// A row about a node, with the name under which the console shows it, and its certified scope.
#[derive(serde::Serialize)]
struct Labelled<T> {
    #[serde(flatten)]
    row: T,
    #[serde(skip_serializing_if = "Option::is_none")]
    label: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    scope: Option<String>,
}

fn labelled<T>(node: &Node, id: macula::NodeId, row: T) -> Labelled<T> {
    let mesh = node.operator().mesh();
    Labelled { row, label: mesh.label_of(&id).map(|label| label.to_string()), scope: mesh.scope_of(&id) }
}

fn name_of(node: &Node, member: &Member) -> (String, LiveName) {
    let name = node.operator().name_of(&member.id()).map(|name| name.to_string());
    (member.id().to_string(), LiveName { name, state: member.state.to_string() })
}

/// Returns the members with their positions and paths. Dead members keep their position, so that the map
/// shows which site is down.
fn members(node: &Node, start_ms: u64) -> Result<Rows, Failure> {
    let paths = NodePaths::new(node).with_dead();
    rows(all_members(node).map(|member| {
        let (id, row) = member_of(node, start_ms, &member);
        // Round-trip times are in the view `peers`, so that an idle mesh causes no updates here.
        (id, without("rtt_ms", labelled(node, member.id(), paths.attach(&member.id(), row))))
    }))
}

fn certificates(node: &Node) -> Result<Rows, Failure> {
    let mesh = node.operator().mesh();
    let known = all_members(node).filter_map(|member| mesh.certificate_of(&member.id()));
    rows(known.map(|known| (known.id, LiveCertificate { roles: known.roles, expires_ms: known.expires.0 })))
}

fn member_of(node: &Node, start_ms: u64, member: &Member) -> (String, LiveMember) {
    let (id, LiveName { name, state }) = name_of(node, member);
    let member = LiveMember {
        id: id.clone(),
        name,
        addrs: texts(&member.contact.addrs),
        state,
        since_ms: start_ms + millis(member.since.since_start()),
        incarnation: member.incarnation.0,
        tags: macula::membership::Tags::clone(&member.tags),
        is_self: member.id() == node.node_id(),
        certificate: certificate(node, member),
    };
    (id, member)
}

async fn directory(node: Node, start_ms: u64) -> Result<Rows, Failure> {
    let table = node.operator().routing_table().await?;
    let contact = |known: &TableEntry| LiveContact {
        id: known.contact.id.to_string(),
        seen_ms: start_ms + millis(known.seen.since_start()),
        rtt_us: known.rtt.map(micros),
    };
    rows(table.buckets.iter().map(|bucket| {
        let contacts = bucket.contacts.iter().map(contact).collect();
        let bucket = LiveBucket { shared_bits: bucket.shared_bits, contacts, waiting: bucket.waiting };
        // Zero-padded because keys are sorted as text.
        (format!("{:03}", bucket.shared_bits), bucket)
    }))
}

/// Converts the node's monotonic times to wall-clock times. The offset is cached, since jitter would change
/// every row on each poll.
#[derive(Default)]
struct WallClock {
    start_ms: AtomicU64,
}

impl WallClock {
    /// Returns the start of the node's clock in Unix milliseconds. It changes only when the system clock is
    /// adjusted.
    fn start_ms(&self, node: &Node) -> u64 {
        let start_ms = now_ms().saturating_sub(millis(node.operator().since(Default::default())));
        let before = self.start_ms.load(Ordering::Relaxed);
        if start_ms.abs_diff(before) < CLOCK_SET_MS {
            return before;
        }
        self.start_ms.store(start_ms, Ordering::Relaxed);
        start_ms
    }
}

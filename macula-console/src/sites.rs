//! Handlers for the list of sites.

use std::collections::BTreeMap;

use macula::sites::{BacklogSize, ClonedBoard, Site, SiteHealth, SiteState};
use macula::{Error, Node, NodeId};
use macula_fleet::FleetRollout;
use macula_http::headers::text;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::answer::{Document, json};
use crate::api;
use crate::failure::Failure;
use crate::input::{Body, Path, Query};
use crate::mesh_clients;
use crate::request::Request;
use crate::selection::{Candidate, Candidates, SelectionError, select};

#[derive(Deserialize, JsonSchema)]
pub(crate) struct ListSites {
    /// Whether to return the sites' last answers, instead of asking the live ones.
    #[serde(default)]
    cached: bool,
}

pub(crate) async fn list(
    request: Request,
    Query(ListSites { cached }): Query<ListSites>,
) -> Document<Vec<api::Site>> {
    let operator = request.node.operator();
    let sites = if cached { operator.known_sites() } else { operator.sites().await? };
    json(with_fleet_state(&request.node, &request.shared.rollout, sites))
}

pub(crate) async fn devices(request: Request, Path(site): Path<String>) -> Document<Vec<api::Device>> {
    json(mesh_clients::devices(&request.node, resolve(&request.node, &site)?).await?)
}

/// Lists absent sites too, so that Prometheus reports them as down.
pub(crate) async fn targets(request: Request) -> Document<Vec<api::ScrapeTarget>> {
    let host = text(&request.head.headers, "host").unwrap_or_default();
    let target = |site: Site| {
        let name = site.label().map_or_else(|| site.id.short(), String::from);
        let mut labels = BTreeMap::from([
            ("__metrics_path__".to_owned(), format!("{}{}/metrics", api::REMOTE_PREFIX, site.id)),
            ("instance".to_owned(), name),
            ("node_id".to_owned(), site.id.short()),
        ]);
        for (tag, value) in site.tags {
            let tag = tag.replace(|character: char| !character.is_ascii_alphanumeric(), "_");
            labels.insert(format!("__meta_macula_tag_{tag}"), value);
        }
        api::ScrapeTarget { targets: vec![host.to_owned()], labels }
    };
    let sites = request.node.operator().known_sites().into_iter();
    json(sites.filter(|site| site.state != SiteState::Revoked).map(target).collect())
}

/// Returns the sites without asking them, and without the times that would change with each poll.
pub(crate) fn for_live_view(node: &Node, rollout: &FleetRollout) -> Vec<api::Site> {
    let mut sites = with_fleet_state(node, rollout, node.operator().known_sites());
    for site in &mut sites {
        site.last_seen_ms.take_if(|_| site.state == "alive");
        site.last_message_ms.take_if(|_| site.is_self);
    }
    sites
}

/// Converts sites, and adds the progress of their settings and replacements.
fn with_fleet_state(node: &Node, rollout: &FleetRollout, sites: Vec<Site>) -> Vec<api::Site> {
    let replaced = node.operator().mesh().replaced_boards();
    let convert = |site: Site| {
        let (settings, problem) = rollout.state_of(site.id).unzip();
        let is_being_replaced = replaced.iter().any(|(id, _)| *id == site.id);
        let own_keys = rollout.own_keys_of(site.id);
        api::Site {
            settings,
            settings_problem: problem.flatten(),
            own_keys,
            is_being_replaced,
            ..to_api(node, site)
        }
    };
    sites.into_iter().map(convert).collect()
}

pub(crate) async fn retire(
    request: Request,
    Path(site): Path<String>,
    Body(api::RetireSite { force }): Body<api::RetireSite>,
) -> Document<api::SiteRetired> {
    let operator = request.node.operator();
    let id = resolve(&request.node, &site)?;
    let outcome = operator.retire_site(id, force).await;
    request.shared.http_server.streams.recheck();
    let retired = outcome.map_err(|error| match error {
        Error::Durable(_) => Failure::from(error).hint(Some(
            "the site is revoked, but a restart may undo that; repair or free the disk, and repeat the command with the site's id",
        )),
        error => error.into(),
    })?;
    let subscriptions = retired.backlogs.into_iter().map(|backlog| api::RetiredSubscription {
        name: backlog.name,
        realm: backlog.realm.to_string(),
        messages: backlog.messages,
        bytes: backlog.bytes,
    });
    json(api::SiteRetired {
        id: id.to_string(),
        name: operator.mesh().label_of(&id).map(|name| name.to_string()),
        subscriptions: subscriptions.collect(),
        sessions: retired.sessions,
        session_messages: retired.session_messages,
        everywhere: retired.is_everywhere,
        holds_key: retired.holds_key,
    })
}

pub(crate) async fn adopt(request: Request, Path(site): Path<String>) -> Document<api::ClonedBoard> {
    let site = resolve(&request.node, &site)?;
    json(clone_to_api(request.node.operator().mesh().adopt_clone(site).await?))
}

fn clone_to_api(clone: ClonedBoard) -> api::ClonedBoard {
    api::ClonedBoard {
        description: clone.to_string(),
        host_name: clone.host_name,
        address: clone.address.map(|address| address.to_string()),
        served_from_ms: clone.served.map(|(start, _)| start.0),
        served_until_ms: clone.served.map(|(_, end)| end.0),
    }
}

/// Finds a site by id, unique id prefix or name. No site is preferred to another with the same name.
fn resolve(node: &Node, text: &str) -> Result<NodeId, Failure> {
    let operator = node.operator();
    let mut candidates = Candidates::new();
    // Retiring a site again completes a retirement that was interrupted.
    for id in operator.mesh().revoked() {
        let name = operator.mesh().label_of(&id).map(|name| name.to_string());
        let retired = Candidate { name, state: "retired".into(), is_former: true, ..Candidate::default() };
        candidates.insert(id.to_string(), retired);
    }
    for site in operator.known_sites() {
        let listed = Candidate {
            name: site.name,
            scope: site.scope,
            state: site.state.to_string(),
            ..Candidate::default()
        };
        candidates.insert(site.id.to_string(), listed);
    }
    let failure = |error: SelectionError| match error {
        SelectionError::Ambiguous { .. } => Failure::invalid(error)
            .hint(Some("give the id instead; `macula_ctl sites` shows when each was last seen")),
        _ => Failure::not_found(error.to_string()).hint(Some("`macula_ctl sites` lists names and ids")),
    };
    let site = select(text, &candidates).map_err(failure)?;
    if let Some(text) = site.short_prefix {
        let why =
            format!("no site has the name `{text}`; to retire one by its id, give at least 4 characters");
        return Err(Failure::not_found(why));
    }
    site.id.parse::<NodeId>().map_err(Failure::invalid)
}

fn to_api(node: &Node, site: Site) -> api::Site {
    let is_self = site.id == node.node_id();
    let report = site.report.as_ref();
    let size = |size: BacklogSize| api::SiteBacklog { messages: size.messages, bytes: size.bytes };
    let health = report.map(|report| match report.health {
        SiteHealth::Healthy => "healthy",
        SiteHealth::Degraded => "degraded",
        _ => "unhealthy",
    });
    api::Site {
        id: site.id.to_string(),
        name: site.name,
        is_server: site.is_server,
        is_self,
        state: site.state.to_string(),
        last_seen_ms: site.last_seen.map(|at| at.0),
        last_seen_is_approximate: site.is_last_seen_approximate,
        version: site.version,
        address: site.address.map(|address| address.to_string()),
        path: site.path.as_ref().map(|path| path.kind.to_string()),
        via: site.path.and_then(|path| path.relay).map(|relay| relay.to_string()),
        backlog: size(site.backlog),
        health: health.map(Into::into),
        failed_checks: report.map(|report| report.failed_checks.clone()).unwrap_or_default(),
        outbox: report.map(|report| size(report.outbox)),
        failing_plugins: report.map(|report| report.failing_plugins.clone()).unwrap_or_default(),
        tags: site.tags,
        disk_free_bytes: report.and_then(|report| report.disk_free_bytes),
        memory_free_bytes: report.and_then(|report| report.memory_free_bytes),
        clients: report.map(|report| report.clients),
        session_messages: report.and_then(|report| report.session_messages),
        lost_messages: report.map(|report| report.lost_messages),
        reported_ms: report.map(|report| report.at_ms).filter(|_| !is_self),
        scope: site.scope,
        former_scopes: node.operator().mesh().site_names(&site.id).into_iter().skip(1).collect(),
        has_default_name: node.operator().mesh().has_default_name(&site.id),
        last_message_ms: report.and_then(|it| it.at_ms.checked_sub(it.quiet_secs?.checked_mul(1_000)?)),
        settings: None,
        settings_problem: None,
        own_keys: BTreeMap::new(),
        is_being_replaced: false,
        clones: site.clones.into_iter().map(clone_to_api).collect(),
        error: site.query_error.map(|error| error.to_string()),
    }
}

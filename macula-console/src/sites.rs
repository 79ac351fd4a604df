//! Handlers for the list of sites.

use macula::sites::{BacklogSize, Site, SiteHealth, SiteState};
use macula::{Node, NodeId};
use schemars::JsonSchema;
use serde::Deserialize;

use crate::answer::{Document, json};
use crate::api;
use crate::failure::Failure;
use crate::input::{Body, Path, Query};
use crate::request::Request;

/// Minimum length of an id prefix, so that a mistyped name does not select a site.
const PREFIX_CHARS_MIN: usize = 4;

/// Maximum number of candidates listed in an error.
const CANDIDATES_MAX: usize = 8;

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
    json(sites.into_iter().map(|site| to_api(&request.node, site)).collect())
}

/// Returns the sites without asking them, and without the times that would change with each poll.
pub(crate) fn for_live_view(node: &Node) -> Vec<api::Site> {
    let convert = |mut site: Site| {
        site.last_seen.take_if(|_| site.state == SiteState::Alive);
        to_api(node, site)
    };
    node.operator().known_sites().into_iter().map(convert).collect()
}

pub(crate) async fn retire(
    request: Request,
    Path(site): Path<String>,
    Body(api::RetireSite { force }): Body<api::RetireSite>,
) -> Document<api::SiteRetired> {
    let operator = request.node.operator();
    let id = resolve(&request.node, &site)?;
    let retired = operator.retire_site(id, force).await?;
    request.shared.http_server.streams.recheck();
    let subscriptions = retired.backlogs.into_iter().map(|backlog| api::RetiredSubscription {
        name: backlog.name,
        realm: backlog.realm.to_string(),
        messages: backlog.messages,
        bytes: backlog.bytes,
    });
    json(api::SiteRetired {
        id: id.to_string(),
        name: operator.name_of(&id).map(|name| name.to_string()),
        subscriptions: subscriptions.collect(),
        sessions: retired.sessions,
        session_messages: retired.session_messages,
        everywhere: retired.is_everywhere,
        holds_key: retired.holds_key,
    })
}

/// Finds a site by id, unique id prefix or name. No site is preferred to another with the same name.
fn resolve(node: &Node, text: &str) -> Result<NodeId, Failure> {
    if let Ok(id) = text.parse() {
        return Ok(id);
    }
    let operator = node.operator();
    let is_meant = |id: &NodeId, name: Option<&str>| {
        name == Some(text) || text.len() >= PREFIX_CHARS_MIN && id.to_string().starts_with(text)
    };
    let listed = operator.known_sites().into_iter().filter(|site| is_meant(&site.id, site.name.as_deref()));
    let mut found: Vec<_> = listed.map(|site| (site.id, site.state.as_str())).collect();
    if found.is_empty() {
        // Retiring a site again completes a retirement that was interrupted.
        let revoked = operator.mesh().revoked().into_iter();
        let meant = revoked.filter(|id| is_meant(id, operator.name_of(id).as_deref()));
        found.extend(meant.map(|id| (id, "retired")));
    }
    let text = text.escape_debug();
    match &found[..] {
        [(id, _)] => Ok(*id),
        [] => Err(Failure::not_found(format!("no site has the name `{text}` or an id that starts with it"))
            .hint(Some("`macula_ctl sites` lists names and ids"))),
        several => {
            let shown = several.iter().take(CANDIDATES_MAX).map(|(id, state)| format!("{id} ({state})"));
            let shown = shown.collect::<Vec<_>>().join(", ");
            Err(Failure::invalid(format!("`{text}` matches {} sites: {shown}", several.len()))
                .hint(Some("give the id instead; `macula_ctl sites` shows when each was last seen")))
        }
    }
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
        reported_ms: report.map(|report| report.at_ms).filter(|_| !is_self),
        error: site.query_error.map(|error| error.to_string()),
    }
}

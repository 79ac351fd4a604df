//! The route table: path, required role, handler and summary of every route.
//!
//! To add a route, write a handler and list it here. `GET /openapi.json` is generated from the handler's
//! parameter types ([`Query`](macula_http::input::Query), [`Body`](macula_http::input::Body),
//! [`Path`](macula_http::input::Path)) and its return type ([`Document`](macula_http::answer::Document),
//! [`Stream`](macula_http::answer::Stream)).

use std::sync::Arc;

use axum::Router;
use axum::extract::{DefaultBodyLimit, Request as HttpRequest};
use axum::middleware::{from_fn, from_fn_with_state};
use axum::response::Response;
use macula::Node;
use macula_fleet::{FleetRollout, SiteSettings};
use macula_http::name_nodes;
use macula_http::route::{delete, get, patch, post, put};

use crate::access;
use crate::api::REMOTE_PREFIX;
use crate::caller::{Access, Caller};
use crate::calls;
use crate::control::Control;
use crate::failure::Failure;
use crate::forward::forward;
use crate::http::{HttpServer, StillAdmitted};
use crate::id_table::IdTable;
use crate::listener::restrict_reserve;
use crate::live::{self, Sources};
use crate::request::Request;
use crate::serve;
use crate::shared::Shared;
use crate::{
    authz, clients, config, durable, events, fleet, groups, health, members, mesh, mesh_clients, messages,
    node, openapi, plugins, previews, queues, retained, services, shares, sites, state, survey, web,
};

/// Maximum request size as a multiple of `pubsub.payload_bytes_max`. JSON escaping can inflate a payload up to sixfold.
const REQUEST_SIZE_FACTOR: usize = 8;

const PUBLIC: Access = Access::PUBLIC;
const VIEWER: Access = Access::VIEWER;
const OPERATOR_READ: Access = Access::OPERATOR_READ;
const OPERATOR: Access = Access::OPERATOR;
const LOCAL: Access = Access::LOCAL;

impl Shared {
    pub(crate) fn new(node: &Node, control: Control) -> Arc<Self> {
        let servers = IdTable::new();
        let calls = IdTable::new();
        let site_settings = SiteSettings::open(node);
        let rollout = FleetRollout::open(node);
        let sources = Sources::new(rollout.clone());
        Arc::new(Self {
            node: node.downgrade(),
            request_bytes_max: REQUEST_SIZE_FACTOR * node.operator().config().pubsub.payload_bytes_max,
            control,
            router,
            servers,
            calls,
            sources,
            http_server: HttpServer::new(node),
            rollout,
            history: macula_history::History::new(node),
            site_settings,
        })
    }
}

/// A route with the rights that it needs.
type Route = macula_http::Route<Request, Access>;

type Section = macula_http::Section<Request, Access>;

pub(crate) fn sections() -> Vec<Section> {
    vec![
        Section { name: "node", routes: node_routes() },
        Section { name: "configuration", routes: configuration_routes() },
        Section { name: "members", routes: members_routes() },
        Section { name: "fleet", routes: fleet_routes() },
        Section { name: "directory", routes: directory_routes() },
        Section { name: "messages", routes: messages_routes() },
        Section { name: "durable", routes: durable_routes() },
        Section { name: "calls", routes: calls_routes() },
        Section { name: "coordination", routes: coordination_routes() },
        Section { name: "state", routes: state_routes() },
        Section { name: "clients", routes: clients_routes() },
        Section { name: "plugins", routes: plugins_routes() },
        Section { name: "access", routes: access_routes() },
        Section { name: "sessions", routes: sessions_routes() },
    ]
}

fn node_routes() -> Vec<Route> {
    vec![
        get("/v1/status", VIEWER, node::status, "Returns the node's status."),
        get("/v1/check", VIEWER, node::check, "Runs diagnostic checks."),
        get("/v1/check/production", VIEWER, node::check_production, "Runs the production checklist."),
        get(
            "/v1/events",
            VIEWER,
            events::events,
            "Streams the node's recent events, and optionally new ones.",
        ),
        get("/v1/log", OPERATOR_READ, events::log, "Returns the last lines of the process's log."),
        get("/v1/log/follow", OPERATOR_READ, events::follow_log, "Streams the process's log."),
        put("/v1/log", OPERATOR, config::set_log, "Sets the log level."),
        post("/v1/stop", LOCAL, node::stop, "Stops the node."),
        post("/v1/restart", OPERATOR, config::restart, "Shuts the node down and starts it again."),
        get("/v1/backup", LOCAL, crate::backup::backup, "Streams a backup, with the node's secrets."),
        post(
            "/v1/resume",
            OPERATOR,
            crate::backup::resume,
            "Lets a restored node stop waiting for other members.",
        ),
        get("/v1/health", VIEWER, health::report, "Returns the health report."),
        get(
            "/health",
            VIEWER,
            health::health,
            "Returns the health report, with status 503 if the node is unhealthy.",
        ),
        get("/health/live", PUBLIC, health::live, "Reports whether the node is live."),
        get("/health/ready", PUBLIC, health::ready, "Reports whether the node is ready for work."),
        get("/metrics", VIEWER, health::metrics, "Returns metrics in OpenMetrics or Prometheus format."),
        get("/v1/live", VIEWER, live::live, "Streams live views for the web console."),
        get("/openapi.json", PUBLIC, openapi::page, "Returns this OpenAPI document."),
    ]
}

fn configuration_routes() -> Vec<Route> {
    vec![
        get("/v1/config", VIEWER, config::list, "Lists all configuration keys and their values."),
        patch("/v1/config", OPERATOR, config::set_all, "Sets several configuration keys atomically."),
        get("/v1/config/{key}", VIEWER, config::get, "Returns one configuration key."),
        put("/v1/config/{key}", OPERATOR, config::set, "Sets a key until the node stops, or saves it."),
        delete("/v1/config", OPERATOR, config::unset, "Removes the saved and run-time values of keys."),
    ]
}

fn members_routes() -> Vec<Route> {
    vec![
        get("/v1/members", VIEWER, members::members, "Lists the members of the mesh."),
        get("/v1/members/events", VIEWER, members::events, "Streams the member list and its changes."),
        get("/v1/sites", VIEWER, sites::list, "Lists every enrolled node that has not been retired."),
        get("/v1/sites/targets", VIEWER, sites::targets, "Lists the sites as scrape targets for Prometheus."),
        get(
            "/v1/forward",
            LOCAL,
            services::connect,
            "Connects to a site's TCP service. Only available on the Unix socket.",
        ),
        get("/v1/sites/{site}/devices", VIEWER, sites::devices, "Asks a site for its clients' activity."),
        post("/v1/sites/{site}/rename", OPERATOR, fleet::rename, "Renames a site or a waiting board."),
        post("/v1/sites/{site}/retire", OPERATOR, sites::retire, "Retires a site, given by name or id."),
        get("/v1/names", VIEWER, members::names, "Returns the members' names by id."),
        get(
            "/v1/labels",
            VIEWER,
            members::labels,
            "Returns each node's certified scope, or else its name, by id.",
        ),
        get("/v1/tags", VIEWER, members::tags, "Returns the node's tags."),
        patch("/v1/tags", OPERATOR, members::change_tags, "Changes the node's tags."),
        get("/v1/peers", VIEWER, node::peers, "Lists open connections."),
        get("/v1/seeds", VIEWER, node::seeds, "Lists the node's seeds."),
        post("/v1/seeds", OPERATOR, node::seed_add, "Adds a seed."),
        delete("/v1/seeds", OPERATOR, node::seed_remove, "Removes a seed."),
        post("/v1/join", OPERATOR, node::join, "Joins the mesh of another node."),
        post("/v1/leave", LOCAL, node::leave, "Leaves the mesh."),
    ]
}

fn fleet_routes() -> Vec<Route> {
    vec![
        get("/v1/fleet", LOCAL, fleet::file, "Returns the applied fleet file."),
        put("/v1/fleet", OPERATOR, fleet::apply, "Applies a fleet file to all sites."),
        post(
            "/v1/fleet/tickets",
            LOCAL,
            fleet::invite,
            "Creates a ticket that gives each board its own scope.",
        ),
        get("/v1/fleet/sites/{name}", LOCAL, fleet::site, "Returns a site's part of the fleet file."),
        get("/v1/fleet/users", VIEWER, fleet::users, "Lists the fleet file's users with their sites."),
        get("/v1/fleet/boards", VIEWER, fleet::waiting, "Lists the boards that wait for a decision."),
        put("/v1/fleet/approvals/{name}", OPERATOR, fleet::approve, "Approves a board, given by name or id."),
        post("/v1/sites/{site}/adopt", OPERATOR, sites::adopt, "Makes a site's clone its board."),
        put("/v1/fleet/replacements/{name}", OPERATOR, fleet::replace, "Lets a new board replace a site's."),
        post(
            "/v1/fleet/replacements/{name}/sessions",
            OPERATOR,
            fleet::collect_sessions,
            "Copies a replaced board's sessions.",
        ),
        delete("/v1/fleet/replacements/{name}", OPERATOR, fleet::keep, "Cancels the replacement of a board."),
        get(
            "/v1/assignment",
            OPERATOR_READ,
            fleet::assignment,
            "Returns whether this site has its settings.",
        ),
        put("/v1/assignment", OPERATOR, fleet::assign, "Gives this site its part of the fleet file."),
    ]
}

fn directory_routes() -> Vec<Route> {
    vec![
        get("/v1/routing-table", VIEWER, node::routing_table, "Lists the buckets of the routing table."),
        get("/v1/lookup", VIEWER, node::lookup, "Runs a directory lookup and reports each request."),
    ]
}

fn messages_routes() -> Vec<Route> {
    vec![
        get(
            "/v1/survey",
            VIEWER,
            survey::survey,
            "Lists the subscriptions and procedures of this node and up to 64 others.",
        ),
        get("/v1/subscriptions", VIEWER, node::subscriptions, "Lists the node's subscriptions."),
        get("/v1/subscribe", VIEWER, messages::subscribe, "Streams messages until the client disconnects."),
        get("/v1/previews", VIEWER, previews::previews, "Streams the first 16 KiB of each message."),
        get("/v1/trees", VIEWER, node::trees, "Lists the fan-out trees that the node is in."),
        post("/v1/publish", OPERATOR, messages::publish, "Publishes a message."),
        post(
            "/v1/publish-acknowledged",
            OPERATOR,
            messages::publish_acknowledged,
            "Publishes a message and waits for its subscribers to acknowledge it.",
        ),
        post(
            "/v1/publish-retained",
            OPERATOR,
            messages::publish_retained,
            "Publishes a message and retains it for later subscribers.",
        ),
        post(
            "/v1/publish-retained-acknowledged",
            OPERATOR,
            messages::publish_retained_acknowledged,
            "Publishes and retains a message, and waits for its subscribers to acknowledge it.",
        ),
        get("/v1/retained", VIEWER, retained::list, "Returns the retained values that match a pattern."),
        delete("/v1/retained", OPERATOR, messages::clear_retained, "Clears the retained value of a topic."),
        post(
            "/v1/retained/clear",
            OPERATOR,
            retained::clear_matching,
            "Clears the retained values that match a pattern.",
        ),
        post(
            "/v1/trace/publish",
            VIEWER,
            crate::trace::publish,
            "Publishes a message and traces its delivery. Viewers may only do a dry run.",
        ),
    ]
}

fn durable_routes() -> Vec<Route> {
    vec![
        get("/v1/durable", VIEWER, durable::list, "Lists durable subscriptions and their backlogs."),
        post(
            "/v1/durable/{name}/messages",
            OPERATOR,
            durable::pull,
            "Acknowledges messages of a durable subscription and returns the next ones.",
        ),
        delete(
            "/v1/durable/{name}",
            OPERATOR,
            durable::delete,
            "Deletes a durable subscription and its backlogs.",
        ),
        post(
            "/v1/durable/{name}/move",
            OPERATOR,
            durable::move_here,
            "Moves another node's durable subscription to this node, with its backlogs.",
        ),
        post(
            "/v1/durable/{name}/assign",
            OPERATOR,
            durable::assign,
            "Moves a durable subscription to another node, once that node has one of the same name.",
        ),
        get(
            "/v1/losses",
            VIEWER,
            durable::losses,
            "Lists the messages that were lost since the list was cleared.",
        ),
        delete("/v1/losses", OPERATOR, durable::clear_losses, "Clears the list of losses, and returns it."),
        get("/v1/outbox", VIEWER, durable::outbox, "Lists the backlogs for other nodes."),
        delete(
            "/v1/outbox",
            OPERATOR,
            durable::discard,
            "Drops this node's backlogs for another node, or those of all nodes.",
        ),
    ]
}

fn calls_routes() -> Vec<Route> {
    vec![
        get("/v1/registrations", VIEWER, node::registrations, "Lists the procedures that the node offers."),
        get("/v1/providers", VIEWER, calls::providers, "Lists the nodes that offer a procedure."),
        post("/v1/call", OPERATOR, calls::call, "Calls a procedure."),
        post("/v1/call-stream", OPERATOR, calls::call_stream, "Calls a procedure and streams its result."),
        post(
            "/v1/trace/call",
            VIEWER,
            crate::trace::call,
            "Calls a procedure and traces the call. Viewers may only do a dry run.",
        ),
        post("/v1/call-stream/{id}", OPERATOR, calls::parts, "Sends the next parts of a call's request."),
        get("/v1/serve", OPERATOR, serve::serve, "Registers a procedure until the client disconnects."),
        post("/v1/serve/{id}", OPERATOR, serve::reply, "Replies to a call."),
        get("/v1/serve/{id}/{call}/parts", OPERATOR, serve::parts, "Streams the parts of a call's request."),
    ]
}

fn coordination_routes() -> Vec<Route> {
    vec![
        get("/v1/groups", VIEWER, groups::groups, "Lists the consensus group of each realm."),
        post(
            "/v1/groups/manage",
            OPERATOR,
            groups::manage,
            "Adds or removes a voter, or transfers leadership.",
        ),
        post("/v1/groups/abandon", OPERATOR, groups::abandon, "Abandons the node's membership of a group."),
        post("/v1/groups/recover", OPERATOR, groups::recover, "Creates a new group from the node's copy."),
        get("/v1/elections", VIEWER, groups::elections, "Lists elections and their leaders."),
        get("/v1/elections/observe", VIEWER, groups::observe, "Streams an election's leader changes."),
        get(
            "/v1/elections/campaign",
            OPERATOR,
            groups::campaign,
            "Campaigns in an election until the client disconnects.",
        ),
        post("/v1/elections/resign", OPERATOR, groups::resign, "Ends the node's candidacy."),
        get("/v1/locks", VIEWER, groups::locks, "Lists locks and their holders."),
        get("/v1/locks/hold", OPERATOR, groups::hold, "Holds a lock until the client disconnects."),
        get("/v1/logs", VIEWER, groups::logs, "Lists logs."),
        get("/v1/logs/read", VIEWER, groups::read, "Reads entries of a log."),
        get("/v1/logs/history", VIEWER, queues::history, "Reads captured messages by topic and time."),
        get("/v1/logs/tail", VIEWER, groups::tail, "Streams a log's entries as they are appended."),
        post("/v1/logs/append", OPERATOR, groups::append, "Appends entries to a log."),
        post(
            "/v1/logs/append_fenced",
            OPERATOR,
            groups::append_fenced,
            "Appends entries, unless the log has one with a newer fencing token.",
        ),
        post("/v1/logs/retain", OPERATOR, groups::retain, "Sets a log's retention limits."),
        post("/v1/logs/delete", OPERATOR, groups::delete_log, "Deletes a log."),
        get(
            "/v1/logs/usage",
            VIEWER,
            shares::usage,
            "Returns the age of a log's entries, and each site's part.",
        ),
        post("/v1/logs/share", OPERATOR, shares::share, "Divides a log's size limit among its sites."),
        post("/v1/logs/sites/delete", OPERATOR, shares::delete_site, "Deletes a site's entries from a log."),
        get("/v1/logs/captures", VIEWER, queues::captures, "Lists a log's capture, if it has one."),
        post("/v1/logs/captures", OPERATOR, queues::start_capture, "Stores matching messages in a log."),
        post("/v1/logs/captures/stop", OPERATOR, queues::stop_capture, "Ends a log's capture."),
        get("/v1/logs/consumers", VIEWER, queues::consumers, "Lists a log's consumers."),
        post("/v1/logs/consumers", OPERATOR, queues::open_consumer, "Creates or changes a consumer."),
        post("/v1/logs/consumers/pull", OPERATOR, queues::pull, "Takes entries from a consumer."),
        post("/v1/logs/consumers/settle", OPERATOR, queues::settle, "Acknowledges entries, or fails them."),
        post("/v1/logs/consumers/delete", OPERATOR, queues::delete_consumer, "Deletes a consumer."),
    ]
}

fn state_routes() -> Vec<Route> {
    vec![
        get("/v1/state", VIEWER, state::list, "Lists shared state."),
        get("/v1/state/get", VIEWER, state::get, "Returns one object or map field."),
        get("/v1/state/watch", VIEWER, state::watch, "Streams an object's content and its changes."),
        post("/v1/state/change", OPERATOR, state::change, "Changes shared state."),
    ]
}

fn clients_routes() -> Vec<Route> {
    vec![
        get("/v1/clients", VIEWER, clients::clients, "Lists the gateway's clients."),
        delete("/v1/clients", OPERATOR, clients::disconnect, "Disconnects clients of a user."),
        get("/v1/gateways/clients", VIEWER, mesh_clients::list, "Lists the clients of all gateways."),
        delete(
            "/v1/gateways/clients",
            OPERATOR,
            mesh_clients::disconnect,
            "Disconnects clients of any gateway.",
        ),
        get("/v1/links", VIEWER, clients::links, "Lists the links to other meshes."),
        get("/v1/users", VIEWER, clients::users, "Lists the users that have a gateway password."),
        put("/v1/users", OPERATOR, clients::set_user, "Sets a user's password."),
        delete("/v1/users", OPERATOR, clients::remove_user, "Removes a user's password."),
    ]
}

fn plugins_routes() -> Vec<Route> {
    vec![
        get("/v1/plugins", VIEWER, plugins::list, "Lists plugins and their status on each node."),
        get("/v1/plugins/{name}", VIEWER, plugins::get, "Returns one plugin and its status on each node."),
        put(
            "/v1/plugins/{name}",
            OPERATOR,
            plugins::deploy,
            "Adds a plugin, or replaces its module and options.",
        ),
        delete(
            "/v1/plugins/{name}",
            OPERATOR,
            plugins::remove,
            "Removes a plugin with its state and backlog.",
        ),
        post(
            "/v1/plugins/{name}/rollback",
            OPERATOR,
            plugins::rollback,
            "Deploys a plugin's previous module and options as a new version.",
        ),
        get(
            "/v1/plugins/{name}/logs",
            VIEWER,
            plugins::logs,
            "Returns a plugin's recent log lines on one node.",
        ),
    ]
}

fn access_routes() -> Vec<Route> {
    vec![
        get("/v1/authz", VIEWER, authz::status, "Returns the status of the authorization policy."),
        get("/v1/authz/deployment", VIEWER, authz::deployment, "Returns the mesh's policy and its progress."),
        put("/v1/authz/deployment", LOCAL, authz::deploy, "Signs a policy and sends it to all members."),
        delete("/v1/authz/deployment", LOCAL, authz::withdraw, "Withdraws the mesh's policy."),
        post("/v1/authz/preview", LOCAL, authz::preview, "Returns what a policy would stop."),
        get("/v1/authz/explain", VIEWER, authz::explain, "Explains an authorization decision."),
        get("/v1/mesh", VIEWER, mesh::show, "Returns the mesh's admission settings."),
        post("/v1/mesh", OPERATOR, mesh::create, "Creates a certificate authority for the mesh."),
        post("/v1/mesh/join", OPERATOR, mesh::join, "Redeems a ticket for a certificate."),
        post("/v1/mesh/close", OPERATOR, mesh::close, "Requires a certificate from every node."),
        post("/v1/mesh/open", LOCAL, mesh::open, "Admits nodes without a certificate."),
        post("/v1/mesh/renew", OPERATOR, mesh::renew, "Renews the node's certificate."),
        post("/v1/mesh/rotate", OPERATOR, mesh::rotate, "Rotates the authority's key."),
        post("/v1/mesh/retire", OPERATOR, mesh::retire, "Stops trusting the authority's former key."),
        post("/v1/mesh/rekey", OPERATOR, mesh::rekey, "Replaces the members' realm keys."),
        post("/v1/mesh/revoke", OPERATOR, mesh::revoke, "Revokes the certificates of a node."),
        get(
            "/v1/mesh/export",
            LOCAL,
            mesh::export,
            "Exports the authority's certificate, and optionally its key.",
        ),
        post("/v1/mesh/import", OPERATOR, mesh::import, "Imports an exported authority."),
        post("/v1/mesh/passphrase", OPERATOR, mesh::protect, "Sets the passphrase of the authority's key."),
        post("/v1/mesh/unlock", OPERATOR, mesh::unlock, "Unlocks the authority's key with its passphrase."),
        get(
            "/v1/mesh/tickets",
            OPERATOR_READ,
            mesh::tickets,
            "Lists the tickets of this node, without their secrets.",
        ),
        post("/v1/mesh/tickets", LOCAL, mesh::invite, "Creates a ticket for joining the mesh."),
        delete("/v1/mesh/tickets", OPERATOR, mesh::withdraw, "Withdraws a ticket."),
    ]
}

/// Returns the routes for the web console's files, which the OpenAPI document omits.
fn console_routes() -> Vec<Route> {
    vec![
        get("/", PUBLIC, web::index, "Returns the web console's page."),
        get("/web/{hash}/{*file}", PUBLIC, web::file, "Returns a file of the web console."),
    ]
}

fn sessions_routes() -> Vec<Route> {
    vec![
        get("/v1/session", VIEWER, access::session, "Returns the authenticated client."),
        post(
            "/v1/session",
            PUBLIC.only_local(),
            access::sign_in,
            "Signs in a browser with a token or a code, and sets a cookie.",
        ),
        delete("/v1/session", VIEWER.only_local(), access::sign_out, "Signs out."),
        post(
            "/v1/console",
            LOCAL,
            access::console,
            "Creates a one-time sign-in link. Only available on the Unix socket.",
        ),
        delete("/v1/console", OPERATOR, access::close_console, "Signs out all browsers."),
        get(
            "/v1/tokens",
            OPERATOR_READ,
            access::tokens,
            "Lists the tokens of this node, without their secrets.",
        ),
        post("/v1/tokens", LOCAL, access::create_token, "Creates a token."),
        delete("/v1/tokens", OPERATOR, access::revoke_tokens, "Revokes one token or all tokens of a user."),
    ]
}

/// Builds the router. A request without a [`Caller`] extension is treated as anonymous.
pub(crate) fn router(shared: Arc<Shared>) -> Router {
    let routes = sections().into_iter().flat_map(|section| section.routes).chain(console_routes());
    let node = shared.node.clone();
    let bytes_max = shared.request_bytes_max;
    let forwarding = shared.clone();
    let admit = move |mut request: HttpRequest, access: Access| {
        let shared = shared.clone();
        async move {
            let caller = request.extensions().get::<Caller>().cloned().unwrap_or_else(Caller::anonymous);
            caller.admit(access)?;
            if plugins::is_deployment(&request) {
                DefaultBodyLimit::max(plugins::DEPLOYMENT_BYTES_MAX).apply(&mut request);
            }
            let request = Request::receive(request, caller, shared).await?;
            // The credentials may have been revoked while the client was sending the body.
            if let Some(admitted) = request.head.extensions.get::<StillAdmitted>() {
                admitted.check()?;
            }
            if let Some(remote) = &request.caller.remote {
                remote.describe_body(&request.body);
                remote.check()?;
            }
            Ok(request)
        }
    };
    macula_http::router(routes, admit)
        .fallback(move |request| unknown(forwarding.clone(), request))
        .layer(from_fn_with_state(node, name_nodes))
        .layer(DefaultBodyLimit::max(bytes_max))
        .layer(from_fn(restrict_reserve))
}

async fn unknown(shared: Arc<Shared>, request: HttpRequest) -> Result<Response, Failure> {
    if request.uri().path().starts_with(REMOTE_PREFIX) {
        return forward(shared, request).await;
    }
    Err(Failure::not_found("the admin API has no such page"))
}

#[cfg(test)]
#[path = "routes_test.rs"]
mod tests;

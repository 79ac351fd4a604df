//! All routes: path, who may use it, who answers, and what it does.
//!
//! A new route is one line here and a handler. Its parameters ([`Query`](macula_http::input::Query), [`Body`](macula_http::input::Body),
//! [`Path`](macula_http::input::Path)) and its result ([`Document`](macula_http::answer::Document),
//! [`Stream`](macula_http::answer::Stream)) are also what `GET /openapi.json` says about it.

use std::sync::Arc;

use axum::Router;
use axum::extract::{DefaultBodyLimit, Request as HttpRequest};
use axum::middleware::from_fn;
use macula::authorization::AdminLevel;
use macula::{Node, WeakNode};
use macula_http::route::{delete, get, patch, post, put};

use crate::access;
use crate::admin::Control;
use crate::caller::Caller;
use crate::calls::{self, PartsOfCall};
use crate::failure::Failure;
use crate::listener::spare_reserve;
use crate::live::{self, Sources};
use crate::numbered::Numbered;
use crate::port::{Door, StillAdmitted};
use crate::request::Request;
use crate::serve::{self, Server};
use crate::{
    authz, clients, events, groups, health, members, mesh, messages, node, openapi, state, survey, web,
};

/// Longest request. A payload of 1 MiB takes up to six times as much if each of its characters has to be escaped.
const REQUEST_BYTES_MAX: usize = 8 * 1024 * 1024;

/// For routes that tell nothing about the node.
const ANYBODY: Option<AdminLevel> = None;

/// For routes that show something, and change nothing.
const VIEWER: Option<AdminLevel> = Some(AdminLevel::Viewer);

/// For routes that change something, or show what lets others change it.
const OPERATOR: Option<AdminLevel> = Some(AdminLevel::Operator);

/// What requests share.
pub(crate) struct Shared {
    pub(crate) node: WeakNode,
    pub(crate) control: Control,
    /// Clients that serve a procedure.
    pub(crate) servers: Arc<Numbered<Arc<Server>>>,
    /// Calls of clients that send their request in parts.
    pub(crate) calls: Arc<Numbered<PartsOfCall>>,
    /// What tabs of the web console show.
    pub(crate) sources: Sources,
    pub(crate) door: Door,
}

impl Shared {
    pub(crate) fn new(node: &Node, control: Control) -> Arc<Self> {
        let servers = Numbered::new();
        let calls = Numbered::new();
        let sources = Sources::default();
        Arc::new(Self { node: node.downgrade(), control, servers, calls, sources, door: Door::new(node) })
    }
}

/// A route, and what its user must at least be; `None`: it is for anybody.
type Route = macula_http::Route<Request, Option<AdminLevel>>;

type Section = macula_http::Section<Request, Option<AdminLevel>>;

pub(crate) fn sections() -> Vec<Section> {
    vec![
        Section { name: "node", routes: of_node() },
        Section { name: "configuration", routes: of_configuration() },
        Section { name: "members", routes: of_members() },
        Section { name: "directory", routes: of_directory() },
        Section { name: "messages", routes: of_messages() },
        Section { name: "calls", routes: of_calls() },
        Section { name: "coordination", routes: of_coordination() },
        Section { name: "state", routes: of_state() },
        Section { name: "clients", routes: of_clients() },
        Section { name: "access", routes: of_access() },
        Section { name: "sessions", routes: of_sessions() },
    ]
}

fn of_node() -> Vec<Route> {
    vec![
        get("/v1/status", VIEWER, node::status, "Shows how the node is."),
        get("/v1/check", VIEWER, node::check, "Looks for what may keep the node from working."),
        get("/v1/check/production", VIEWER, node::check_production, "Goes through the production checklist."),
        get(
            "/v1/events",
            VIEWER,
            events::events,
            "Shows what happened to the node lately and, if asked to, each new event.",
        ),
        get("/v1/log", OPERATOR, events::log, "Shows the last lines of the process's log."),
        put("/v1/log", OPERATOR, node::log, "Changes what is logged."),
        post("/v1/stop", OPERATOR, node::stop, "Stops the node."),
        get("/v1/health", VIEWER, health::report, "Shows all that the node's health depends on."),
        get(
            "/health",
            VIEWER,
            health::health,
            "Shows the same, with the status 503 if the node is unhealthy.",
        ),
        get("/health/live", ANYBODY, health::live, "Says whether the node's process is all right."),
        get("/health/ready", ANYBODY, health::ready, "Says whether the node can be given work."),
        get("/metrics", VIEWER, health::metrics, "Shows all metrics, as Prometheus reads them."),
        get(
            "/v1/live",
            VIEWER,
            live::live,
            "Shows tables of the node, then each change, for the web console.",
        ),
        get("/openapi.json", ANYBODY, openapi::page, "Describes this API."),
    ]
}

fn of_configuration() -> Vec<Route> {
    vec![
        get("/v1/config", VIEWER, node::config, "Lists all keys of the configuration with their values."),
        patch(
            "/v1/config",
            OPERATOR,
            node::config_set_all,
            "Changes several keys in one step, or none of them.",
        ),
        get("/v1/config/{key}", VIEWER, node::config_get, "Shows one key."),
        put("/v1/config/{key}", OPERATOR, node::config_set, "Changes a key until the node stops."),
    ]
}

fn of_members() -> Vec<Route> {
    vec![
        get("/v1/members", VIEWER, members::members, "Lists the members of the mesh."),
        get("/v1/members/events", VIEWER, members::events, "Lists the members, then each change."),
        get("/v1/names", VIEWER, members::names, "Shows what members call themselves, by id."),
        get("/v1/tags", VIEWER, members::tags, "Shows the node's tags."),
        patch("/v1/tags", OPERATOR, members::change_tags, "Changes the node's tags."),
        get("/v1/peers", VIEWER, node::peers, "Lists open connections."),
        get("/v1/seeds", VIEWER, node::seeds, "Lists the nodes through which this one may join."),
        post("/v1/seeds", OPERATOR, node::seed_add, "Adds a seed."),
        delete("/v1/seeds", OPERATOR, node::seed_remove, "Removes a seed."),
        post("/v1/join", OPERATOR, node::join, "Joins the mesh of another node."),
        post("/v1/leave", OPERATOR, node::leave, "Leaves the mesh."),
    ]
}

fn of_directory() -> Vec<Route> {
    vec![
        get("/v1/routing-table", VIEWER, node::routing_table, "Lists the contacts of the node, by distance."),
        get("/v1/lookup", VIEWER, node::lookup, "Looks something up, and shows each request."),
    ]
}

fn of_messages() -> Vec<Route> {
    vec![
        get(
            "/v1/survey",
            VIEWER,
            survey::survey,
            "Lists what this node and up to 64 others subscribe to and offer.",
        ),
        get("/v1/subscriptions", VIEWER, node::subscriptions, "Lists the node's subscriptions."),
        get("/v1/subscribe", VIEWER, messages::subscribe, "Subscribes for as long as the client reads."),
        get("/v1/trees", VIEWER, node::trees, "Lists the fan-out trees that the node is in."),
        post("/v1/publish", OPERATOR, messages::publish, "Publishes a message."),
        post(
            "/v1/publish-acknowledged",
            OPERATOR,
            messages::publish_acknowledged,
            "Publishes a message, and waits until its subscribers have taken it.",
        ),
        post(
            "/v1/publish-retained",
            OPERATOR,
            messages::publish_retained,
            "Publishes a message that later subscribers get, too.",
        ),
        get("/v1/retained", VIEWER, messages::retained, "Shows retained values."),
        delete("/v1/retained", OPERATOR, messages::clear_retained, "Clears the retained value of a topic."),
        post(
            "/v1/trace/publish",
            VIEWER,
            crate::trace::publish,
            "Publishes a message, and says what becomes of it and why. Viewers may do a dry run.",
        ),
    ]
}

fn of_calls() -> Vec<Route> {
    vec![
        get("/v1/registrations", VIEWER, node::registrations, "Lists the procedures that the node offers."),
        get("/v1/providers", VIEWER, calls::providers, "Lists the nodes that offer a procedure."),
        post("/v1/call", OPERATOR, calls::call, "Calls a procedure."),
        post(
            "/v1/call-stream",
            OPERATOR,
            calls::call_stream,
            "Calls a procedure, and shows its result as it comes.",
        ),
        post(
            "/v1/trace/call",
            VIEWER,
            crate::trace::call,
            "Calls a procedure, and says what becomes of it and why. Viewers may do a dry run.",
        ),
        post("/v1/call-stream/{id}", OPERATOR, calls::parts, "Sends the next parts of a call's request."),
        get("/v1/serve", OPERATOR, serve::serve, "Offers a procedure for as long as the client reads."),
        post("/v1/serve/{id}", OPERATOR, serve::reply, "Answers a call."),
        get("/v1/serve/{id}/{call}/parts", OPERATOR, serve::parts, "Shows the parts of a call's request."),
    ]
}

fn of_coordination() -> Vec<Route> {
    vec![
        get("/v1/groups", VIEWER, groups::groups, "Shows the group of each realm."),
        post(
            "/v1/groups/manage",
            OPERATOR,
            groups::manage,
            "Adds or removes a voter, or has another one lead.",
        ),
        post("/v1/groups/abandon", OPERATOR, groups::abandon, "Gives up the node's part in a group."),
        post("/v1/groups/recover", OPERATOR, groups::recover, "Makes a new group of the node's copy."),
        get("/v1/elections", VIEWER, groups::elections, "Lists elections and who leads."),
        get("/v1/elections/observe", VIEWER, groups::observe, "Shows who leads, then each change."),
        get(
            "/v1/elections/campaign",
            OPERATOR,
            groups::campaign,
            "Is a candidate for as long as the client reads.",
        ),
        post("/v1/elections/resign", OPERATOR, groups::resign, "Ends the node's candidacy."),
        get("/v1/locks", VIEWER, groups::locks, "Lists locks and who holds them."),
        get("/v1/locks/hold", OPERATOR, groups::hold, "Holds a lock for as long as the client reads."),
        get("/v1/logs", VIEWER, groups::logs, "Lists logs."),
        get("/v1/logs/read", VIEWER, groups::read, "Reads entries of a log."),
        get("/v1/logs/tail", VIEWER, groups::tail, "Shows the entries of a log as they come."),
        post("/v1/logs/append", OPERATOR, groups::append, "Appends entries to a log."),
        post(
            "/v1/logs/append_fenced",
            OPERATOR,
            groups::append_fenced,
            "Appends entries, unless the log has one with a newer fencing token.",
        ),
        post("/v1/logs/retain", OPERATOR, groups::retain, "Changes how much a log keeps."),
        post("/v1/logs/delete", OPERATOR, groups::delete_log, "Deletes a log."),
    ]
}

fn of_state() -> Vec<Route> {
    vec![
        get("/v1/state", VIEWER, state::list, "Lists shared state."),
        get("/v1/state/get", VIEWER, state::get, "Shows one object, or what is in a field of it."),
        get("/v1/state/watch", VIEWER, state::watch, "Shows an object, then each change."),
        post("/v1/state/change", OPERATOR, state::change, "Changes shared state."),
    ]
}

fn of_clients() -> Vec<Route> {
    vec![
        get("/v1/clients", VIEWER, clients::clients, "Lists the clients that are no nodes."),
        delete("/v1/clients", OPERATOR, clients::disconnect, "Disconnects clients of a user."),
        get("/v1/links", VIEWER, clients::links, "Lists the links to other meshes."),
        get("/v1/users", VIEWER, clients::users, "Lists who has a password for them."),
        put("/v1/users", OPERATOR, clients::set_user, "Gives a user a password."),
        delete("/v1/users", OPERATOR, clients::remove_user, "Takes the password of a user away."),
    ]
}

fn of_access() -> Vec<Route> {
    vec![
        get("/v1/authz", VIEWER, authz::status, "Shows which policy is in force."),
        get("/v1/authz/explain", VIEWER, authz::explain, "Says whether somebody may do something, and why."),
        get("/v1/mesh", VIEWER, mesh::show, "Shows who is let into the mesh."),
        post("/v1/mesh", OPERATOR, mesh::create, "Makes an authority for the mesh."),
        post("/v1/mesh/join", OPERATOR, mesh::join, "Gets a certificate with a ticket."),
        post("/v1/mesh/close", OPERATOR, mesh::close, "Shuts out nodes without a certificate."),
        post("/v1/mesh/open", OPERATOR, mesh::open, "Lets in nodes without a certificate."),
        post("/v1/mesh/renew", OPERATOR, mesh::renew, "Renews the node's certificate."),
        post("/v1/mesh/rotate", OPERATOR, mesh::rotate, "Gives the authority a new key."),
        post("/v1/mesh/retire", OPERATOR, mesh::retire, "Ends the authority's former key."),
        post("/v1/mesh/rekey", OPERATOR, mesh::rekey, "Gives members new keys for their realms."),
        post("/v1/mesh/revoke", OPERATOR, mesh::revoke, "Revokes the certificates of a node."),
        get(
            "/v1/mesh/export",
            OPERATOR,
            mesh::export,
            "Shows the authority's certificate, with its key if asked to.",
        ),
        post("/v1/mesh/import", OPERATOR, mesh::import, "Takes over an authority that was exported."),
        post("/v1/mesh/passphrase", OPERATOR, mesh::protect, "Puts the authority's key under a passphrase."),
        post("/v1/mesh/unlock", OPERATOR, mesh::unlock, "Has a locked authority's key certify nodes again."),
        get(
            "/v1/mesh/tickets",
            OPERATOR,
            mesh::tickets,
            "Lists the tickets of this node, without their secrets.",
        ),
        post("/v1/mesh/tickets", OPERATOR, mesh::invite, "Makes a ticket that lets nodes in."),
        delete("/v1/mesh/tickets", OPERATOR, mesh::withdraw, "Withdraws a ticket."),
    ]
}

/// The web console's own files, which are no part of the API.
fn of_console() -> Vec<Route> {
    vec![
        get("/", ANYBODY, web::index, "Shows the web console."),
        get("/web/{hash}/{*file}", ANYBODY, web::file, "Shows one of its files."),
    ]
}

fn of_sessions() -> Vec<Route> {
    vec![
        get("/v1/session", VIEWER, access::session, "Shows who is signed in."),
        post(
            "/v1/session",
            ANYBODY,
            access::sign_in,
            "Signs in a browser with a token or a code, and sets a cookie.",
        ),
        delete("/v1/session", VIEWER, access::sign_out, "Signs out."),
        post(
            "/v1/console",
            OPERATOR,
            access::console,
            "Opens a way in for a browser. On the Unix socket alone.",
        ),
        delete("/v1/console", OPERATOR, access::close_console, "Signs out all browsers."),
        get("/v1/tokens", OPERATOR, access::tokens, "Lists the tokens of this node, without their secrets."),
        post("/v1/tokens", OPERATOR, access::create_token, "Makes a token."),
        delete("/v1/tokens", OPERATOR, access::revoke_tokens, "Revokes a token, or all of a user."),
    ]
}

/// Whoever serves it has to say in an extension who the [`Caller`] is; without that, it is nobody.
pub(crate) fn router(shared: Arc<Shared>) -> Router {
    let routes = sections().into_iter().flat_map(|section| section.routes).chain(of_console());
    let admit = move |request: HttpRequest, level: Option<AdminLevel>| {
        let shared = shared.clone();
        async move {
            let caller = request.extensions().get::<Caller>().cloned().unwrap_or_else(Caller::nobody);
            caller.check(level)?;
            let request = Request::receive(request, caller, shared).await?;
            // The client may have taken a minute to send the body.
            if let Some(admitted) = request.head.extensions.get::<StillAdmitted>() {
                admitted.check()?;
            }
            Ok(request)
        }
    };
    macula_http::router(routes, admit)
        .fallback(unknown)
        .layer(DefaultBodyLimit::max(REQUEST_BYTES_MAX))
        .layer(from_fn(spare_reserve))
}

async fn unknown() -> Failure {
    Failure::not_found("the admin API has no such page")
}

#[cfg(test)]
#[path = "routes_test.rs"]
mod tests;

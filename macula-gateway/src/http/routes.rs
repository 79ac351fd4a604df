//! The route table of the HTTP API, from which the router and the OpenAPI description are built.

use std::sync::{Arc, OnceLock};

use axum::Router;
use axum::extract::{DefaultBodyLimit, Request as HttpRequest};
use axum::middleware::from_fn_with_state;
use macula::tunnel::TUNNEL_PATH;
use macula_gateway_core::hub::Hub;
use macula_http::answer::{Document, json as document};
use macula_http::openapi::{About, description};
use macula_http::route::{delete, get, post};
use macula_http::{Failure, name_nodes, router as routed};
use serde_json::{Value, json};

use super::origin::guard;
use super::request::{Request, Users};
use super::socket::{self, UpgradeResponse};
use super::{durable, logs, procedures, state, topics};

type Section = macula_http::Section<Request, Users>;

fn sections() -> Vec<Section> {
    let topics = vec![
        post(
            "/v1/topics/{*topic}",
            Users::Clients,
            topics::publish,
            "Publishes the request body unchanged. `Macula-NAME` headers become message headers.",
        ),
        get(
            "/v1/topics/{*topic}",
            Users::Clients,
            topics::read,
            "Returns the retained value of a topic, or the retained values of all topics that match a pattern. \
             With `Accept: text/event-stream`, streams messages as they are published.",
        ),
        delete("/v1/topics/{*topic}", Users::Clients, topics::clear, "Clears the retained value of a topic."),
    ];
    let durable = vec![
        get(
            "/v1/durable",
            Users::Clients,
            durable::list,
            "Lists the user's durable subscriptions on this gateway.",
        ),
        post(
            "/v1/durable/{name}",
            Users::Clients,
            durable::pull,
            "Acknowledges the messages of a durable subscription up to `after`, and returns the next ones. Creates \
             the subscription if necessary.",
        ),
        delete(
            "/v1/durable/{name}",
            Users::Clients,
            durable::delete,
            "Deletes a durable subscription and its messages.",
        ),
    ];
    let procedures = vec![post(
        "/v1/procedures/{*procedure}",
        Users::Clients,
        procedures::call,
        "Calls a procedure with the request body and returns its reply unchanged.",
    )];
    let state = vec![
        get("/v1/state/{name}", Users::Clients, state::read, "Returns a shared state object."),
        post(
            "/v1/state/{name}",
            Users::Clients,
            state::change,
            "Updates a shared state object. The request body is the value, set element or increment.",
        ),
        delete("/v1/state/{name}", Users::Clients, state::delete, "Deletes a shared state object."),
    ];
    let logs = vec![get(
        "/v1/logs/{name}",
        Users::Clients,
        logs::read,
        "Reads a log, or its captured messages by topic and time.",
    )];
    let connections = vec![
        get(
            "/v1/socket",
            Users::Anybody,
            socket::open,
            "Opens a WebSocket for publishing, subscribing, and calling and serving procedures.",
        ),
        get("/v1/link", Users::Anybody, socket::open_link, "Accepts a link from another mesh."),
        get(TUNNEL_PATH, Users::Anybody, socket::open_tunnel, "Accepts a tunnel from a node without UDP."),
        get("/mqtt", Users::Anybody, socket::open_mqtt, "Opens a WebSocket for MQTT."),
        get("/openapi.json", Users::Anybody, describe, "Returns the OpenAPI description of this API."),
    ];
    vec![
        Section { name: "topics", routes: topics },
        Section { name: "durable", routes: durable },
        Section { name: "procedures", routes: procedures },
        Section { name: "state", routes: state },
        Section { name: "logs", routes: logs },
        #[cfg(feature = "graphql")]
        Section { name: "graphql", routes: graphql_routes() },
        Section { name: "connections", routes: connections },
    ]
}

#[cfg(feature = "graphql")]
fn graphql_routes() -> Vec<macula_http::Route<Request, Users>> {
    use super::graphql::endpoint;

    vec![
        get(
            "/v1/graphql",
            Users::GraphQlClients,
            endpoint::get,
            "Runs a GraphQL query or subscription, or opens a WebSocket for `graphql-transport-ws`.",
        ),
        post(
            "/v1/graphql",
            Users::GraphQlClients,
            endpoint::post,
            "Runs a GraphQL operation. A subscription needs `Accept: text/event-stream`.",
        ),
    ]
}

pub(super) fn router(hub: &Arc<Hub>) -> Router {
    let routes = sections().into_iter().flat_map(|section| section.routes);
    let admitting = hub.clone();
    let admit = move |request: HttpRequest, users: Users| Request::receive(admitting.clone(), request, users);
    routed(routes, admit)
        .fallback(unknown)
        .layer(from_fn_with_state(hub.node.downgrade(), name_nodes))
        .layer(DefaultBodyLimit::max(hub.node.operator().config().pubsub.payload_bytes_max))
        .layer(from_fn_with_state(hub.clone(), guard))
}

/// Returns a router that upgrades every path to MQTT over WebSocket.
pub(super) fn mqtt_router(hub: &Arc<Hub>) -> Router {
    let admitting = hub.clone();
    let open = move |request: HttpRequest| {
        let received = Request::receive(admitting.clone(), request, Users::Anybody);
        async move { socket::open_mqtt(received.await?).await.map(|UpgradeResponse(response)| response) }
    };
    Router::new().fallback(open).layer(from_fn_with_state(hub.clone(), guard))
}

async fn unknown() -> Failure {
    Failure::not_found("the gateway has no such route")
        .hint(Some("GET /openapi.json lists the available routes"))
}

/// Returns the OpenAPI description, which is built once per process.
async fn describe(_: Request) -> Document<&'static Value> {
    static DESCRIPTION: OnceLock<Value> = OnceLock::new();
    document(DESCRIPTION.get_or_init(|| {
        let password = json!({ "type": "http", "scheme": "basic", "description": "A user of the gateway." });
        let about = About {
            title: "Macula gateway",
            description: "HTTP access to the topics, procedures and shared state of a Macula mesh.",
            security: &[("password", password)],
            users: |users: &Users| users.description(),
        };
        description(&about, &sections())
    }))
}

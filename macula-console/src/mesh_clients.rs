//! Handlers that list and disconnect the clients of all gateways in the mesh.

use macula::gateway::{ClientAction, ClientDetails, ClientRequest, ClientRequestError, ClientSubscription};
use macula::pubsub::spelling::Spelling;
use macula::{Node, NodeId};
use schemars::JsonSchema;
use serde::Deserialize;

use crate::answer::{Document, json};
use crate::api::{self, ErrorCode};
use crate::clients::gateway;
use crate::failure::Failure;
use crate::fields::now_ms;
use crate::input::{Body, Query};
use crate::request::Request;

const CANNOT_QUERY: &str = "this node's gateway cannot query others";

#[derive(Deserialize, JsonSchema)]
pub(crate) struct Selection {
    /// Node id of the only gateway to query.
    node: Option<String>,
    /// Lists only the clients of this user.
    user: Option<String>,
    /// Lists only the clients with this id.
    client: Option<String>,
    /// Maximum number of subscriptions listed for each client. Defaults to all.
    subscriptions_max: Option<usize>,
}

pub(crate) async fn list(request: Request, Query(params): Query<Selection>) -> Document<api::MeshClients> {
    let subscriptions_max = params.subscriptions_max.unwrap_or(u32::MAX as usize);
    let mut wanted = ClientRequest::new(ClientAction::List { subscriptions_max });
    wanted.user = params.user;
    wanted.client = params.client;
    json(send(&request.node, node_id(params.node.as_deref())?, wanted).await?)
}

pub(crate) async fn disconnect(
    request: Request,
    Body(params): Body<api::DisconnectInMesh>,
) -> Document<api::MeshClients> {
    if params.connection.is_some() && params.node.is_none() {
        return Err(Failure::invalid("`connection` needs `node`, because each gateway numbers its own"));
    }
    let mut wanted = ClientRequest::new(ClientAction::Disconnect { forget: params.forget });
    wanted.user = Some(params.user.clone());
    wanted.client = params.client;
    wanted.connection = params.connection;
    let ended = send(&request.node, node_id(params.node.as_deref())?, wanted).await?;
    if !ended.clients.is_empty() {
        return json(ended);
    }
    if let Some(error) = ended.gateways.into_iter().find_map(|gateway| gateway.error).or(ended.lookup_error) {
        return Err(Failure::new(error.code, error.message).hint(error.hint.as_deref()));
    }
    let why = format!("`{}` has no such client", params.user.escape_debug());
    Err(Failure::not_found(why).hint(Some("`macula_ctl clients --all` lists the clients")))
}

fn node_id(text: Option<&str>) -> Result<Option<NodeId>, Failure> {
    let invalid = |_| Failure::invalid("`node` must be a full node id, as in `GET /v1/members`");
    text.map(str::parse::<NodeId>).transpose().map_err(invalid)
}

/// Sends a request to one gateway or to all of them, and merges their responses.
pub(crate) async fn send(
    node: &Node,
    target: Option<NodeId>,
    request: ClientRequest,
) -> Result<api::MeshClients, Failure> {
    let hooks = gateway(node)?.clone();
    let report = hooks.request_clients(target, request).await;
    let report = report.ok_or_else(|| Failure::not_found(CANNOT_QUERY))?;
    let lookup_error = report.lookup_error.map(|cause| {
        let why = format!("gateways may be missing, because they could not be looked up: {cause}");
        Failure::new(ErrorCode::Unreachable, why).with_names(node).into_info()
    });
    let mut merged = api::MeshClients { clients: Vec::new(), gateways: Vec::new(), lookup_error };
    let spelling = node.operator().spelling();
    for (id, response) in report.gateways {
        let error = response.as_ref().err().map(|error| failure(id, error).with_names(node).into_info());
        merged.gateways.push(api::QueriedGateway { node: id.to_string(), error });
        merged
            .clients
            .extend(response.into_iter().flatten().map(|client| client_to_api(id, client, spelling)));
    }
    Ok(merged)
}

/// Asks one node for its clients. A node without a listener has none.
pub(crate) async fn devices(node: &Node, site: NodeId) -> Result<Vec<api::Device>, Failure> {
    let request = ClientRequest::new(ClientAction::List { subscriptions_max: 0 });
    let report = gateway(node)?.request_clients(Some(site), request).await;
    let clients = match report.ok_or_else(|| Failure::not_found(CANNOT_QUERY))?.gateways.pop() {
        Some((_, Ok(clients))) => clients,
        Some((_, Err(ClientRequestError::NoGateway))) | None => Vec::new(),
        Some((_, Err(error))) => return Err(failure(site, &error)),
    };
    let mut devices = Vec::new();
    for client in clients {
        let last_message_ms =
            client.quiet_secs.map(|secs| now_ms().saturating_sub(secs.saturating_mul(1_000)));
        let client = client_to_api(site, client, node.operator().spelling());
        devices.push(api::Device { client, last_message_ms });
    }
    Ok(devices)
}

fn failure(id: NodeId, error: &ClientRequestError) -> Failure {
    let (code, hint) = match error {
        ClientRequestError::Forbidden => (
            ErrorCode::Forbidden,
            "use a node that was invited with `--role operator`; if the gateway has a policy, it must grant \
             this node `admin = \"operator\"`",
        ),
        ClientRequestError::Unsupported => {
            (ErrorCode::Conflict, "upgrade that node, or run `macula_ctl clients` on it")
        }
        ClientRequestError::NoGateway => {
            (ErrorCode::NotFound, "`macula_ctl clients --all` lists the clients of all gateways")
        }
        _ => (ErrorCode::Unreachable, "`macula_ctl members` shows the state of each node"),
    };
    Failure::new(code, format!("the clients of node {} are unknown: {error}", id.short())).hint(Some(hint))
}

fn client_to_api(node: NodeId, mut client: ClientDetails, spelling: Spelling) -> api::MeshClient {
    let subscriptions = client.subscriptions.drain(..);
    let patterns = subscriptions.map(|subscription| subscription_to_api(subscription, spelling)).collect();
    api::MeshClient {
        node: node.to_string(),
        connection: client.connection,
        version: client.version.take(),
        patterns,
        status: client.into(),
    }
}

fn subscription_to_api(subscription: ClientSubscription, spelling: Spelling) -> api::ClientPattern {
    api::ClientPattern {
        pattern: spelling.apply(&subscription.pattern).into_owned(),
        group: subscription.group,
        qos: subscription.qos,
        filter: subscription.filter,
    }
}

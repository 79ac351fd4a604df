//! Handlers for gateway clients, users and links.

use std::sync::Arc;

use macula::Node;
use macula::gateway::{
    ClientAction, ClientDetails, ClientInfo, ClientRequest, GatewayHooks, MeshLink, UserError,
};
use macula::tasks::spawn_blocking;

use crate::answer::{Document, json};
use crate::api::{self, ErrorCode};
use crate::failure::Failure;
use crate::input::Body;
use crate::request::Request;

/// Returns the node's gateway, or a failure if it has none.
pub(crate) fn gateway(node: &Node) -> Result<&Arc<dyn GatewayHooks>, Failure> {
    node.operator().gateway().ok_or_else(|| {
        let why = "this node has no gateway";
        Failure::not_found(why).hint(Some("start it with `macula_ctl start`, or call `NodeBuilder::gateway`"))
    })
}

impl From<ClientInfo> for api::GatewayClient {
    fn from(client: ClientInfo) -> Self {
        ClientDetails::from(client).into()
    }
}

impl From<ClientDetails> for api::GatewayClient {
    fn from(client: ClientDetails) -> Self {
        Self {
            user: client.user,
            client: client.client,
            protocol: client.protocol,
            from: client.from.map(|from| from.to_string()),
            since_ms: client.since_ms,
            received: client.received,
            sent: client.sent,
            refused: client.refused,
            paused_ms: client.paused_ms,
            queued: client.queued,
            queued_bytes: client.queued_bytes,
            dropped: client.dropped,
            subscriptions: client.subscription_count,
            keep_alive_s: client.keep_alive_secs,
            session_expiry_s: client.session_expiry_secs,
            will: client.will.map(|will| api::ClientWill {
                topic: will.topic,
                bytes: will.payload_bytes,
                qos: will.qos,
                retain: will.retain,
                delay_s: will.delay_secs,
            }),
        }
    }
}

impl From<MeshLink> for api::LinkWithRole {
    fn from(link: MeshLink) -> Self {
        Self { standby: link.is_standby, warning: link.warning.clone(), link: link.into() }
    }
}

impl From<MeshLink> for api::MeshLink {
    fn from(link: MeshLink) -> Self {
        Self {
            name: link.name,
            with: link.with,
            trouble: link.trouble,
            since_s: link.since.as_secs(),
            sent: link.sent,
            received: link.received,
            calls: link.calls,
            waiting: link.waiting,
            dropped: link.dropped,
            refused: link.refused,
        }
    }
}

/// Returns the gateway's clients, sorted by user and client id.
pub(crate) fn of(node: &Node) -> Vec<api::GatewayClient> {
    let found = node.operator().gateway().map(|gateway| gateway.clients()).unwrap_or_default();
    sorted(found.into_iter().map(Into::into).collect())
}

fn sorted(mut clients: Vec<api::GatewayClient>) -> Vec<api::GatewayClient> {
    macula_proto::sort::by(&mut clients, |a, b| {
        (&a.user, &a.client, a.since_ms).cmp(&(&b.user, &b.client, b.since_ms))
    });
    clients
}

/// Returns the number of connected clients.
pub(crate) fn connected(node: &Node) -> usize {
    let clients = node.operator().gateway().map(|gateway| gateway.clients()).unwrap_or_default();
    clients.iter().filter(|client| client.from.is_some()).count()
}

/// Returns the gateway's open listeners.
pub(crate) fn open(node: &Node) -> Vec<api::GatewayListener> {
    let open = node.operator().gateway().map(|gateway| gateway.open()).unwrap_or_default();
    open.into_iter()
        .map(|listener| api::GatewayListener { key: listener.key.into(), addr: listener.addr.to_string() })
        .collect()
}

pub(crate) async fn clients(request: Request) -> Document<Vec<api::GatewayClient>> {
    let node = &request.node;
    let list = ClientRequest::new(ClientAction::List { subscriptions_max: 0 });
    let report = gateway(node)?.request_clients(Some(node.node_id()), list).await;
    let Some((_, Ok(mut found))) = report.and_then(|mut report| report.gateways.pop()) else {
        return json(of(node));
    };
    // This route reports only the ids that connected clients chose, not the session ids of other protocols.
    for client in found.iter_mut().filter(|client| client.connection.is_some() && client.protocol != "mqtt") {
        client.client.clear();
    }
    json(sorted(found.into_iter().map(Into::into).collect()))
}

pub(crate) async fn links(request: Request) -> Document<Vec<api::LinkWithRole>> {
    gateway(&request.node)?;
    json(links_of(&request.node))
}

/// Returns the node's links to other meshes.
pub(crate) fn links_of(node: &Node) -> Vec<api::LinkWithRole> {
    let links = node.operator().gateway().map(|gateway| gateway.links()).unwrap_or_default();
    links.into_iter().map(Into::into).collect()
}

pub(crate) async fn disconnect(
    request: Request,
    Body(api::Disconnect { user, client, forget }): Body<api::Disconnect>,
) -> Document<api::Disconnected> {
    let clients = gateway(&request.node)?.disconnect(&user, client.as_deref(), forget);
    if clients == 0 {
        let why = format!("`{}` has no such client here", user.escape_debug());
        return Err(Failure::not_found(why).hint(Some("`macula_ctl clients` lists the clients")));
    }
    json(api::Disconnected { clients })
}

pub(crate) async fn users(request: Request) -> Document<Vec<api::User>> {
    let names = gateway(&request.node)?.users().map_err(user_failure)?;
    json(names.into_iter().map(|name| api::User { name }).collect())
}

pub(crate) async fn set_user(
    request: Request,
    Body(api::SetUser { name, password }): Body<api::SetUser>,
) -> Document<api::UserChanged> {
    change(&request, name, Some(password)).await
}

pub(crate) async fn remove_user(
    request: Request,
    Body(api::User { name }): Body<api::User>,
) -> Document<api::UserChanged> {
    let changed = change(&request, name.clone(), None).await?;
    if !changed.0.was_there {
        let why = format!("there is no user `{}`", name.escape_debug());
        return Err(Failure::not_found(why).hint(Some("`macula_ctl user list` lists the users")));
    }
    Ok(changed)
}

/// Sets or removes a password on a blocking thread, because hashing is slow.
async fn change(request: &Request, name: String, password: Option<String>) -> Document<api::UserChanged> {
    let gateway = gateway(&request.node)?.clone();
    let user = name.clone();
    let changed = spawn_blocking(move || gateway.set_user(&user, password.as_deref())).await;
    let changed = changed.map_err(|error| Failure::new(ErrorCode::Internal, error))?;
    json(api::UserChanged { name, was_there: changed.map_err(user_failure)? })
}

fn user_failure(error: UserError) -> Failure {
    match error {
        UserError::Invalid(why) => Failure::invalid(why),
        error => Failure::new(ErrorCode::Internal, error),
    }
}

//! Lists and disconnects clients across the mesh. Each gateway answers for its own clients.

use std::collections::HashMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream;
use macula::gateway::{
    ClientAction, ClientDetails, ClientInfo, ClientReport, ClientRequest, ClientRequestError,
    SESSIONS_PROCEDURE,
};
use macula::membership::MemberState;
use macula::rpc::CallError;
use macula::{CallRequest, Error, HandlerError, Node, NodeId};
use macula_gateway_clients::client_requests::{Encoded, FORBIDDEN, NO_GATEWAY};
use macula_gateway_clients::clock;
use macula_gateway_sessions::delivery::SessionName;
use macula_gateway_sessions::session::SessionInfo;
use tokio::time::timeout;

use crate::hub::Hub;

/// Timeout for looking up the gateways.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

/// Timeout for one gateway's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of gateways that are queried at the same time.
const CONCURRENT_REQUESTS_MAX: usize = 64;

/// Maximum size of one gateway's response.
const RESPONSE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Sends `request` to one gateway, or to all gateways of the node's first realm.
pub async fn send(hub: &Hub, gateway: Option<NodeId>, request: ClientRequest) -> ClientReport {
    let (ids, lookup_error) = match gateway {
        Some(id) => (vec![id], None),
        None => find_gateways(hub).await,
    };
    let requests: Vec<_> = ids.iter().map(|id| ask(hub, *id, &request)).collect();
    let responses: Vec<_> = stream::iter(requests).buffered(CONCURRENT_REQUESTS_MAX).collect().await;
    let mut gateways: Vec<_> = ids.into_iter().zip(responses).collect();
    if gateway.is_none() {
        // A node may have restarted without its listeners.
        gateways.retain(|(_, response)| !matches!(response, Err(ClientRequestError::NoGateway)));
    }
    ClientReport::new(gateways, lookup_error)
}

/// Returns this node and all known gateways in order, and the error if the directory lookup failed.
async fn find_gateways(hub: &Hub) -> (Vec<NodeId>, Option<String>) {
    let node = &hub.node;
    let mut found = vec![node.node_id()];
    found.extend(
        node.operator().proxy().foreign().into_iter().filter_map(|(id, is_proxy)| is_proxy.then_some(id)),
    );
    let mut lookup_error = None;
    if node.members().len() > 1 {
        let lookup = node.operator().providers(SESSIONS_PROCEDURE);
        match timeout(LOOKUP_TIMEOUT, lookup).await {
            Ok(Ok(providers)) => found.extend(providers.iter().map(|provider| provider.contact.id)),
            Ok(Err(error)) => lookup_error = Some(error.to_string()),
            Err(_) => lookup_error = Some("the directory did not respond in time".to_owned()),
        }
    }
    (hub.sessions.remember_gateways(&found), lookup_error)
}

async fn ask(
    hub: &Hub,
    id: NodeId,
    request: &ClientRequest,
) -> Result<Vec<ClientDetails>, ClientRequestError> {
    let node = &hub.node;
    if id == node.node_id() {
        return Ok(apply(hub, request));
    }
    if is_dead(node, id) {
        return Err(ClientRequestError::Down);
    }
    let payload = serde_json::to_vec(&Encoded::Clients(request.clone())).expect("there are no maps");
    let procedure = SESSIONS_PROCEDURE.parse().expect("the procedure name is valid");
    let call = CallRequest::new(procedure).realm(node.realm()).to(id).payload(Bytes::from(payload));
    let mut parts = node.call_stream(call.timeout(RESPONSE_TIMEOUT)).await.map_err(failure)?;
    let mut bytes = Vec::new();
    while let Some(part) = parts.next().await.map_err(failure)? {
        if bytes.len() + part.payload.len() > RESPONSE_BYTES_MAX {
            return Err(ClientRequestError::Unreachable("the list is too long; select one user".into()));
        }
        bytes.extend_from_slice(&part.payload);
    }
    serde_json::from_slice(&bytes).map_err(|error| ClientRequestError::Unreachable(error.to_string()))
}

fn is_dead(node: &Node, id: NodeId) -> bool {
    let gone = node.operator().gone_members();
    gone.iter().any(|member| member.id() == id && member.state == MemberState::Dead)
}

fn failure(error: impl Into<Error>) -> ClientRequestError {
    match error.into() {
        Error::Call(CallError::Handler(HandlerError { code: None, .. })) => ClientRequestError::Unsupported,
        Error::Call(
            CallError::Handler(HandlerError { code: Some(FORBIDDEN), .. }) | CallError::Forbidden { .. },
        ) => ClientRequestError::Forbidden,
        Error::Call(
            CallError::UnknownProcedure { .. }
            | CallError::Handler(HandlerError { code: Some(NO_GATEWAY), .. }),
        ) => ClientRequestError::NoGateway,
        error => ClientRequestError::Unreachable(error.to_string()),
    }
}

/// Carries out a request on this gateway, and returns the affected clients.
fn apply(hub: &Hub, request: &ClientRequest) -> Vec<ClientDetails> {
    let mut clients = all_clients(hub);
    clients.retain(|client| request.matches(client));
    match request.action {
        ClientAction::List { subscriptions_max } => {
            for client in &mut clients {
                hub.sessions.host().describe(&session_name(client), subscriptions_max, client);
                client.subscriptions.truncate(subscriptions_max);
            }
        }
        ClientAction::Disconnect { forget } => {
            clients.retain(|client| forget || client.connection.is_some());
            for client in &clients {
                if let Some(connected) = client.connection.and_then(|number| hub.clients.get(number)) {
                    connected.ended().cancel();
                }
                if forget {
                    hub.sessions.end(&client.user, Some(client.client.as_str()));
                }
            }
        }
        _ => clients.clear(),
    }
    clients
}

/// Returns the connected clients and the sessions of disconnected ones, sorted by user and client id.
fn all_clients(hub: &Hub) -> Vec<ClientDetails> {
    let mut sessions: HashMap<SessionName, SessionInfo> =
        hub.sessions.host().list().into_iter().map(|session| (session.name.clone(), session)).collect();
    let mut all = hub.clients.details();
    for client in &mut all {
        if let Some(session) = sessions.remove(&session_name(client)) {
            add_session(client, &session);
        }
    }
    let now = clock::unix_millis();
    for session in sessions.values().filter(|session| !session.is_attached) {
        let user = session.name.user.to_string();
        let id = session.name.id.to_string();
        let mut client = ClientDetails::from(ClientInfo { user, client: id, ..ClientInfo::default() });
        client.since_ms = now.saturating_sub(session.since.as_millis() as u64);
        add_session(&mut client, session);
        all.push(client);
    }
    macula_proto::sort::by(&mut all, |a, b| {
        (&a.user, &a.client, a.connection).cmp(&(&b.user, &b.client, b.connection))
    });
    all
}

fn session_name(client: &ClientDetails) -> SessionName {
    SessionName { user: client.user.as_str().into(), id: client.client.as_str().into() }
}

fn add_session(client: &mut ClientDetails, session: &SessionInfo) {
    client.queued = session.queued;
    client.queued_bytes = session.queued_bytes;
    client.dropped = session.dropped;
    client.subscription_count += session.subscriptions;
}

#[cfg(test)]
mod tests {
    use macula_gateway_clients::client_requests::UNAVAILABLE;

    use super::*;

    #[test]
    fn a_released_gateway_is_told_apart_from_one_that_refuses() {
        let handler = |error| failure(Error::Call(CallError::Handler(error)));
        assert_eq!(handler(HandlerError::new("unknown variant `Clients`")), ClientRequestError::Unsupported);
        assert_eq!(handler(HandlerError::new("no").code(FORBIDDEN)), ClientRequestError::Forbidden);
        let unavailable = handler(HandlerError::new("closing").code(UNAVAILABLE));
        assert!(matches!(unavailable, ClientRequestError::Unreachable(_)));
    }
}

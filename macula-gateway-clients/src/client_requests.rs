//! Answers other nodes' requests to list and disconnect this gateway's clients.
//!
//! Requests use [`SESSIONS_PROCEDURE`](macula::gateway::SESSIONS_PROCEDURE), which every gateway offers and no client may call. The procedure is
//! exempt from the policy, so [`answer`] authorizes the calling node itself.

use bytes::Bytes;
use macula::admin::AdminRequest;
use macula::gateway::{ClientAction, ClientRequest};
use macula::{Call, HandlerError, Node, Reply};
use serde::{Deserialize, Serialize};

/// Maximum size of one part of a response.
const PART_BYTES: usize = 256 * 1024;

/// Maximum length of a name from a request that is logged.
const LOGGED_CHARS_MAX: usize = 300;

/// Handler error code for a caller that may not make the request.
pub const FORBIDDEN: u32 = 403;

/// Handler error code of a node that has no listener, and only keeps a registry of sessions.
pub const NO_GATEWAY: u32 = 404;

/// Handler error code for a gateway that is starting or closing.
pub const UNAVAILABLE: u32 = 503;

/// The encoded request. Older releases reject its variant with a handler error that has no code.
#[derive(Serialize, Deserialize)]
pub enum Encoded {
    Clients(ClientRequest),
}

/// Decodes the payload of a call. Returns `None` for the procedure's other requests.
pub fn decode(payload: &[u8]) -> Option<ClientRequest> {
    let Encoded::Clients(request) = serde_json::from_slice(payload).ok()?;
    Some(request)
}

/// Carries out another node's request, if that node may make it.
pub async fn answer(node: &Node, call: &Call, request: ClientRequest) -> Result<Reply, HandlerError> {
    let (kind, change) = match request.action {
        ClientAction::List { .. } => (AdminRequest::ListClients, None),
        _ => (AdminRequest::DisconnectClients, Some(describe(&request))),
    };
    node.operator().admit(call.caller, kind).map_err(|why| HandlerError::new(why).code(FORBIDDEN))?;
    let unavailable = || HandlerError::new("the gateway is starting or closing").code(UNAVAILABLE);
    let hooks = node.operator().gateway().ok_or_else(unavailable)?;
    let mut report = hooks.request_clients(Some(node.node_id()), request).await.ok_or_else(unavailable)?;
    let clients = report.gateways.pop().and_then(|(_, clients)| clients.ok()).ok_or_else(unavailable)?;
    if let Some(change) = change {
        node.operator().report_remote_change(call.caller, "", &change, &format!("clients={}", clients.len()));
    }
    let mut bytes = Bytes::from(serde_json::to_vec(&clients).expect("there are no maps"));
    while !bytes.is_empty() {
        let part = bytes.split_to(PART_BYTES.min(bytes.len()));
        call.progress(part).await.map_err(|_| unavailable())?;
    }
    Ok(Reply::default())
}

/// Describes a request to disconnect clients for the log.
fn describe(request: &ClientRequest) -> String {
    let is_forgotten = request.action == ClientAction::Disconnect { forget: true };
    let mut text =
        String::from(if is_forgotten { "clients disconnect --forget" } else { "clients disconnect" });
    for (field, value) in [("user", &request.user), ("client", &request.client)] {
        if let Some(value) = value {
            text += &format!(" {field}={:?}", value.chars().take(LOGGED_CHARS_MAX).collect::<String>());
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replication_requests_are_not_decoded() {
        assert_eq!(decode(br#"{"Notes":[]}"#), None);
        let listed = decode(br#"{"Clients":{"action":{"List":{"subscriptions_max":3}}}}"#);
        assert_eq!(listed, Some(ClientRequest::new(ClientAction::List { subscriptions_max: 3 })));
    }
}

//! Answers other nodes' requests to list and disconnect this gateway's clients.
//!
//! Requests use [`SESSIONS_PROCEDURE`](macula::gateway::SESSIONS_PROCEDURE), which every gateway offers and no client may call. The procedure is
//! exempt from the policy, so [`answer`] authorizes the calling node itself.

use bytes::Bytes;
use macula::authorization::{AdminLevel, Permission, Principal};
use macula::gateway::{ClientAction, ClientRequest};
use macula::{Call, HandlerError, Node, NodeId, Reply};
use serde::{Deserialize, Serialize};

/// Maximum size of one part of a response.
const PART_BYTES: usize = 256 * 1024;

/// Handler error code for a caller that is not an operator.
pub(crate) const FORBIDDEN: u32 = 403;

/// Handler error code for a gateway that is starting or closing.
pub(crate) const UNAVAILABLE: u32 = 503;

/// The encoded request. Older releases reject its variant with a handler error that has no code.
#[derive(Serialize, Deserialize)]
pub(crate) enum Encoded {
    Clients(ClientRequest),
}

/// Decodes the payload of a call. Returns `None` for the procedure's other requests.
pub(crate) fn decode(payload: &[u8]) -> Option<ClientRequest> {
    let Encoded::Clients(request) = serde_json::from_slice(payload).ok()?;
    Some(request)
}

/// Carries out another node's request, if that node is an operator.
pub(crate) async fn answer(node: &Node, call: &Call, request: ClientRequest) -> Result<Reply, HandlerError> {
    if !is_operator(node, call.caller) {
        return Err(HandlerError::new("only operators may list and disconnect clients").code(FORBIDDEN));
    }
    let unavailable = || HandlerError::new("the gateway is starting or closing").code(UNAVAILABLE);
    let hooks = node.operator().gateway().ok_or_else(unavailable)?;
    let is_disconnect = matches!(request.action, ClientAction::Disconnect { .. });
    let mut report = hooks.request_clients(Some(node.node_id()), request).await.ok_or_else(unavailable)?;
    let clients = report.gateways.pop().and_then(|(_, clients)| clients.ok()).ok_or_else(unavailable)?;
    if is_disconnect && !clients.is_empty() {
        tracing::info!(by = %call.caller.short(), clients = clients.len(), "another node disconnected clients");
    }
    let mut bytes = Bytes::from(serde_json::to_vec(&clients).expect("there are no maps"));
    while !bytes.is_empty() {
        let part = bytes.split_to(PART_BYTES.min(bytes.len()));
        call.progress(part).await.map_err(|_| unavailable())?;
    }
    Ok(Reply::default())
}

/// Returns whether a node may administer this gateway's clients.
///
/// A policy decides if there is one. Otherwise a closed mesh requires the role `operator`, or the authority's
/// key, with which a node could grant itself that role.
fn is_operator(node: &Node, caller: NodeId) -> bool {
    let operator = node.operator();
    if operator.policy().policy.is_some() {
        let permission = Permission::Admin(AdminLevel::Operator);
        return operator.explain(&Principal::Node(caller), &node.realm(), &permission).is_allowed;
    }
    let mesh = operator.mesh();
    let Some(info) = mesh.info().filter(|info| info.is_closed) else { return true };
    let Some(certified) = mesh.certificate_of(&caller) else { return false };
    info.holders.contains(&caller) || certified.roles.iter().any(|role| role == AdminLevel::Operator.word())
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

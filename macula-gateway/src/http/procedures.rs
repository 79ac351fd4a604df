//! Procedure calls over HTTP. The call is cancelled if the client disconnects.

use macula::authorization::Right;
use macula::pubsub::Payload;
use macula::{CallRequest, Error, Node, NodeId, Reply};
use macula_gateway_core::client::Client;
use macula_gateway_core::hub::Hub;
use macula_http::input::{Path, Query};
use macula_http::{Failure, messaging, whole_if_any};
use schemars::JsonSchema;
use serde::Deserialize;

use super::content::Content;
use super::request::Request;

/// Options of a procedure call.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
#[schemars(rename = "How")]
pub(super) struct CallOptions {
    /// Timeout in milliseconds. Defaults to the node's call timeout, which is 5 s unless configured.
    #[serde(deserialize_with = "whole_if_any")]
    pub(super) timeout_ms: Option<u64>,
    /// Whether the procedure may safely run twice, which allows a retry on another provider.
    pub(super) idempotent: bool,
    /// Name or id of the node to call. By default, any provider is called.
    pub(super) node: Option<String>,
}

impl CallOptions {
    /// Calls a procedure on behalf of `client`.
    pub(super) async fn call(
        self,
        hub: &Hub,
        client: &Client,
        procedure: &str,
        payload: Payload,
    ) -> Result<Reply, Failure> {
        let _pending = hub.quotas.request(client.user(), payload.bytes.len())?;
        hub.node.call_with(self.request(hub, client, procedure, payload)?).await.map_err(of_call)
    }

    /// Checks that `client` may call a procedure, and builds the request.
    pub(super) fn request(
        self,
        hub: &Hub,
        client: &Client,
        procedure: &str,
        payload: Payload,
    ) -> Result<CallRequest, Failure> {
        let procedure = messaging::procedure_name(procedure)?;
        client.may(Right::Call, procedure.as_str())?;
        let procedure = hub.namespace.mesh_name(&procedure)?.into_owned();
        let headers = messaging::text_headers(&payload.headers);
        let options = messaging::CallOptions { timeout_ms: self.timeout_ms, idempotent: self.idempotent };
        let mut call = options.request(hub.node.realm(), procedure, payload.bytes, &payload.content_type);
        call.headers = headers;
        call.user = Some(client.user().clone());
        call.target = self.node.map(|name| find_node(&hub.node, &name)).transpose()?;
        Ok(call)
    }
}

/// Resolves an id, or the name of a member.
fn find_node(node: &Node, name: &str) -> Result<NodeId, Failure> {
    if let Ok(id) = name.parse() {
        return Ok(id);
    }
    let names = node.operator().names().into_iter();
    let mut named: Vec<NodeId> = names.filter(|(_, known)| **known == *name).map(|(id, _)| id).collect();
    if named.len() > 1 {
        // A machine may have been replaced by one with the same name.
        let members = node.members();
        named.retain(|id| members.iter().any(|member| member.id() == *id && member.state.is_present()));
    }
    match named[..] {
        [id] => Ok(id),
        [] => Err(Failure::not_found(format!("no member is named `{}`", name.escape_debug()))),
        _ => Err(Failure::invalid(format!("several members are named `{name}`: use an id"))),
    }
}

pub(super) async fn call(
    request: Request,
    Path(procedure): Path<String>,
    Query(options): Query<CallOptions>,
    Content(payload): Content,
) -> Result<Content, Failure> {
    request.cancel_if_client_leaves();
    let reply = options.call(&request.hub, request.client()?, &procedure, payload).await?;
    let content = Payload::new(reply.payload).content_type(&reply.content_type);
    let headers = reply.headers.into_iter();
    Ok(Content(headers.fold(content, |content, (name, value)| content.header(&name, value))))
}

/// Converts a call error, replacing hints about `macula_ctl` options with hints about request parameters.
pub(super) fn of_call(error: Error) -> Failure {
    let advice = match &error {
        Error::Call(macula::rpc::CallError::Deadline { .. }) => Some("increase `timeout_ms` to wait longer"),
        Error::Call(macula::rpc::CallError::Lost { .. } | macula::rpc::CallError::Protocol { .. }) => {
            Some("if the call may safely run twice, set `idempotent` to retry it on another provider")
        }
        _ => None,
    };
    let failure = Failure::from(error);
    if advice.is_some() { failure.hint(advice) } else { failure }
}

//! Calls by plain requests. The caller that goes away stops the handler.

use std::time::Duration;

use macula::authorization::Right;
use macula::{CallRequest, Payload, Reply};
use macula_http::input::{Path, Query};
use macula_http::{Failure, whole_if_any};
use schemars::JsonSchema;
use serde::Deserialize;

use super::content::{Content, text_headers};
use super::failures::of_call;
use super::request::{Request, name};
use crate::client::Client;
use crate::hub::Hub;

/// How a procedure is called.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub(super) struct How {
    /// How long to wait for the answer, in milliseconds; 5 s if absent and the node's configuration says nothing else.
    #[serde(deserialize_with = "whole_if_any")]
    timeout_ms: Option<u64>,
    /// Whether it does no harm if the procedure runs twice: the call may then be tried again at another provider.
    idempotent: bool,
}

impl How {
    /// Calls a procedure for a client.
    pub(super) async fn call(
        self,
        hub: &Hub,
        client: &Client,
        procedure: &str,
        payload: Payload,
    ) -> Result<Reply, Failure> {
        let procedure = name(procedure)?;
        client.may(Right::Call, procedure.as_str())?;
        let mut call = CallRequest::new(procedure).realm(hub.node.realm()).idempotent(self.idempotent);
        call.headers = text_headers(&payload);
        call.timeout = self.timeout_ms.map(Duration::from_millis);
        call = call.content_type(&*payload.content_type).payload(payload.bytes);
        hub.node.call_with(call).await.map_err(of_call)
    }
}

pub(super) async fn call(
    request: Request,
    Path(procedure): Path<String>,
    Query(how): Query<How>,
    Content(payload): Content,
) -> Result<Content, Failure> {
    request.cancel_if_client_leaves();
    let reply = how.call(&request.hub, request.client()?, &procedure, payload).await?;
    let content = Payload::new(reply.payload).content_type(&reply.content_type);
    let headers = reply.headers.into_iter();
    Ok(Content(headers.fold(content, |content, (name, value)| content.header(&name, value))))
}

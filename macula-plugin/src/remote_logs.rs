//! The procedure through which an operator reads a plugin's log on another node.

use std::sync::Arc;

use macula::admin::AdminRequest;
use macula::gateway::INTERNAL_PROCEDURE_PREFIX;
use macula::plugin::{LogLine, PluginError};
use macula::rpc::CallError;
use macula::{Call, CallRequest, Decode as _, Error, HandlerError, Json, Node, NodeId, Registration, reply};

use crate::shared::Shared;

const FORBIDDEN: u32 = 403;
const NOT_FOUND: u32 = 404;

fn procedure(node: NodeId) -> String {
    format!("{INTERNAL_PROCEDURE_PREFIX}plugin-logs.{node}")
}

pub(crate) async fn serve(shared: Arc<Shared>, node: Node) -> Result<Registration, Error> {
    let answer = move |call: Call| {
        let shared = shared.clone();
        async move {
            let node = shared.node().map_err(|_| HandlerError::stopped())?;
            node.operator()
                .admit(call.caller, AdminRequest::PluginLogs)
                .map_err(|why| HandlerError::new(why).code(FORBIDDEN))?;
            let lines = shared.logs(&call.text()?);
            reply(Json(lines.map_err(|error| HandlerError::new(error.to_string()).code(NOT_FOUND))?))
        }
    };
    node.register(&procedure(node.node_id()), answer).await
}

pub(crate) async fn request(node: &Node, from: NodeId, name: String) -> Result<Vec<LogLine>, PluginError> {
    let call = async {
        let request = CallRequest::new(procedure(from).parse()?).realm(node.realm()).payload(name).to(from);
        let Json(lines) = node.call_with(request).await?.decode()?;
        Ok(lines)
    };
    call.await.map_err(|error| match error {
        Error::Call(CallError::Handler(HandlerError { text, code: Some(FORBIDDEN), .. })) => {
            PluginError::Forbidden(text)
        }
        Error::Call(CallError::Handler(HandlerError { text, code: Some(NOT_FOUND), .. })) => {
            PluginError::NotFound(text)
        }
        error => PluginError::Unavailable(format!("the node is offline or runs no plugins: {error}")),
    })
}

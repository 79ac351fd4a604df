//! Serves the admin API to the operators of other nodes, and records what they change.

mod request;

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};
use macula_http::serve_local;
use macula_proto::erase::boxed;
use tokio::runtime::Handle;
use tokio_util::task::TaskTracker;

use self::request::Audit;
pub(crate) use self::request::{RemoteRequest, USER_HEADER};
use crate::caller::Caller;
use crate::shared::Shared;

/// Serves the connections of other nodes on the current runtime, as tasks of `connections`.
pub(crate) fn serve(shared: &Arc<Shared>, connections: &TaskTracker) {
    let Some(node) = shared.node.upgrade() else { return };
    // The node keeps the handler, so it must not keep the API's state alive.
    let shared = Arc::downgrade(shared);
    let connections = connections.clone();
    let runtime = Handle::current();
    let closed = node.closed();
    node.operator().accept_admin(move |peer, stream| {
        let Some(shared) = shared.upgrade() else { return };
        let closed = closed.clone();
        let served = async move {
            let router = (shared.router)(shared.clone()).layer(from_fn_with_state(shared, guard));
            serve_local(Box::new(stream), peer, router, closed).await;
        };
        connections.spawn_on(boxed(served), &runtime);
    });
}

/// Middleware that identifies the caller, and ends a streaming response when the caller loses its rights.
async fn guard(State(shared): State<Arc<Shared>>, request: Request, next: Next) -> Response {
    let (mut head, body) = request.into_parts();
    let remote = match RemoteRequest::admit(&shared.node, &head) {
        Ok(remote) => Arc::new(remote),
        Err(failure) => return failure.into_response(),
    };
    head.extensions.insert(Caller::remote(remote.clone()));
    let mut audit = Audit { request: remote.clone(), status: None };
    let response = next.run(Request::from_parts(head, body)).await;
    audit.status = Some(response.status());
    response.map(|body| shared.http_server.streams.track(body, move || remote.check().is_ok()))
}

#[cfg(test)]
#[path = "remote_test.rs"]
mod tests;

//! Middleware that adds node names to error responses.

use axum::Json;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use macula::WeakNode;

use crate::failure::{ErrorBody, ErrorInfo};

/// Applies [`ErrorInfo::with_names`] to every error response of a router.
pub async fn name_nodes(State(node): State<WeakNode>, request: Request, next: Next) -> Response {
    let mut response = next.run(request).await;
    if let Some(info) = response.extensions_mut().remove::<ErrorInfo>()
        && let Some(node) = node.upgrade()
    {
        *response.body_mut() = Json(ErrorBody { error: info.with_names(&node) }).into_response().into_body();
    }
    response
}

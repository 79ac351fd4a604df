//! Cross-origin access control (CORS). Only the origins in `gateway.origins` are allowed.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, ACCESS_CONTROL_REQUEST_HEADERS,
    ACCESS_CONTROL_REQUEST_METHOD, ORIGIN, VARY,
};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use macula_gateway_core::hub::Hub;
use macula_http::headers::{check_host, check_origin, check_page, finish_response, text};
use macula_http::{ConnectionInfo, Failure};

/// How long a browser may cache a preflight response, in seconds.
const PREFLIGHT_MAX_AGE: &str = "600";

/// Rejects requests from origins that are not allowed, and marks requests for unknown hosts.
pub(super) async fn guard(State(hub): State<Arc<Hub>>, mut request: Request, next: Next) -> Response {
    let config = hub.node.operator().config();
    let names = &config.admin.http_names;
    let headers = request.headers();
    let is_host_known = check_host(headers, names).is_ok();
    let cross_origin =
        text(headers, ORIGIN.as_str()).filter(|_| check_origin(headers, names).is_err()).map(str::to_owned);
    let Some(line) = request.extensions_mut().get_mut::<ConnectionInfo>() else {
        return Failure::from(macula::Error::Closed).into_response();
    };
    if let Some(origin) = cross_origin {
        line.note_cross_origin(&origin);
    }
    if !is_host_known {
        line.note_unknown_host();
    }
    let is_local = line.is_local;
    let from = line.from;
    let is_preflight =
        request.method() == Method::OPTIONS && request.headers().contains_key(ACCESS_CONTROL_REQUEST_METHOD);
    let (page, mut response) = match page(&hub, request.headers(), is_local) {
        Ok(page) if page.is_some() && is_preflight => (page, allowed(request.headers())),
        Ok(page) => (page, next.run(request).await),
        Err(failure) => {
            let origin = request.headers().get(ORIGIN).map(HeaderValue::as_bytes).unwrap_or_default();
            hub.client_log.refused_page(from, &String::from_utf8_lossy(origin));
            (None, failure.into_response())
        }
    };
    if let Some(page) = page {
        response.headers_mut().insert(ACCESS_CONTROL_ALLOW_ORIGIN, page);
        response.headers_mut().insert(ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static("*"));
        response.headers_mut().append(VARY, HeaderValue::from_static("origin"));
    }
    finish_response(response, "Basic realm=\"macula\", charset=\"UTF-8\"")
}

/// Returns the request's origin if `gateway.origins` allows it, or `None` for a same-origin or non-browser
/// request.
fn page(hub: &Hub, headers: &HeaderMap, is_local: bool) -> Result<Option<HeaderValue>, Failure> {
    let Some(origin) = headers.get(ORIGIN) else { return Ok(None) };
    let config = hub.node.operator().config();
    let named = text(headers, ORIGIN.as_str()).unwrap_or_default();
    if config.gateway.allows_origin(named) {
        return Ok(Some(origin.clone()));
    }
    let checked = check_origin(headers, &config.admin.http_names);
    checked.map_err(|failure| {
        failure.hint(Some("add the page's origin to `gateway.origins`, for example https://example.org"))
    })?;
    check_page(headers, &config.admin.http_names, is_local)?;
    Ok(None)
}

/// Builds the response to a preflight request.
fn allowed(request_headers: &HeaderMap) -> Response {
    let mut response = StatusCode::NO_CONTENT.into_response();
    let headers = response.headers_mut();
    headers.insert(ACCESS_CONTROL_ALLOW_METHODS, HeaderValue::from_static("GET, POST, DELETE"));
    if let Some(names) = request_headers.get(ACCESS_CONTROL_REQUEST_HEADERS) {
        headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, names.clone());
    }
    headers.insert(ACCESS_CONTROL_MAX_AGE, HeaderValue::from_static(PREFLIGHT_MAX_AGE));
    response
}

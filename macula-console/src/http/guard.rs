//! Authentication and cross-site protection for requests over HTTP.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::HeaderMap;
use axum::http::request::Parts;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};
use macula::authorization::{AdminLevel, Principal};
use macula::{Error, Node};
use macula_http::ConnectionInfo;
use macula_http::headers::{check_host, check_page, credentials, finish_response, text};

use super::cookies::cookie;
use super::sessions::Credential;
use crate::api::SignedInBy;
use crate::caller::{Caller, code_caller, level, token_caller, unauthorized};
use crate::failure::Failure;
use crate::shared::Shared;

/// Returns the routes for a new HTTP listener, behind the guard.
pub(crate) fn guarded_router(shared: &Arc<Shared>) -> Router {
    // Start recording now, so that charts have data when the console is opened.
    shared.sources.history.begin(&shared.node);
    (shared.router)(shared.clone()).layer(from_fn_with_state(shared.clone(), guard))
}

/// Middleware that identifies the caller. Each route checks the access level itself.
async fn guard(State(shared): State<Arc<Shared>>, request: Request, next: Next) -> Response {
    let (mut head, body) = request.into_parts();
    let response = match admit(&shared, &head, Attempt::First) {
        Ok(caller) => {
            let admitted =
                StillAdmitted { shared: shared.clone(), head: Arc::new(head.clone()), level: caller.level };
            head.extensions.insert(caller);
            head.extensions.insert(admitted.clone());
            let response = next.run(Request::from_parts(head, body)).await;
            response.map(|body| shared.http_server.streams.track(body, move || admitted.check().is_ok()))
        }
        Err(failure) => failure.into_response(),
    };
    finish_response(response, "Bearer")
}

/// Checks again that the sender of a request has the access level with which it was admitted.
#[derive(Clone)]
pub(crate) struct StillAdmitted {
    shared: Arc<Shared>,
    head: Arc<Parts>,
    level: Option<AdminLevel>,
}

impl StillAdmitted {
    pub(crate) fn check(&self) -> Result<(), Failure> {
        admit(&self.shared, &self.head, Attempt::Recheck)?.check(self.level)
    }
}

#[derive(Clone, Copy)]
enum Attempt {
    First,
    /// A failure is not logged or counted as a guess.
    Recheck,
}

/// Paths that reveal nothing, and that probes and tools request under any host name.
const PUBLIC_PATHS: [&str; 3] = ["/health/live", "/health/ready", "/openapi.json"];

fn admit(shared: &Shared, head: &Parts, attempt: Attempt) -> Result<Caller, Failure> {
    let node = shared.node.upgrade().ok_or(Error::Closed)?;
    let headers = &head.headers;
    let line = head.extensions.get::<ConnectionInfo>().ok_or(Error::Closed)?;
    let config = node.operator().config();
    check_page(headers, &config.admin.http_names, line.is_local)?;
    // Ignore Basic credentials, which are meant for a proxy that may have passed them on.
    let sent = text(headers, "authorization").filter(|sent| credentials(sent, "basic").is_none());
    if let Some(sent) = sent {
        let wrong = || Failure::invalid("expected the header `Authorization: Bearer TOKEN`");
        let token = credentials(sent, "bearer").ok_or_else(wrong)?;
        let token = match attempt {
            Attempt::First => shared.http_server.authenticate(token, line.from)?,
            Attempt::Recheck => shared
                .http_server
                .tokens
                .check(token)
                .ok_or_else(|| unauthorized("this token was revoked or has expired"))?,
        };
        return Ok(token_caller(&node, &token));
    }
    // Browsers attach certificates and cookies regardless of which page made the request, and treat other
    // ports as the same site.
    let is_other_site =
        text(headers, "sec-fetch-site").is_some_and(|site| !matches!(site, "same-origin" | "none"));
    let certified = if is_other_site { None } else { certificate_caller(&node, line) };
    if let Err(failure) = check_host(headers, &config.admin.http_names) {
        let path = head.uri.path();
        return match certified {
            // Monitoring systems may use their own host names.
            Some(caller) if !path.starts_with("/v1/") => Ok(caller),
            _ if PUBLIC_PATHS.contains(&path) => Ok(Caller::anonymous()),
            _ => Err(failure),
        };
    }
    if is_other_site {
        return Ok(Caller::anonymous());
    }
    Ok(certified.or_else(|| session_caller(shared, &node, headers, line)).unwrap_or_else(Caller::anonymous))
}

/// Authenticates a mesh node by its client certificate. Without a policy, the certificate needs the role
/// `operator` or `viewer`.
fn certificate_caller(node: &Node, line: &ConnectionInfo) -> Option<Caller> {
    let chain: Vec<&[u8]> = line.chain.iter().map(|certificate| &**certificate).collect();
    let certified = (!chain.is_empty()).then(|| node.operator().mesh().certified(&chain)).flatten()?;
    let has = |level: &AdminLevel| certified.roles.iter().any(|role| role == level.word());
    let own = match node.operator().policy().policy {
        Some(_) => Some(AdminLevel::Operator),
        None => [AdminLevel::Operator, AdminLevel::Viewer].into_iter().find(has),
    };
    let level = level(node, &Principal::Node(certified.id), &certified.roles, own);
    let name = certified.id.to_string();
    let by = Some(SignedInBy::Certificate);
    Some(Caller { name, by, level, ..Caller::anonymous() })
}

/// Authenticates a browser by its session cookie.
fn session_caller(
    shared: &Shared,
    node: &Node,
    headers: &HeaderMap,
    line: &ConnectionInfo,
) -> Option<Caller> {
    let session = shared.http_server.sessions.find(&cookie(headers, node)?, line.user())?;
    let expires_ms = Some(session.expires_ms());
    let caller = match session.proof {
        Credential::Code => code_caller(),
        Credential::Token(id) => token_caller(node, &shared.http_server.tokens.get(&id)?),
    };
    Some(Caller { expires_ms, ..caller })
}

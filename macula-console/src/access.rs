//! Handlers for sessions, tokens and console sign-in.

use axum::Json;
use axum::http::StatusCode;
use axum::http::header::SET_COOKIE;
use axum::response::{IntoResponse as _, Response};
use macula::authorization::AdminLevel;
use macula_http::Operation;

use crate::answer::{Answer, Document, done, json};
use crate::api::{self, ErrorCode, SignedInBy};
use crate::caller::{code_caller, token_caller};
use crate::failure::Failure;
use crate::http::{Cookie, Credential, SESSION_LIFETIME, guarded_router};
use crate::input::{Body, Query, Which};
use crate::request::Request;

pub(crate) async fn session(request: Request) -> Document<api::Session> {
    json(request.caller.session()?)
}

/// A sign-in response: the session and its cookie.
pub(crate) struct SignedIn(Cookie, api::Session);

impl Answer for SignedIn {
    fn respond(self) -> Response {
        ([(SET_COOKIE, self.0)], Json(self.1)).into_response()
    }

    fn describe(operation: &mut Operation<'_>) {
        operation.answers::<api::Session>(StatusCode::OK, "application/json");
    }
}

pub(crate) async fn sign_in(request: Request, Body(params): Body<api::SignIn>) -> Result<SignedIn, Failure> {
    let http_server = &request.shared.http_server;
    let (proof, mut caller) = match params {
        api::SignIn { token: Some(token), code: None } => {
            let token = http_server.authenticate(&token, request.source())?;
            (Credential::Token(token.id.clone()), token_caller(&request.node, &token))
        }
        api::SignIn { token: None, code: Some(code) }
            if http_server.sessions.redeem(&code, request.client_user()) =>
        {
            (Credential::Code, code_caller())
        }
        api::SignIn { token: None, code: Some(_) } => {
            return Err(
                http_server.refuse(request.source(), "this code was already used or is older than a minute")
            );
        }
        _ => return Err(Failure::invalid("exactly one of `token` and `code` is required")),
    };
    // Reject a token that grants no role, since every later request of the session would fail.
    caller.check(Some(AdminLevel::Viewer))?;
    let (cookie, expires_ms) = http_server.sessions.begin(proof, request.client_user());
    http_server.signed_in.inc();
    caller.expires_ms = Some(expires_ms);
    let cookie = request.new_cookie(&cookie, SESSION_LIFETIME);
    Ok(SignedIn(cookie, caller.session()?))
}

/// Ends the caller's session, which invalidates its cookie.
pub(crate) async fn sign_out(request: Request) -> Document<()> {
    if let Some(cookie) = request.session_cookie() {
        request.shared.http_server.sessions.end(&cookie);
        request.shared.http_server.streams.recheck();
    }
    done()
}

pub(crate) async fn tokens(request: Request) -> Document<Vec<api::Token>> {
    json(request.shared.http_server.tokens.list())
}

pub(crate) async fn create_token(
    request: Request,
    Body(params): Body<api::CreateToken>,
) -> Document<api::NewToken> {
    json(request.shared.http_server.tokens.create(params)?)
}

pub(crate) async fn revoke_tokens(
    request: Request,
    Which(api::RevokeTokens { token }): Which<api::RevokeTokens>,
) -> Document<Vec<api::Token>> {
    let http_server = &request.shared.http_server;
    // The revocation applies even if it could not be saved.
    let revoked = http_server.tokens.revoke(&token);
    http_server.streams.recheck();
    json(revoked?)
}

/// Signs out all browsers, and closes the listener if it was opened only for the console.
pub(crate) async fn close_console(request: Request) -> Document<()> {
    request.shared.http_server.sign_out_all();
    done()
}

/// Issues a one-time sign-in link for the web console.
pub(crate) async fn console(
    request: Request,
    Query(params): Query<api::OpenConsole>,
) -> Document<api::ConsoleLink> {
    if request.caller.by != Some(SignedInBy::Socket) {
        return Err(Failure::new(
            ErrorCode::Forbidden,
            "sign-in codes are only issued to `macula_ctl console` on the node's machine",
        ));
    }
    json(request.shared.http_server.link(&|| guarded_router(&request.shared), &request.node, params.opens)?)
}

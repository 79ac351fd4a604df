//! Signing in and out, and tokens.

use axum::Json;
use axum::http::StatusCode;
use axum::http::header::SET_COOKIE;
use axum::response::{IntoResponse as _, Response};
use macula::Node;
use macula::authorization::{AdminLevel, Principal};
use macula_http::Operation;

use crate::answer::{Answer, Document, done, json};
use crate::api::{self, ErrorCode, SignedInBy};
use crate::caller::{Caller, level};
use crate::failure::Failure;
use crate::input::{Body, Query, Which};
use crate::port::{Cookie, Proof, SESSION_LIFETIME};
use crate::request::Request;

pub(crate) async fn session(request: Request) -> Document<api::Session> {
    json(request.caller.session()?)
}

/// A session, and the cookie that is its key.
pub(crate) struct SignedIn(Cookie, api::Session);

impl Answer for SignedIn {
    fn respond(self) -> Response {
        ([(SET_COOKIE, self.0)], Json(self.1)).into_response()
    }

    fn describe(operation: &mut Operation<'_>) {
        operation.answers::<api::Session>(StatusCode::OK, "application/json");
    }
}

pub(crate) async fn sign_in(request: Request, Body(asked): Body<api::SignIn>) -> Result<SignedIn, Failure> {
    let door = &request.shared.door;
    let (proof, mut caller) = match asked {
        api::SignIn { token: Some(token), code: None } => {
            let token = door.user_of(&token, request.source())?;
            (Proof::Token(token.id.clone()), of_token(&request.node, &token))
        }
        api::SignIn { token: None, code: Some(code) }
            if door.sessions.redeem(&code, request.client_user()) =>
        {
            (Proof::Code, of_code())
        }
        api::SignIn { token: None, code: Some(_) } => {
            return Err(door.refuse(request.source(), "this code was used before, or is older than a minute"));
        }
        _ => return Err(Failure::invalid("say one of `token` and `code`")),
    };
    // A token that gives nothing would sign in somebody who sees nothing but refusals.
    caller.check(Some(AdminLevel::Viewer))?;
    let (cookie, expires_ms) = door.sessions.begin(proof, request.client_user());
    door.signed_in.inc();
    caller.expires_ms = Some(expires_ms);
    let cookie = request.new_cookie(&cookie, SESSION_LIFETIME);
    Ok(SignedIn(cookie, caller.session()?))
}

/// Ends the session of a browser. The cookie that it still has is worth nothing.
pub(crate) async fn sign_out(request: Request) -> Document<()> {
    if let Some(cookie) = request.session_cookie() {
        request.shared.door.sessions.end(&cookie);
        request.shared.door.streams.recheck();
    }
    done()
}

/// The owner of a token.
pub(crate) fn of_token(node: &Node, token: &api::Token) -> Caller {
    let name = token.name.clone();
    let by = Some(SignedInBy::Token);
    let level = level(node, &Principal::User(name.clone()), &[], Some(token.role.into()));
    Caller { name, by, level, expires_ms: token.expires_ms }
}

/// Whoever got a code at the node's socket.
pub(crate) fn of_code() -> Caller {
    Caller { by: Some(SignedInBy::Code), ..Caller::local() }
}

pub(crate) async fn tokens(request: Request) -> Document<Vec<api::Token>> {
    json(request.shared.door.tokens.list())
}

pub(crate) async fn create_token(
    request: Request,
    Body(asked): Body<api::CreateToken>,
) -> Document<api::NewToken> {
    json(request.shared.door.tokens.create(asked)?)
}

pub(crate) async fn revoke_tokens(
    request: Request,
    Which(api::RevokeTokens { token }): Which<api::RevokeTokens>,
) -> Document<Vec<api::Token>> {
    let door = &request.shared.door;
    // A revocation that could not be saved is in force too.
    let revoked = door.tokens.revoke(&token);
    door.streams.recheck();
    json(revoked?)
}

/// Signs out all browsers, and closes the port that is open for them alone.
pub(crate) async fn close_console(request: Request) -> Document<()> {
    request.shared.door.sign_out_all();
    done()
}

/// Opens a way in for a browser on this machine.
pub(crate) async fn console(
    request: Request,
    Query(asked): Query<api::OpenConsole>,
) -> Document<api::ConsoleLink> {
    if request.caller.by != Some(SignedInBy::Socket) {
        return Err(Failure::new(
            ErrorCode::Forbidden,
            "only `macula_ctl console` on the node's machine gets a code",
        ));
    }
    json(request.shared.door.link(&request.shared, &request.node, asked.opens)?)
}

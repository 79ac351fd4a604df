//! Authentication and size limits of HTTP requests.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Duration;

use axum::extract;
use axum::http::header::CONTENT_LENGTH;
use axum::http::{HeaderMap, StatusCode};
use data_encoding::BASE64;
use macula::Error;
use macula::authorization::Right;
use macula::pubsub::Pattern;
use macula::pubsub::spelling::canonical;
use macula_gateway_core::client::Client;
use macula_gateway_core::error::SignInError;
use macula_gateway_core::hub::{Hub, Login};
use macula_gateway_core::metrics::Protocol;
use macula_http::headers::credentials;
use macula_http::{ConnectionInfo, ErrorCode, Failure, Received};
use tokio::time::Instant;

/// Access level of a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Users {
    /// Authenticated clients, subject to the policy.
    Clients,
    /// Like `Clients`, except that a WebSocket authenticates after its upgrade.
    #[cfg(feature = "graphql")]
    GraphQlClients,
    Anybody,
}

impl Users {
    /// Returns the text for the OpenAPI description, or `None` for a public route.
    pub(super) const fn description(self) -> Option<&'static str> {
        match self {
            Self::Anybody => None,
            _ => Some("gateway clients, subject to the policy"),
        }
    }
}

/// A received request and the context for its handler.
pub(super) struct Request {
    pub(super) hub: Arc<Hub>,
    /// `None` on public routes.
    client: Option<Arc<Client>>,
    received: Received,
}

impl Deref for Request {
    type Target = Received;

    fn deref(&self) -> &Received {
        &self.received
    }
}

impl DerefMut for Request {
    fn deref_mut(&mut self) -> &mut Received {
        &mut self.received
    }
}

impl Request {
    /// Authenticates the client if the route requires it, and reads the whole body.
    pub(super) async fn receive(
        hub: Arc<Hub>,
        request: extract::Request,
        users: Users,
    ) -> Result<Self, Failure> {
        let protocol = match users {
            Users::Anybody => None,
            Users::Clients => Some(Protocol::Http),
            #[cfg(feature = "graphql")]
            Users::GraphQlClients => (!is_upgrade(request.headers())).then_some(Protocol::GraphQl),
        };
        let client = match protocol {
            None => None,
            Some(protocol) => {
                let line = request.extensions().get::<ConnectionInfo>().ok_or(Error::Closed)?;
                let given = Credentials::of(request.headers())?;
                let client = sign_in(&hub, line, &given, protocol).await?;
                hub.clients.requesters.check(&client, Instant::now()).map_err(|wait| too_fast(&hub, wait))?;
                Some(client)
            }
        };
        let length =
            request.headers().get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
        let payload_max = hub.node.operator().config().pubsub.payload_bytes_max;
        if length.is_some_and(|length: usize| length > payload_max) {
            let why =
                format!("the payload exceeds the limit of {payload_max} bytes (`pubsub.payload_bytes_max`)");
            return Err(Failure::invalid(why).status(StatusCode::PAYLOAD_TOO_LARGE));
        }
        let bytes_max = client.is_none().then_some(Received::ANONYMOUS_BYTES_MAX);
        let received = Received::all(request, bytes_max).await?;
        if let Some(client) = &client {
            hub.clients.requesters.count(client, received.body.len(), Instant::now());
        }
        Ok(Self { hub, client, received })
    }

    /// Returns the authenticated client.
    pub(super) fn client(&self) -> Result<&Arc<Client>, Failure> {
        self.client.as_ref().ok_or_else(|| SignInError::PasswordNeeded.into())
    }
}

/// Returns whether a request asks for a WebSocket.
#[cfg(feature = "graphql")]
pub(super) fn is_upgrade(headers: &HeaderMap) -> bool {
    headers.get("upgrade").is_some_and(|protocol| protocol.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

/// Counts a rate-limited request and returns its 429 response.
fn too_fast(hub: &Hub, wait: Duration) -> Failure {
    hub.metrics.note_too_fast();
    let why = "this client sends more than `gateway.rate_messages_max` or `gateway.rate_bytes_max` allows";
    Failure::new(ErrorCode::Overloaded, why).status(StatusCode::TOO_MANY_REQUESTS).retry_after(wait)
}

/// A user name and password sent by a client.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Credentials {
    pub(super) user: Option<String>,
    pub(super) password: Option<String>,
}

impl Credentials {
    /// Parses the `Authorization` header. Returns empty credentials if it is absent.
    pub(super) fn of(headers: &HeaderMap) -> Result<Self, Failure> {
        let Some(sent) = headers.get("authorization") else { return Ok(Self::default()) };
        let sent = sent.to_str().unwrap_or_default();
        let decoded = credentials(sent, "basic").and_then(|sent| BASE64.decode(sent.trim().as_bytes()).ok());
        let decoded = decoded.and_then(|sent| String::from_utf8(sent).ok());
        let (user, password) = decoded.as_deref().and_then(|sent| sent.split_once(':')).ok_or_else(|| {
            Failure::invalid("the `Authorization` header does not contain a user name and password").hint(Some(
                "`curl -u anna` prompts for the password and sends the credentials as `Authorization: Basic …`",
            ))
        })?;
        Ok(Self { user: Some(user.into()), password: Some(password.into()) })
    }

    /// Returns these credentials from a WebSocket's first message, or those of its upgrade request if it names no
    /// user.
    pub(super) fn or_header(self, headers: &HeaderMap) -> Result<Self, Failure> {
        match self.user {
            Some(_) => Ok(self),
            None if self.password.is_some_and(|password| !password.is_empty()) => {
                Err(Failure::invalid("`password` needs `user`"))
            }
            None => Self::of(headers),
        }
    }
}

/// Authenticates a client with `given`, or with the certificate of its connection.
pub(super) async fn sign_in(
    hub: &Hub,
    line: &ConnectionInfo,
    given: &Credentials,
    protocol: Protocol,
) -> Result<Arc<Client>, Failure> {
    let password = given.password.as_deref().map(str::as_bytes);
    let login = Login { name: given.user.as_deref(), password, peer: &line.into(), protocol, client_id: "" };
    Ok(hub.sign_in(login).await?)
}

/// Waits for `work`, unless the client loses `right` for `name` before that has completed.
pub(super) async fn while_allowed<T>(
    hub: &Hub,
    client: &Client,
    right: Right,
    name: &str,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    tokio::select! {
        result = work => {
            client.may(right, name)?;
            result
        }
        forbidden = hub.until_denied(|| client.may(right, name)) => Err(forbidden.into()),
    }
}

/// Parses a pattern in any spelling.
pub(super) fn pattern(text: &str) -> Result<Pattern, Failure> {
    canonical(text).parse().map_err(|error| Error::Pattern(error).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_basic_auth_is_accepted_and_passwords_may_contain_colons() {
        let of = |sent: &str| {
            let mut headers = HeaderMap::new();
            headers.insert("authorization", sent.parse().unwrap());
            Credentials::of(&headers)
        };
        let anna = of(&format!("basic {}", BASE64.encode(b"anna:a:b\xc3\xa9"))).unwrap();
        assert_eq!((anna.user.as_deref(), anna.password.as_deref()), (Some("anna"), Some("a:bé")));
        assert_eq!(Credentials::of(&HeaderMap::new()).unwrap(), Credentials::default());
        for bad in ["Bearer macula_1", "Basic", "Basic !", &format!("Basic {}", BASE64.encode(b"anna"))] {
            assert!(of(bad).is_err(), "{bad}");
        }
    }
}

//! The request type that admin API handlers take.

use std::net::{IpAddr, Ipv4Addr};
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Duration;

use axum::extract;
use macula::{Error, Node, Realm};
use macula_http::answer::{self, LineSender, Stream};
use macula_http::state::realm;
use macula_http::{ClientUser, ConnectionInfo, Received};

use crate::caller::Caller;
use crate::failure::Failure;
use crate::http::{Cookie, cookie, new_cookie};
use crate::shared::Shared;

pub(crate) use macula_http::answer::millis;

/// A request together with its node, caller and shared state.
pub(crate) struct Request {
    pub(crate) node: Node,
    pub(crate) caller: Caller,
    pub(crate) shared: Arc<Shared>,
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
    /// Reads the whole request, including its body.
    pub(crate) async fn receive(
        request: extract::Request,
        caller: Caller,
        shared: Arc<Shared>,
    ) -> Result<Self, Failure> {
        let node = shared.node.upgrade().ok_or(Error::Closed)?;
        let bytes_max = caller.level.is_none().then_some(Received::ANONYMOUS_BYTES_MAX);
        let received = Received::all(request, bytes_max).await?;
        Ok(Self { node, caller, shared, received })
    }

    /// Returns the connection information, or `None` on the Unix socket.
    fn line(&self) -> Option<&ConnectionInfo> {
        self.head.extensions.get()
    }

    /// Returns the client's address.
    pub(crate) fn source(&self) -> IpAddr {
        self.line().map_or(Ipv4Addr::LOCALHOST.into(), |line| line.from)
    }

    /// Returns the Unix user that owns the client's process.
    pub(crate) fn client_user(&self) -> ClientUser {
        self.line().map_or(ClientUser::Unknown, ConnectionInfo::user)
    }

    /// Returns the value of the session cookie.
    pub(crate) fn session_cookie(&self) -> Option<String> {
        cookie(&self.head.headers, &self.node)
    }

    /// Builds the session cookie, marked `Secure` if the client uses HTTPS.
    pub(crate) fn new_cookie(&self, session: &str, lifetime: Duration) -> Cookie {
        let proxied = self.head.headers.get("x-forwarded-proto").is_some_and(|scheme| scheme == "https");
        let is_encrypted = proxied || self.line().is_some_and(|line| line.is_encrypted);
        new_cookie(&self.node, session, lifetime, is_encrypted)
    }

    /// Parses a realm name, or returns the node's first realm if `name` is `None`.
    pub(crate) fn realm(&self, name: Option<&str>) -> Result<Realm, Failure> {
        realm(&self.node, name)
    }

    /// Streams the lines that `write` sends, until the client disconnects or the node closes.
    pub(crate) fn stream<T, W>(&self, waiting_max: usize, write: impl FnOnce(LineSender<T>) -> W) -> Stream<T>
    where
        T: 'static,
        W: Future<Output = Option<()>> + Send + 'static,
    {
        Ok(answer::stream(self.node.closed(), waiting_max, write))
    }
}

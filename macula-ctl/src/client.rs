//! Admin API client, which speaks HTTP/1.1 over the node's admin socket. The node may forward to another site.

use std::io;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::header::{CONNECTION, CONTENT_TYPE, HeaderValue, UPGRADE};
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use macula::data_dir::SOCKET_PATH_BYTES_MAX;
use macula_console::api::forwarded::RECORDS_PROTOCOL;
use macula_console::api::{ErrorBody, ErrorCode, Group, INCOMPLETE_HEADER, REMOTE_PREFIX, Status};
use macula_console::selection::Selected;
use macula_proto::erase::{BoxFuture, boxed};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use crate::error::{CliError, Kind};
use crate::sys::{process, socket};
use crate::{group_wait, output, target};

/// Delay before the reason for waiting is printed.
const NOTICE_DELAY: Duration = Duration::from_secs(2);

/// Maximum size of a response body, or of one line of a streaming response.
const RESPONSE_BYTES_MAX: usize = 128 * 1024 * 1024;

/// Interval between liveness probes while a response is outstanding.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// Time within which a running node must answer a liveness probe, even under load.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Route used for liveness probes, chosen because it is cheap to serve.
const PROBE_ROUTE: &str = "/v1/config/node.name";

/// The only route that upgrades its connection.
const FORWARD_ROUTE: &str = "/v1/forward?";

/// The warning for a read of shared state or retained values that could not consult all replicas.
const INCOMPLETE_WARNING: &str =
    "warning: some replicas could not be reached, so values may be missing or out of date";

/// Environment variables that carry the parent process's trace context, with the matching HTTP headers.
pub(crate) const TRACE_VARIABLES: [(&str, &str); 2] =
    [("TRACEPARENT", "traceparent"), ("TRACESTATE", "tracestate")];

/// Client for the admin API of one node.
#[derive(Clone, Debug)]
pub(crate) struct Client {
    socket: PathBuf,
    site: Option<Arc<Site>>,
}

/// The member to which the node behind the socket forwards requests.
#[derive(Debug)]
struct Site {
    node: Selected,
    /// Whether the site has been printed as the target of a change.
    is_announced: AtomicBool,
}

impl Client {
    pub(crate) fn new(socket: PathBuf) -> Self {
        Self { socket, site: None }
    }

    /// Returns a client for another member, through this client's node.
    pub(crate) fn at_site(self, node: Selected) -> Self {
        Self { site: Some(Arc::new(Site { node, is_announced: AtomicBool::new(false) })), ..self }
    }

    /// Returns whether the node may run on another machine.
    pub(crate) const fn is_remote(&self) -> bool {
        self.site.is_some()
    }

    /// Returns the path under which the local node serves `path` of the selected node.
    fn route(&self, path: &str) -> String {
        self.site
            .as_ref()
            .map_or_else(|| path.to_owned(), |site| format!("{REMOTE_PREFIX}{}{path}", site.node.id))
    }

    pub(crate) fn socket(&self) -> &Path {
        &self.socket
    }

    /// Sends a GET request and parses the JSON response.
    pub(crate) async fn get<A: DeserializeOwned>(&self, path: &str) -> Result<A, CliError> {
        read(&self.fetch(Method::GET, path, Bytes::new()).await?)
    }

    /// Sends a JSON request and parses the JSON response.
    pub(crate) async fn send<A: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: &impl Serialize,
    ) -> Result<A, CliError> {
        read(&self.fetch(method, path, encode(body)?).await?)
    }

    /// Sends a GET request and returns the response as text.
    pub(crate) async fn text(&self, path: &str) -> Result<String, CliError> {
        let body = self.fetch(Method::GET, path, Bytes::new()).await?;
        String::from_utf8(body.to_vec()).map_err(CliError::broken)
    }

    /// Sends a GET request and returns the response body as it arrives.
    pub(crate) async fn download(&self, path: &str) -> Result<Incoming, CliError> {
        Ok(self.request(Method::GET, path, Bytes::new()).await?.into_body())
    }

    /// Connects to the TCP service that `query` selects, and returns the response to upgrade.
    pub(crate) async fn forward(&self, query: &str) -> Result<Response<Incoming>, CliError> {
        self.request(Method::GET, &format!("{FORWARD_ROUTE}{query}"), Bytes::new()).await
    }

    /// Sends a GET request and returns the streaming NDJSON response.
    pub(crate) async fn lines(&self, path: &str) -> Result<Lines, CliError> {
        Ok(Lines::of(self.request(Method::GET, path, Bytes::new()).await?, self))
    }

    /// Sends a JSON POST request and returns the streaming NDJSON response.
    pub(crate) async fn lines_of(&self, path: &str, body: &impl Serialize) -> Result<Lines, CliError> {
        Ok(Lines::of(self.request(Method::POST, path, encode(body)?).await?, self))
    }

    /// Sends a request and returns the response body. The future is boxed, so that its code is not compiled again for
    /// each type of response.
    fn fetch<'a>(
        &'a self,
        method: Method,
        path: &'a str,
        body: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, CliError>> {
        boxed(async move { collect(self.request(method, path, body).await?).await })
    }

    /// Sends a request and waits for the response head. There is no timeout while the node answers liveness
    /// probes.
    async fn request(&self, method: Method, path: &str, body: Bytes) -> Result<Response<Incoming>, CliError> {
        let may_change = method != Method::GET;
        if may_change && let Some(site) = &self.site {
            site.announce();
        }
        let mut should_explain_wait = group_wait::is_on_group(path);
        let path = self.route(path);
        let mut response = pin!(self.exchange(method, &path, body));
        loop {
            tokio::select! {
                response = &mut response => return response,
                () = tokio::time::sleep(PROBE_INTERVAL) => {}
            }
            let probe = self.exchange(Method::GET, PROBE_ROUTE, Bytes::new());
            tokio::select! {
                response = &mut response => return response,
                probe = timeout(PROBE_TIMEOUT, probe) => match probe {
                    Ok(probe) => drop(probe?),
                    Err(_) => return Err(self.unresponsive(may_change).await),
                },
            }
            if std::mem::take(&mut should_explain_wait) {
                tokio::select! {
                    response = &mut response => return response,
                    outage = self.group_outage() => outage.as_deref().into_iter().for_each(output::say),
                }
            }
        }
    }

    /// Fails if the site refuses this node. A site that withdraws its consent ends its streams without giving a reason.
    async fn check_access(&self) -> Result<(), CliError> {
        if !self.is_remote() {
            return Ok(());
        }
        match timeout(PROBE_TIMEOUT, self.fetch(Method::GET, PROBE_ROUTE, Bytes::new())).await {
            Ok(Err(CliError::Node(error))) if error.code == ErrorCode::Forbidden => {
                Err(CliError::Node(error))
            }
            _ => Ok(()),
        }
    }

    /// Returns the reason why one of the node's Raft groups is unavailable, if any is.
    pub(crate) async fn group_outage(&self) -> Option<String> {
        let response = self.exchange(Method::GET, &self.route("/v1/groups"), Bytes::new()).await.ok()?;
        let groups: Vec<Group> = serde_json::from_slice(&collect(response).await.ok()?).ok()?;
        let outage = groups.iter().find_map(group_wait::outage)?;
        Some(self.cut_off().await.map_or(outage, |cause| format!("waiting: {cause}")))
    }

    /// Returns a description of the outage if the node is cut off from its mesh.
    pub(crate) async fn cut_off(&self) -> Option<String> {
        let response = self.exchange(Method::GET, &self.route("/v1/status"), Bytes::new()).await.ok()?;
        serde_json::from_slice::<Status>(&collect(response).await.ok()?).ok()?.cut_off
    }

    /// Warns that a read could not consult all replicas, and names the cause if the node is cut off.
    pub(crate) async fn warn_incomplete(&self) {
        let cause = self.cut_off().await.map(|cause| format!("; {cause}"));
        output::say(&format!("{INCOMPLETE_WARNING}{}", cause.unwrap_or_default()));
    }

    /// Warns that a result covers only this site, if the node is cut off from its mesh.
    pub(crate) async fn warn_if_cut_off(&self) {
        if let Some(cause) = self.cut_off().await {
            output::say(&format!("warning: other sites are missing from this result: {cause}"));
        }
    }

    async fn exchange(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<Response<Incoming>, CliError> {
        let stream = socket::connect(&self.socket).await.map_err(|error| self.no_node(&error))?;
        let later = if method == Method::GET { "" } else { "; it may have carried out the request" };
        let broken = |error: hyper::Error| {
            let socket = self.socket.display();
            let message = format!("the node behind {socket} went away before it answered{later}: {error}");
            CliError::new(Kind::NodeLost, message)
        };
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(broken)?;
        tokio::spawn(boxed(connection.with_upgrades()));
        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header(hyper::header::HOST, "node")
            .header(hyper::header::USER_AGENT, concat!("macula_ctl/", env!("CARGO_PKG_VERSION")))
            .header(CONTENT_TYPE, "application/json");
        if path.starts_with(FORWARD_ROUTE) {
            request =
                request.header(CONNECTION, "upgrade").header(UPGRADE, format!("{RECORDS_PROTOCOL}, tcp"));
        }
        for (variable, header) in TRACE_VARIABLES {
            let value = std::env::var(variable).ok().and_then(|value| HeaderValue::try_from(value).ok());
            request = value.into_iter().fold(request, |request, value| request.header(header, value));
        }
        let request = request.body(Full::new(body)).map_err(|error| {
            let message = format!("an argument is too long, or has characters that are not allowed: {error}");
            CliError::usage(
                message,
                "topics are limited to 5,120 bytes, other names to 255 and values to 1,024",
            )
        })?;
        let response = sender.send_request(request).await.map_err(broken)?;
        let status = response.status();
        if status.is_success() || status == StatusCode::SWITCHING_PROTOCOLS {
            if response.headers().contains_key(INCOMPLETE_HEADER) {
                Box::pin(self.warn_incomplete()).await;
            }
            return Ok(response);
        }
        let body = collect(response).await?;
        Err(match serde_json::from_slice::<ErrorBody>(&body) {
            Ok(body) => CliError::Node(body.error),
            Err(_) => CliError::broken(format!("{status}: {}", String::from_utf8_lossy(&body))),
        })
    }

    /// Builds the error for an unresponsive node. The request stays in the socket buffer, so the node may
    /// still execute it when it resumes.
    pub(crate) async fn unresponsive(&self, may_change: bool) -> CliError {
        let later = if may_change { "; it may still carry out the request when it continues" } else { "" };
        let pid = self.listener().await;
        let (why, hint) = process::explain_hang(pid);
        let socket = self.socket.display();
        let process = pid.map(|pid| format!(" {pid}")).unwrap_or_default();
        let message = format!("the node behind {socket} does not answer: its process{process} {why}{later}");
        CliError::no_node(message, hint)
    }

    /// Returns the id of the process listening on the socket, even if it is unresponsive.
    pub(crate) async fn listener(&self) -> Option<u32> {
        socket::listener(&self.socket).await
    }

    fn no_node(&self, error: &io::Error) -> CliError {
        let socket = self.socket.display();
        let start = crate::service::start_advice(
            "start a node with `macula_ctl start`, list running nodes with `macula_ctl nodes`, or select one with --node",
        );
        let (message, hint) = match error.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused => {
                (format!("no node is running behind {socket}"), start.into())
            }
            io::ErrorKind::PermissionDenied => socket::explain_denial(&self.socket),
            io::ErrorKind::InvalidInput => (
                format!("the socket path {socket} is longer than {SOCKET_PATH_BYTES_MAX} bytes"),
                "no node can listen on this path; `macula_ctl nodes` lists the running nodes".into(),
            ),
            _ => (format!("{socket}: {error}"), start.into()),
        };
        CliError::no_node(message, hint)
    }
}

fn encode(body: &impl Serialize) -> Result<Bytes, CliError> {
    serde_json::to_vec(body).map(Bytes::from).map_err(CliError::broken)
}

fn read<A: DeserializeOwned>(document: &[u8]) -> Result<A, CliError> {
    serde_json::from_slice(document).map_err(unparsable)
}

fn unparsable(error: serde_json::Error) -> CliError {
    CliError::broken(format!("cannot parse the response: {error}"))
}

async fn collect(response: Response<Incoming>) -> Result<Bytes, CliError> {
    let body = http_body_util::Limited::new(response.into_body(), RESPONSE_BYTES_MAX);
    body.collect().await.map(http_body_util::Collected::to_bytes).map_err(CliError::broken)
}

impl Site {
    /// Prints the site before the first request that may change it.
    fn announce(&self) {
        if !self.is_announced.swap(true, Relaxed) {
            target::announce("site", &self.node);
        }
    }

    fn lost(&self) -> CliError {
        CliError::Local {
            kind: Kind::Unreachable,
            message: format!("the connection to site {} was lost", self.node),
            hint: Some("`macula_ctl sites` shows whether it is online".into()),
        }
    }
}

/// A streaming NDJSON response.
#[derive(Debug)]
pub(crate) struct Lines {
    body: Incoming,
    rest: BytesMut,
    client: Client,
}

impl Lines {
    fn of(response: Response<Incoming>, client: &Client) -> Self {
        Self { body: response.into_body(), rest: BytesMut::new(), client: client.clone() }
    }

    /// Returns the next document, or `None` at the end of the stream. An error line from the node becomes an
    /// `Err`.
    pub(crate) async fn next<A: DeserializeOwned>(&mut self) -> Result<Option<A>, CliError> {
        let Some(line) = self.next_line().await? else { return Ok(None) };
        read(&line).map(Some)
    }

    async fn next_line(&mut self) -> Result<Option<BytesMut>, CliError> {
        loop {
            if let Some(end) = self.rest.iter().position(|byte| *byte == b'\n') {
                let line = self.rest.split_to(end + 1);
                if line.starts_with(br#"{"error":{"#) {
                    return Err(CliError::Node(read::<ErrorBody>(&line)?.error));
                }
                return Ok(Some(line));
            }
            if self.rest.len() > RESPONSE_BYTES_MAX {
                return Err(CliError::broken("a response line is too long"));
            }
            match self.body.frame().await {
                None => return self.client.check_access().await.map(|()| None),
                // Without a site, a read error means that the node has exited.
                Some(Err(_)) => {
                    self.client.check_access().await?;
                    return Err(self.client.site.as_deref().map_or_else(CliError::stopped, Site::lost));
                }
                Some(Ok(frame)) => {
                    frame.data_ref().into_iter().for_each(|data| self.rest.extend_from_slice(data));
                }
            }
        }
    }
}

/// Awaits `event`. If it is slow, prints once why the group is unavailable, or `otherwise` if the group is
/// healthy.
pub(crate) async fn await_with_notice<R>(
    client: &Client,
    otherwise: Option<&str>,
    event: impl Future<Output = R>,
) -> R {
    let mut event = pin!(event);
    if let Ok(event) = timeout(NOTICE_DELAY, &mut event).await {
        return event;
    }
    tokio::select! {
        biased;
        event = &mut event => return event,
        outage = client.group_outage() => {
            outage.as_deref().or(otherwise).into_iter().for_each(output::say);
        }
    }
    event.await
}

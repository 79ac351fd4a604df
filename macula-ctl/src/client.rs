//! The client of the admin API: HTTP/1.1 over the node's Unix socket.

use std::io;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use macula::data_dir::SOCKET_PATH_BYTES_MAX;
use macula_console::api::{ErrorBody, Group};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::net::UnixStream;

use crate::error::{CliError, Kind};
use crate::found;
use crate::process::Silence;
use crate::{output, waiting};

/// Longest answer, or line of a streamed answer, that is accepted.
const ANSWER_BYTES_MAX: usize = 64 * 1024 * 1024;

/// After this time without an answer, and again and again, the node is asked whether it still runs.
const DOUBT: Duration = Duration::from_secs(2);

/// How long a running node may take to say so, whatever else it is busy with.
const SIGN_OF_LIFE: Duration = Duration::from_secs(3);

/// A page that costs the node nothing.
const CHEAP: &str = "/v1/config/node.name";

/// The trace that a command belongs to, as programs hand it to those that they start, and the headers that say the same.
pub(crate) const TRACE_VARIABLES: [(&str, &str); 2] =
    [("TRACEPARENT", "traceparent"), ("TRACESTATE", "tracestate")];

/// A node's admin API.
#[derive(Clone, Debug)]
pub(crate) struct Client {
    socket: PathBuf,
}

impl Client {
    pub(crate) fn new(socket: PathBuf) -> Self {
        Self { socket }
    }

    pub(crate) fn socket(&self) -> &Path {
        &self.socket
    }

    /// Reads a document.
    pub(crate) async fn get<A: DeserializeOwned>(&self, path: &str) -> Result<A, CliError> {
        read(&collect(self.request(Method::GET, path, Bytes::new()).await?).await?)
    }

    /// Sends a document and reads the answer.
    pub(crate) async fn send<A: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: &impl Serialize,
    ) -> Result<A, CliError> {
        read(&collect(self.request(method, path, written(body)?).await?).await?)
    }

    /// Reads a plain text document.
    pub(crate) async fn text(&self, path: &str) -> Result<String, CliError> {
        let body = collect(self.request(Method::GET, path, Bytes::new()).await?).await?;
        String::from_utf8(body.to_vec()).map_err(CliError::broken)
    }

    /// Reads documents line by line, for as long as the node sends them.
    pub(crate) async fn lines(&self, path: &str) -> Result<Lines, CliError> {
        Ok(Lines::of(self.request(Method::GET, path, Bytes::new()).await?))
    }

    /// Sends a document, and reads those that answer it line by line.
    pub(crate) async fn lines_of(&self, path: &str, body: &impl Serialize) -> Result<Lines, CliError> {
        Ok(Lines::of(self.request(Method::POST, path, written(body)?).await?))
    }

    /// Sends a request and waits for the head of the answer: for as long as it takes, as long as the node lives.
    async fn request(&self, method: Method, path: &str, body: Bytes) -> Result<Response<Incoming>, CliError> {
        let may_change = method != Method::GET;
        let mut may_wonder = waiting::is_on_group(path);
        let mut answer = pin!(self.exchange(method, path, body));
        loop {
            tokio::select! {
                answer = &mut answer => return answer,
                () = tokio::time::sleep(DOUBT) => {}
            }
            let sign = self.exchange(Method::GET, CHEAP, Bytes::new());
            tokio::select! {
                answer = &mut answer => return answer,
                sign = tokio::time::timeout(SIGN_OF_LIFE, sign) => match sign {
                    Ok(sign) => drop(sign?),
                    Err(_) => return Err(self.silent(may_change).await),
                },
            }
            if std::mem::take(&mut may_wonder) {
                tokio::select! {
                    answer = &mut answer => return answer,
                    trouble = self.group_trouble() => trouble.as_deref().into_iter().for_each(output::say),
                }
            }
        }
    }

    /// Why a group of the node does nothing at the moment, if that is so.
    pub(crate) async fn group_trouble(&self) -> Option<String> {
        let response = self.exchange(Method::GET, "/v1/groups", Bytes::new()).await.ok()?;
        let groups: Vec<Group> = serde_json::from_slice(&collect(response).await.ok()?).ok()?;
        groups.iter().find_map(waiting::trouble)
    }

    async fn exchange(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<Response<Incoming>, CliError> {
        let stream = UnixStream::connect(&self.socket).await.map_err(|error| self.no_node(&error))?;
        let later = if method == Method::GET { "" } else { "; it may have carried out the request" };
        let broken = |error: hyper::Error| {
            let socket = self.socket.display();
            let message = format!("the node behind {socket} went away before it answered{later}: {error}");
            CliError::new(Kind::NodeLost, message)
        };
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(broken)?;
        tokio::spawn(connection);
        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header(hyper::header::HOST, "node")
            .header(CONTENT_TYPE, "application/json");
        for (variable, header) in TRACE_VARIABLES {
            let value = std::env::var(variable).ok().and_then(|value| HeaderValue::try_from(value).ok());
            request = value.into_iter().fold(request, |request, value| request.header(header, value));
        }
        let request = request.body(Full::new(body)).map_err(|error| {
            let message = format!("an argument is too long, or has characters that are not allowed: {error}");
            CliError::usage(message, "names have at most 255 bytes, and values 1,024")
        })?;
        let response = sender.send_request(request).await.map_err(broken)?;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let body = collect(response).await?;
        Err(match serde_json::from_slice::<ErrorBody>(&body) {
            Ok(body) => CliError::Node(body.error),
            Err(_) => CliError::broken(format!("{status}: {}", String::from_utf8_lossy(&body))),
        })
    }

    /// The request is in the node's socket: the node carries it out when its process continues.
    async fn silent(&self, may_change: bool) -> CliError {
        let later = if may_change { "; it may still carry out the request when it continues" } else { "" };
        let pid = self.listener().await;
        let shown = pid.map_or_else(|| "PID".into(), |pid| pid.to_string());
        let (why, hint) = match pid.map_or(Silence::Unknown, Silence::of) {
            Silence::Stopped => ("is stopped".into(), format!("`kill -CONT {shown}` continues it")),
            Silence::OpenFiles(limit) => (
                format!("has reached its limit of {limit} open files"),
                "end some of its clients, such as `subscribe` and `serve`, or start it with a higher limit: `ulimit -n`, or \
                 `LimitNOFILE=` in a systemd unit"
                    .into(),
            ),
            Silence::Unknown => (
                "hangs or is stopped".into(),
                format!("`kill -CONT {shown}` continues a stopped process, `kill -KILL {shown}` ends one that hangs"),
            ),
        };
        let socket = self.socket.display();
        let process = pid.map(|pid| format!(" {pid}")).unwrap_or_default();
        let message = format!("the node behind {socket} does not answer: its process{process} {why}{later}");
        CliError::no_node(message, hint)
    }

    /// The process that listens at the socket, whether or not it answers; `None` if there is none.
    pub(crate) async fn listener(&self) -> Option<u32> {
        let stream = UnixStream::connect(&self.socket).await.ok()?;
        u32::try_from(stream.peer_cred().ok()?.pid()?).ok()
    }

    fn no_node(&self, error: &io::Error) -> CliError {
        let socket = self.socket.display();
        let start =
            "`macula_ctl start` starts a node, `macula_ctl nodes` lists the running ones, --node picks one";
        let (message, hint) = match error.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused => {
                (format!("no node is running behind {socket}"), start.into())
            }
            io::ErrorKind::PermissionDenied => {
                let owner = found::owner(&self.socket);
                let user = owner.map_or_else(|| "another user".into(), |user| format!("user {user}"));
                let run = owner.map_or_else(|| "USER".into(), |user| user.to_string());
                (
                    format!("{socket} belongs to {user}, and only that user may use it"),
                    format!("run the command as that user: `sudo -u {run} macula_ctl --node {socket} …`"),
                )
            }
            io::ErrorKind::InvalidInput => (
                format!("the socket path {socket} is longer than {SOCKET_PATH_BYTES_MAX} bytes"),
                "no node can have it: `macula_ctl nodes` lists the running ones".into(),
            ),
            _ => (format!("{socket}: {error}"), start.into()),
        };
        CliError::no_node(message, hint)
    }
}

fn written(body: &impl Serialize) -> Result<Bytes, CliError> {
    serde_json::to_vec(body).map(Bytes::from).map_err(CliError::broken)
}

fn read<A: DeserializeOwned>(document: &[u8]) -> Result<A, CliError> {
    serde_json::from_slice(document)
        .map_err(|error| CliError::broken(format!("its answer is not understood: {error}")))
}

async fn collect(response: Response<Incoming>) -> Result<Bytes, CliError> {
    let body = http_body_util::Limited::new(response.into_body(), ANSWER_BYTES_MAX);
    body.collect().await.map(http_body_util::Collected::to_bytes).map_err(CliError::broken)
}

/// A streamed answer.
#[derive(Debug)]
pub(crate) struct Lines {
    body: Incoming,
    rest: BytesMut,
}

impl Lines {
    fn of(response: Response<Incoming>) -> Self {
        Self { body: response.into_body(), rest: BytesMut::new() }
    }

    /// The next document; `None` when the node ended the stream, or the error with which it did.
    pub(crate) async fn next<A: DeserializeOwned>(&mut self) -> Result<Option<A>, CliError> {
        loop {
            if let Some(end) = self.rest.iter().position(|byte| *byte == b'\n') {
                let line = self.rest.split_to(end + 1);
                if line.starts_with(br#"{"error":{"#) {
                    return Err(CliError::Node(read::<ErrorBody>(&line)?.error));
                }
                return read(&line).map(Some);
            }
            if self.rest.len() > ANSWER_BYTES_MAX {
                return Err(CliError::broken("a line without end"));
            }
            match self.body.frame().await {
                None => return Ok(None),
                // A Unix socket does not fail by itself: the node is gone.
                Some(Err(_)) => return Err(CliError::stopped()),
                Some(Ok(frame)) => {
                    frame.data_ref().into_iter().for_each(|data| self.rest.extend_from_slice(data));
                }
            }
        }
    }
}

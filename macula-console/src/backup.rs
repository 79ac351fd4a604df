//! The handlers that stream a backup, and let a restored node resume.

use std::io::{self, ErrorKind, Write};
use std::time::Duration;

use axum::body::Body;
use axum::http::StatusCode;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE, USER_AGENT};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use macula::backup::{Backup, BackupError};
use macula::tasks::spawn_blocking;
use macula_http::answer::Answer;
use macula_http::openapi::Operation;
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::answer::{Document, json};
use crate::api::ErrorCode;
use crate::failure::Failure;
use crate::input::Query;
use crate::request::Request;

const MEDIA_TYPE: &str = "application/x-tar";

/// Number of written parts that may wait for the client. The writer then blocks.
const PARTS_MAX: usize = 4;

/// Time after which a client that has stopped reading loses its backup, which occupies disk space and blocks others.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);

/// A backup as a response. If writing it fails, the archive is incomplete.
pub(crate) struct Archive(Body);

impl Answer for Archive {
    fn respond(self) -> Response {
        ([(CONTENT_TYPE, MEDIA_TYPE), (CACHE_CONTROL, "no-store")], self.0).into_response()
    }

    fn describe(operation: &mut Operation<'_>) {
        operation.answers::<String>(StatusCode::OK, MEDIA_TYPE);
    }
}

pub(crate) async fn backup(request: Request) -> Result<Archive, Failure> {
    let mut backup = request.node.operator().backup().await.map_err(failure)?;
    // `macula_ctl` names itself since 0.4.0.
    if !request.head.headers.contains_key(USER_AGENT) {
        backup.use_legacy_version();
    }
    let (parts, mut to_send) = mpsc::channel(PARTS_MAX);
    let client = Client { parts, runtime: Handle::current(), closed: request.node.closed() };
    let caller = request.caller.name.clone();
    spawn_blocking(move || write(backup, client, &caller));
    Ok(Archive(Body::from_stream(futures_util::stream::poll_fn(move |context| to_send.poll_recv(context)))))
}

#[derive(Deserialize, JsonSchema)]
pub(crate) struct Resume {
    /// Whether the node's clock is right although it shows an earlier time than the backup.
    #[serde(default)]
    trust_clock: bool,
}

/// Responds with whether the node was waiting.
pub(crate) async fn resume(request: Request, Query(params): Query<Resume>) -> Document<bool> {
    let operator = request.node.operator();
    let internal = |error: io::Error| Failure::new(ErrorCode::Internal, error);
    let mut was_waiting = operator.resume_after_restore().await.map_err(internal)?;
    if params.trust_clock {
        was_waiting |= operator.trust_clock_after_restore().await.map_err(internal)?;
    }
    json(was_waiting)
}

fn write(backup: Backup, mut client: Client, caller: &str) {
    match backup.write_to(&mut client) {
        Ok(manifest) => {
            tracing::info!(caller, files = manifest.files, bytes = manifest.bytes, "sent a backup");
        }
        Err(error) => {
            tracing::warn!(caller, %error, "could not complete a backup");
            if !matches!(error, BackupError::Stream(_)) {
                let _ = client.send(Err(io::Error::other(error)));
            }
        }
    }
}

fn failure(error: BackupError) -> Failure {
    match error {
        BackupError::NoDataDirectory => {
            Failure::invalid(error).hint(Some("start the node with `--data-dir DIR`"))
        }
        BackupError::InProgress => {
            Failure::new(ErrorCode::Conflict, error).hint(Some("wait until it has finished"))
        }
        BackupError::Closed => Failure::new(ErrorCode::Closed, error),
        _ => Failure::new(ErrorCode::Internal, error),
    }
}

/// The response body as a blocking writer.
struct Client {
    parts: mpsc::Sender<io::Result<Bytes>>,
    runtime: Handle,
    closed: CancellationToken,
}

impl Client {
    fn send(&self, part: io::Result<Bytes>) -> io::Result<()> {
        let sent = self.closed.run_until_cancelled(self.parts.send_timeout(part, STALL_TIMEOUT));
        match self.runtime.block_on(sent) {
            Some(Ok(())) => Ok(()),
            Some(Err(_)) => Err(io::Error::new(ErrorKind::BrokenPipe, "the client has stopped reading")),
            None => Err(io::Error::other("the node has stopped")),
        }
    }
}

impl Write for Client {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.send(Ok(Bytes::copy_from_slice(bytes))).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

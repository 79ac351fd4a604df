//! Accepts connections on the admin socket, even when the process has run out of file descriptors.

use std::time::{Duration, Instant};

use axum::extract::Request;
use axum::http::HeaderValue;
use axum::http::header::CONNECTION;
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use macula::descriptors;
use tokio::time::timeout;

use crate::api::ErrorCode;
use crate::failure::Failure;
use crate::sys::{self, Listener, Reserve, SocketFile, Stream};

/// Delay before retrying after `accept` fails.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Interval between checks that the socket file still exists, while no client connects.
const FILE_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// A descriptor shortage that recurs within this time is not logged again.
const SHORTAGE_LOG_INTERVAL: Duration = Duration::from_secs(600);

/// Path prefixes served on the reserve descriptor: those needed to diagnose and fix the shortage.
const ON_RESERVE: [&str; 9] = [
    "/v1/status",
    "/v1/health",
    "/health",
    "/v1/config",
    "/v1/peers",
    "/v1/subscriptions",
    "/v1/registrations",
    "/v1/stop",
    "/metrics",
];

/// A listener that keeps one file descriptor in reserve. When all others are in use, it serves one
/// client at a time with it.
pub(crate) struct SocketListener {
    listener: Listener,
    file: SocketFile,
    /// Whether the socket file was deleted and could not be recreated.
    is_lost: bool,
    reserve: Option<Reserve>,
    /// Time of the last descriptor shortage.
    last_shortage: Option<Instant>,
}

/// Whether a connection uses the reserve descriptor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    Free,
    /// The connection holds the last descriptor, and other clients must wait for it.
    OnReserve,
}

impl SocketListener {
    pub(crate) fn new(listener: Listener, file: SocketFile) -> Self {
        Self { listener, file, is_lost: false, reserve: None, last_shortage: None }
    }

    /// Recreates the socket file if it was deleted, since clients cannot connect without it.
    fn restore_file(&mut self) {
        let socket = self.file.path.display();
        match self.file.restore() {
            Ok(None) => {}
            Ok(Some(listener)) => {
                tracing::warn!(%socket, "another process deleted the admin socket; created it again");
                self.listener = listener;
                self.is_lost = false;
            }
            Err(error) if !self.is_lost => {
                tracing::warn!(%socket, %error, "another process deleted the admin socket, so clients cannot find this node; will keep trying silently to create it");
                self.is_lost = true;
            }
            Err(_) => {}
        }
    }

    fn has_reserve(&mut self) -> bool {
        if self.reserve.is_none() {
            self.reserve = sys::reserve(&self.listener);
        }
        self.reserve.is_some()
    }

    /// Records a descriptor shortage, and logs it unless it continues a recent one.
    fn note_shortage(&mut self) {
        let before = self.last_shortage.replace(Instant::now());
        if before.is_none_or(|before| before.elapsed() > SHORTAGE_LOG_INTERVAL) {
            let why = descriptors::shortage()
                .unwrap_or_else(|| "the process briefly ran out of file descriptors".into());
            tracing::error!(
                "serving only one client at a time, and only basic commands such as `status` and `stop`: {why}"
            );
        }
    }

    /// Waits for the next client. Cancel-safe.
    pub(crate) async fn accept(&mut self) -> (Stream, Admission) {
        loop {
            let Ok(accepted) = timeout(FILE_CHECK_INTERVAL, sys::accept(&self.listener)).await else {
                self.restore_file();
                continue;
            };
            match accepted {
                Ok(client) => {
                    let admission = if self.has_reserve() { Admission::Free } else { Admission::OnReserve };
                    return (client, admission);
                }
                Err(error) if descriptors::is_shortage(&error) => {
                    self.note_shortage();
                    if self.reserve.take().is_none() {
                        tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    }
                }
                Err(error) => {
                    tracing::debug!(%error, "failed to accept a connection");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }
}

/// Middleware that restricts a connection on the reserve descriptor to [`ON_RESERVE`], and closes it after
/// one response.
pub(crate) async fn restrict_reserve(request: Request, next: Next) -> Response {
    let admission = request.extensions().get::<Admission>();
    if admission.is_none_or(|admission| *admission == Admission::Free) {
        return next.run(request).await;
    }
    let path = request.uri().path();
    let is_answered = ON_RESERVE.iter().any(|allowed| path.starts_with(allowed));
    let mut response = match is_answered {
        true => next.run(request).await,
        false => {
            let why =
                descriptors::shortage().unwrap_or_else(|| "the node has no file descriptor left".into());
            Failure::new(ErrorCode::Overloaded, why)
                .hint(Some(
                    "`macula_ctl subscriptions` and `registrations` list the clients that hold connections",
                ))
                .into_response()
        }
    };
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    response
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reserve_descriptor_is_unused_without_shortage() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("s");
        let listener = sys::listen(&socket).unwrap();
        let file = SocketFile::new(&listener, &socket, Vec::new());
        let mut listening = SocketListener::new(listener, file);
        let _client = tokio::net::UnixStream::connect(&socket).await.unwrap();
        let (_, admission) = listening.accept().await;
        assert_eq!(admission, Admission::Free);
        assert!(listening.reserve.is_some(), "the reserve is allocated in advance");
    }
}

//! Lets clients in, also when the process has no file descriptor left.

use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

use axum::extract::Request;
use axum::http::HeaderValue;
use axum::http::header::CONNECTION;
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use macula::descriptors;
use tokio::net::{UnixListener, UnixStream};
use tokio::time::timeout;

use crate::api::ErrorCode;
use crate::failure::Failure;
use crate::socket::SocketFile;

/// Between two tries to let a client in.
const PAUSE: Duration = Duration::from_millis(50);

/// How often it is looked whether the socket's file is still there, while no client comes.
const WATCH: Duration = Duration::from_secs(2);

/// A shortage that comes back within this time is the same one, and not logged again.
const SAME_SHORTAGE: Duration = Duration::from_secs(600);

/// What is answered to a client that came in on the reserve: how the node is, who uses it, and what helps it.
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

/// The socket, with one file descriptor in reserve: when all others are in use, one client at a time is let in on it.
pub(crate) struct Listening {
    listener: UnixListener,
    file: SocketFile,
    /// The file is gone, and could not be made again.
    is_lost: bool,
    reserve: Option<OwnedFd>,
    /// When a shortage was last met.
    short: Option<Instant>,
}

/// How a client was let in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    Free,
    /// It has the last file descriptor, and others wait for it.
    OnReserve,
}

impl Listening {
    pub(crate) fn new(listener: UnixListener, file: SocketFile) -> Self {
        Self { listener, file, is_lost: false, reserve: None, short: None }
    }

    /// Nobody finds the node without the socket's file.
    fn keep_file(&mut self) {
        let socket = self.file.path.display();
        match self.file.restore() {
            Ok(None) => {}
            Ok(Some(listener)) => {
                tracing::warn!(%socket, "somebody deleted the admin socket; created it again");
                (self.listener, self.is_lost) = (listener, false);
            }
            Err(error) if !self.is_lost => {
                tracing::warn!(%socket, %error, "somebody deleted the admin socket, so clients cannot find this node; will keep trying silently to create it");
                self.is_lost = true;
            }
            Err(_) => {}
        }
    }

    fn has_reserve(&mut self) -> bool {
        if self.reserve.is_none() {
            self.reserve = self.listener.as_fd().try_clone_to_owned().ok();
        }
        self.reserve.is_some()
    }

    /// Says so once.
    fn note_shortage(&mut self) {
        let before = self.short.replace(Instant::now());
        if before.is_none_or(|before| before.elapsed() > SAME_SHORTAGE) {
            let why =
                descriptors::shortage().unwrap_or_else(|| "for a moment, no file descriptor was left".into());
            tracing::error!(
                "only one client at a time is served, and only `status`, `stop` and the like: {why}"
            );
        }
    }

    /// Waits for the next client. Cancel-safe.
    pub(crate) async fn accept(&mut self) -> (UnixStream, Admission) {
        loop {
            let Ok(accepted) = timeout(WATCH, self.listener.accept()).await else {
                self.keep_file();
                continue;
            };
            match accepted {
                Ok((client, _)) => {
                    let admission = if self.has_reserve() { Admission::Free } else { Admission::OnReserve };
                    return (client, admission);
                }
                Err(error) if descriptors::is_shortage(&error) => {
                    self.note_shortage();
                    if self.reserve.take().is_none() {
                        tokio::time::sleep(PAUSE).await;
                    }
                }
                Err(error) => {
                    tracing::debug!(%error, "a client could not be let in");
                    tokio::time::sleep(PAUSE).await;
                }
            }
        }
    }
}

/// Refuses what would keep the last file descriptor, and gives it back after each answer.
pub(crate) async fn spare_reserve(request: Request, next: Next) -> Response {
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
                .hint(Some("`macula_ctl subscriptions` and `registrations` show what clients it has"))
                .into_response()
        }
    };
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_client_has_the_last_descriptor_only_if_there_is_no_reserve() {
        let directory = std::env::temp_dir().join(format!("macula-listener-{}", std::process::id()));
        std::fs::create_dir_all(&directory).unwrap();
        let socket = directory.join("s");
        let mut listening =
            Listening::new(UnixListener::bind(&socket).unwrap(), SocketFile::new(&socket, Vec::new()));
        let (client, (_, admission)) = tokio::join!(UnixStream::connect(&socket), listening.accept());
        client.unwrap();
        assert_eq!(admission, Admission::Free);
        assert!(listening.reserve.is_some(), "it is there before it is needed");
        std::fs::remove_dir_all(&directory).unwrap();
    }
}

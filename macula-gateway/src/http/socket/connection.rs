//! Lifecycle of a WebSocket connection, from `hello` to the close frame.

use std::sync::Arc;
use std::time::Duration;

use axum::http::HeaderMap;
use futures_util::stream::SplitStream;
use futures_util::{SinkExt as _, StreamExt as _};
use macula_gateway_core::client::Client;
use macula_gateway_core::client::throttle::Throttle;
use macula_gateway_core::hub::Hub;
use macula_gateway_core::metrics::Protocol;
use macula_gateway_core::offers::IncomingCall;
use macula_gateway_core::session::Promise;
use macula_gateway_core::websocket::WebSocket;
use macula_http::answer::millis;
use macula_http::progress::Progress;
use macula_http::{ConnectionInfo, ErrorCode, Failure, SHUTDOWN_GRACE, whole};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::mpsc;
use tokio::task::coop::consume_budget;
use tokio::time::{Instant, timeout};
use tokio_tungstenite::tungstenite::protocol::CloseFrame;
use tokio_tungstenite::tungstenite::{Error as SocketError, Message, Utf8Bytes};

use super::command::Command;
use super::output::{Framing, Output, Sink};
use super::requests::Requests;
use super::writer::{CloseReason, Responses, answer, write};
use crate::http::request::{Credentials, sign_in};
use crate::http::session::{self, ResumePoint, SESSION_EXPIRY, Session};
use crate::http::upgraded::Allowance;

/// Time allowed for the client to send `hello`.
const HELLO_TIMEOUT: Duration = Duration::from_secs(15);

/// How long the connection may go without receiving data before it is dropped. The pings from [`Output`] keep
/// a live client from timing out.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum number of unacknowledged messages per client.
const IN_FLIGHT_MAX: u16 = 1_000;

/// Maximum number of incoming calls queued for one client.
const CALLS_MAX: usize = 64;

/// The first command of a connection.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Hello {
    user: Option<String>,
    password: Option<String>,
    /// Whether the client acknowledges messages with `taken`.
    confirm: bool,
    resume: Option<Resume>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Resume {
    session: String,
    #[serde(default, deserialize_with = "whole")]
    after: u64,
}

/// The response to a successful `hello`.
#[derive(Debug, Serialize)]
struct Welcome {
    user: String,
    session: String,
    resumed: bool,
    stays_ms: u64,
    /// Default timeout of calls.
    call_timeout_ms: u64,
    /// Maximum size of a WebSocket message from the client.
    message_bytes_max: usize,
    /// Total number of messages that the session has dropped. An earlier notice may have been lost with the
    /// previous connection.
    lost_total: u64,
}

/// An authenticated client and its session.
struct AcceptedClient {
    client: Arc<Client>,
    session: Session,
    confirms: bool,
    /// Number of messages that were lost with an earlier connection and cannot be replayed.
    missed: u64,
}

pub(super) async fn serve(
    hub: Arc<Hub>,
    line: ConnectionInfo,
    headers: HeaderMap,
    allowance: Allowance,
    socket: WebSocket,
    progress: Progress,
    framing: Framing,
) {
    let (mut sink, stream) = socket.split();
    let mut reader = Reader { stream, progress };
    let end = match authenticate(&hub, &line, &headers, &mut sink, &mut reader).await {
        Ok(accepted) => {
            allowance.lift();
            run_session(&hub, accepted, Output::new(&mut sink, framing), &mut reader).await
        }
        Err(end) => end,
    };
    if let Some((code, reason)) = end.close_frame() {
        close(sink, reader, code, reason).await;
    }
}

/// Sends a close frame, and briefly waits for the client's.
pub(super) async fn close(mut sink: Sink, mut reader: Reader, code: u16, reason: &str) {
    let close = async {
        let frame = CloseFrame { code: code.into(), reason: reason.into() };
        sink.send(Message::Close(Some(frame))).await?;
        // Drain the socket. Closing with unread data resets the connection, and the client would miss the
        // close frame.
        while reader.stream.next().await.transpose()?.is_some() {}
        Ok::<(), SocketError>(())
    };
    let _ = timeout(SHUTDOWN_GRACE, close).await;
}

async fn authenticate(
    hub: &Hub,
    line: &ConnectionInfo,
    headers: &HeaderMap,
    sink: &mut Sink,
    reader: &mut Reader,
) -> Result<AcceptedClient, CloseReason> {
    let text = timeout(HELLO_TIMEOUT, reader.next()).await.unwrap_or(Err(CloseReason::Refused))?;
    let command = Command::read(&text);
    let id = command.as_ref().ok().and_then(|command| command.id);
    let outcome = match command {
        Ok(command) => hello(hub, line, headers, command).await,
        Err(failure) => Err(failure),
    };
    let (response, accepted) = match outcome {
        Ok((welcome, accepted)) => (answer(id, Ok(welcome)), Ok(accepted)),
        Err(failure) => {
            let end = if failure.code() == ErrorCode::Overloaded {
                CloseReason::Full
            } else {
                CloseReason::Refused
            };
            (answer::<()>(id, Err(failure)), Err(end))
        }
    };
    if let Some(response) = response {
        sink.send(Message::text(response)).await.map_err(|_| CloseReason::Gone)?;
    }
    accepted
}

async fn hello(
    hub: &Hub,
    line: &ConnectionInfo,
    headers: &HeaderMap,
    command: Command<'_>,
) -> Result<(Welcome, AcceptedClient), Failure> {
    if command.what != "hello" {
        return Err(Failure::invalid("the first message must be `hello`, as in {\"id\":1,\"do\":\"hello\"}"));
    }
    let Hello { user, password, confirm, resume } = command.rest()?;
    let given = Credentials { user, password }.or_header(headers)?;
    let client = sign_in(hub, line, &given, Protocol::WebSocket).await?;
    let after = resume.as_ref().map_or(0, |resume| resume.after);
    let resume_point = resume.map(|resume| ResumePoint { token: resume.session, after: resume.after });
    // A client that sends no acknowledgements must not block publishers that wait for them.
    let promise = if confirm { Promise::Confirmed } else { Promise::Queued };
    let session = session::resume(hub, &client, resume_point, promise, IN_FLIGHT_MAX).await?;
    let welcome = Welcome {
        user: client.user().to_string(),
        session: session.token.clone(),
        resumed: session.is_resumed,
        stays_ms: millis(SESSION_EXPIRY),
        call_timeout_ms: millis(hub.node.operator().config().rpc.default_timeout),
        message_bytes_max: macula_gateway_core::websocket::message_bytes_max(&hub.node),
        lost_total: session.attached.dropped(),
    };
    let missed = session.attached.last_acknowledged().saturating_sub(after);
    Ok((welcome, AcceptedClient { client, session, confirms: confirm, missed }))
}

/// Handles commands and delivers messages until the connection closes.
async fn run_session(
    hub: &Arc<Hub>,
    accepted: AcceptedClient,
    mut output: Output<'_>,
    reader: &mut Reader,
) -> CloseReason {
    let AcceptedClient { client, session: Session { attached, .. }, confirms, missed } = accepted;
    if missed > 0 && output.send([json!({ "lost": missed }).to_string()]).await.is_err() {
        return CloseReason::Gone;
    }
    let (answers, waiting) = Responses::new();
    let (calls, called) = mpsc::channel(CALLS_MAX);
    let requests = Requests::new(hub.clone(), client.clone(), attached.clone(), answers, calls);
    let end = tokio::select! {
        end = listen(&client, reader, requests, called) => end,
        end = write(output, &client, &attached, waiting, confirms) => end,
        () = client.ended().cancelled() => CloseReason::SignedOut,
    };
    // Check for revocation, since the writer cannot distinguish a revoked client's deleted session from a takeover.
    match client.revocation() {
        Some(revocation) => CloseReason::Revoked(revocation),
        None if !client.ended().is_cancelled() => end,
        None if hub.stop.is_cancelled() => CloseReason::Closing,
        None => CloseReason::SignedOut,
    }
}

async fn listen(
    client: &Client,
    reader: &mut Reader,
    mut requests: Requests,
    mut called: mpsc::Receiver<IncomingCall>,
) -> CloseReason {
    let mut throttle = Throttle::default();
    loop {
        tokio::select! {
            text = reader.next(), if !throttle.is_paused() => match text {
                Ok(text) => {
                    throttle.count(client, text.len(), Instant::now());
                    requests.take(&text).await;
                    // Yield periodically so that a client that sends continuously cannot starve the others.
                    consume_budget().await;
                }
                Err(end) => return end,
            },
            () = throttle.over() => {}
            Some(incoming) = called.recv() => requests.forward(incoming),
        }
    }
}

/// The receiving half of a client's WebSocket.
pub(super) struct Reader {
    pub(super) stream: SplitStream<WebSocket>,
    pub(super) progress: Progress,
}

impl Reader {
    /// Returns the next text message. Cancel-safe.
    pub(super) async fn next(&mut self) -> Result<Utf8Bytes, CloseReason> {
        loop {
            match self.progress.unless_idle(IDLE_TIMEOUT, self.stream.next()).await.flatten() {
                Some(Ok(Message::Text(text))) => return Ok(text),
                Some(Ok(Message::Binary(_))) => return Err(CloseReason::NoText),
                // tungstenite replies to these on the next read. The stream ends after a close frame.
                Some(Ok(Message::Ping(_) | Message::Pong(_) | Message::Close(_) | Message::Frame(_))) => {}
                Some(Err(error)) => return Err(CloseReason::of_read_error(&error)),
                None => return Err(CloseReason::Gone),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncWriteExt as _, duplex};
    use tokio_tungstenite::tungstenite::protocol::Role;

    use super::*;
    use crate::http::upgraded::Upgrades;

    /// Returns the close code for an unauthenticated client that sends `bytes` and then disconnects.
    async fn close_code(bytes: &[u8]) -> Option<u16> {
        let (server, mut client) = duplex(1024 * 1024);
        client.write_all(bytes).await.unwrap();
        drop(client);
        let upgrades = Upgrades::default();
        upgrades.begin().unauthenticated_allowance();
        let socket = WebSocket::from_raw_socket(upgrades.limit(Box::new(server)), Role::Server, None).await;
        let mut reader = Reader { stream: socket.split().1, progress: Progress::default() };
        reader.next().await.unwrap_err().close_frame().map(|(code, _)| code)
    }

    #[tokio::test]
    async fn close_code_matches_the_read_error() {
        assert_eq!(close_code(b"\x81\x02{}").await, Some(1002), "unmasked frame");
        assert_eq!(close_code(b"\x83\x80\0\0\0\0").await, Some(1002), "reserved opcode");
        assert_eq!(close_code(b"\x81\x81\0\0\0\0\xff").await, Some(1007), "invalid UTF-8");
        let header = |length: u64| [&b"\x81\xff"[..], &length.to_be_bytes(), &[0; 4]].concat();
        assert_eq!(close_code(&header(1 << 30)).await, Some(1009), "oversized frame");
        let long = [header(100_000), vec![b' '; 100_000]].concat();
        assert_eq!(close_code(&long).await, Some(1009), "too much data before `hello`");
        assert_eq!(close_code(&header(100_000)).await, None, "disconnected within a frame");
    }
}

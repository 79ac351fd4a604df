//! A WebSocket from its client's `hello` to its end.

use std::sync::Arc;
use std::time::Duration;

use axum::http::HeaderMap;
use futures_util::stream::SplitStream;
use futures_util::{SinkExt as _, StreamExt as _};
use macula_http::{ErrorCode, Failure, LAST_WORDS, Line, whole};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::mpsc;
use tokio::task::coop::consume_budget;
use tokio::time::{Instant, timeout};
use tokio_tungstenite::tungstenite::protocol::CloseFrame;
use tokio_tungstenite::tungstenite::{Error as SocketError, Message, Utf8Bytes};

use super::WebSocket;
use super::command::Command;
use super::output::{Framing, Output, Sink};
use super::requests::Requests;
use super::writer::{Answers, answer, write};
use crate::client::Client;
use crate::error::Revocation;
use crate::http::request::{Credentials, sign_in};
use crate::http::session::{self, Place, STAYS, Session};
use crate::http::upgraded::Allowance;
use crate::hub::Hub;
use crate::metrics::Protocol;
use crate::offers::Asked;
use crate::progress::Progress;
use crate::session::Promise;
use crate::throttle::Throttle;

/// How long a client may take to say `hello`.
const HELLO_MAX: Duration = Duration::from_secs(15);

/// A client that sends no byte for this time is gone. Pings make it send some, see [`Output`].
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// Most messages that a client has and has not confirmed.
const IN_FLIGHT_MAX: u16 = 1_000;

/// Calls that wait until this client has read those before them.
const CALLS_MAX: usize = 64;

/// Why a connection ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// The client went away, or cannot be reached.
    Gone,
    /// It did not say who it is, or is not let in.
    Refused,
    /// There is no room for it.
    Full,
    /// An operator disconnected it.
    SignedOut,
    /// Its credential is no longer accepted.
    Revoked(Revocation),
    /// It sent something else than text.
    NoText,
    /// It sent too much at once.
    TooLong,
    /// Another connection has taken its session over.
    Displaced,
    /// The node stops.
    Closing,
}

impl End {
    /// Code and reason that the client is told (RFC 6455, section 7.4).
    const fn told(self) -> Option<(u16, &'static str)> {
        Some(match self {
            Self::Gone => return None,
            Self::Refused => (1008, "not signed in"),
            Self::Full => (1013, "there is no room: try again later"),
            Self::SignedOut => (1008, "signed out"),
            Self::Revoked(revocation) => (1008, revocation.reason()),
            Self::NoText => (1003, "messages are JSON texts"),
            Self::TooLong => (1009, "a message has at most 8 MiB, and the first one 64 KiB"),
            Self::Displaced => (4001, "another connection has taken the session over"),
            Self::Closing => (1001, "the node stops"),
        })
    }
}

/// The first message.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Hello {
    user: Option<String>,
    password: Option<String>,
    /// It says which messages it is done with.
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

/// What a client is told that was let in.
#[derive(Debug, Serialize)]
struct Welcome {
    user: String,
    session: String,
    resumed: bool,
    stays_ms: u64,
    /// The timeout of calls that have none.
    call_timeout_ms: u64,
    /// Messages that the session has dropped so far. A notice of them may have been lost with the previous connection.
    lost_total: u64,
}

/// A client that was let in.
struct Guest {
    client: Arc<Client>,
    session: Session,
    confirms: bool,
    /// Messages that were sent on an earlier connection, did not arrive, and cannot be sent again.
    missed: u64,
}

pub(super) async fn serve(
    hub: Arc<Hub>,
    line: Line,
    headers: HeaderMap,
    stranger: Allowance,
    socket: WebSocket,
    progress: Progress,
    framing: Framing,
) {
    let (mut sink, stream) = socket.split();
    let mut reader = Reader { stream, progress };
    let end = match let_in(&hub, &line, &headers, &mut sink, &mut reader).await {
        Ok(guest) => {
            stranger.lift();
            talk(&hub, guest, Output::new(&mut sink, framing), &mut reader).await
        }
        Err(end) => end,
    };
    let Some((code, reason)) = end.told() else { return };
    let farewell = async {
        let frame = CloseFrame { code: code.into(), reason: reason.into() };
        sink.send(Message::Close(Some(frame))).await?;
        // Closed with something unread, the connection would be reset, and the client not learn why.
        while reader.stream.next().await.transpose()?.is_some() {}
        Ok::<(), SocketError>(())
    };
    let _ = timeout(LAST_WORDS, farewell).await;
}

async fn let_in(
    hub: &Hub,
    line: &Line,
    headers: &HeaderMap,
    sink: &mut Sink,
    reader: &mut Reader,
) -> Result<Guest, End> {
    let text = timeout(HELLO_MAX, reader.next()).await.unwrap_or(Err(End::Refused))?;
    let command = Command::read(&text);
    let id = command.as_ref().ok().and_then(|command| command.id);
    let outcome = match command {
        Ok(command) => hello(hub, line, headers, command).await,
        Err(failure) => Err(failure),
    };
    let (said, guest) = match outcome {
        Ok((welcome, guest)) => (answer(id, Ok(welcome)), Ok(guest)),
        Err(failure) => {
            let end = if failure.code() == ErrorCode::Overloaded { End::Full } else { End::Refused };
            (answer::<()>(id, Err(failure)), Err(end))
        }
    };
    if let Some(said) = said {
        sink.send(Message::text(said)).await.map_err(|_| End::Gone)?;
    }
    guest
}

async fn hello(
    hub: &Hub,
    line: &Line,
    headers: &HeaderMap,
    command: Command<'_>,
) -> Result<(Welcome, Guest), Failure> {
    if command.what != "hello" {
        return Err(Failure::invalid("the first message is `hello`, as in {\"id\":1,\"do\":\"hello\"}"));
    }
    let Hello { user, password, confirm, resume } = command.rest()?;
    let given = match user {
        Some(_) => Credentials { user, password },
        None if password.as_ref().is_some_and(|password| !password.is_empty()) => {
            return Err(Failure::invalid("`password` needs `user`"));
        }
        None => Credentials::of(headers)?,
    };
    let client = sign_in(hub, line, &given, Protocol::WebSocket).await?;
    let after = resume.as_ref().map_or(0, |resume| resume.after);
    let place = resume.map(|resume| Place { token: resume.session, after: resume.after });
    // Whoever does not confirm must not hold up publishers that wait for it.
    let promise = if confirm { Promise::Confirmed } else { Promise::Queued };
    let session = session::resume(hub, &client, place, promise, IN_FLIGHT_MAX).await?;
    let welcome = Welcome {
        user: client.user().to_string(),
        session: session.token.clone(),
        resumed: session.is_resumed,
        stays_ms: u64::try_from(STAYS.as_millis()).unwrap_or(u64::MAX),
        call_timeout_ms: u64::try_from(hub.node.config().rpc.default_timeout.as_millis()).unwrap_or(u64::MAX),
        lost_total: session.attached.dropped(),
    };
    let missed = session.attached.last_taken().saturating_sub(after);
    Ok((welcome, Guest { client, session, confirms: confirm, missed }))
}

/// Does what the client asks for, and tells it what comes.
async fn talk(hub: &Arc<Hub>, guest: Guest, mut output: Output<'_>, reader: &mut Reader) -> End {
    let Guest { client, session: Session { attached, .. }, confirms, missed } = guest;
    if missed > 0 && output.send([json!({ "lost": missed }).to_string()]).await.is_err() {
        return End::Gone;
    }
    let (answers, waiting) = Answers::new();
    let (calls, called) = mpsc::channel(CALLS_MAX);
    let requests = Requests::new(hub.clone(), client.clone(), attached.clone(), answers, calls);
    let end = tokio::select! {
        end = listen(&client, reader, requests, called) => end,
        end = write(output, &client, &attached, waiting, confirms) => end,
        () = client.ended().cancelled() => End::SignedOut,
    };
    // Deleting the session of a client that is being disconnected looks like a takeover to the writer.
    match client.revocation() {
        Some(revocation) => End::Revoked(revocation),
        None if !client.ended().is_cancelled() => end,
        None if hub.stop.is_cancelled() => End::Closing,
        None => End::SignedOut,
    }
}

async fn listen(
    client: &Client,
    reader: &mut Reader,
    mut requests: Requests,
    mut called: mpsc::Receiver<Asked>,
) -> End {
    let mut throttle = Throttle::default();
    loop {
        tokio::select! {
            text = reader.next(), if !throttle.is_paused() => match text {
                Ok(text) => {
                    throttle.count(client, text.len(), Instant::now().into_std());
                    requests.take(&text).await;
                    // A client that sends without end always has a message: others have their turn as well.
                    consume_budget().await;
                }
                Err(end) => return end,
            },
            () = throttle.over() => {}
            Some(asked) = called.recv() => requests.pass_on(asked),
        }
    }
}

/// What a client sends.
struct Reader {
    stream: SplitStream<WebSocket>,
    progress: Progress,
}

impl Reader {
    /// The next text. Cancel-safe.
    async fn next(&mut self) -> Result<Utf8Bytes, End> {
        loop {
            match self.progress.unless_idle(SILENCE_MAX, self.stream.next()).await.flatten() {
                Some(Ok(Message::Text(text))) => return Ok(text),
                Some(Ok(Message::Binary(_))) => return Err(End::NoText),
                // Reading on answers them. After a farewell, nothing follows.
                Some(Ok(Message::Ping(_) | Message::Pong(_) | Message::Close(_) | Message::Frame(_))) => {}
                // Or it broke the protocol, or the connection is broken: then nobody hears it.
                Some(Err(_)) => return Err(End::TooLong),
                None => return Err(End::Gone),
            }
        }
    }
}

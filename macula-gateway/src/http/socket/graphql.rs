//! The WebSocket subprotocol `graphql-transport-ws`.
//!
//! `juniper_graphql_ws` executes operations itself, which would bypass the checks of [`Operation`].

mod operations;
mod outbox;

use std::sync::Arc;
use std::time::Duration;

use axum::http::HeaderMap;
use futures_util::StreamExt as _;
use macula_gateway_core::client::Client;
use macula_gateway_core::client::throttle::Throttle;
use macula_gateway_core::hub::Hub;
use macula_gateway_core::metrics::Protocol;
use macula_gateway_core::websocket::WebSocket;
use macula_http::progress::Progress;
use macula_http::{ConnectionInfo, ErrorCode, Failure};
use serde::Deserialize;
use serde_json::value::RawValue;
use tokio::sync::mpsc;
use tokio::task::coop::consume_budget;
use tokio::time::{Instant, MissedTickBehavior, interval_at, timeout};

use self::operations::Operations;
use self::outbox::{Outbox, Queued};
use super::connection::{Reader, close};
use super::output::{Framing, Output};
use super::writer::CloseReason;
use crate::http::graphql::{Caller, Errors, Operation, Params};
use crate::http::request::{Credentials, sign_in};
use crate::http::upgraded::Allowance;

pub(super) const SUBPROTOCOL: &str = "graphql-transport-ws";

/// Time allowed for the client to send `connection_init`.
const INIT_TIMEOUT: Duration = Duration::from_secs(15);

/// Maximum length of an operation's id, which each of its messages repeats.
const ID_BYTES_MAX: usize = 256;

/// Maximum length of a close frame's reason (RFC 6455, section 5.5).
const REASON_BYTES_MAX: usize = 123;

const ACK: &str = r#"{"type":"connection_ack"}"#;
const PONG: &str = r#"{"type":"pong"}"#;

/// The reason a connection ends.
enum End {
    /// A reason that all WebSocket protocols share.
    Socket(CloseReason),
    InvalidMessage(String),
    Unauthenticated,
    Forbidden(String),
    InitTimeout,
    DuplicateId,
    RepeatedInit,
}

#[derive(Deserialize)]
struct ClientMessage<'a> {
    #[serde(rename = "type")]
    kind: MessageKind,
    id: Option<String>,
    #[serde(borrow)]
    payload: Option<&'a RawValue>,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum MessageKind {
    ConnectionInit,
    Ping,
    Pong,
    Subscribe,
    Complete,
}

/// The payload of `connection_init`. Other keys are ignored, because tools put their HTTP headers there.
#[derive(Default, Deserialize)]
struct Init {
    user: Option<String>,
    password: Option<String>,
}

pub(super) async fn serve(
    hub: Arc<Hub>,
    line: ConnectionInfo,
    headers: HeaderMap,
    allowance: Allowance,
    socket: WebSocket,
    progress: Progress,
) {
    let (mut sink, stream) = socket.split();
    let mut reader = Reader { stream, progress };
    let mut output = Output::new(&mut sink, Framing::Fragments);
    let end = match authenticate(&hub, &line, &headers, &mut reader, &mut output).await {
        Ok(client) => {
            allowance.lift();
            run(Caller { hub, client, is_get: false }, &mut reader, output).await
        }
        Err(end) => end,
    };
    if let Some((code, reason)) = end.close_frame() {
        close(sink, reader, code, &reason[..reason.floor_char_boundary(REASON_BYTES_MAX)]).await;
    }
}

async fn authenticate(
    hub: &Hub,
    line: &ConnectionInfo,
    headers: &HeaderMap,
    reader: &mut Reader,
    output: &mut Output<'_>,
) -> Result<Arc<Client>, End> {
    let Init { user, password } =
        timeout(INIT_TIMEOUT, read_init(reader, output)).await.map_err(|_| End::InitTimeout)??;
    let signed_in = match (Credentials { user, password }).or_header(headers) {
        Ok(credentials) => sign_in(hub, line, &credentials, Protocol::GraphQlSocket).await,
        Err(failure) => Err(failure),
    };
    let client = signed_in.map_err(|failure| match failure.code() {
        ErrorCode::Overloaded => End::Socket(CloseReason::Full),
        _ => End::Forbidden(failure.into_info().message),
    })?;
    output.send([ACK.to_owned()]).await.map_err(|_| CloseReason::Gone)?;
    Ok(client)
}

async fn read_init(reader: &mut Reader, output: &mut Output<'_>) -> Result<Init, End> {
    loop {
        let text = reader.next().await?;
        let message = ClientMessage::parse(&text)?;
        match message.kind {
            MessageKind::ConnectionInit => {
                let init = message.payload.map(|payload| serde_json::from_str(payload.get())).transpose();
                let invalid = |_| End::InvalidMessage("`user` and `password` must be strings".into());
                return init.map(Option::unwrap_or_default).map_err(invalid);
            }
            MessageKind::Ping => output.send([PONG.to_owned()]).await.map_err(|_| CloseReason::Gone)?,
            MessageKind::Pong => {}
            MessageKind::Subscribe | MessageKind::Complete => return Err(End::Unauthenticated),
        }
    }
}

/// Runs the client's operations until the connection ends.
async fn run(caller: Caller, reader: &mut Reader, output: Output<'_>) -> End {
    let (outbox, queue) = Outbox::new();
    tokio::select! {
        biased;
        () = caller.client.ended().cancelled() => match caller.client.revocation() {
            Some(revocation) => End::Forbidden(revocation.reason().into()),
            None if caller.hub.stop.is_cancelled() => CloseReason::Closing.into(),
            None => CloseReason::SignedOut.into(),
        },
        () = write(output, queue) => CloseReason::Gone.into(),
        end = listen(&caller, reader, outbox) => end,
    }
}

async fn listen(caller: &Caller, reader: &mut Reader, outbox: Outbox) -> End {
    let mut operations = Operations::new(outbox.clone());
    let mut throttle = Throttle::default();
    loop {
        if throttle.is_paused() {
            throttle.over().await;
        }
        let text = match reader.next().await {
            Ok(text) => text,
            Err(reason) => return reason.into(),
        };
        throttle.count(&caller.client, text.len(), Instant::now());
        let ClientMessage { kind, id, payload } = match ClientMessage::parse(&text) {
            Ok(message) => message,
            Err(end) => return end,
        };
        match (kind, id, payload) {
            (MessageKind::ConnectionInit, ..) => return End::RepeatedInit,
            (MessageKind::Ping, ..) => outbox.send(PONG.to_owned()).await,
            (MessageKind::Pong, ..) => {}
            (MessageKind::Subscribe, Some(id), _) if operations.is_running(&id) => return End::DuplicateId,
            (MessageKind::Subscribe, Some(id), Some(payload)) => {
                let operation = prepare(caller, payload.get());
                for bytes in operation.iter().flat_map(|operation| operation.surcharges(text.len())) {
                    throttle.count(&caller.client, bytes, Instant::now());
                }
                operations.start(id, operation).await;
            }
            (MessageKind::Complete, Some(id), _) => operations.cancel(&id),
            (MessageKind::Subscribe | MessageKind::Complete, ..) => {
                return End::InvalidMessage("`id` or `payload` is missing".into());
            }
        }
        // Yield periodically, so that a client that sends continuously cannot starve the others.
        consume_budget().await;
    }
}

fn prepare(caller: &Caller, payload: &str) -> Result<Operation, Errors> {
    let bytes_max = caller.hub.node.operator().config().pubsub.payload_bytes_max;
    if payload.len() > bytes_max {
        let why = format!("the request exceeds the limit of {bytes_max} bytes (`pubsub.payload_bytes_max`)");
        return Err(Failure::invalid(why).into());
    }
    Operation::new(caller.clone(), Params::from_json(payload.as_bytes())?)
}

/// Writes queued messages and heartbeats until the connection breaks.
async fn write(mut output: Output<'_>, mut queue: mpsc::Receiver<Queued>) {
    let mut pings = interval_at(Instant::now() + output.heartbeat_interval(), output.heartbeat_interval());
    pings.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut batch = Vec::new();
    let batch_max = queue.max_capacity();
    loop {
        let sent = tokio::select! {
            1.. = queue.recv_many(&mut batch, batch_max) => {
                let texts: Vec<String> = batch.iter_mut().map(|queued| std::mem::take(&mut queued.text)).collect();
                output.send(texts).await
            }
            _ = pings.tick() => output.heartbeat().await,
        };
        if sent.is_err() {
            return;
        }
        batch.clear();
    }
}

impl<'a> ClientMessage<'a> {
    fn parse(text: &'a str) -> Result<Self, End> {
        let message: Self =
            serde_json::from_str(text).map_err(|error| End::InvalidMessage(error.to_string()))?;
        if message.id.as_ref().is_some_and(|id| id.len() > ID_BYTES_MAX) {
            return Err(End::InvalidMessage(format!("`id` is longer than {ID_BYTES_MAX} bytes")));
        }
        Ok(message)
    }
}

impl End {
    /// Returns the status code and reason of the close frame, as the subprotocol defines them.
    fn close_frame(&self) -> Option<(u16, &str)> {
        Some(match self {
            Self::Socket(reason) => return reason.close_frame(),
            Self::InvalidMessage(why) => (4400, why),
            Self::Unauthenticated => (4401, "send `connection_init` first"),
            Self::Forbidden(why) => (4403, why),
            Self::InitTimeout => (4408, "`connection_init` did not arrive in time"),
            Self::DuplicateId => (4409, "an operation with this id is already running"),
            Self::RepeatedInit => (4429, "`connection_init` was already sent"),
        })
    }
}

impl From<CloseReason> for End {
    fn from(reason: CloseReason) -> Self {
        Self::Socket(reason)
    }
}

//! The write loop of a WebSocket, which sends responses and session messages.

use std::io::ErrorKind;
use std::sync::Arc;

use macula::pubsub::spelling::Spelling;
use macula_gateway_core::client::Client;
use macula_gateway_core::error::Revocation;
use macula_gateway_core::session::{Attached, Withdrawn};
use macula_http::{ErrorCode, ErrorInfo, Failure};
use serde::Serialize;
use serde_json::json;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, MissedTickBehavior, interval_at};
use tokio_tungstenite::tungstenite::Error as SocketError;
use tokio_tungstenite::tungstenite::error::ProtocolError;

use super::output::Output;
use crate::http::message::on_socket;

/// Capacity of the response queue. Senders wait while it is full.
const ANSWERS_MAX: usize = 64;

/// Maximum total size of one client's unsent responses. Further responses are replaced by errors, which
/// bounds the memory of a client that does not read.
const ANSWERS_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Maximum number of messages written per flush.
const BATCH_MAX: usize = 64;

/// The sending side of a connection's response queue.
#[derive(Clone, Debug)]
pub(super) struct Responses {
    queue: mpsc::Sender<QueuedText>,
    room: Arc<Semaphore>,
}

/// An encoded message and its share of the byte budget.
#[derive(Debug)]
pub(super) struct QueuedText {
    text: String,
    _room: Option<OwnedSemaphorePermit>,
}

/// A response: `{"id":1,"ok":{}}` or `{"id":1,"error":{}}`.
#[derive(Serialize)]
struct Answer<T> {
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ok: Option<T>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<ErrorInfo>,
}

/// Encodes a response. Returns `None` for a successful request that has no id.
pub(super) fn answer<T: Serialize>(id: Option<u32>, outcome: Result<T, Failure>) -> Option<String> {
    let (ok, error) = match outcome {
        Ok(_) if id.is_none() => return None,
        Ok(ok) => (Some(ok), None),
        Err(failure) => (None, Some(failure.into_info())),
    };
    Some(written(&Answer { id, ok, error }))
}

fn written(document: &impl Serialize) -> String {
    serde_json::to_string(document).expect("all map keys are strings")
}

impl Responses {
    pub(super) fn new() -> (Self, mpsc::Receiver<QueuedText>) {
        let (queue, waiting) = mpsc::channel(ANSWERS_MAX);
        (Self { queue, room: Arc::new(Semaphore::new(ANSWERS_BYTES_MAX)) }, waiting)
    }

    pub(super) async fn answer<T: Serialize>(&self, id: Option<u32>, outcome: Result<T, Failure>) {
        let Some(text) = answer(id, outcome) else { return };
        if !self.try_enqueue(text).await {
            let error = Some(unread());
            self.send(written(&Answer::<()> { id, ok: None, error }), None).await;
        }
    }

    /// Sends a notification. Returns `false` if the byte budget is exhausted.
    pub(super) async fn notify(&self, document: &impl Serialize) -> bool {
        self.try_enqueue(written(document)).await
    }

    /// Sends a notification outside the byte budget. The caller must limit the amount that it has in flight.
    pub(super) async fn send_event(&self, document: &impl Serialize) {
        self.send(written(document), None).await;
    }

    async fn try_enqueue(&self, text: String) -> bool {
        // Cap the charge so that even the largest response fits an empty queue.
        let bytes = u32::try_from(text.len().min(ANSWERS_BYTES_MAX)).unwrap_or(u32::MAX);
        let Ok(room) = self.room.clone().try_acquire_many_owned(bytes) else { return false };
        self.send(text, Some(room)).await;
        true
    }

    async fn send(&self, text: String, room: Option<OwnedSemaphorePermit>) {
        // The queue closes only when the connection is ending.
        let _ = self.queue.send(QueuedText { text, _room: room }).await;
    }
}

/// Returns the error that replaces a response when the byte budget is exhausted.
fn unread() -> ErrorInfo {
    let message =
        format!("more than {ANSWERS_BYTES_MAX} bytes of responses are waiting for this client to read them");
    let hint = Some("read responses while sending requests, or send fewer requests at once".into());
    ErrorInfo { code: ErrorCode::Overloaded, message, hint, call: None, may_have_run: Some(true) }
}

/// Writes responses and messages until the client disconnects or its session is taken over.
pub(super) async fn write(
    mut output: Output<'_>,
    client: &Client,
    session: &Attached,
    mut answers: mpsc::Receiver<QueuedText>,
    confirms: bool,
) -> CloseReason {
    let mut pings = interval_at(Instant::now() + output.heartbeat_interval(), output.heartbeat_interval());
    pings.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut deliveries = Vec::new();
    loop {
        let lost = session.lost();
        if lost > 0 {
            let notice = written(&json!({ "lost": lost, "total": session.dropped() }));
            if output.send([notice]).await.is_err() {
                return CloseReason::Gone;
            }
        }
        let sent = tokio::select! {
            // Hold the permit until the write completes.
            Some(QueuedText { text, _room }) = answers.recv() => output.send([text]).await,
            _ = pings.tick() => output.heartbeat().await,
            withdrawn = session.withdrawn() => output.send([written_withdrawn(withdrawn, session.spelling())]).await,
            count = session.next(&mut deliveries, BATCH_MAX) => {
                if count == 0 || client.revocation().is_some() {
                    return CloseReason::Displaced;
                }
                deliveries.iter().for_each(|delivery| client.count_out(delivery.message.payload.bytes.len()));
                let last = deliveries.iter().map(|delivery| delivery.number).max().unwrap_or_default();
                let spelling = session.spelling();
                let sent = output.send(deliveries.drain(..).map(|delivery| on_socket(&delivery, spelling))).await;
                if sent.is_ok() && !confirms {
                    session.acknowledge_up_to(last);
                }
                sent
            }
        };
        if sent.is_err() {
            return CloseReason::Gone;
        }
    }
}

fn written_withdrawn(withdrawn: Withdrawn, spelling: Spelling) -> String {
    let Withdrawn { pattern, identifier, error } = withdrawn;
    let error = Failure::from(error).into_info();
    let pattern = spelling.apply(pattern.as_str());
    written(&json!({ "unsubscribed": { "subscription": identifier, "pattern": pattern, "error": error } }))
}

/// The reason a connection is closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CloseReason {
    /// The client disconnected or is unreachable.
    Gone,
    /// The client sent no valid `hello` or failed to authenticate.
    Refused,
    /// The gateway is overloaded.
    Full,
    /// An operator disconnected the client.
    SignedOut,
    /// The client's credential is no longer accepted.
    Revoked(Revocation),
    /// The client sent a binary message.
    NoText,
    /// The client sent a frame that violates RFC 6455.
    InvalidFrame,
    /// The client sent text that is not UTF-8.
    InvalidUtf8,
    /// The client exceeded the message size limit.
    TooLong,
    /// Another connection took over the session.
    Displaced,
    /// The node is shutting down.
    Closing,
}

impl CloseReason {
    pub(super) fn of_read_error(error: &SocketError) -> Self {
        match error {
            SocketError::Capacity(_) => Self::TooLong,
            // The client has used up its `Allowance`.
            SocketError::Io(error) if error.kind() == ErrorKind::QuotaExceeded => Self::TooLong,
            SocketError::Utf8(_) => Self::InvalidUtf8,
            SocketError::Protocol(ProtocolError::ResetWithoutClosingHandshake) => Self::Gone,
            SocketError::Protocol(_) => Self::InvalidFrame,
            _ => Self::Gone,
        }
    }

    /// Returns the status code and reason of the close frame (RFC 6455, section 7.4).
    pub(super) const fn close_frame(self) -> Option<(u16, &'static str)> {
        Some(match self {
            Self::Gone => return None,
            Self::Refused => (1008, "not signed in"),
            Self::Full => (1013, "the gateway is overloaded: try again later"),
            Self::SignedOut => (1008, "signed out"),
            Self::Revoked(revocation) => (1008, revocation.reason()),
            Self::NoText => (1003, "messages must be JSON text"),
            Self::InvalidFrame => (1002, "invalid WebSocket frame"),
            Self::InvalidUtf8 => (1007, "text must be valid UTF-8"),
            Self::TooLong => (1009, "message too large: the limit is 8 MiB, or 64 KiB for the first message"),
            Self::Displaced => (4001, "session taken over by another connection"),
            Self::Closing => (1001, "the node is shutting down"),
        })
    }
}

//! Response types for handlers: a single JSON document, or a stream of them. Each type also describes itself
//! in the OpenAPI document.

use std::convert::Infallible;
use std::marker::PhantomData;
use std::ops::Deref;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderName};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use macula_proto::erase::boxed;
use schemars::JsonSchema;
use serde::Serialize;
use tokio::sync::mpsc;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;

use crate::failure::Failure;
use crate::openapi::Operation;

/// Maximum number of lines buffered for a client. Subscriptions have a separate, larger queue that counts and
/// reports dropped messages.
pub const LINES_MAX: usize = 64;

/// The successful result of a handler.
pub trait Answer: Send + 'static {
    /// Converts the value into an HTTP response.
    fn respond(self) -> Response;

    /// Adds the response's schema to the OpenAPI operation.
    fn describe(operation: &mut Operation<'_>);
}

/// The result of a handler that returns one JSON document.
pub type Document<T> = Result<Json<T>, Failure>;

/// The result of a handler that streams newline-delimited JSON.
pub type Stream<T> = Result<Lines<T>, Failure>;

impl<T: Serialize + JsonSchema + Send + 'static> Answer for Json<T> {
    fn respond(self) -> Response {
        self.into_response()
    }

    fn describe(operation: &mut Operation<'_>) {
        operation.answers::<T>(StatusCode::OK, "application/json");
    }
}

/// A raw response, such as a file. Its content is not described in the OpenAPI document.
impl Answer for Response {
    fn respond(self) -> Response {
        self
    }

    fn describe(_: &mut Operation<'_>) {}
}

/// The response header that marks a read as possibly incomplete. Its value is `true`.
pub const INCOMPLETE_HEADER: &str = "x-macula-incomplete";

/// The response to a read of replicated data. Sets [`INCOMPLETE_HEADER`] if the result may be incomplete.
#[derive(Debug)]
pub struct Replicated<A> {
    /// The data that was found.
    pub answer: A,
    /// Whether the read reached replicas for all of the requested data.
    pub is_complete: bool,
}

impl<A: Answer> Answer for Replicated<A> {
    fn respond(self) -> Response {
        let mut response = self.answer.respond();
        if !self.is_complete {
            response.headers_mut().insert(INCOMPLETE_HEADER, HeaderValue::from_static("true"));
        }
        response
    }

    fn describe(operation: &mut Operation<'_>) {
        A::describe(operation);
        operation.may_set_header(INCOMPLETE_HEADER, "`true` if the result may be incomplete or out of date.");
    }
}

/// A streaming response with one JSON document of type `T` per line.
pub struct Lines<T> {
    response: Response,
    of: PhantomData<fn(T)>,
}

macula_proto::opaque_debug!(Lines<T>);

impl<T: JsonSchema + 'static> Answer for Lines<T> {
    fn respond(self) -> Response {
        self.response
    }

    fn describe(operation: &mut Operation<'_>) {
        operation.answers::<T>(StatusCode::OK, "application/x-ndjson");
    }
}

/// A response with one JSON document of type `T`, which may be streamed.
pub struct JsonBody<T> {
    response: Response,
    of: PhantomData<fn(T)>,
}

macula_proto::opaque_debug!(JsonBody<T>);

impl<T> JsonBody<T> {
    /// Sends `document` at once.
    pub fn whole(document: T) -> Self
    where
        T: Serialize,
    {
        Self { response: Json(document).into_response(), of: PhantomData }
    }

    /// Sends the document in `parts`. Whitespace may be inserted between them, so they must not split a token.
    pub(crate) fn streamed(parts: Lines<T>) -> Self {
        let mut response = parts.response;
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        Self { response, of: PhantomData }
    }
}

impl<T: JsonSchema + 'static> Answer for JsonBody<T> {
    fn respond(self) -> Response {
        self.response
    }

    fn describe(operation: &mut Operation<'_>) {
        operation.answers::<T>(StatusCode::OK, "application/json");
    }
}

/// A stream of server-sent events whose data has type `T`.
///
/// The sender is responsible for the framing: `data: ` before each document and an empty line after it.
pub struct Events<T>(pub Lines<T>);

macula_proto::opaque_debug!(Events<T>);

const EVENTS: &str = "text/event-stream";

impl<T: JsonSchema + 'static> Answer for Events<T> {
    fn respond(self) -> Response {
        let mut response = self.0.respond();
        // Stops nginx from buffering the events.
        let unbuffered = HeaderName::from_static("x-accel-buffering");
        for (name, value) in [(CONTENT_TYPE, EVENTS), (CACHE_CONTROL, "no-store"), (unbuffered, "no")] {
            response.headers_mut().insert(name, HeaderValue::from_static(value));
        }
        response
    }

    fn describe(operation: &mut Operation<'_>) {
        operation.answers::<T>(StatusCode::OK, EVENTS);
    }
}

/// Returns `document` as a JSON response.
pub fn json<T>(document: T) -> Document<T> {
    Ok(Json(document))
}

/// Returns a successful response with the body `null`.
pub fn done() -> Document<()> {
    json(())
}

/// Converts a duration to whole milliseconds for a JSON field, saturating at `u64::MAX`.
pub fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// The sending half of a streaming response. The channel closes when the client disconnects.
pub struct LineSender<T> {
    lines: mpsc::Sender<Bytes>,
    of: PhantomData<fn(T)>,
}

macula_proto::opaque_debug!(LineSender<T>);

impl<T> Clone for LineSender<T> {
    fn clone(&self) -> Self {
        Self { lines: self.lines.clone(), of: PhantomData }
    }
}

impl<T> Deref for LineSender<T> {
    type Target = mpsc::Sender<Bytes>;

    fn deref(&self) -> &Self::Target {
        &self.lines
    }
}

/// Creates a streaming response that buffers at most `waiting_max` lines.
pub fn lines<T>(waiting_max: usize) -> (LineSender<T>, Lines<T>) {
    let (sender, response) = raw_lines(waiting_max);
    (LineSender { lines: sender, of: PhantomData }, Lines { response, of: PhantomData })
}

fn raw_lines(waiting_max: usize) -> (mpsc::Sender<Bytes>, Response) {
    let (sender, receiver) = mpsc::channel(waiting_max);
    let body = Body::from_stream(ReceiverStream::new(receiver).map(Ok::<Bytes, Infallible>));
    (sender, ([(CONTENT_TYPE, "application/x-ndjson")], body).into_response())
}

/// Spawns `write` and streams the lines that it sends.
///
/// The task is dropped when the client disconnects or `end` is cancelled, so a client that stops reading
/// cannot delay shutdown.
pub fn stream<T, W>(
    end: CancellationToken,
    waiting_max: usize,
    write: impl FnOnce(LineSender<T>) -> W,
) -> Lines<T>
where
    T: 'static,
    W: Future<Output = Option<()>> + Send + 'static,
{
    let (lines, response) = lines(waiting_max);
    let work = write(lines.clone());
    tokio::spawn(boxed(async move {
        tokio::select! {
            _ = work => {}
            () = lines.closed() => {}
            () = end.cancelled() => {}
        }
    }));
    response
}

/// Sends `document` as one line. Returns `None` if the client has disconnected.
pub async fn send<T: Serialize>(lines: &LineSender<T>, document: &T) -> Option<()> {
    lines.send(line(document).into()).await.ok()
}

/// Sends a comment on an idle stream of server-sent events, so that both sides detect a broken connection.
///
/// Returns `None` if the client has disconnected.
pub async fn send_keep_alive<T>(events: &LineSender<T>) -> Option<()> {
    events.send(": still there\n\n".into()).await.ok()
}

/// Serializes `document` as JSON, followed by a newline.
pub fn line(document: &impl Serialize) -> Vec<u8> {
    let mut line = serde_json::to_vec(document).expect("all map keys are strings");
    line.push(b'\n');
    line
}

//! What a handler answers with: a document, or lines as they come. Its type says what is in it, for the API's description as well.

use std::convert::Infallible;
use std::marker::PhantomData;
use std::ops::Deref;

use axum::Json;
use axum::body::Body;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderName};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use schemars::JsonSchema;
use serde::Serialize;
use tokio::sync::mpsc;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;

use crate::failure::Failure;
use crate::openapi::Operation;

/// Maximum number of lines that wait for a client. A subscription has its own, larger queue, whose losses are counted and reported.
pub const LINES_MAX: usize = 64;

/// What a handler returns, if it does not fail.
pub trait Answer: Send + 'static {
    /// What is sent.
    fn respond(self) -> Response;

    /// Says what that is.
    fn describe(operation: &mut Operation<'_>);
}

/// One JSON document.
pub type Document<T> = Result<Json<T>, Failure>;

/// JSON documents, one a line, until the client goes away or nothing follows.
pub type Stream<T> = Result<Lines<T>, Failure>;

impl<T: Serialize + JsonSchema + Send + 'static> Answer for Json<T> {
    fn respond(self) -> Response {
        self.into_response()
    }

    fn describe(operation: &mut Operation<'_>) {
        operation.answers::<T>(StatusCode::OK, "application/json");
    }
}

/// Anything else, such as a file: its content is not described.
impl Answer for Response {
    fn respond(self) -> Response {
        self
    }

    fn describe(_: &mut Operation<'_>) {}
}

/// See [`Stream`].
pub struct Lines<T> {
    response: Response,
    of: PhantomData<fn(T)>,
}

impl<T: JsonSchema + 'static> Answer for Lines<T> {
    fn respond(self) -> Response {
        self.response
    }

    fn describe(operation: &mut Operation<'_>) {
        operation.answers::<T>(StatusCode::OK, "application/x-ndjson");
    }
}

/// The same documents as server-sent events, which browsers read: whoever writes them puts `data: ` before each, and an empty line behind.
pub struct Events<T>(pub Lines<T>);

/// The media type of server-sent events.
const EVENTS: &str = "text/event-stream";

impl<T: JsonSchema + 'static> Answer for Events<T> {
    fn respond(self) -> Response {
        let mut response = self.0.respond();
        // Proxies must pass events on as they come. nginx does when it sees this.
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

/// Answers with a document.
pub fn json<T>(document: T) -> Document<T> {
    Ok(Json(document))
}

/// Answers that it is done, with `null`.
pub fn done() -> Document<()> {
    json(())
}

/// Where the lines of an answer go. It closes when the client goes away.
pub struct LineSender<T> {
    lines: mpsc::Sender<Bytes>,
    of: PhantomData<fn(T)>,
}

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

/// An answer that is written line by line, of which at most `waiting_max` wait for the client.
pub fn lines<T>(waiting_max: usize) -> (LineSender<T>, Lines<T>) {
    let (sender, response) = raw_lines(waiting_max);
    (LineSender { lines: sender, of: PhantomData }, Lines { response, of: PhantomData })
}

fn raw_lines(waiting_max: usize) -> (mpsc::Sender<Bytes>, Response) {
    let (sender, receiver) = mpsc::channel(waiting_max);
    let body = Body::from_stream(ReceiverStream::new(receiver).map(Ok::<Bytes, Infallible>));
    (sender, ([(CONTENT_TYPE, "application/x-ndjson")], body).into_response())
}

/// Answers with the lines that `write` sends. It is dropped when the client goes away, or at `end`: a client that does not read must not hold
/// up the end of the node.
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
    tokio::spawn(async move {
        tokio::select! {
            _ = work => {}
            () = lines.closed() => {}
            () = end.cancelled() => {}
        }
    });
    response
}

/// Writes a document on a line of its own; `None` when the client is gone.
pub async fn send<T: Serialize>(lines: &LineSender<T>, document: &T) -> Option<()> {
    lines.send(line(document).into()).await.ok()
}

/// A document on a line of its own.
pub fn line(document: &impl Serialize) -> Vec<u8> {
    let mut line = serde_json::to_vec(document).expect("our documents have string keys only");
    line.push(b'\n');
    line
}

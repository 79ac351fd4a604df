//! Procedures that are answered by a client of the admin API, such as a shell script.
//!
//! The client opens `GET /v1/serve`: the procedure is registered for as long as it reads that stream. Each call is a
//! line of the stream, each reply a `POST /v1/serve/{id}`. The parts of a streamed request are a stream of their own.

use std::collections::HashMap;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use data_encoding::BASE64;
use macula::authorization::Right;
use macula::{Call, HandlerError, RegisterOptions, Reply, RequestParts};
use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::sync::oneshot;

use crate::answer::{Document, LINES_MAX, LineSender, Stream, done, line, lines, send};
use crate::api::{Payload, ServeEvent, ServePart, ServeReply};
use crate::failure::Failure;
use crate::input::{Body, Path, Query};
use crate::request::{Request, millis};
use crate::required_right::RequiredRight;

/// Maximum number of parts of a request that wait for the client, each of at most 1 MiB: behind them its caller is held up.
const PARTS_WAITING_MAX: usize = 4;

/// One client that serves a procedure. Calls that wait are bounded by the registration's concurrency.
pub(crate) struct Server {
    lines: LineSender<ServeEvent>,
    next: AtomicU64,
    waiting: Mutex<HashMap<u64, Pending>>,
}

/// A call that the client works on.
struct Pending {
    call: Arc<Call>,
    /// Until the client asks for them.
    parts: Option<RequestParts>,
    reply: oneshot::Sender<Result<Reply, HandlerError>>,
}

#[derive(Deserialize, JsonSchema)]
pub(crate) struct Offer {
    /// The procedure.
    procedure: String,
    /// Realm; the node's first one if absent.
    realm: Option<String>,
    /// Maximum number of concurrent calls.
    concurrency: u32,
    /// How long callers may cache an answer, in milliseconds; absent: not at all.
    cache_ms: Option<u32>,
    /// What the procedure does, for people.
    #[serde(default)]
    description: String,
}

pub(crate) async fn serve(request: Request, Query(offer): Query<Offer>) -> Stream<ServeEvent> {
    let realm = request.realm(offer.realm.as_deref())?;
    let (lines, response) = lines(LINES_MAX);
    let server = Arc::new(Server { lines, next: AtomicU64::new(0), waiting: Mutex::default() });
    let handler = {
        let server = server.clone();
        move |call: Call| {
            let server = server.clone();
            async move { server.answer(call).await }
        }
    };
    let options = RegisterOptions {
        concurrency_max: offer.concurrency,
        description: offer.description,
        cache_for: offer.cache_ms.map(|millis| Duration::from_millis(millis.into())),
    };
    let entry = request.shared.servers.add(server.clone());
    // The client replies under this number, and calls may come before the registration returns: this is the first line.
    send(&server.lines, &ServeEvent::Registered { id: entry.id, procedure: offer.procedure.clone() }).await;
    let right = RequiredRight::new(&request.node, &realm, Right::Register, &offer.procedure);
    let registration = request.node.register_in(realm, &offer.procedure, options, handler).await?;
    let down = request.node.closed();
    tokio::spawn(async move {
        tokio::select! {
            _ = right.guard(&server.lines, pending()) => {}
            () = server.lines.closed() => {}
            () = down.cancelled() => {}
        }
        drop(entry);
        // A node that is down has withdrawn everything already.
        if !down.is_cancelled() {
            registration.unregister().await;
        }
    });
    Ok(response)
}

pub(crate) async fn reply(
    request: Request,
    Path(id): Path<u64>,
    Body(reply): Body<ServeReply>,
) -> Document<()> {
    let server = request.shared.servers.get(id);
    let server = server.ok_or_else(|| Failure::not_found(format!("no client serves under number {id}")))?;
    let nobody = || Failure::not_found(format!("nobody waits for call {} any more", reply.call));
    if let (false, None, None) = (reply.parts.is_empty(), &reply.result, &reply.error) {
        let call = server.waiting.lock().get(&reply.call).map(|pending| pending.call.clone());
        let call = call.ok_or_else(nobody)?;
        for part in &reply.parts {
            call.progress(printed(part)?).await.map_err(|_| nobody())?;
        }
        return done();
    }
    let pending = server.waiting.lock().remove(&reply.call).ok_or_else(nobody)?;
    // A caller that gave up in this very moment is no error of the client.
    let _ = pending.reply.send(outcome(reply)?);
    done()
}

/// The parts of a call's request, as its caller sends them.
pub(crate) async fn parts(request: Request, Path((id, call)): Path<(u64, u64)>) -> Stream<ServePart> {
    let server = request.shared.servers.get(id);
    let parts = server.and_then(|server| server.waiting.lock().get_mut(&call)?.parts.take());
    let mut parts =
        parts.ok_or_else(|| Failure::not_found(format!("call {call} has no parts to fetch, or is over")))?;
    // Dropping the parts tells the caller that no more are taken.
    request.stream(PARTS_WAITING_MAX, |lines| async move {
        while let Some(part) = parts.next().await {
            send(&lines, &ServePart { part: BASE64.encode(&part) }).await?;
        }
        Some(())
    })
}

/// What a program printed.
fn printed(text: &str) -> Result<Reply, Failure> {
    let bytes = BASE64.decode(text.as_bytes()).map_err(|_| Failure::invalid("a reply is not base64"))?;
    // What a program prints ends with a line break that is not part of its result.
    let bytes = bytes.strip_suffix(b"\n").map(<[u8]>::to_vec).unwrap_or(bytes);
    let (bytes, content_type) = Payload::from_input(&bytes).to_bytes().map_err(Failure::invalid)?;
    Ok(Reply::new(bytes).content_type(content_type))
}

fn outcome(reply: ServeReply) -> Result<Result<Reply, HandlerError>, Failure> {
    match (reply.parts.is_empty(), reply.result, reply.error) {
        (true, Some(result), None) => Ok(Ok(printed(&result)?)),
        (true, None, Some(error)) => Ok(Err(HandlerError::new(error))),
        _ => Err(Failure::invalid("a reply has one of `parts`, `result` and `error`")),
    }
}

impl Server {
    async fn answer(&self, mut call: Call) -> Result<Reply, HandlerError> {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let (reply, answered) = oneshot::channel();
        let parts = call.take_parts();
        let call = Arc::new(call);
        let has_parts = parts.is_some();
        self.waiting.lock().insert(id, Pending { call: call.clone(), parts, reply });
        let mut waiting = Waiting { server: self, call: id, answered: false };
        let event = ServeEvent::Call {
            call: id,
            caller: call.caller.to_string(),
            timeout_ms: millis(call.remaining()),
            arguments: BASE64.encode(&call.payload),
            headers: call.headers.clone(),
            streamed: call.takes_progress(),
            parts: has_parts,
        };
        // Without its client the procedure is withdrawn: it has not failed.
        send(&self.lines, &event).await.ok_or_else(HandlerError::stopped)?;
        let outcome = tokio::select! {
            outcome = answered => outcome.map_err(|_| HandlerError::stopped())?,
            () = self.lines.closed() => Err(HandlerError::stopped()),
        };
        waiting.answered = true;
        outcome
    }
}

/// A call that the client works on. Dropped unanswered (the caller gave up), the client is told to stop.
struct Waiting<'a> {
    server: &'a Server,
    call: u64,
    answered: bool,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.server.waiting.lock().remove(&self.call);
        if !self.answered {
            let line = line(&ServeEvent::Cancelled { call: self.call });
            // With no room for the line the client stops at the deadline that it was given.
            let _ = self.server.lines.try_send(line.into());
        }
    }
}

//! Procedures implemented by a client of the admin API, such as a shell script.
//!
//! The procedure is registered while the client keeps `GET /v1/serve` open. Each call arrives as a line of
//! that stream, and the client replies with `POST /v1/serve/{id}`. A streamed request has a separate stream
//! for its parts.

mod server;

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use data_encoding::BASE64;
use macula::authorization::Right;
use macula::rpc::RegisterOptions;
use macula::{Call, HandlerError, Reply};
use macula_http::RequiredRight;
use macula_http::messaging::without_slashes;
use macula_proto::erase::boxed;
use schemars::JsonSchema;
use serde::Deserialize;

pub(crate) use self::server::Server;
use crate::answer::{Document, LINES_MAX, Stream, done, lines, send};
use crate::api::latest::ServeEvent;
use crate::api::{Payload, ServePart, ServeReply};
use crate::failure::Failure;
use crate::input::{Body, Path, Query};
use crate::request::Request;

/// Maximum number of request parts, of up to 1 MiB each, buffered for the client before the caller sees
/// backpressure.
const PARTS_WAITING_MAX: usize = 4;

#[derive(Deserialize, JsonSchema)]
pub(crate) struct Offer {
    /// Procedure name.
    procedure: String,
    /// Realm name. Defaults to the node's first realm.
    realm: Option<String>,
    /// Maximum number of concurrent calls.
    concurrency: u32,
    /// Time in milliseconds for which callers may cache a result. By default, results are not cached.
    cache_ms: Option<u32>,
    /// Human-readable description of the procedure.
    #[serde(default)]
    description: String,
}

pub(crate) async fn serve(request: Request, Query(offer): Query<Offer>) -> Stream<ServeEvent> {
    let realm = request.realm(offer.realm.as_deref())?;
    let procedure = without_slashes(&offer.procedure).into_owned();
    let (lines, response) = lines(LINES_MAX);
    let server = Arc::new(Server::new(lines));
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
    // Send the id before registering: the client needs it to reply, and calls can arrive before `register_in`
    // returns.
    send(&server.lines, &ServeEvent::Registered { id: entry.id, procedure: procedure.clone() }).await;
    let right = RequiredRight::new(&request.node, &realm, Right::Register, &procedure);
    let registration = request.node.register_in(realm, &procedure, options, handler).await?;
    let down = request.node.closed();
    tokio::spawn(boxed(async move {
        tokio::select! {
            _ = right.guard(&server.lines, pending()) => {}
            () = server.lines.closed() => {}
            () = down.cancelled() => {}
        }
        drop(entry);
        // A closed node has already withdrawn its registrations.
        if !down.is_cancelled() {
            registration.unregister().await;
        }
    }));
    Ok(response)
}

pub(crate) async fn reply(
    request: Request,
    Path(id): Path<u64>,
    Body(reply): Body<ServeReply>,
) -> Document<()> {
    let server = request.shared.servers.get(id);
    let server =
        server.ok_or_else(|| Failure::not_found(format!("there is no serving client with id {id}")))?;
    let call_ended = || Failure::not_found(format!("call {} is no longer waiting for a reply", reply.call));
    if let (false, None, None) = (reply.parts.is_empty(), &reply.result, &reply.error) {
        let call = server.waiting.lock().get(&reply.call).map(|pending| pending.call.clone());
        let call = call.ok_or_else(call_ended)?;
        for part in &reply.parts {
            call.progress(decode_output(part)?).await.map_err(|_| call_ended())?;
        }
        return done();
    }
    let pending = server.waiting.lock().remove(&reply.call).ok_or_else(call_ended)?;
    let outcome = match (reply.parts.is_empty(), reply.result, reply.error) {
        (true, Some(result), None) => Ok(decode_output(&result)?),
        (true, None, Some(error)) => Err(HandlerError::new(error)),
        _ => return Err(Failure::invalid("a reply needs exactly one of `parts`, `result` and `error`")),
    };
    // The caller may have just cancelled, which is not the client's fault.
    let _ = pending.reply.send(outcome);
    done()
}

/// Streams the parts of a call's request.
pub(crate) async fn parts(request: Request, Path((id, call)): Path<(u64, u64)>) -> Stream<ServePart> {
    let server = request.shared.servers.get(id);
    let parts = server.and_then(|server| server.waiting.lock().get_mut(&call)?.parts.take());
    let mut parts = parts
        .ok_or_else(|| Failure::not_found(format!("call {call} has no parts to fetch, or has ended")))?;
    // Dropping `parts` tells the caller that no more are accepted.
    request.stream(PARTS_WAITING_MAX, |lines| async move {
        while let Some(part) = parts.next().await {
            send(&lines, &ServePart { part: BASE64.encode(&part) }).await?;
        }
        Some(())
    })
}

/// Decodes a program's base64 output into a reply.
fn decode_output(text: &str) -> Result<Reply, Failure> {
    let bytes = BASE64.decode(text.as_bytes()).map_err(|_| Failure::invalid("a reply is not base64"))?;
    // The trailing newline of the output is not part of the result.
    let bytes = bytes.strip_suffix(b"\n").map(<[u8]>::to_vec).unwrap_or(bytes);
    let (bytes, content_type) = Payload::from_input(&bytes).to_bytes().map_err(Failure::invalid)?;
    Ok(Reply::new(bytes).content_type(content_type))
}

//! `call` and `providers`.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use data_encoding::BASE64;
use hyper::Method;
use macula::tasks::TaskSet;
use macula_console::api::{Call, CallEvent, CallParts, CallResult, ErrorCode, Provider};
use macula_proto::erase::boxed;
use macula_proto::sort::CollectTree as _;
use serde_json::Value;

use super::ids;
use super::lines::Lines;
use super::messages::{input, millis, no_document, query, shown};
use crate::cli;
use crate::client::Client;
use crate::error::CliError;
use crate::{output, signals};

/// Maximum number of bytes read from stdin for one batch of request parts.
const PARTS_BYTES: usize = 64 * 1024;

pub(crate) async fn call(client: &Client, args: &cli::Call) -> Result<(), CliError> {
    no_document(args.raw)?;
    let body = body(client, args).await?;
    if args.parts && args.arguments == "-" {
        return Err(CliError::usage(
            "stdin cannot be both the arguments and the parts",
            "pass the arguments on the command line, or omit --parts",
        ));
    }
    if args.stream || args.parts {
        return stream(client, &body).await;
    }
    let progress = super::progress(&format!("calling {}", args.procedure));
    let result: CallResult = client.send(Method::POST, "/v1/call", &body).await?;
    progress.finish_and_clear();
    if args.raw {
        let (bytes, _) = result.payload.to_bytes().map_err(CliError::broken)?;
        return output::write(&bytes);
    }
    output::one(&result, || shown(&result.payload))
}

async fn body(client: &Client, args: &cli::Call) -> Result<Call, CliError> {
    let to = match &args.to {
        Some(to) => Some(ids::resolve(client, to).await?.id),
        None => None,
    };
    Ok(Call {
        procedure: args.procedure.clone(),
        realm: args.scope.realm.clone(),
        payload: input(&args.arguments)?,
        timeout_ms: args.timeout.map(millis),
        idempotent: args.idempotent,
        exact: args.raw,
        to,
        leader_of: args.leader_of.clone(),
        strategy: args.strategy,
        fresh: args.fresh,
        headers: args.header.iter().cloned().collect_tree(),
        parts: args.parts,
    })
}

/// Prints the parts of a streaming response as they arrive. Table output omits an empty final result.
async fn stream(client: &Client, body: &Call) -> Result<(), CliError> {
    let mut events = client.lines_of("/v1/call-stream", body).await?;
    let mut stop_requested = pin!(signals::stop_requested());
    let mut sending = TaskSet::default();
    let sent = Arc::new(AtomicU64::new(0));
    loop {
        let event = tokio::select! {
            event = events.next::<CallEvent>() => event?,
            Some(Ok(ended)) = sending.join_next() => {
                ended?;
                continue;
            }
            outcome = &mut stop_requested => {
                if body.parts {
                    let sent = output::count(sent.load(Relaxed), "part");
                    output::say(&format!("stopped after {sent}; the handler is cancelled too"));
                }
                return outcome;
            }
        };
        match event {
            None => return Err(CliError::stopped()),
            Some(CallEvent::Started { id }) => {
                _ = sending.spawn(boxed(send_lines(client.clone(), id, sent.clone())));
            }
            Some(CallEvent::Failed(info)) => return Err(CliError::Node(info)),
            Some(event) => {
                let (payload, is_last) = match &event {
                    CallEvent::Result(result) => (&result.payload, true),
                    CallEvent::Part(payload) => (payload, false),
                    CallEvent::Failed(_) | CallEvent::Started { .. } => {
                        unreachable!("handled above")
                    }
                };
                if !(is_last && output::is_human_readable() && shown(payload).is_empty()) {
                    output::next(&event, || shown(payload))?;
                }
                if is_last {
                    return Ok(());
                }
            }
        }
    }
}

/// Sends each line of stdin as a request part, in batches, and counts the accepted parts in `sent`.
async fn send_lines(client: Client, id: u64, sent: Arc<AtomicU64>) -> Result<(), CliError> {
    let path = format!("/v1/call-stream/{id}");
    let mut lines = Lines::of_text("stdin", tokio::io::stdin(), PARTS_BYTES);
    loop {
        let parts: Vec<_> = lines.next().await?.iter().map(|line| BASE64.encode(line)).collect();
        let is_last = parts.is_empty();
        let count = parts.len() as u64;
        match client.send::<Value>(Method::POST, &path, &CallParts { parts }).await {
            Ok(_) if is_last => return Ok(()),
            Ok(_) => _ = sent.fetch_add(count, Relaxed),
            Err(CliError::Node(info)) if info.code != ErrorCode::NotFound => {
                return Err(CliError::Node(info));
            }
            // The call has ended or the node is gone. The response stream reports the cause.
            Err(_) => return Ok(()),
        }
    }
}

pub(crate) async fn providers(client: &Client, args: &cli::Providers) -> Result<(), CliError> {
    let path = format!("/v1/providers?procedure={}{}", query(&args.procedure), args.scope.query());
    super::inspect::list::<Provider>(client, &path).await?;
    client.warn_if_cut_off().await;
    Ok(())
}

//! `serve`: provides a procedure by running a program for each call.

use std::collections::HashMap;
use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use data_encoding::BASE64;
use hyper::Method;
use macula::tasks::TaskSet;
use macula_console::api::latest::ServeEvent;
use macula_console::api::{ServePart, ServeReply};
use macula_proto::erase::boxed;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::task::AbortHandle;

use super::messages::query;
use super::program::{Caller, Program};
use crate::client::Client;
use crate::error::CliError;
use crate::spelling::spelled;
use crate::{cli, output, signals};

/// Time after the call's deadline at which the program is killed, in case the node sends no cancellation.
const GRACE: Duration = Duration::from_secs(1);

pub(crate) async fn serve(client: &Client, args: cli::Serve) -> Result<(), CliError> {
    let program = Arc::new(Program::find(&args.exec, &args.args)?);
    let cache = args.cache.map(|cache| format!("&cache_ms={}", cache.as_millis())).unwrap_or_default();
    let path = format!(
        "/v1/serve?procedure={}&concurrency={}&description={}{}{cache}",
        query(&args.procedure),
        args.concurrency,
        query(&args.description),
        args.scope.query(),
    );
    // Install the signal handlers before the first call, so that no program outlives this process.
    let mut stop_requested = pin!(signals::stop_requested());
    let mut events = tokio::select! {
        events = client.lines(&path) => events?,
        outcome = &mut stop_requested => return outcome,
    };
    let mut serving = Serving {
        client: client.clone(),
        program,
        stream: args.stream,
        id: 0,
        runs: TaskSet::default(),
        calls: HashMap::new(),
    };
    let outcome = loop {
        tokio::select! {
            event = events.next::<ServeEvent>() => match event {
                Ok(Some(event)) => {
                    if let ServeEvent::Registered { procedure, .. } = &event {
                        output::say(&format!("serving {}; press Ctrl-C to stop", spelled(procedure)));
                        if !output::is_human_readable() {
                            output::line(&json!({ "event": "registered", "procedure": procedure }))?;
                        }
                    }
                    serving.on_event(event);
                }
                Ok(None) => break Err(CliError::stopped()),
                Err(error) => break Err(error),
            },
            Some(done) = serving.runs.join_next() => {
                if let Ok(call) = done {
                    serving.calls.remove(&call);
                }
            }
            outcome = &mut stop_requested => break outcome,
        }
    };
    serving.runs.shutdown().await;
    outcome
}

/// The calls in progress. The node limits their number to `--concurrency`.
struct Serving {
    client: Client,
    program: Arc<Program>,
    /// Whether output lines are streamed to the caller.
    stream: bool,
    id: u64,
    runs: TaskSet<u64>,
    calls: HashMap<u64, AbortHandle>,
}

impl Serving {
    fn on_event(&mut self, event: ServeEvent) {
        match event {
            ServeEvent::Registered { id, .. } => self.id = id,
            ServeEvent::Cancelled { call } => {
                // Aborting drops the run, which kills its process group.
                if let Some(run) = self.calls.remove(&call) {
                    run.abort();
                }
            }
            ServeEvent::Call {
                call,
                timeout_ms,
                arguments,
                headers,
                caller,
                user,
                streamed,
                parts: has_parts,
            } => {
                let variables = vec![("MACULA_CALLER_USER", user.unwrap_or_default())];
                let caller = Caller { id: caller, headers, variables };
                let client = self.client.clone();
                let program = self.program.clone();
                let id = self.id;
                let in_parts = self.stream && streamed;
                let time_limit = Duration::from_millis(timeout_ms).saturating_add(GRACE);
                let run = self.runs.spawn(boxed(async move {
                    let (parts, lines) = mpsc::channel(1);
                    let parts = in_parts.then_some(parts);
                    let (to_program, more) = mpsc::channel(1);
                    let more = has_parts.then_some(more);
                    let work = async {
                        let run = program.run(&arguments, &caller, parts, more);
                        let run = async { tokio::join!(run, send_parts(&client, id, call, lines)).0 };
                        tokio::select! {
                            outcome = run => outcome,
                            // The program may exit before the caller has sent all parts.
                            never = fetch_parts(&client, id, call, has_parts.then_some(to_program)) => match never {},
                        }
                    };
                    let outcome = tokio::time::timeout(time_limit, work).await;
                    // The node has already reported the timeout to the caller, so no reply is needed.
                    let Ok(outcome) = outcome else { return call };
                    let (result, error) = match outcome {
                        Ok(result) => (Some(BASE64.encode(&result)), None),
                        Err(error) => (None, Some(error)),
                    };
                    let reply = ServeReply { call, parts: Vec::new(), result, error };
                    let sent = client.send::<Value>(Method::POST, &format!("/v1/serve/{id}"), &reply).await;
                    if let Err(error) = sent {
                        output::say(&format!("could not answer call {call}: {error}"));
                    }
                    call
                }));
                self.calls.insert(call, run);
            }
        }
    }
}

/// Sends batches of output lines to the caller, until the output or the call ends.
async fn send_parts(client: &Client, id: u64, call: u64, mut lines: mpsc::Receiver<Vec<Vec<u8>>>) {
    while let Some(lines) = lines.recv().await {
        let parts = lines.iter().map(|line| BASE64.encode(line)).collect();
        let reply = ServeReply { call, parts, result: None, error: None };
        if client.send::<Value>(Method::POST, &format!("/v1/serve/{id}"), &reply).await.is_err() {
            return;
        }
    }
}

/// Streams the request parts to the program, with backpressure.
async fn fetch_parts(
    client: &Client,
    id: u64,
    call: u64,
    to_program: Option<mpsc::Sender<Vec<u8>>>,
) -> Infallible {
    if let Some(to_program) = to_program
        && let Ok(mut parts) = client.lines(&format!("/v1/serve/{id}/{call}/parts")).await
    {
        while let Ok(Some(ServePart { part })) = parts.next().await {
            let Ok(part) = BASE64.decode(part.as_bytes()) else { break };
            if to_program.send(part).await.is_err() {
                break;
            }
        }
    }
    std::future::pending().await
}

//! `stop`: shuts down one, several or all nodes.

use std::time::Duration;

use macula::tasks::TaskSet;
use macula_console::api::{HandoverFailure, StopEvent};
use macula_proto::erase::boxed;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::cli::{self, Global};
use crate::client::Client;
use crate::error::CliError;
use crate::output::{self, Cell, Row};
use crate::sys::process::has_exited;
use crate::{context, socket_discovery};

/// Maximum time to wait for the process to exit after its node has stopped.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum time to wait for a node that rejects requests to close its socket.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Polling interval for both waits.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

pub(crate) async fn stop(args: &cli::Stop, global: &Global) -> Result<(), CliError> {
    if args.all {
        // Root also sees the nodes of other users.
        let mut nodes = context::running().await?;
        nodes.retain(|node| socket_discovery::is_own(node.client.socket()));
        return several(nodes.into_iter().map(|node| (node.name, node.client)).collect()).await;
    }
    if args.nodes.is_empty() {
        let client = context::client(global.node.as_deref()).await?;
        let progress = super::progress("stopping");
        let failure = end(&client).await?;
        progress.finish_and_clear();
        return output::done(&with_warning(json!({ "stopped": true }), failure), "stopped");
    }
    // Resolve all names first, so that a typo stops no node.
    let mut nodes = Vec::new();
    for name in &args.nodes {
        nodes.push((name.clone(), context::client(Some(name)).await?));
    }
    several(nodes).await
}

/// Prints a warning if data was not handed over, and adds it to the command's JSON document.
pub(super) fn with_warning(mut document: Value, failure: Option<HandoverFailure>) -> Value {
    if let Some(failure) = failure {
        output::say(&format!("warning: {}", failure.message));
        document["handover_failure"] = json!(failure);
    }
    document
}

/// A row for a node that was stopped.
#[derive(Serialize)]
struct Stopped {
    node: String,
    stopped: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    handover_failure: Option<HandoverFailure>,
}

impl Row for Stopped {
    fn cells(&self) -> Vec<Cell> {
        vec![("node", self.node.clone())]
    }
}

/// Stops the nodes concurrently and reports the result for each.
async fn several(nodes: Vec<(String, Client)>) -> Result<(), CliError> {
    let progress = super::progress("stopping");
    let mut ends = TaskSet::default();
    for (name, client) in nodes {
        ends.spawn(boxed(async move { (name, end(&client).await) }));
    }
    let mut ends = ends.join_all().await;
    progress.finish_and_clear();
    macula_proto::sort::by(&mut ends, |(one, _), (other, _)| one.cmp(other));
    let mut stopped = Vec::new();
    let mut failure = None;
    for (node, end) in ends {
        match end {
            Ok(handover_failure) => {
                if let Some(failure) = &handover_failure {
                    output::say(&format!("warning: `{node}` {}", failure.message));
                }
                stopped.push(Stopped { node, stopped: true, handover_failure });
            }
            Err(error) => {
                output::say(&format!("`{node}` may not have stopped: {error}"));
                failure = Some(error);
            }
        }
    }
    let names: Vec<_> = stopped.iter().map(|stopped| &*stopped.node).collect();
    match names[..] {
        _ if !output::is_human_readable() => output::rows(&stopped)?,
        [] if failure.is_none() => output::say("no node is running"),
        [] => {}
        _ => output::say(&format!("stopped {}", names.join(", "))),
    }
    failure.map_or(Ok(()), Err)
}

/// Stops a node and waits for its shutdown. Returns details of any data that it could not hand over.
async fn end(client: &Client) -> Result<Option<HandoverFailure>, CliError> {
    let mut failure = None;
    // A process in another container has id 0.
    let process = client.listener().await.filter(|pid| *pid != 0);
    match client.lines_of("/v1/stop", &Value::Null).await {
        // The node sends `stopping` immediately, and closes the stream when shutdown is complete.
        Ok(mut shutdown) => {
            while let Some(event) = shutdown.next::<StopEvent>().await.unwrap_or(None) {
                failure = failure.or(event.handover_failure);
            }
        }
        // The node may already be shutting down.
        Err(error) => {
            let gone = async {
                while client.listener().await.is_some() {
                    sleep(POLL_INTERVAL).await;
                }
            };
            if process.is_none() || timeout(CLOSE_TIMEOUT, gone).await.is_err() {
                return Err(error);
            }
        }
    }
    // The data directory stays locked until the process exits. The wait is bounded, because the process may
    // host other nodes.
    let ended = async {
        while process.is_some_and(|process| !has_exited(process)) {
            sleep(POLL_INTERVAL).await;
        }
    };
    let _ = timeout(EXIT_TIMEOUT, ended).await;
    Ok(failure)
}

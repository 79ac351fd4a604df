//! The running operations of a GraphQL WebSocket.

use std::collections::HashMap;

use futures_util::StreamExt as _;
use macula_http::{ErrorCode, Failure};
use macula_proto::erase::boxed;
use serde_json::json;
use tokio::task::JoinSet;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::outbox::{BYTES_MAX, Outbox};
use crate::http::graphql::{Errors, Operation};

/// Maximum number of running operations per connection, including subscriptions.
const OPERATIONS_MAX: usize = 256;

/// The operations of one connection. Dropping it cancels all of them except writes.
pub(super) struct Operations {
    outbox: Outbox,
    /// Includes writes that the client has cancelled, which still have to complete.
    tasks: JoinSet<()>,
    by_id: HashMap<String, Running>,
}

struct Running {
    /// Cancelled when the operation has its last message, after which the client may reuse the id.
    finished: CancellationToken,
    _cancel: DropGuard,
}

/// Sends the messages of one operation.
struct Responder {
    /// The operation's id as a JSON string.
    id: String,
    outbox: Outbox,
    finished: CancellationToken,
}

impl Operations {
    pub(super) fn new(outbox: Outbox) -> Self {
        Self { outbox, tasks: JoinSet::new(), by_id: HashMap::new() }
    }

    pub(super) fn is_running(&self, id: &str) -> bool {
        self.by_id.get(id).is_some_and(|running| !running.finished.is_cancelled())
    }

    /// Starts an operation, or reports why it was refused.
    pub(super) async fn start(&mut self, id: String, operation: Result<Operation, Errors>) {
        while self.tasks.try_join_next().is_some() {}
        self.by_id.retain(|_, running| !running.finished.is_cancelled());
        let finished = CancellationToken::new();
        let responder =
            Responder { id: json!(id).to_string(), outbox: self.outbox.clone(), finished: finished.clone() };
        match operation {
            Err(errors) => responder.finish(Err(errors)).await,
            // The tasks of cancelled operations may not have ended yet.
            Ok(_) if self.by_id.len() >= OPERATIONS_MAX || self.tasks.len() >= 2 * OPERATIONS_MAX => {
                let why = format!("{OPERATIONS_MAX} operations are already running on this connection");
                responder.finish(Err(Failure::new(ErrorCode::Overloaded, why).into())).await;
            }
            Ok(operation) => {
                let cancelled = CancellationToken::new();
                self.by_id.insert(id, Running { finished, _cancel: cancelled.clone().drop_guard() });
                self.tasks.spawn(boxed(responder.run(operation, cancelled)));
            }
        }
    }

    /// Stops an operation's messages. Does nothing if it has already finished.
    pub(super) fn cancel(&mut self, id: &str) {
        self.by_id.remove(id);
    }
}

impl Drop for Operations {
    fn drop(&mut self) {
        // Clients often disconnect right after their last mutation, which must still complete.
        self.tasks.detach_all();
    }
}

impl Responder {
    async fn run(self, operation: Operation, cancelled: CancellationToken) {
        let outcome = if operation.is_subscription() {
            cancelled.run_until_cancelled(self.forward(&operation)).await
        } else if operation.is_cancellable() {
            cancelled.run_until_cancelled(operation.execute()).await
        } else {
            Some(operation.execute().await)
        };
        if let Some(outcome) = outcome {
            cancelled.run_until_cancelled(self.finish(outcome)).await;
        }
    }

    /// Sends a subscription's events until it fails.
    async fn forward(&self, operation: &Operation) -> Result<String, Errors> {
        let mut responses = operation.subscribe().await?;
        while let Some(response) = responses.next().await {
            self.next(response?).await?;
            self.outbox.drained().await;
        }
        Err(Failure::new(ErrorCode::Closed, "the gateway ended the subscription").into())
    }

    async fn next(&self, response: String) -> Result<(), Errors> {
        if self.outbox.is_full() {
            let why = format!(
                "the result was discarded, because this client has not read {BYTES_MAX} bytes of earlier ones"
            );
            return Err(Failure::new(ErrorCode::Overloaded, why).into());
        }
        let message = format!(r#"{{"type":"next","id":{},"payload":{response}}}"#, self.id);
        drop(response);
        self.outbox.send(message).await;
        Ok(())
    }

    /// Sends the result of a query or mutation, or the errors that end any operation.
    async fn finish(&self, outcome: Result<String, Errors>) {
        let sent = match outcome {
            Ok(response) => self.next(response).await,
            Err(errors) => Err(errors),
        };
        let last = match sent {
            Ok(()) => format!(r#"{{"type":"complete","id":{}}}"#, self.id),
            Err(errors) => format!(r#"{{"type":"error","id":{},"payload":{}}}"#, self.id, json!(errors)),
        };
        self.finished.cancel();
        self.outbox.send(last).await;
    }
}

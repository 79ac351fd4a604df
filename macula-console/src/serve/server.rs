//! Passes the calls of a procedure to the client that serves it, and waits for its replies.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use data_encoding::BASE64;
use macula::rpc::RequestParts;
use macula::{Call, HandlerError, Reply};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::answer::{LineSender, line, millis, send};
use crate::api::latest::ServeEvent;

/// A client that serves a procedure. The registration's concurrency limit bounds the pending calls.
pub(crate) struct Server {
    pub(super) lines: LineSender<ServeEvent>,
    next: AtomicU64,
    pub(super) waiting: Mutex<HashMap<u64, Pending>>,
}

/// A call that is waiting for the client's reply.
pub(super) struct Pending {
    pub(super) call: Arc<Call>,
    /// `None` after the client has requested the parts, or if the call has none.
    pub(super) parts: Option<RequestParts>,
    pub(super) reply: oneshot::Sender<Result<Reply, HandlerError>>,
}

impl Server {
    pub(super) fn new(lines: LineSender<ServeEvent>) -> Self {
        Self { lines, next: AtomicU64::new(0), waiting: Mutex::default() }
    }

    pub(super) async fn answer(&self, mut call: Call) -> Result<Reply, HandlerError> {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let (reply, answered) = oneshot::channel();
        let parts = call.take_parts();
        let call = Arc::new(call);
        let has_parts = parts.is_some();
        self.waiting.lock().insert(id, Pending { call: call.clone(), parts, reply });
        let mut waiting = PendingGuard { server: self, call: id, answered: false };
        let event = ServeEvent::Call {
            call: id,
            caller: call.caller.to_string(),
            user: call.user.as_deref().map(str::to_owned),
            timeout_ms: millis(call.remaining()),
            arguments: BASE64.encode(&call.payload),
            headers: call.headers.clone(),
            streamed: call.takes_progress(),
            parts: has_parts,
        };
        // A disconnected client counts as a stopped provider, not as a handler error.
        send(&self.lines, &event).await.ok_or_else(HandlerError::stopped)?;
        let outcome = tokio::select! {
            outcome = answered => outcome.map_err(|_| HandlerError::stopped())?,
            () = self.lines.closed() => Err(HandlerError::stopped()),
        };
        waiting.answered = true;
        outcome
    }
}

/// Removes a pending call on drop, and notifies the client if the call was cancelled.
struct PendingGuard<'a> {
    server: &'a Server,
    call: u64,
    answered: bool,
}

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        self.server.waiting.lock().remove(&self.call);
        if !self.answered {
            let line = line(&ServeEvent::Cancelled { call: self.call });
            // If the buffer is full, the client still stops at the call's deadline.
            let _ = self.server.lines.try_send(line.into());
        }
    }
}

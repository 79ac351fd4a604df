//! [`Caller`]: a procedure at hand for whoever calls it often.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use macula_dht::Directory;
use macula_proto::Timestamp;
use macula_transport::Transport;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::client::answers::Event;
use crate::client::quick::{Quick, Way};
use crate::metrics::CallRecord;
use crate::{CallError, CallRequest, Reply, Rpc};

/// A procedure to call often: what its calls have in common, and the way to its provider, are kept at hand, so that each costs
/// less. A call is otherwise one of [`Procedures::call`](crate::Procedures::call), with the same guarantees.
///
/// ```no_run
/// # async fn example<T: macula_transport::Transport, D: macula_dht::Directory>(
/// #     rpc: macula_rpc::Rpc<T, D>,
/// # ) -> Result<(), Box<dyn std::error::Error>> {
/// use macula_rpc::CallRequest;
///
/// let add = rpc.caller(CallRequest::new("math.add".parse()?));
/// for pair in ["[1, 2]", "[3, 4]"] {
///     println!("{:?}", add.call(pair, "application/json").await?.payload);
/// }
/// # Ok(())
/// # }
/// ```
pub struct Caller<T: Transport, D: Directory> {
    rpc: Rpc<T, D>,
    /// Of each call, but for payload and content type.
    request: CallRequest,
    way: Mutex<Option<Arc<Known>>>,
}

/// The way of the latest calls, and how their payload was encoded.
struct Known {
    way: Way,
    content_type: String,
}

impl<T: Transport, D: Directory> Rpc<T, D> {
    /// A procedure to call often, each time as `request` says; the payload comes with each call.
    pub fn caller(&self, request: CallRequest) -> Caller<T, D> {
        Caller { rpc: self.clone(), request, way: Mutex::default() }
    }
}

impl<T: Transport, D: Directory> Caller<T, D> {
    /// Calls the procedure and waits for its answer. The payload is encoded like `content_type`, in the application's own terms.
    ///
    /// # Errors
    /// [`CallError`]: why there is no answer.
    pub async fn call(&self, payload: impl Into<Bytes>, content_type: &str) -> Result<Reply, CallError> {
        let inner = self.rpc.inner();
        let payload = payload.into();
        let mut record = CallRecord::start(&inner.metrics, &inner.clock, &self.request);
        let now = record.started();
        let quick = match self.send(&payload, content_type, now) {
            Some(quick) => quick.end(&self.request).await,
            None => None,
        };
        let outcome = match quick {
            Some(Ok(event)) => Ok(self.reply(event, payload, content_type, now)),
            Some(Err(error)) => Err(error),
            // Boxed, so that the others do not carry its state.
            None => {
                let request = self.request(payload, content_type);
                Box::pin(async move { self.rpc.unary(&request, now).await }).await
            }
        };
        record.end(outcome.as_ref().err());
        outcome
    }

    fn request(&self, payload: Bytes, content_type: &str) -> CallRequest {
        self.request.clone().payload(payload).content_type(content_type)
    }

    /// Sends a call the quick way; `None` if it has to go the long way.
    fn send(&self, payload: &Bytes, content_type: &str, now: Timestamp) -> Option<Quick> {
        let inner = self.rpc.inner();
        if inner.kept.may_answer(&self.request) {
            return None;
        }
        let known = self.way.lock().clone();
        let is_good = |known: &Arc<Known>| known.content_type == content_type && inner.is_good(&known.way);
        let known = match known.filter(is_good) {
            Some(known) => known,
            None => {
                let request = self.request(Bytes::new(), content_type);
                request.check().ok()?;
                let known =
                    Arc::new(Known { way: inner.way(&request, now)?, content_type: request.content_type });
                *self.way.lock() = Some(known.clone());
                known
            }
        };
        let after = self.request.timeout.unwrap_or(inner.config.timeout);
        let quick = inner.send(&known.way, payload.clone(), after, Instant::now() + after);
        if quick.is_none() {
            // The stream may be over. The long way begins another.
            *self.way.lock() = None;
        }
        quick
    }

    fn reply(&self, event: Event, payload: Bytes, content_type: &str, began: Timestamp) -> Reply {
        let Event::Done { outcome: Ok(reply), cache_for, .. } = event else {
            unreachable!("a call without progress ends with its last word, and that is a reply")
        };
        if cache_for.is_some() {
            let kept = &self.rpc.inner().kept;
            let request = self.request(payload, content_type);
            kept.keep(&request, kept.asked(&request, began), &reply, cache_for);
        }
        reply
    }
}

impl<T: Transport, D: Directory> fmt::Debug for Caller<T, D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Caller(of {})", self.request.procedure)
    }
}

#[cfg(test)]
#[path = "caller_test.rs"]
mod tests;

//! [`Caller`], a handle for calling one procedure repeatedly.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use macula_dht::Directory;
use macula_proto::Timestamp;
use macula_transport::{Transport, deadline_in};
use parking_lot::Mutex;

use crate::client::fast_path::{FastCall, Route};
use crate::client::responses::Event;
use crate::metrics::CallRecord;
use crate::{CallError, CallRequest, Reply, Rpc};

/// A handle for calling one procedure repeatedly.
///
/// It caches the encoded call header and the route to the provider, which makes each call cheaper. The
/// guarantees are those of [`Procedures::call`](crate::Procedures::call).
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
    /// Template for each call, apart from the payload and content type.
    request: CallRequest,
    route: Mutex<Option<Arc<CachedRoute>>>,
}

/// The most recent route and the content type that it was built for.
struct CachedRoute {
    route: Route,
    content_type: String,
}

impl<T: Transport, D: Directory> Rpc<T, D> {
    /// Creates a [`Caller`] that uses `request` as the template for each call.
    pub fn caller(&self, request: CallRequest) -> Caller<T, D> {
        Caller { rpc: self.clone(), request, route: Mutex::default() }
    }
}

impl<T: Transport, D: Directory> Caller<T, D> {
    /// Calls the procedure with `payload` and waits for the reply. `content_type` describes the payload's
    /// encoding and is defined by the application.
    ///
    /// # Errors
    /// Returns a [`CallError`] if the call fails.
    pub async fn call(&self, payload: impl Into<Bytes>, content_type: &str) -> Result<Reply, CallError> {
        let inner = self.rpc.inner();
        let payload = payload.into();
        let mut record = CallRecord::start(&inner.metrics, &inner.clock, &self.request);
        let now = record.started();
        let fast_path = match self.send(&payload, content_type, now) {
            Some(mut fast_path) => fast_path.end(&self.request).await,
            None => None,
        };
        let outcome = match fast_path {
            Some(Ok(event)) => Ok(self.reply(event, payload, content_type, now)),
            Some(Err(error)) => Err(error),
            // Boxed so that the fast path does not pay for this future's size.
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

    /// Sends a call on the fast path, or returns `None` if it needs the slow path.
    fn send(&self, payload: &Bytes, content_type: &str, now: Timestamp) -> Option<FastCall> {
        let inner = self.rpc.inner();
        if inner.reply_cache.may_answer(&self.request) {
            return None;
        }
        let cached = self.route.lock().clone();
        let is_route_valid = |cached: &Arc<CachedRoute>| {
            cached.content_type == content_type && inner.is_route_valid(&cached.route)
        };
        let cached = match cached.filter(is_route_valid) {
            Some(cached) => cached,
            None => {
                let request = self.request(Bytes::new(), content_type);
                request.check().ok()?;
                let cached = Arc::new(CachedRoute {
                    route: inner.route(&request, now)?,
                    content_type: request.content_type,
                });
                *self.route.lock() = Some(cached.clone());
                cached
            }
        };
        let after = self.request.timeout.unwrap_or(inner.config.timeout);
        let fast_path = inner.send(&cached.route, payload.clone(), after, deadline_in(after));
        if fast_path.is_none() {
            // The stream may have closed. The slow path opens a new one.
            *self.route.lock() = None;
        }
        fast_path
    }

    fn reply(&self, event: Event, payload: Bytes, content_type: &str, began: Timestamp) -> Reply {
        let Event::Done { outcome: Ok(reply), cache_for, .. } = event else {
            unreachable!("a successful unary call ends with a reply")
        };
        if cache_for.is_some() {
            let reply_cache = &self.rpc.inner().reply_cache;
            let request = self.request(payload, content_type);
            reply_cache.store(&request, reply_cache.ticket(&request, began), &reply, cache_for);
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

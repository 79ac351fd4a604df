//! Answers that go on and on, as that of `/v1/subscribe` does. They end once whoever reads them may not any more: a token can be revoked, a
//! session end, and a policy change.

use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use axum::body::{Body, Bytes};
use hyper::body::{Body as HttpBody, Frame};
use parking_lot::Mutex;
use tokio::time::{Interval, MissedTickBehavior, interval};

/// How often it is looked whether an answer may go on.
const LOOK: Duration = Duration::from_secs(2);

struct Lasting<F> {
    body: Body,
    looks: Interval,
    may_go_on: F,
}

/// Ends an answer that has no length when `may_go_on` says no.
pub fn lasting(body: Body, may_go_on: impl Fn() -> bool + Send + Unpin + 'static) -> Body {
    if body.size_hint().exact().is_some() {
        return body;
    }
    let mut looks = interval(LOOK);
    looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    Body::new(Lasting { body, looks, may_go_on })
}

impl<F: Fn() -> bool + Unpin> HttpBody for Lasting<F> {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        // Only a timer that is not ready wakes this up again.
        while self.looks.poll_tick(context).is_ready() {
            if !(self.may_go_on)() {
                return Poll::Ready(None);
            }
        }
        Pin::new(&mut self.body).poll_frame(context)
    }
}

/// Streaming responses, which can be ended at once when their clients lose the right to read them.
#[derive(Default)]
pub struct OpenStreams(Mutex<Vec<Weak<OpenStream>>>);

struct OpenStream {
    is_allowed: Box<dyn Fn() -> bool + Send + Sync>,
    /// `None` once the stream was ended.
    body: Mutex<Option<Body>>,
    reader: Mutex<Option<Waker>>,
}

impl OpenStreams {
    /// Ends a response of unknown length once `is_allowed` returns false. It is called periodically, and by
    /// [`recheck`](Self::recheck).
    pub fn track(&self, body: Body, is_allowed: impl Fn() -> bool + Send + Sync + 'static) -> Body {
        if body.size_hint().exact().is_some() {
            return body;
        }
        let stream = Arc::new(OpenStream {
            is_allowed: Box::new(is_allowed),
            body: Mutex::new(Some(body)),
            reader: Mutex::default(),
        });
        {
            let mut streams = self.0.lock();
            streams.retain(|stream| stream.strong_count() > 0);
            streams.push(Arc::downgrade(&stream));
        }
        // The right may have been removed while the handler ran.
        stream.recheck();
        lasting(Body::new(TrackedBody(stream.clone())), move || (stream.is_allowed)())
    }

    /// Ends the responses that are no longer allowed before it returns, even those whose clients do not read.
    pub fn recheck(&self) {
        let streams: Vec<_> = self.0.lock().iter().filter_map(Weak::upgrade).collect();
        for stream in streams {
            stream.recheck();
        }
    }
}

impl OpenStream {
    fn recheck(&self) {
        if (self.is_allowed)() {
            return;
        }
        *self.body.lock() = None;
        if let Some(reader) = self.reader.lock().take() {
            reader.wake();
        }
    }
}

struct TrackedBody(Arc<OpenStream>);

impl HttpBody for TrackedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        *self.0.reader.lock() = Some(context.waker().clone());
        match &mut *self.0.body.lock() {
            Some(body) => Pin::new(body).poll_frame(context),
            None => Poll::Ready(None),
        }
    }
}

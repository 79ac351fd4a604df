//! Ends streaming responses when the access that they depend on is revoked.
//!
//! A stream can depend on two kinds of access, which are both polled by a [`RecheckTimer`]:
//!
//! - The client's credentials ([`OpenStreams`]). The client must not receive anything after a revocation, so
//!   the response is cut off and buffered data is discarded.
//! - The node's own permission under the mesh policy ([`RequiredRight`]). The client is still trusted, so it
//!   receives the buffered data, followed by an error.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use axum::body::{Body, Bytes};
use hyper::body::{Body as HttpBody, Frame};
use macula::authorization::{Forbidden, Principal, Right};
use macula::pubsub::PublishError;
use macula::{Error, Node, Realm, WeakNode};
use parking_lot::Mutex;
use tokio::time::{Interval, MissedTickBehavior, interval};

use crate::answer::{LineSender, line};
use crate::failure::ErrorBody;

/// Interval between checks of a client's credentials.
const CREDENTIALS_INTERVAL: Duration = Duration::from_secs(2);

/// Interval between checks for a new policy. The node enforces a new policy immediately, so this interval
/// only affects how soon the client is notified.
const POLICY_INTERVAL: Duration = Duration::from_millis(250);

/// The streaming responses of a listener, tracked so that a revocation can end them immediately.
#[derive(Default)]
pub struct OpenStreams(Mutex<Vec<Weak<OpenStream>>>);

macula_proto::opaque_debug!(OpenStreams);

struct OpenStream {
    is_allowed: Box<dyn Fn() -> bool + Send + Sync>,
    /// `None` after the stream has been ended.
    body: Mutex<Option<Body>>,
    reader: Mutex<Option<Waker>>,
}

impl OpenStreams {
    /// Wraps a body of unknown length so that it ends once `is_allowed` returns false. The predicate is
    /// called periodically and on each [`recheck`](Self::recheck).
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
        // The client's access may have been revoked while the handler was running.
        stream.recheck();
        revocable(Body::new(TrackedBody(stream.clone())), move || (stream.is_allowed)())
    }

    /// Ends all responses that are no longer allowed, including those whose clients have stopped reading.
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

/// Wraps a body of unknown length so that it ends once `is_allowed`, which is polled periodically, returns
/// false.
pub fn revocable(body: Body, is_allowed: impl Fn() -> bool + Send + Unpin + 'static) -> Body {
    if body.size_hint().exact().is_some() {
        return body;
    }
    Body::new(RevocableBody { body, timer: RecheckTimer::new(CREDENTIALS_INTERVAL), is_allowed })
}

struct RevocableBody<F> {
    body: Body,
    timer: RecheckTimer,
    is_allowed: F,
}

impl<F: Fn() -> bool + Unpin> HttpBody for RevocableBody<F> {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let Self { body, timer, is_allowed } = self.get_mut();
        let check = || if is_allowed() { Ok(()) } else { Err(()) };
        if timer.poll_revoked(context, check).is_ready() {
            return Poll::Ready(None);
        }
        Pin::new(body).poll_frame(context)
    }
}

/// A permission that the node must keep for as long as a stream is open.
pub struct RequiredRight {
    node: WeakNode,
    realm: Realm,
    right: Right,
    name: String,
    /// The policy generation at the last permission check.
    generation: u64,
}

macula_proto::opaque_debug!(RequiredRight);

impl RequiredRight {
    /// Records the current policy generation. Call this before the operation that needs the permission, so
    /// that no policy change is missed.
    pub fn new(node: &Node, realm: &Realm, right: Right, name: &str) -> Self {
        Self {
            node: node.downgrade(),
            realm: realm.clone(),
            right,
            name: name.to_owned(),
            generation: node.operator().policy_generation(),
        }
    }

    /// Runs `work` until it finishes or the permission is revoked. After a revocation, sends an [`ErrorBody`]
    /// as the last line.
    pub async fn guard<T>(
        mut self,
        lines: &LineSender<T>,
        work: impl Future<Output = Option<()>>,
    ) -> Option<()> {
        let mut timer = RecheckTimer::new(POLICY_INTERVAL);
        let forbidden = tokio::select! {
            outcome = work => return outcome,
            forbidden = poll_fn(|context| timer.poll_revoked(context, || self.check())) => forbidden,
        };
        // The choice of wrapper is arbitrary: every `Forbidden` error has the same code, message and hint.
        let error = Error::Publish(PublishError::Forbidden(forbidden)).into();
        lines.send(line(&ErrorBody { error }).into()).await.ok()
    }

    /// Fails if the policy has changed and no longer grants the permission.
    fn check(&mut self) -> Result<(), Forbidden> {
        let Some(node) = self.node.upgrade() else { return Ok(()) };
        let generation = node.operator().policy_generation();
        if generation == self.generation {
            return Ok(());
        }
        self.generation = generation;
        let peer = node.node_id();
        if node.operator().allows(&Principal::Node(peer), &self.realm, self.right, &self.name) {
            return Ok(());
        }
        let action =
            format!("use `{}` any more (a new policy has no `{}` rule for it)", self.name, self.right.key());
        Err(Forbidden { peer, realm: self.realm.clone(), action })
    }
}

/// Runs an access check immediately and then at a fixed interval.
struct RecheckTimer(Interval);

impl RecheckTimer {
    fn new(period: Duration) -> Self {
        let mut ticks = interval(period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self(ticks)
    }

    /// Runs `check` whenever the timer fires, and returns `Poll::Ready` with the error once it fails.
    fn poll_revoked<E>(
        &mut self,
        context: &mut Context<'_>,
        mut check: impl FnMut() -> Result<(), E>,
    ) -> Poll<E> {
        // Poll until the timer is pending, since only then does it register the waker.
        while self.0.poll_tick(context).is_ready() {
            if let Err(error) = check() {
                return Poll::Ready(error);
            }
        }
        Poll::Pending
    }
}

//! Follows a log as it grows.

use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_core::Stream;
use macula_platform::{CoordinationError, LogEntry, LogOffset, node};
use macula_proto::erase::{FutureSlot, boxed};

use crate::{Error, Node};

/// A reader of a log's existing and future entries, returned by [`Log::tail`](crate::Log::tail).
pub struct LogTail {
    node: Node,
    log: node::Log,
    /// `None` initially, and while `upcoming` has it.
    inner: Option<node::LogTail>,
    /// The wait on the node's thread, which outlives a cancelled call.
    upcoming: FutureSlot<Result<Upcoming, Error>>,
    position: LogOffset,
}

struct Upcoming {
    inner: node::LogTail,
    entry: Result<LogEntry, CoordinationError>,
}

impl LogTail {
    pub(super) const fn new(node: Node, log: node::Log, from: LogOffset) -> Self {
        Self { node, log, inner: None, upcoming: FutureSlot::empty(), position: from }
    }

    /// Returns the offset of the next entry. Save it to resume after a crash.
    pub const fn position(&self) -> LogOffset {
        self.position
    }

    /// Waits for the next entry. Entries that retention has removed are skipped, which shows as a gap in the
    /// offsets.
    ///
    /// # Cancel safety
    /// This method is cancel safe. If it is dropped before it completes, the next call resumes its read.
    ///
    /// # Errors
    /// [`CoordinationError::LogRewound`] if entries that this tail has returned are gone, after a recovery or
    /// because the log was replaced; the next call resumes at the first offset that may differ. Another
    /// [`Error::Coordination`] if the group does not respond for 10 s; the tail keeps its position.
    pub async fn next(&mut self) -> Result<LogEntry, Error> {
        poll_fn(|cx| self.poll_entry(cx)).await
    }

    /// Turns the tail into a [`Stream`] of the results of [`next`](Self::next), which ends when the node stops.
    // The tail is not a `Stream` itself, because the `StreamExt::position` of futures-lite would hide its method.
    pub const fn into_stream(self) -> LogStream {
        LogStream(self)
    }

    fn poll_entry(&mut self, cx: &mut Context<'_>) -> Poll<Result<LogEntry, Error>> {
        let upcoming = self.upcoming.poll(cx, || {
            let mut inner = self.inner.take().unwrap_or_else(|| self.log.tail(self.position));
            boxed(self.node.on_node(async move {
                let entry = inner.next_entry().await;
                Ok(Upcoming { inner, entry })
            }))
        });
        let Upcoming { inner, entry } = ready!(upcoming)?;
        self.position = inner.position();
        self.inner = Some(inner);
        Poll::Ready(entry.map_err(Error::from))
    }
}

impl fmt::Debug for LogTail {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LogTail(at {})", self.position)
    }
}

/// The [`Stream`] that [`LogTail::into_stream`] returns.
#[derive(Debug)]
#[must_use = "streams do nothing unless polled"]
pub struct LogStream(LogTail);

impl Stream for LogStream {
    type Item = Result<LogEntry, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_entry(cx).map(|entry| Some(entry).filter(|entry| !matches!(entry, Err(Error::Closed))))
    }
}

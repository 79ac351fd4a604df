//! [`Wire`]: frames from and to the other end, whichever of the two dialled.

use std::fmt::Display;
use std::future::{poll_fn, ready};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Sink, SinkExt as _, Stream, StreamExt as _};
use macula_http::LAST_WORDS;
use prost::Message as _;
use tokio::time::{Instant, timeout, timeout_at};

use super::frame::Frame;

/// Both ends say something at least this often.
pub(super) const HEARTBEAT: Duration = Duration::from_secs(5);

/// After this time without a word, the other end is gone.
const SILENCE_MAX: Duration = Duration::from_secs(20);

/// About the size of what is written at once: a frame ends with the message that exceeds it.
const FRAME_BYTES: usize = 256 * 1024;

/// A connection between two ends.
pub(super) struct Wire {
    pub(super) reader: Reader,
    pub(super) writer: Writer,
}

pub(super) struct Reader {
    frames: Pin<Box<dyn Stream<Item = Result<Bytes, String>> + Send>>,
    heard: Instant,
}

pub(super) struct Writer {
    frames: Pin<Box<dyn Sink<Bytes, Error = String> + Send>>,
    is_flushed: bool,
}

impl Wire {
    /// Over a WebSocket. `bytes` says what is in a message of it, if that is for the link, and `message` makes one.
    pub(super) fn new<M, E>(
        socket: impl Stream<Item = Result<M, E>> + Sink<M, Error = E> + Send + 'static,
        bytes: fn(M) -> Option<Bytes>,
        message: fn(Bytes) -> M,
    ) -> Self
    where
        M: Send + 'static,
        E: Display + Send + 'static,
    {
        let (sink, stream) = socket.split();
        let read = move |received: Result<M, E>| {
            ready(received.map(bytes).map_err(|error| error.to_string()).transpose())
        };
        let write = move |bytes| ready(Ok::<M, E>(message(bytes)));
        let reader = Reader { frames: Box::pin(stream.filter_map(read)), heard: Instant::now() };
        let sink = sink.with(write).sink_map_err(|error: E| error.to_string());
        Self { reader, writer: Writer { frames: Box::pin(sink), is_flushed: true } }
    }
}

impl Reader {
    /// What the other end says next, or why the connection is over. Cancel-safe.
    pub(super) async fn next(&mut self) -> Result<Frame, String> {
        let next = timeout_at(self.heard + SILENCE_MAX, self.frames.next()).await;
        let bytes = next.map_err(|_| format!("the other end has been silent for {SILENCE_MAX:?}"))?;
        let bytes = bytes.unwrap_or_else(|| Err("the other end closed the connection".into()))?;
        self.heard = Instant::now();
        Frame::read(bytes)
            .map_err(|error| format!("the other end does not speak the link's protocol: {error}"))
    }
}

impl Writer {
    /// Whether all has left that was written.
    pub(super) const fn is_flushed(&self) -> bool {
        self.is_flushed
    }

    /// Writes a part of what there is to say, and returns once that has left. Cancel-safe.
    pub(super) async fn write(&mut self, said: &mut Frame) -> Result<(), String> {
        poll_fn(|context| self.poll_write(said, context)).await
    }

    /// Tells the other end why the connection ends, and returns that.
    pub(super) async fn refuse(&mut self, why: String) -> String {
        // It may be gone.
        let _ = timeout(LAST_WORDS, self.write(&mut Frame::refusal(&why))).await;
        why
    }

    fn poll_write(&mut self, said: &mut Frame, context: &mut Context<'_>) -> Poll<Result<(), String>> {
        if !said.is_empty() {
            ready!(self.frames.as_mut().poll_ready(context))?;
            let frame = Bytes::from(next_part(said).encode_to_vec());
            self.frames.as_mut().start_send(frame)?;
            self.is_flushed = false;
        }
        ready!(self.frames.as_mut().poll_flush(context))?;
        self.is_flushed = true;
        Poll::Ready(Ok(()))
    }
}

/// As much as is written at once.
fn next_part(said: &mut Frame) -> Frame {
    let mut room = FRAME_BYTES;
    let messages = first(&mut said.messages, &mut room, |message| message.payload.len());
    let calls = first(&mut said.calls, &mut room, |call| call.payload.len());
    let answers = first(&mut said.answers, &mut room, |answer| answer.payload.len());
    let (hello, cancelled) = (said.hello.take(), std::mem::take(&mut said.cancelled));
    let (taken, missed) = (std::mem::take(&mut said.taken), std::mem::take(&mut said.missed));
    Frame { hello, messages, taken, missed, calls, answers, cancelled }
}

/// Takes the first ones, until there is no room left.
fn first<T>(all: &mut Vec<T>, room: &mut usize, bytes: fn(&T) -> usize) -> Vec<T> {
    let mut count = 0;
    while *room > 0 && count < all.len() {
        *room = room.saturating_sub(bytes(&all[count]));
        count += 1;
    }
    let further = all.split_off(count);
    std::mem::replace(all, further)
}

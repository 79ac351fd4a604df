//! [`Wire`]: frames from and to the other end, whichever of the two dialled.

use std::future::poll_fn;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{SplitSink, SplitStream};
use futures_util::{SinkExt as _, StreamExt as _};
use macula_http::LAST_WORDS;
use prost::Message as _;
use tokio::time::timeout;
use tokio_tungstenite::tungstenite::{Error, Message};

use super::frame::Frame;
use crate::http::WebSocket;
use crate::progress::Progress;

/// Both ends say something at least this often.
pub(super) const HEARTBEAT: Duration = Duration::from_secs(5);

/// After this time without a byte, the other end is gone.
const SILENCE_MAX: Duration = Duration::from_secs(20);

/// About the size of what is written at once: a frame ends with the message that exceeds it.
const FRAME_BYTES: usize = 256 * 1024;

/// A connection between two ends.
pub(super) struct Wire {
    pub(super) reader: Reader,
    pub(super) writer: Writer,
}

pub(super) struct Reader {
    frames: SplitStream<WebSocket>,
    progress: Progress,
}

pub(super) struct Writer {
    frames: SplitSink<WebSocket, Message>,
    is_flushed: bool,
}

impl Wire {
    /// Speaks over a WebSocket whose reads are recorded in `progress`.
    pub(super) fn new(socket: WebSocket, progress: Progress) -> Self {
        let (sink, stream) = socket.split();
        Self {
            reader: Reader { frames: stream, progress },
            writer: Writer { frames: sink, is_flushed: true },
        }
    }
}

impl Reader {
    /// What the other end says next, or why the connection is over. Cancel-safe.
    pub(super) async fn next(&mut self) -> Result<Frame, String> {
        let bytes = loop {
            match self.progress.unless_idle(SILENCE_MAX, self.frames.next()).await {
                Some(Some(Ok(Message::Binary(bytes)))) => break bytes,
                Some(Some(Ok(_))) => {}
                Some(Some(Err(error))) => return Err(error.to_string()),
                Some(None) => return Err("the other end closed the connection".into()),
                None => return Err(format!("the other end has been silent for {SILENCE_MAX:?}")),
            }
        };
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
        poll_fn(|context| self.poll_write(said, context)).await.map_err(|error| error.to_string())
    }

    /// Tells the other end why the connection ends, and returns that.
    pub(super) async fn refuse(&mut self, why: String) -> String {
        // It may be gone.
        let _ = timeout(LAST_WORDS, self.write(&mut Frame::refusal(&why))).await;
        why
    }

    fn poll_write(&mut self, said: &mut Frame, context: &mut Context<'_>) -> Poll<Result<(), Error>> {
        if !said.is_empty() {
            ready!(self.frames.poll_ready_unpin(context))?;
            let frame = Bytes::from(next_part(said).encode_to_vec());
            self.frames.start_send_unpin(Message::Binary(frame))?;
            self.is_flushed = false;
        }
        ready!(self.frames.poll_flush_unpin(context))?;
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
    let hello = said.hello.take();
    let cancelled = std::mem::take(&mut said.cancelled);
    let taken = std::mem::take(&mut said.taken);
    let missed = std::mem::take(&mut said.missed);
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

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::io::{AsyncWriteExt as _, duplex};
    use tokio_tungstenite::tungstenite::protocol::Role;

    use super::*;

    #[tokio::test]
    async fn part_of_a_frame_is_a_sign_of_life_and_silence_is_not() {
        let (near, mut far) = duplex(1024);
        let progress = Progress::default();
        let socket = WebSocket::from_raw_socket(progress.watch(Box::new(near)), Role::Client, None).await;
        let mut reader = Wire::new(socket, progress.clone()).reader;
        let frame = Frame { taken: vec![7], ..Frame::default() };
        let encoded = frame.encode_to_vec();
        let message = [&[0x82, encoded.len() as u8][..], &encoded].concat();
        let (last, others) = message.split_last().unwrap();
        for byte in others {
            progress.backdate(SILENCE_MAX * 2);
            far.write_all(&[*byte]).await.unwrap();
            assert!(reader.next().now_or_never().is_none());
            assert!(progress.last_read().elapsed() < SILENCE_MAX);
        }
        far.write_all(&[*last]).await.unwrap();
        assert_eq!(reader.next().await, Ok(frame));

        progress.backdate(SILENCE_MAX);
        assert_eq!(reader.next().await, Err("the other end has been silent for 20s".into()));
    }
}

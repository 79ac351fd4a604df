//! Reads and writes link frames over a WebSocket.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::stream::{SplitSink, SplitStream};
use futures_util::{SinkExt as _, StreamExt as _};
use macula::pubsub::PAYLOAD_BYTES_MAX;
use macula_gateway_core::websocket::WebSocket;
use macula_http::SHUTDOWN_GRACE;
use macula_http::progress::Progress;
use prost::Message as _;
use tokio::time::timeout;
use tokio_tungstenite::tungstenite::{Error, Message};

use crate::frame::{Frame, LinkMessage};

/// Interval at which both ends send a heartbeat.
pub(crate) const HEARTBEAT: Duration = Duration::from_secs(5);

/// How long the connection may go without receiving data before it is considered lost.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);

/// Soft limit on a frame's payload bytes. The message that exceeds it is the last in its frame.
const FRAME_BYTES: usize = 256 * 1024;

/// One connection of a link.
pub(crate) struct Wire {
    pub(crate) reader: Reader,
    pub(crate) writer: Writer,
}

pub(crate) struct Reader {
    frames: SplitStream<WebSocket>,
    progress: Progress,
    is_peer_outdated: Arc<AtomicBool>,
}

pub(crate) struct Writer {
    frames: SplitSink<WebSocket, Message>,
    is_flushed: bool,
    /// Whether the peer's hello shows that it cannot receive large messages. Set by the reader.
    is_peer_outdated: Arc<AtomicBool>,
}

impl Wire {
    /// Wraps a WebSocket whose reads are recorded in `progress`.
    pub(crate) fn new(socket: WebSocket, progress: Progress) -> Self {
        let (sink, stream) = socket.split();
        let is_peer_outdated = Arc::<AtomicBool>::default();
        Self {
            reader: Reader { frames: stream, progress, is_peer_outdated: is_peer_outdated.clone() },
            writer: Writer { frames: sink, is_flushed: true, is_peer_outdated },
        }
    }
}

impl Reader {
    /// Returns the next frame, or the reason the connection ended. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Result<Frame, String> {
        let bytes = loop {
            match self.progress.unless_idle(IDLE_TIMEOUT, self.frames.next()).await {
                Some(Some(Ok(Message::Binary(bytes)))) => break bytes,
                Some(Some(Ok(_))) => {}
                Some(Some(Err(error))) => return Err(error.to_string()),
                Some(None) => return Err("the other end closed the connection".into()),
                None => return Err(format!("the other end has been silent for {IDLE_TIMEOUT:?}")),
            }
        };
        let mut frame = Frame::read(bytes)
            .map_err(|error| format!("the other end does not speak the link protocol: {error}"))?;
        if let Some(hello) = &mut frame.hello {
            // The flag describes the connection, and is not one of the link's settings.
            self.is_peer_outdated.store(!std::mem::take(&mut hello.accepts_large_messages), Relaxed);
        }
        Ok(frame)
    }
}

impl Writer {
    /// Returns whether all written frames have been flushed.
    pub(crate) const fn is_flushed(&self) -> bool {
        self.is_flushed
    }

    /// Moves up to one frame's worth out of `outgoing`, then writes and flushes it. Cancel-safe.
    pub(crate) async fn write(&mut self, outgoing: &mut Frame) -> Result<(), String> {
        poll_fn(|context| self.poll_write(outgoing, context)).await.map_err(|error| error.to_string())
    }

    /// Sends the close reason to the peer and returns it.
    pub(crate) async fn refuse(&mut self, why: String) -> String {
        // Best effort, since the peer may have disconnected.
        let _ = timeout(SHUTDOWN_GRACE, self.write(&mut Frame::refusal(&why))).await;
        why
    }

    fn poll_write(&mut self, outgoing: &mut Frame, context: &mut Context<'_>) -> Poll<Result<(), Error>> {
        if !outgoing.is_empty() {
            ready!(self.frames.poll_ready_unpin(context))?;
            let mut frame = next_part(outgoing);
            if let Some(hello) = &mut frame.hello {
                hello.accepts_large_messages = true;
            }
            if self.is_peer_outdated.load(Relaxed) {
                frame.messages.iter_mut().for_each(withhold_if_large);
            }
            self.frames.start_send_unpin(Message::Binary(frame.encode_to_vec().into()))?;
            self.is_flushed = false;
        }
        ready!(self.frames.poll_flush_unpin(context))?;
        self.is_flushed = true;
        Poll::Ready(Ok(()))
    }
}

/// Replaces a large message, which could make an older release close the connection, by one without a topic. The peer
/// refuses that and reports it as missed.
fn withhold_if_large(message: &mut LinkMessage) {
    if message.payload.len() > PAYLOAD_BYTES_MAX {
        tracing::warn!(
            topic = %message.topic,
            "the other end of a link misses a message because its release is limited to 1 MiB: upgrade it"
        );
        *message = LinkMessage { number: message.number, ..LinkMessage::default() };
    }
}

/// Splits off the next frame to write.
fn next_part(outgoing: &mut Frame) -> Frame {
    let mut room = FRAME_BYTES;
    let messages =
        first(&mut outgoing.messages, &mut room, |message| message.topic.len() + message.payload.len());
    let calls = first(&mut outgoing.calls, &mut room, |call| call.payload.len());
    let answers = first(&mut outgoing.answers, &mut room, |answer| answer.payload.len());
    let hello = outgoing.hello.take();
    let cancelled = std::mem::take(&mut outgoing.cancelled);
    let taken = std::mem::take(&mut outgoing.taken);
    let missed = std::mem::take(&mut outgoing.missed);
    Frame { hello, messages, taken, missed, calls, answers, cancelled }
}

/// Removes leading items until `room` is used up.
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
    use bytes::Bytes;
    use futures_util::FutureExt as _;
    use tokio::io::{AsyncWriteExt as _, duplex};
    use tokio_tungstenite::tungstenite::protocol::Role;

    use super::*;
    use crate::frame::Hello;

    #[tokio::test]
    async fn only_an_older_peer_misses_large_messages() {
        for accepts_large_messages in [false, true] {
            let (near, far) = duplex(4 * PAYLOAD_BYTES_MAX);
            let progress = Progress::default();
            let near = WebSocket::from_raw_socket(progress.watch(Box::new(near)), Role::Client, None).await;
            let mut wire = Wire::new(near, progress);
            let mut far = WebSocket::from_raw_socket(Box::new(far), Role::Server, None).await;
            let hello = Frame {
                hello: Some(Hello { accepts_large_messages, ..Hello::default() }),
                ..Frame::default()
            };
            far.send(Message::Binary(hello.encode_to_vec().into())).await.unwrap();
            wire.reader.next().await.unwrap();

            let payload = Bytes::from(vec![0; PAYLOAD_BYTES_MAX + 1]);
            let large = LinkMessage { number: 7, topic: "a".into(), payload, ..LinkMessage::default() };
            wire.writer.write(&mut Frame { messages: vec![large], ..Frame::default() }).await.unwrap();
            let received = Frame::read(far.next().await.unwrap().unwrap().into_data()).unwrap();
            let message = &received.messages[0];
            assert_eq!(message.number, 7);
            assert_eq!(message.topic.is_empty(), !accepts_large_messages);
            assert_eq!(message.payload.is_empty(), !accepts_large_messages);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn partial_frame_resets_idle_timeout() {
        let (near, mut far) = duplex(1024);
        let progress = Progress::default();
        let socket = WebSocket::from_raw_socket(progress.watch(Box::new(near)), Role::Client, None).await;
        let mut reader = Wire::new(socket, progress.clone()).reader;
        let frame = Frame { taken: vec![7], ..Frame::default() };
        let encoded = frame.encode_to_vec();
        let message = [&[0x82, encoded.len() as u8][..], &encoded].concat();
        let (last, others) = message.split_last().unwrap();
        for byte in others {
            tokio::time::advance(IDLE_TIMEOUT * 2).await;
            far.write_all(&[*byte]).await.unwrap();
            assert!(reader.next().now_or_never().is_none());
            assert!(progress.last_read().elapsed() < IDLE_TIMEOUT);
        }
        far.write_all(&[*last]).await.unwrap();
        assert_eq!(reader.next().await, Ok(frame));

        tokio::time::advance(IDLE_TIMEOUT).await;
        assert_eq!(reader.next().await, Err("the other end has been silent for 20s".into()));
    }
}

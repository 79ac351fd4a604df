//! Adapts a WebSocket to a byte stream that ignores message boundaries.

use std::io::{self, ErrorKind};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::body::Bytes;
use futures_util::{Sink, Stream};
use macula_gateway_core::websocket::WebSocket;
use macula_http::progress::Progress;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_tungstenite::tungstenite::Message;

/// Maximum size of an outgoing message.
const MESSAGE_BYTES_MAX: usize = 64 * 1024;

pub(super) struct ByteStream {
    socket: WebSocket,
    /// Unread remainder of the last message.
    unread: Bytes,
    /// Progress of all bytes on the connection.
    socket_progress: Progress,
    /// Progress of incomplete messages. Pings and pongs are excluded because they do not show that the inner
    /// protocol is alive.
    data_progress: Progress,
}

impl ByteStream {
    pub(super) fn new(socket: WebSocket, socket_progress: Progress) -> Self {
        Self { socket, unread: Bytes::new(), socket_progress, data_progress: Progress::default() }
    }

    /// Returns the progress of bytes that cannot be read yet, because their message is incomplete.
    pub(super) fn progress(&self) -> Progress {
        self.data_progress.clone()
    }

    fn sink(self: Pin<&mut Self>) -> Pin<&mut WebSocket> {
        Pin::new(&mut self.get_mut().socket)
    }
}

impl AsyncRead for ByteStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while self.unread.is_empty() {
            let last_read = self.socket_progress.last_read();
            let Poll::Ready(message) = self.as_mut().sink().poll_next(context) else {
                if self.socket_progress.last_read() != last_read {
                    self.data_progress.record();
                }
                return Poll::Pending;
            };
            match message {
                Some(Ok(Message::Binary(bytes))) => self.unread = bytes,
                Some(Ok(Message::Ping(_) | Message::Pong(_) | Message::Frame(_))) => {}
                Some(Ok(Message::Text(_))) => {
                    return Poll::Ready(Err(io::Error::new(
                        ErrorKind::InvalidData,
                        "expected a binary WebSocket message",
                    )));
                }
                Some(Err(error)) => return Poll::Ready(Err(io::Error::other(error))),
                Some(Ok(Message::Close(_))) | None => return Poll::Ready(Ok(())),
            }
        }
        let count = into.remaining().min(self.unread.len());
        into.put_slice(&self.unread.split_to(count));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ByteStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.as_mut().sink().poll_ready(context)).map_err(io::Error::other)?;
        let count = bytes.len().min(MESSAGE_BYTES_MAX);
        let message = Message::Binary(Bytes::copy_from_slice(&bytes[..count]));
        self.sink().start_send(message).map_err(io::Error::other)?;
        Poll::Ready(Ok(count))
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.sink().poll_flush(context).map_err(io::Error::other)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.sink().poll_close(context).map_err(io::Error::other)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};
    use tokio_tungstenite::tungstenite::protocol::Role;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn partial_message_counts_as_progress_but_ping_does_not() {
        const IDLE: Duration = Duration::from_secs(60);
        let (near, mut client) = duplex(1024);
        let reads = Progress::default();
        let socket = WebSocket::from_raw_socket(reads.watch(Box::new(near)), Role::Server, None).await;
        let mut stream = ByteStream::new(socket, reads);
        let ping = &b"\x89\x80\0\0\0\0"[..];
        let incomplete = &b"\x82\x85\0\0\0\0ab"[..];
        for (bytes, is_progress) in [(ping, false), (incomplete, true)] {
            tokio::time::advance(IDLE).await;
            client.write_all(bytes).await.unwrap();
            assert!(stream.read_u8().now_or_never().is_none());
            assert_eq!(stream.progress().last_read().elapsed() < IDLE, is_progress);
        }
    }
}

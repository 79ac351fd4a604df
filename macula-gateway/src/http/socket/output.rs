//! Writes text messages so that both sides can detect progress on a slow connection.
//!
//! Megabytes can be buffered between the gateway and its client, which delays periodic pings. Pings are
//! therefore also interleaved with the data, and the client answers each one as it reaches it.

use std::time::Duration;

use bytes::Bytes;
use futures_util::SinkExt as _;
use futures_util::stream::SplitSink;
use macula_gateway_core::websocket::WebSocket;
use tokio_tungstenite::tungstenite::protocol::frame::Frame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Data, OpCode};
use tokio_tungstenite::tungstenite::{Error, Message};

/// Maximum size of one part of a message, and the number of bytes between interleaved pings.
const PART_BYTES: usize = 32 * 1024;

pub(super) type Sink = SplitSink<WebSocket, Message>;

/// The method of splitting a long message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Framing {
    /// Fragments of one message, which the client's WebSocket library reassembles (RFC 6455, section 5.4).
    Fragments,
    /// Binary messages followed by a final text message, which the application reassembles. Browsers expose
    /// neither fragments nor pings.
    Parts,
}

/// The sending half of a client's WebSocket.
pub(super) struct Output<'a> {
    sink: &'a mut Sink,
    framing: Framing,
    bytes_since_ping: usize,
}

impl<'a> Output<'a> {
    pub(super) const fn new(sink: &'a mut Sink, framing: Framing) -> Self {
        Self { sink, framing, bytes_since_ping: 0 }
    }

    /// Returns the interval at which to call [`Self::heartbeat`].
    pub(super) const fn heartbeat_interval(&self) -> Duration {
        Duration::from_secs(match self.framing {
            Framing::Fragments => 20,
            Framing::Parts => 10,
        })
    }

    /// Sends a heartbeat and requests one in return. A client that is uploading a long message receives no
    /// other traffic.
    pub(super) async fn heartbeat(&mut self) -> Result<(), Error> {
        if self.framing == Framing::Parts {
            self.sink.feed(Message::Binary(Bytes::new())).await?;
        }
        self.ping().await?;
        self.sink.flush().await
    }

    /// Writes and flushes text messages. Not cancel-safe.
    pub(super) async fn send(&mut self, texts: impl IntoIterator<Item = String>) -> Result<(), Error> {
        for text in texts {
            if text.len() <= PART_BYTES {
                self.feed(Message::text(text)).await?;
            } else {
                self.feed_split(&text).await?;
            }
        }
        self.sink.flush().await
    }

    async fn feed_split(&mut self, mut rest: &str) -> Result<(), Error> {
        let mut opcode = Data::Text;
        while !rest.is_empty() {
            let end = (0..=PART_BYTES).rfind(|end| rest.is_char_boundary(*end)).unwrap_or(rest.len());
            let part = rest[..end].to_owned();
            rest = &rest[end..];
            let message = match self.framing {
                Framing::Fragments => {
                    Message::Frame(Frame::message(part, OpCode::Data(opcode), rest.is_empty()))
                }
                Framing::Parts if rest.is_empty() => Message::text(part),
                Framing::Parts => Message::binary(part),
            };
            self.feed(message).await?;
            opcode = Data::Continue;
        }
        Ok(())
    }

    async fn feed(&mut self, message: Message) -> Result<(), Error> {
        if self.bytes_since_ping + message.len() > PART_BYTES {
            self.ping().await?;
        }
        self.bytes_since_ping += message.len();
        self.sink.feed(message).await
    }

    async fn ping(&mut self) -> Result<(), Error> {
        self.bytes_since_ping = 0;
        self.sink.feed(Message::Ping(Bytes::new())).await
    }
}

//! Moves packets between a tunnel and an open WebSocket.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Sink, SinkExt as _, Stream, StreamExt as _};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::coop::consume_budget;
use tokio::time::timeout;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error, Message};

use crate::Tunnel;

/// Maximum number of packets that are written with one flush.
const BATCH_PACKETS_MAX: usize = 32;

/// Maximum message size. Leaves room for larger packets from future versions, which this version ignores.
pub(super) const MESSAGE_BYTES_MAX: usize = 8 * 1024;

const READ_BUFFER_BYTES: usize = 16 * 1024;

/// Size at which the write buffer is written without a flush. It holds a whole batch.
const WRITE_BUFFER_BYTES: usize = 48 * 1024;

/// Time after which a tunnel is closed if the other end does not accept a batch.
const WRITE_TIMEOUT: Duration = Duration::from_secs(15);

/// Time allowed for sending the close frame.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of unsent bytes in the kernel. A longer queue would inflate QUIC's RTT estimate and delay
/// membership probes.
const UNSENT_BYTES_MAX: u32 = 32 * 1024;

/// A byte stream with or without TLS.
pub(super) trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for S {}

pub(super) type Socket = WebSocketStream<Box<dyn ByteStream>>;

/// Serves `tunnel` on a connection that an HTTP server has upgraded to a WebSocket, until either one ends.
pub async fn serve_upgraded(stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static, tunnel: Tunnel) {
    let socket = Socket::from_raw_socket(Box::new(stream), Role::Server, Some(socket_config())).await;
    serve(socket, tunnel).await;
}

/// Like [`run`], but for the accepting end, which logs errors instead of returning them.
pub(super) async fn serve(socket: Socket, tunnel: Tunnel) {
    if let Err(error) = run(socket, tunnel).await {
        tracing::debug!(%error, "an accepted tunnel has ended");
    }
}

pub(super) fn socket_config() -> WebSocketConfig {
    WebSocketConfig::default()
        .max_message_size(Some(MESSAGE_BYTES_MAX))
        .max_frame_size(Some(MESSAGE_BYTES_MAX))
        .read_buffer_size(READ_BUFFER_BYTES)
        .write_buffer_size(WRITE_BUFFER_BYTES)
        // tungstenite queues a pong for every ping, even if the other end reads nothing.
        .max_write_buffer_size(WRITE_BUFFER_BYTES + MESSAGE_BYTES_MAX)
}

/// Sets the socket options that keep latency low. A tunnel also works without them.
pub(super) fn tune(stream: &TcpStream) {
    let _ = stream.set_nodelay(true);
    crate::sys::limit_unsent(stream, UNSENT_BYTES_MAX);
}

/// Moves packets until the transport releases the tunnel or the connection ends.
pub(super) async fn run(socket: Socket, mut tunnel: Tunnel) -> Result<(), String> {
    let (mut writer, mut reader) = socket.split();
    let mut batch = Vec::with_capacity(BATCH_PACKETS_MAX);
    loop {
        let first = tokio::select! {
            packet = tunnel.next_outgoing() => packet,
            packet = read(&mut reader) => {
                tunnel.receive(&packet?);
                continue;
            }
        };
        let Some(first) = first else {
            let _ = timeout(CLOSE_TIMEOUT, writer.close()).await;
            return Ok(());
        };
        batch.push(first);
        batch.extend(std::iter::from_fn(|| tunnel.try_next_outgoing()).take(BATCH_PACKETS_MAX - 1));

        // Keep reading during the write, to avoid a deadlock when both ends are blocked on writing.
        let mut writing = pin!(timeout(WRITE_TIMEOUT, write(&mut writer, &mut batch)));
        let written = loop {
            tokio::select! {
                written = &mut writing => break written,
                packet = read(&mut reader) => tunnel.receive(&packet?),
            }
        };
        match written {
            Ok(Ok(())) => {}
            Ok(Err(error)) => return Err(error.to_string()),
            Err(_elapsed) => return Err(format!("the other end has not read for {WRITE_TIMEOUT:?}")),
        }
    }
}

/// Returns the next packet. Cancel-safe.
async fn read(reader: &mut (impl Stream<Item = Result<Message, Error>> + Unpin)) -> Result<Bytes, String> {
    loop {
        // Yield explicitly. One socket read returns many messages, so this task could otherwise starve QUIC.
        consume_budget().await;
        match reader.next().await {
            Some(Ok(Message::Binary(packet))) => return Ok(packet),
            Some(Ok(Message::Ping(_) | Message::Pong(_))) => {}
            Some(Ok(Message::Close(_))) | None => return Err("the other end closed the tunnel".into()),
            Some(Ok(_)) => return Err("the other end sent a message that is not binary".into()),
            Some(Err(error)) => return Err(error.to_string()),
        }
    }
}

async fn write(
    writer: &mut (impl Sink<Message, Error = Error> + Unpin),
    batch: &mut Vec<Bytes>,
) -> Result<(), Error> {
    for packet in batch.drain(..) {
        writer.feed(Message::Binary(packet)).await?;
    }
    writer.flush().await
}

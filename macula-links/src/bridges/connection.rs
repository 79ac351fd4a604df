//! One connection to a broker: its handshake, buffers and liveness.

use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::BytesMut;
use macula_http::Stream;
use macula_http::client_tls;
use macula_mqtt::QoS;
use macula_mqtt::codec::client::{BrokerPacket, Connack, ConnectRequest, describe};
use macula_mqtt::codec::{Fault, Frame, Framer, Outbox, Version};
use tokio::io::ReadBuf;
use tokio::time::{Instant, timeout_at};

use super::config::Bridge;
use super::suspect::Failure;
use crate::dial::connect_stream;
use crate::tcp::TcpOptions;

/// Size at which an incoming packet is truncated. It exceeds the largest message that a mesh can accept.
const PACKET_BYTES_MAX: usize = 17 * 1024 * 1024;

/// Write backlog at which reading pauses. Only a broker that sends without reading can cause it.
const BACKLOG_BYTES_MAX: usize = 2 * PACKET_BYTES_MAX;

/// Maximum number of bytes per read.
const READ_BYTES: usize = 32 * 1024;

/// Minimum time that the broker has to answer a ping.
const PONG_TIMEOUT_MIN: Duration = Duration::from_secs(20);

/// The codes with which a broker refuses the client id or the credentials, or says that it is unavailable or busy.
const UNRELATED_TO_SETTINGS: [u8; 12] = [2, 3, 4, 5, 0x85, 0x86, 0x87, 0x88, 0x89, 0x8A, 0x97, 0x9F];

/// A connection to a broker. Reading continues while a write is blocked, so that two large messages can cross.
pub(super) struct Connection {
    stream: Box<dyn Stream>,
    framer: Framer,
    input: BytesMut,
    pub(super) out: Outbox,
    pub(super) connack: Connack,
    /// The session expiry that the broker has chosen in place of the requested one.
    pub(super) session_expiry_secs: Option<u32>,
    /// Whether the broker sends the bridge's own messages back to it.
    pub(super) is_echoed: bool,
    pub(super) keep_alive: Duration,
    /// The way in which the connection has ended, once it has.
    pub(super) failure: Failure,
    /// Whether the answer to a ping is outstanding.
    pub(super) is_pinging: bool,
    /// Whether output remains to be written or flushed.
    is_writing: bool,
    /// When a byte last arrived, or a blocked write last advanced.
    last_progress: Instant,
}

/// The reason a handshake failed.
pub(super) struct Refusal {
    pub(super) why: String,
    /// Whether an optional part of CONNECT may be the cause.
    pub(super) may_be_setting: bool,
}

impl Connection {
    /// Returns the next complete packet, if there is one.
    pub(super) fn frame(&mut self) -> Result<Option<Frame>, String> {
        self.framer.next(&mut self.input, PACKET_BYTES_MAX).map_err(violation)
    }

    /// Writes pending output, and reads if `may_read` is set. Returns once bytes were read or all output was
    /// written. Cancel-safe.
    pub(super) async fn turn(&mut self, may_read: bool) -> Result<(), String> {
        let idle_timeout = self.keep_alive + self.keep_alive.max(PONG_TIMEOUT_MIN);
        loop {
            let last_progress = self.last_progress;
            let turning = poll_fn(|context| self.poll_turn(context, may_read));
            let turned = timeout_at(last_progress + idle_timeout, turning).await;
            match turned {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(error)) => {
                    let is_closed = matches!(
                        error.kind(),
                        ErrorKind::UnexpectedEof
                            | ErrorKind::ConnectionReset
                            | ErrorKind::ConnectionAborted
                            | ErrorKind::BrokenPipe
                    );
                    self.failure = if is_closed { Failure::Closed } else { Failure::Lost };
                    return Err(format!("the connection was lost: {}", client_tls::describe(&error)));
                }
                // Silence means nothing while reading is paused.
                Err(_) if !may_read => self.last_progress = Instant::now(),
                Err(_) if self.last_progress != last_progress => {}
                Err(_) => return Err(format!("the broker has been silent for {idle_timeout:?}")),
            }
        }
    }

    pub(super) async fn shake_hands(bridge: &Bridge, request: &ConnectRequest<'_>) -> Result<Self, Refusal> {
        let stream = open_stream(bridge).await?;
        let mut connection = Self {
            stream,
            framer: Framer::default(),
            input: BytesMut::new(),
            out: Outbox::default(),
            connack: Connack::default(),
            session_expiry_secs: None,
            is_echoed: request.version == Version::V311 && !request.is_bridge,
            keep_alive: bridge.keep_alive,
            failure: Failure::Lost,
            is_pinging: false,
            is_writing: false,
            last_progress: Instant::now(),
        };
        connection.out.request_connection(request);
        let frame = loop {
            if let Some(frame) = connection.frame()? {
                break frame;
            }
            if let Err(why) = connection.turn(true).await {
                if connection.failure != Failure::Closed {
                    return Err(why.into());
                }
                let why =
                    format!("{why}, before the broker answered: check the scheme and the port in `url`");
                return Err(Refusal { why, may_be_setting: true });
            }
        };
        let BrokerPacket::Connack(connack) = BrokerPacket::read(&frame, bridge.version).map_err(violation)?
        else {
            return Err(violation(Fault::protocol("the first packet must be CONNACK")).into());
        };
        if connack.code != 0 {
            let why = format!("refused: {}", describe(connack.code));
            return Err(Refusal { why, may_be_setting: !UNRELATED_TO_SETTINGS.contains(&connack.code) });
        }
        if let Some(secs) = connack.keep_alive_secs.filter(|secs| *secs > 0) {
            connection.keep_alive = Duration::from_secs(secs.into());
        }
        let packet_bytes_max = connack.packet_bytes_max.min(bridge.packet_bytes_max);
        let can_retain = connack.can_retain && bridge.sends_retain_flag;
        connection.connack = Connack { packet_bytes_max, can_retain, ..connack };
        connection.session_expiry_secs = Connack::session_expiry_secs(&frame);
        Ok(connection)
    }

    fn poll_turn(&mut self, context: &mut Context<'_>, may_read: bool) -> Poll<io::Result<()>> {
        let may_read = may_read && self.out.len() < BACKLOG_BYTES_MAX;
        let has_read = may_read && self.poll_read(context)?.is_ready();
        let has_written = match self.poll_write(context) {
            // The packets that were read may acknowledge messages or explain the failure, which will recur.
            Poll::Ready(Err(_)) if has_read => false,
            written => written?.is_ready(),
        };
        if has_read || has_written { Poll::Ready(Ok(())) } else { Poll::Pending }
    }

    fn poll_read(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut room = [MaybeUninit::uninit(); READ_BYTES];
        let mut read = ReadBuf::uninit(&mut room);
        ready!(Pin::new(&mut *self.stream).poll_read(context, &mut read))?;
        if read.filled().is_empty() {
            return Poll::Ready(Err(io::Error::new(ErrorKind::UnexpectedEof, "the broker closed it")));
        }
        self.input.extend_from_slice(read.filled());
        self.last_progress = Instant::now();
        Poll::Ready(Ok(()))
    }

    /// Returns `Pending` if there is nothing to write.
    fn poll_write(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let before = self.out.len();
        if before == 0 && !self.is_writing {
            return Poll::Pending;
        }
        let written = self.out.poll_write(context, &mut *self.stream);
        // The kernel accepts bytes for a dead peer too, but only a live one unblocks a write.
        if self.is_writing && self.out.len() < before {
            self.last_progress = Instant::now();
        }
        self.is_writing = written.is_pending();
        written
    }
}

async fn open_stream(bridge: &Bridge) -> Result<Box<dyn Stream>, String> {
    #[cfg(test)]
    if let Some(broker) = &bridge.scripted {
        return broker.accept();
    }
    // At QoS 2, a broker sends PUBCOMP and PUBREC in a row. Nagle's algorithm holds the second until the first is acknowledged.
    let acknowledges_at_once = bridge.mappings.0.iter().any(|mapping| mapping.qos == QoS::ExactlyOnce);
    connect_stream(
        &bridge.host,
        bridge.port,
        bridge.tls.as_ref(),
        TcpOptions {
            traffic: bridge.traffic.clone(),
            addresses: bridge.addresses.clone(),
            acknowledges_at_once,
        },
    )
    .await
}

impl From<String> for Refusal {
    fn from(why: String) -> Self {
        Self { why, may_be_setting: false }
    }
}

/// Describes a broker's violation of the protocol.
pub(super) fn violation(fault: Fault) -> String {
    format!("the broker does not follow the MQTT specification: {}", fault.why)
}

//! One connection to a broker: its handshake, buffers and liveness.

use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::BytesMut;
use macula_http::Stream;
use macula_mqtt::codec::client::{BrokerPacket, Connack, ConnectRequest, describe};
use macula_mqtt::codec::{Fault, Frame, Framer, Outbox, Version};
use tokio::io::ReadBuf;
use tokio::time::{Instant, timeout, timeout_at};

use super::config::Bridge;
use super::receiver::RECEIVE_MAXIMUM;
use super::state::DOWN;
use crate::dial::{DIAL_TIMEOUT, connect_stream};

/// Size at which an incoming packet is truncated. It exceeds the largest message that a mesh can accept.
const PACKET_BYTES_MAX: usize = 17 * 1024 * 1024;

/// Write backlog at which reading pauses. Only a broker that sends without reading can cause it.
const BACKLOG_BYTES_MAX: usize = 2 * PACKET_BYTES_MAX;

/// Maximum number of bytes per read.
const READ_BYTES: usize = 32 * 1024;

/// Minimum time that the broker has to answer a ping.
const PONG_TIMEOUT_MIN: Duration = Duration::from_secs(20);

/// The return code with which an MQTT 3.1.1 broker refuses a protocol level.
const UNSUPPORTED_LEVEL: u8 = 1;

/// A connection to a broker. Reading continues while a write is blocked, so that two large messages can cross.
pub(super) struct Connection {
    stream: Box<dyn Stream>,
    framer: Framer,
    input: BytesMut,
    pub(super) out: Outbox,
    pub(super) connack: Connack,
    /// Whether the broker sends the bridge's own messages back to it.
    pub(super) is_echoed: bool,
    pub(super) keep_alive: Duration,
    /// Whether the broker has ended the connection, without giving a temporary reason.
    pub(super) is_closed: bool,
    /// Whether output remains to be written or flushed.
    is_writing: bool,
    /// When a byte last arrived, or a blocked write last advanced.
    last_progress: Instant,
}

/// The reason a handshake failed.
pub(super) struct Refusal {
    pub(super) why: String,
    /// Whether the bridge protocol may be the cause.
    may_be_level: bool,
}

impl Connection {
    /// Connects to the broker, and falls back to plain MQTT 3.1.1 if it refuses the bridge protocol.
    pub(super) async fn open(bridge: &Bridge, client_id: &str) -> Result<Self, String> {
        // Try twice, since a broker that is restarting also closes the connection without an answer.
        let attempts = if bridge.version == Version::V311 && bridge.tries_bridge_protocol { 2 } else { 0 };
        for _ in 0..attempts {
            match Self::dial(bridge, client_id, true).await {
                Err(Refusal { may_be_level: true, .. }) => {}
                result => return result.map_err(|refusal| refusal.why),
            }
        }
        Self::dial(bridge, client_id, false).await.map_err(|refusal| refusal.why)
    }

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
                    self.is_closed = matches!(
                        error.kind(),
                        ErrorKind::UnexpectedEof
                            | ErrorKind::ConnectionReset
                            | ErrorKind::ConnectionAborted
                            | ErrorKind::BrokenPipe
                    );
                    return Err(format!("the connection was lost: {error}"));
                }
                // Silence means nothing while reading is paused.
                Err(_) if !may_read => self.last_progress = Instant::now(),
                Err(_) if self.last_progress != last_progress => {}
                Err(_) => return Err(format!("the broker has been silent for {idle_timeout:?}")),
            }
        }
    }

    async fn dial(bridge: &Bridge, client_id: &str, is_bridge: bool) -> Result<Self, Refusal> {
        let request = ConnectRequest {
            version: bridge.version,
            is_bridge,
            is_clean: bridge.is_clean,
            keep_alive_secs: u16::try_from(bridge.keep_alive.as_secs()).unwrap_or(u16::MAX),
            receive_maximum: RECEIVE_MAXIMUM,
            client_id,
            will: bridge.state_topic_there.as_deref().map(|topic| (topic, DOWN)),
            will_qos: macula_mqtt::QoS::AtLeastOnce,
            is_will_retained: bridge.sends_retain_flag,
            user: bridge.user.as_deref(),
            password: bridge.password.as_deref(),
        };
        let dialled = timeout(DIAL_TIMEOUT, Self::shake_hands(bridge, &request)).await;
        dialled.map_err(|_| Refusal::from(format!("no answer within {DIAL_TIMEOUT:?}")))?
    }

    pub(super) async fn shake_hands(bridge: &Bridge, request: &ConnectRequest<'_>) -> Result<Self, Refusal> {
        let stream = connect_stream(&bridge.host, bridge.port, bridge.tls.as_ref()).await?;
        let mut connection = Self {
            stream,
            framer: Framer::default(),
            input: BytesMut::new(),
            out: Outbox::default(),
            connack: Connack::default(),
            is_echoed: request.version == Version::V311 && !request.is_bridge,
            keep_alive: bridge.keep_alive,
            is_closed: false,
            is_writing: false,
            last_progress: Instant::now(),
        };
        connection.out.request_connection(request);
        let frame = loop {
            if let Some(frame) = connection.frame()? {
                break frame;
            }
            connection.turn(true).await.map_err(|why| Refusal {
                why: format!("{why}, before the broker answered: check the scheme and the port in `url`"),
                may_be_level: true,
            })?;
        };
        let BrokerPacket::Connack(connack) = BrokerPacket::read(&frame, bridge.version).map_err(violation)?
        else {
            return Err(violation(Fault::protocol("the first packet must be CONNACK")).into());
        };
        if connack.code != 0 {
            let why = format!("refused: {}", describe(connack.code));
            return Err(Refusal { why, may_be_level: connack.code == UNSUPPORTED_LEVEL });
        }
        if let Some(secs) = connack.keep_alive_secs.filter(|secs| *secs > 0) {
            connection.keep_alive = Duration::from_secs(secs.into());
        }
        let packet_bytes_max = connack.packet_bytes_max.min(bridge.packet_bytes_max);
        let can_retain = connack.can_retain && bridge.sends_retain_flag;
        connection.connack = Connack { packet_bytes_max, can_retain, ..connack };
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

impl From<String> for Refusal {
    fn from(why: String) -> Self {
        Self { why, may_be_level: false }
    }
}

/// Describes a broker's violation of the protocol.
pub(super) fn violation(fault: Fault) -> String {
    format!("the broker does not follow the MQTT specification: {}", fault.why)
}

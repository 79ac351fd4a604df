//! A minimal blocking MQTT 3.1.1 client for short messages at QoS 1.

use std::io::{self, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

const CONNECT: u8 = 0x10;
const CONNACK: u8 = 0x20;
const PUBLISH_QOS_1: u8 = 0x32;
const PUBACK: u8 = 0x40;
const SUBSCRIBE: u8 = 0x82;
const SUBACK: u8 = 0x90;

/// The DUP and RETAIN flags of a PUBLISH packet.
const IGNORED_FLAGS: u8 = 0x09;

/// The largest remaining length that fits in one byte (§2.2.3).
const BODY_BYTES_MAX: u8 = 127;

/// Exceeds the time for which a gateway may delay an acknowledgement while it waits for subscribers.
const READ_TIMEOUT: Duration = Duration::from_secs(20);

/// Whether a session outlives its connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Session {
    Clean,
    Persistent,
}

pub(super) struct Client {
    stream: TcpStream,
    /// Whether the gateway resumed a stored session.
    pub(super) is_session_present: bool,
}

impl Client {
    pub(super) fn connect(addr: &str, id: &str, session: Session) -> io::Result<Self> {
        let stream = TcpStream::connect(addr)?;
        stream.set_read_timeout(Some(READ_TIMEOUT))?;
        stream.set_nodelay(true)?;
        let mut client = Self { stream, is_session_present: false };
        let flags = if session == Session::Clean { 0b10 } else { 0 };
        client.send(CONNECT, &[&string("MQTT"), &[4, flags, 0, 0], &string(id)])?;
        match client.expect(CONNACK)?[..] {
            [present, 0] => client.is_session_present = present == 1,
            ref other => return Err(io::Error::other(format!("connection refused: {other:?}"))),
        }
        Ok(client)
    }

    pub(super) fn subscribe(&mut self, filter: &str) -> io::Result<()> {
        self.send(SUBSCRIBE, &[&[0, 1], &string(filter), &[1]])?;
        match self.expect(SUBACK)?[..] {
            [0, 1, 1] => Ok(()),
            ref other => Err(io::Error::other(format!("subscription refused: {other:?}"))),
        }
    }

    /// Publishes a message and waits for its acknowledgement.
    pub(super) fn publish(&mut self, topic: &str, payload: &str) -> io::Result<()> {
        self.send(PUBLISH_QOS_1, &[&string(topic), &[0, 1], payload.as_bytes()])?;
        self.expect(PUBACK).map(drop)
    }

    /// Receives and acknowledges the next message. Returns its payload.
    pub(super) fn receive(&mut self) -> io::Result<String> {
        let body = self.expect(PUBLISH_QOS_1)?;
        let after_topic = body.get(1).and_then(|length| body.get(2 + usize::from(*length)..));
        let parts = after_topic.and_then(|rest| rest.split_at_checked(2));
        let (packet_id, payload) = parts.ok_or_else(|| io::Error::other("truncated PUBLISH"))?;
        self.send(PUBACK, &[packet_id])?;
        Ok(String::from_utf8_lossy(payload).into_owned())
    }

    fn send(&mut self, kind: u8, parts: &[&[u8]]) -> io::Result<()> {
        let body = parts.concat();
        let length = u8::try_from(body.len()).ok().filter(|length| *length <= BODY_BYTES_MAX);
        let length = length.ok_or_else(|| io::Error::other("packet too long"))?;
        self.stream.write_all(&[&[kind, length], &body[..]].concat())
    }

    /// Reads the next packet, which must be of this kind. Returns its body.
    fn expect(&mut self, kind: u8) -> io::Result<Vec<u8>> {
        let mut header = [0; 2];
        self.stream.read_exact(&mut header)?;
        if header[0] & !IGNORED_FLAGS != kind || header[1] > BODY_BYTES_MAX {
            return Err(io::Error::other(format!("expected packet {kind:#x}, got {header:x?}")));
        }
        let mut body = vec![0; usize::from(header[1])];
        self.stream.read_exact(&mut body)?;
        Ok(body)
    }
}

/// Encodes a string with its length (§1.5.3).
fn string(text: &str) -> Vec<u8> {
    [&(text.len() as u16).to_be_bytes(), text.as_bytes()].concat()
}

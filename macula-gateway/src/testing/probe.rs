//! A raw MQTT client that records packets as they appear on the wire.
//!
//! Its methods panic if the server does not respond as they expect.

use std::io;
use std::time::Duration;

use macula_http::Stream;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::TestGateway;

/// Time after which a server that owes a packet counts as hung.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

const PING: &[u8] = &[0xC0, 0];
const PONG: &[u8] = &[0xD0, 0];

/// A server that a [`Probe`] can connect to: a port on loopback, a gateway, or an open connection.
pub trait Server {
    /// Opens a connection.
    fn dial(self) -> impl Future<Output = Box<dyn Stream>>;
}

impl Server for u16 {
    async fn dial(self) -> Box<dyn Stream> {
        Box::new(TcpStream::connect(("127.0.0.1", self)).await.expect("the server should be listening"))
    }
}

impl Server for DuplexStream {
    async fn dial(self) -> Box<dyn Stream> {
        Box::new(self)
    }
}

impl Server for &TestGateway {
    async fn dial(self) -> Box<dyn Stream> {
        Box::new(self.connect())
    }
}

/// The contents of a CONNECT. Properties are omitted if they are zero, and before MQTT 5.
#[derive(Clone, Copy)]
pub struct Connect<'a> {
    /// Protocol level: 4 or 5.
    pub level: u8,
    /// Client Identifier.
    pub id: &'a str,
    /// User name, or `None` for an anonymous client.
    pub user: Option<&'a str>,
    /// Password, which is sent only with a user name.
    pub password: &'a str,
    /// Keep Alive. Zero disables it.
    pub keep_alive_secs: u16,
    /// Clean Start flag, called Clean Session before MQTT 5.
    pub clean_start: bool,
    /// Session Expiry Interval.
    pub session_expiry_secs: u32,
    /// Maximum Packet Size.
    pub packet_bytes_max: u32,
    /// The topic of a will, which has QoS 1.
    pub will: Option<&'a str>,
    /// The will's payload, `bye` by default.
    pub will_payload: &'a str,
    /// Will Retain flag.
    pub will_retain: bool,
    /// Will Delay Interval.
    pub will_delay_secs: u32,
    /// The will's Message Expiry Interval.
    pub will_expiry_secs: u32,
}

impl std::fmt::Debug for Connect<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Connect").field("id", &self.id).finish_non_exhaustive()
    }
}

impl<'a> Connect<'a> {
    /// Returns the CONNECT of an anonymous MQTT 5 client whose session ends with its connection.
    pub fn new(id: &'a str) -> Self {
        Self {
            level: 5,
            id,
            user: None,
            password: "secret",
            keep_alive_secs: 60,
            clean_start: true,
            session_expiry_secs: 0,
            packet_bytes_max: 0,
            will: None,
            will_payload: "bye",
            will_retain: false,
            will_delay_secs: 0,
            will_expiry_secs: 0,
        }
    }

    /// Resumes the client's session, and keeps it for `session_expiry_secs` after the connection ends.
    pub fn persistent(self, session_expiry_secs: u32) -> Self {
        Self { clean_start: false, session_expiry_secs, ..self }
    }

    /// Connects and waits for the CONNACK.
    pub async fn to(self, server: impl Server) -> Probe {
        let mut probe =
            Probe { stream: server.dial().await, level: self.level, connack: None, first_byte: None };
        // If the connection is closed, the read below records that.
        let _ = probe.stream.write_all(&self.encode()).await;
        probe.connack =
            timeout(RESPONSE_TIMEOUT, probe.bytes()).await.expect("timed out waiting for CONNACK");
        probe
    }

    /// Encodes the whole packet.
    pub fn encode(self) -> Vec<u8> {
        let properties = |properties: [(u8, u32); 2]| {
            let present = properties.into_iter().filter(|(_, value)| *value != 0);
            let encoded = present.flat_map(|(id, value)| [id].into_iter().chain(value.to_be_bytes()));
            block(self.level, &encoded.collect::<Vec<_>>())
        };
        let mut flags = u8::from(self.clean_start) << 1;
        let mut rest = properties([(0x11, self.session_expiry_secs), (0x27, self.packet_bytes_max)]);
        rest.extend(text(self.id));
        if let Some(topic) = self.will {
            flags |= if self.will_retain { 0b10_1100 } else { 0b1100 };
            rest.extend(properties([(0x18, self.will_delay_secs), (0x02, self.will_expiry_secs)]));
            rest.extend([text(topic), text(self.will_payload)].concat());
        }
        if let Some(user) = self.user {
            flags |= 0b1100_0000;
            rest.extend([text(user), text(self.password)].concat());
        }
        let keep_alive = self.keep_alive_secs.to_be_bytes();
        frame(0x10, &[&text("MQTT")[..], &[self.level, flags], &keep_alive, &rest].concat())
    }
}

/// A raw MQTT connection. Methods with a `seen` parameter append the packets that they receive to it.
pub struct Probe {
    /// The connection, for tests that send partial or malformed packets.
    pub stream: Box<dyn Stream>,
    level: u8,
    /// `None` if the server closed the connection instead of responding.
    connack: Option<Vec<u8>>,
    /// The start of the next packet, if `readable` has consumed it.
    first_byte: Option<u8>,
}

macula_proto::opaque_debug!(Probe);

impl Probe {
    /// Connects with a clean session and records the CONNACK.
    pub async fn connect(server: impl Server, level: u8, id: &str, seen: &mut Vec<String>) -> Self {
        Self::open(server, Connect { level, ..Connect::new(id) }, seen).await
    }

    /// Connects and records the CONNACK.
    pub async fn open(server: impl Server, connect: Connect<'_>, seen: &mut Vec<String>) -> Self {
        let probe = connect.to(server).await;
        seen.push(probe.connack.as_ref().map_or("closed".into(), |packet| packet.escape_ascii().to_string()));
        probe
    }

    /// Returns whether the server responded with a successful CONNACK.
    pub fn is_accepted(&self) -> bool {
        self.connack.is_some() && self.code() == 0
    }

    /// Returns the CONNACK's reason code.
    pub fn code(&self) -> u8 {
        self.connack.as_ref().expect("a CONNACK")[3]
    }

    /// Returns the CONNACK's Session Present flag.
    pub fn has_session(&self) -> bool {
        self.connack.as_ref().expect("a CONNACK")[2] == 1
    }

    /// Subscribes at QoS 1 and returns the reason code.
    pub async fn try_subscribe(&mut self, filter: &str) -> u8 {
        self.subscribe(filter, 1, 0, &mut vec![]).await;
        let answer = self.next().await;
        assert_eq!(answer[0], 0x90, "{}", answer.escape_ascii());
        answer[answer.len() - 1]
    }

    /// Returns the topic of the next packet, which must be a PUBLISH of less than 128 bytes.
    pub async fn topic(&mut self) -> String {
        let packet = self.next().await;
        assert_eq!(packet[0] >> 4, 3, "{}", packet.escape_ascii());
        String::from_utf8(packet[4..4 + usize::from(packet[3])].to_vec()).expect("a topic is UTF-8")
    }

    /// Returns the next packet, and panics if none arrives.
    pub async fn next(&mut self) -> Vec<u8> {
        let packet = timeout(RESPONSE_TIMEOUT, self.bytes()).await.expect("timed out waiting for a packet");
        packet.expect("the connection is open")
    }

    /// Sends a packet with the given first byte.
    pub async fn send(&mut self, first: u8, body: &[u8]) {
        self.try_send(first, body).await.expect("the connection is open");
    }

    /// Sends a packet with the given first byte.
    ///
    /// # Errors
    /// Fails if the connection is closed.
    pub async fn try_send(&mut self, first: u8, body: &[u8]) -> io::Result<()> {
        self.stream.write_all(&frame(first, body)).await
    }

    /// Subscribes and records `count` packets: the SUBACK and any retained messages.
    pub async fn subscribe(&mut self, filter: &str, options: u8, count: usize, seen: &mut Vec<String>) {
        let body = [&[0, 9], &block(self.level, &[])[..], &text(filter), &[options]].concat();
        self.send(0x82, &body).await;
        self.packets(count, seen).await;
    }

    /// Records the next `count` packets.
    pub async fn packets(&mut self, count: usize, seen: &mut Vec<String>) {
        for _ in 0..count {
            seen.push(self.packet().await.unwrap_or_else(|| "closed".into()));
        }
    }

    /// Publishes with Packet Identifier 7 and records the responses.
    pub async fn publish(&mut self, flags: u8, topic: &str, payload: &[u8], seen: &mut Vec<String>) {
        let id: &[u8] = if flags & 0b110 == 0 { &[] } else { &[0, 7] };
        let body = [&text(topic), id, &block(self.level, &[]), payload].concat();
        self.send(0x30 | flags, &body).await;
        self.until_pong(seen).await;
    }

    /// Sends PINGREQ and records all packets until PINGRESP or the end of the connection.
    pub async fn until_pong(&mut self, seen: &mut Vec<String>) {
        // If the connection is closed, the read below records that.
        let _ = self.stream.write_all(PING).await;
        loop {
            match self.packet().await {
                Some(packet) if packet == PONG.escape_ascii().to_string() => return,
                Some(packet) => seen.push(packet),
                None => return seen.push("closed".into()),
            }
        }
    }

    /// Returns the next packet as escaped text, or `None` at the end of the connection.
    pub async fn packet(&mut self) -> Option<String> {
        Some(self.bytes().await?.escape_ascii().to_string())
    }

    /// Waits for the start of a packet or the end of the connection. Unlike reading, this is cancel safe.
    pub async fn readable(&mut self) {
        if self.first_byte.is_none() {
            self.first_byte = self.stream.read_u8().await.ok();
        }
    }

    /// Returns the next packet as bytes.
    pub async fn bytes(&mut self) -> Option<Vec<u8>> {
        self.readable().await;
        let mut packet = vec![self.first_byte.take()?];
        let length = loop {
            packet.push(self.stream.read_u8().await.ok()?);
            if let Some(length) = remaining_length(&packet[1..]) {
                break length;
            }
        };
        let mut body = vec![0; length];
        self.stream.read_exact(&mut body).await.ok()?;
        packet.extend(body);
        Some(packet)
    }
}

/// Encodes a packet with the given first byte.
pub fn frame(first: u8, body: &[u8]) -> Vec<u8> {
    let mut packet = vec![first];
    let mut length = body.len();
    while length >= 0x80 {
        packet.push(length as u8 | 0x80);
        length >>= 7;
    }
    packet.push(length as u8);
    packet.extend(body);
    packet
}

/// Decodes a Remaining Length field. Returns `None` if more of its bytes have to be read.
pub fn remaining_length(field: &[u8]) -> Option<usize> {
    let length = field.iter().rev().fold(0, |length, byte| length << 7 | usize::from(byte & 0x7F));
    (*field.last()? < 0x80).then_some(length)
}

/// Encodes a length-prefixed string.
pub fn text(text: &str) -> Vec<u8> {
    [&u16::try_from(text.len()).expect("the string is too long").to_be_bytes(), text.as_bytes()].concat()
}

/// Encodes a length-prefixed property block, or nothing before MQTT 5.
pub fn block(level: u8, properties: &[u8]) -> Vec<u8> {
    if level < 5 {
        vec![]
    } else {
        [&[u8::try_from(properties.len()).expect("the properties are too long")], properties].concat()
    }
}

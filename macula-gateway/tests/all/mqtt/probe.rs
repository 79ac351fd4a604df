//! A raw MQTT client that records packets as they appear on the wire.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// A raw MQTT connection. Its methods append the packets that they receive to `seen`.
pub(crate) struct Probe {
    stream: TcpStream,
    /// Protocol level: 3, 4 or 5.
    level: u8,
}

const PING: &[u8] = &[0xC0, 0];
const PONG: &[u8] = &[0xD0, 0];

impl Probe {
    /// Connects with a clean session and records the CONNACK.
    pub(crate) async fn connect(port: u16, level: u8, id: &str, seen: &mut Vec<String>) -> Self {
        Self::open(port, level, 0b10, &[], &text(id), seen).await
    }

    /// Connects with a will at QoS 1.
    pub(crate) async fn connect_with_will(
        port: u16,
        level: u8,
        topic: &str,
        payload: &str,
        seen: &mut Vec<String>,
    ) -> Self {
        let payload = [text("mortal"), block(level, &[]), text(topic), text(payload)].concat();
        Self::open(port, level, 0b1110, &[], &payload, seen).await
    }

    /// Connects with the given flags, properties and payload, and records the CONNACK.
    pub(crate) async fn open(
        port: u16,
        level: u8,
        flags: u8,
        properties: &[u8],
        payload: &[u8],
        seen: &mut Vec<String>,
    ) -> Self {
        let mut probe = Self::begin(port, level, flags, properties, payload).await;
        probe.packets(1, seen).await;
        probe
    }

    /// Sends a CONNECT without reading the answer.
    pub(crate) async fn begin(port: u16, level: u8, flags: u8, properties: &[u8], payload: &[u8]) -> Self {
        let mut body = text("MQTT");
        body.extend([level, flags, 0, 60]);
        body.extend(block(level, properties));
        body.extend(payload);
        let mut probe = Self { stream: TcpStream::connect(("127.0.0.1", port)).await.unwrap(), level };
        probe.send(0x10, &body).await;
        probe
    }

    pub(crate) async fn send(&mut self, first: u8, body: &[u8]) {
        let mut packet = vec![first];
        let mut length = body.len();
        while length >= 0x80 {
            packet.push(length as u8 | 0x80);
            length >>= 7;
        }
        packet.push(length as u8);
        packet.extend(body);
        self.stream.write_all(&packet).await.unwrap();
    }

    /// Subscribes and records `count` packets: the SUBACK and any retained messages.
    pub(crate) async fn subscribe(
        &mut self,
        filter: &str,
        options: u8,
        count: usize,
        seen: &mut Vec<String>,
    ) {
        let body = [&[0, 9], &block(self.level, &[])[..], &text(filter), &[options]].concat();
        self.send(0x82, &body).await;
        self.packets(count, seen).await;
    }

    /// Records the next `count` packets.
    pub(crate) async fn packets(&mut self, count: usize, seen: &mut Vec<String>) {
        for _ in 0..count {
            seen.push(self.packet().await.unwrap_or_else(|| "closed".into()));
        }
    }

    /// Publishes with Packet Identifier 7 and records the responses.
    pub(crate) async fn publish(&mut self, flags: u8, topic: &str, payload: &[u8], seen: &mut Vec<String>) {
        let id: &[u8] = if flags & 0b110 == 0 { &[] } else { &[0, 7] };
        let body = [&text(topic), id, &block(self.level, &[]), payload].concat();
        self.send(0x30 | flags, &body).await;
        self.until_pong(seen).await;
    }

    /// Sends PINGREQ and records all packets until PINGRESP or the end of the connection.
    pub(crate) async fn until_pong(&mut self, seen: &mut Vec<String>) {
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
    pub(crate) async fn packet(&mut self) -> Option<String> {
        Some(self.bytes().await?.escape_ascii().to_string())
    }

    /// Returns the next packet as bytes.
    pub(crate) async fn bytes(&mut self) -> Option<Vec<u8>> {
        let mut packet = vec![self.stream.read_u8().await.ok()?];
        let mut length = 0;
        let mut shift = 0;
        loop {
            let byte = self.stream.read_u8().await.ok()?;
            packet.push(byte);
            length |= usize::from(byte & 0x7F) << shift;
            shift += 7;
            if byte & 0x80 == 0 {
                break;
            }
        }
        let mut body = vec![0; length];
        self.stream.read_exact(&mut body).await.ok()?;
        packet.extend(body);
        Some(packet)
    }
}

/// Encodes a length-prefixed string.
pub(crate) fn text(text: &str) -> Vec<u8> {
    [&u16::try_from(text.len()).unwrap().to_be_bytes(), text.as_bytes()].concat()
}

/// Encodes a length-prefixed property block, or nothing before MQTT 5.
pub(crate) fn block(level: u8, properties: &[u8]) -> Vec<u8> {
    if level < 5 { vec![] } else { [&[u8::try_from(properties.len()).unwrap()], properties].concat() }
}

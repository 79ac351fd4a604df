//! A minimal MQTT 3.1.1 client, whose overhead must not dominate the measurements.

use std::io;
use std::net::SocketAddr;

use bytes::{Buf as _, BytesMut};
use macula_testkit::mqtt::{Options, lengths, packet, text};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};

/// Size of the read buffer.
const READ_BYTES: usize = 64 * 1024;

// Packet types, including their flags.
const CONNACK: u8 = 0x20;
const PUBLISH: u8 = 0x30;
const PUBACK: u8 = 0x40;
const SUBSCRIBE: u8 = 0x82;
const SUBACK: u8 = 0x90;

/// An established MQTT connection.
pub(super) struct Client {
    pub(super) reader: Reader,
    pub(super) writer: OwnedWriteHalf,
}

/// The receiving half of a connection.
pub(super) struct Reader {
    stream: OwnedReadHalf,
    pending: BytesMut,
}

/// A packet from the broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Packet<'a> {
    /// A PUBLISH, with its packet identifier at QoS 1.
    Message(Option<[u8; 2]>),
    Puback,
    /// Any other packet, as its first byte and its body.
    Other(u8, &'a [u8]),
}

impl Client {
    /// Connects and waits for the CONNACK. `persistent` requests a persistent session.
    pub(super) async fn connect(at: SocketAddr, id: &str, persistent: bool) -> io::Result<Self> {
        let stream = TcpStream::connect(at).await?;
        stream.set_nodelay(true)?;
        let (stream, writer) = stream.into_split();
        let mut client = Self { reader: Reader { stream, pending: BytesMut::new() }, writer };
        client.writer.write_all(&Options { is_persistent: persistent, ..Options::CLEAN }.connect(id)).await?;
        client.expect(CONNACK, &[0, 0]).await?;
        Ok(client)
    }

    /// Subscribes and waits for the SUBACK.
    pub(super) async fn subscribe(&mut self, filter: &str, qos: u8) -> io::Result<()> {
        self.send_subscribe(filter, qos).await?;
        self.expect(SUBACK, &[0, 1, qos]).await
    }

    pub(super) async fn send_subscribe(&mut self, filter: &str, qos: u8) -> io::Result<()> {
        self.writer.write_all(&packet(SUBSCRIBE, &[&[0, 1], &text(filter), &[qos]])).await
    }

    async fn expect(&mut self, kind: u8, body: &[u8]) -> io::Result<()> {
        let mut answer = None;
        let take = |packet: Packet<'_>| answer = Some(packet == Packet::Other(kind, body));
        self.reader.read(take).await?;
        match answer {
            Some(true) => Ok(()),
            _ => Err(io::Error::other("the broker rejected a request")),
        }
    }
}

impl Reader {
    /// Waits for at least one complete packet and passes all complete packets to `take`.
    pub(super) async fn read(&mut self, mut take: impl FnMut(Packet<'_>)) -> io::Result<()> {
        loop {
            self.pending.reserve(READ_BYTES);
            if self.stream.read_buf(&mut self.pending).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let mut rest = &self.pending[..];
            while let Some((packet, after)) = split(rest) {
                take(packet);
                rest = after;
            }
            let taken = self.pending.len() - rest.len();
            self.pending.advance(taken);
            if taken > 0 {
                return Ok(());
            }
        }
    }
}

/// Splits off the first packet. Returns `None` if it is incomplete.
fn split(bytes: &[u8]) -> Option<(Packet<'_>, &[u8])> {
    let (header, length) = lengths(bytes)?;
    let (body, rest) = bytes.get(header..)?.split_at_checked(length)?;
    let packet = match bytes[0] {
        first if first & 0xF0 == PUBLISH => {
            let id_at = 2 + usize::from(u16::from_be_bytes([body[0], body[1]]));
            Packet::Message((first & 0b110 != 0).then(|| [body[id_at], body[id_at + 1]]))
        }
        PUBACK => Packet::Puback,
        first => Packet::Other(first, body),
    };
    Some((packet, rest))
}

/// Appends a PUBACK to `into`.
pub(super) fn acknowledge(id: [u8; 2], into: &mut Vec<u8>) {
    into.extend([PUBACK, 2, id[0], id[1]]);
}

/// A pre-encoded PUBLISH in which only the packet identifier varies.
pub(super) struct Template {
    packet: Vec<u8>,
    /// Offset of the packet identifier, or `None` at QoS 0.
    id_at: Option<usize>,
}

impl Template {
    pub(super) fn new(topic: &str, qos: u8, retain: bool, payload: &[u8]) -> Self {
        let id: &[u8] = if qos > 0 { &[0, 0] } else { &[] };
        let packet = packet(PUBLISH | (qos << 1) | u8::from(retain), &[&text(topic), id, payload]);
        let id_at = (qos > 0).then(|| packet.len() - payload.len() - 2);
        Self { packet, id_at }
    }

    /// Appends a copy whose packet identifier is derived from `number`.
    pub(super) fn put(&self, number: u64, into: &mut Vec<u8>) {
        let begin = into.len();
        into.extend(&self.packet);
        if let Some(id_at) = self.id_at {
            // Packet identifiers must be non-zero.
            let id = (number % u64::from(u16::MAX)) as u16 + 1;
            into[begin + id_at..][..2].copy_from_slice(&id.to_be_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoded_packets_are_split_correctly() {
        let mut bytes = Vec::new();
        Template::new("a/b", 1, false, &[7; 200]).put(258, &mut bytes);
        Template::new("a/b", 0, true, b"x").put(0, &mut bytes);
        acknowledge([1, 2], &mut bytes);
        let (packet, rest) = split(&bytes).unwrap();
        assert_eq!(packet, Packet::Message(Some([1, 3])));
        let (packet, rest) = split(rest).unwrap();
        assert_eq!(packet, Packet::Message(None));
        assert_eq!(split(rest), Some((Packet::Puback, &[][..])));
        assert_eq!(split(&bytes[..150]), None);
    }
}

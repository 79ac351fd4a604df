//! A blocking MQTT client, which shares no code with the gateway.

use std::io::{self, BufReader, ErrorKind, Read as _, Write as _};
use std::net::{TcpStream, ToSocketAddrs};

use crate::TIMEOUT;

/// The options of a connection.
#[derive(Clone, Copy, Debug, Default)]
pub struct Options<'a> {
    /// Whether to speak MQTT 5 instead of 3.1.1.
    pub is_v5: bool,
    /// Whether to clear the Clean Session flag.
    pub is_persistent: bool,
    /// User name and password.
    pub login: Option<(&'a str, &'a str)>,
}

impl Options<'_> {
    /// An anonymous MQTT 3.1.1 client whose session ends with its connection.
    pub const CLEAN: Self = Self { is_v5: false, is_persistent: false, login: None };
    /// An anonymous MQTT 3.1.1 client whose session outlives its connection.
    pub const PERSISTENT: Self = Self { is_persistent: true, ..Self::CLEAN };

    /// Encodes a CONNECT without a keep-alive.
    pub fn connect(self, id: &str) -> Vec<u8> {
        let flags = u8::from(!self.is_persistent) << 1 | if self.login.is_some() { 0xC0 } else { 0 };
        let header: &[u8] = if self.is_v5 { &[5, flags, 0, 0, 0] } else { &[4, flags, 0, 0] };
        let login = self.login.map(|(user, password)| [text(user), text(password)].concat());
        packet(0x10, &[&text("MQTT"), header, &text(id), &login.unwrap_or_default()])
    }
}

/// An established connection. Its methods fail if the next packet is not the expected one.
#[derive(Debug)]
pub struct Client {
    stream: BufReader<TcpStream>,
    /// An empty property block, or nothing before MQTT 5.
    properties: &'static [u8],
    packet_id: u16,
    /// Whether the server has resumed a stored session.
    pub has_session: bool,
}

#[expect(clippy::missing_errors_doc, reason = "stated for the type")]
impl Client {
    /// Connects. A refusal is [`ErrorKind::PermissionDenied`], unless the server is only unavailable.
    pub fn connect(addr: impl ToSocketAddrs, id: &str, options: Options<'_>) -> io::Result<Self> {
        let mut stream = TcpStream::connect(addr)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        stream.write_all(&options.connect(id))?;
        let properties: &[u8] = if options.is_v5 { &[0] } else { &[] };
        let mut client =
            Self { stream: BufReader::new(stream), properties, packet_id: 0, has_session: false };
        match client.expect(0x20)?.1[..] {
            [flags, 0, ..] => Ok(Self { has_session: flags == 1, ..client }),
            [_, 3 | 0x88, ..] => Err(ErrorKind::ConnectionRefused.into()),
            ref other => Err(io::Error::new(ErrorKind::PermissionDenied, format!("CONNACK {other:x?}"))),
        }
    }

    /// Subscribes, and waits until the server has granted `qos`.
    pub fn subscribe(&mut self, filter: &str, qos: u8) -> io::Result<()> {
        let id = self.next_id();
        self.send(0x82, &[&id, self.properties, &text(filter), &[qos]])?;
        match self.expect(0x90)?.1 {
            body if body.ends_with(&[qos]) => Ok(()),
            body => Err(io::Error::other(format!("SUBACK {body:x?} for {filter}"))),
        }
    }

    /// Publishes at QoS 1, and returns whether the server has accepted the message.
    pub fn publish(&mut self, topic: &str, payload: &[u8], retain: bool) -> io::Result<bool> {
        self.start_publish(topic, payload, retain)?;
        self.finish_publish()
    }

    /// Like [`publish`](Self::publish), without waiting for the PUBACK.
    pub fn start_publish(&mut self, topic: &str, payload: &[u8], retain: bool) -> io::Result<()> {
        let id = self.next_id();
        self.send(0x32 | u8::from(retain), &[&text(topic), &id, self.properties, payload])
    }

    /// Waits for a PUBACK, and returns whether it reports success.
    pub fn finish_publish(&mut self) -> io::Result<bool> {
        Ok(self.expect(0x40)?.1.get(2).is_none_or(|reason| *reason < 0x80))
    }

    /// Returns the topic and payload of the next message, and acknowledges it if it has QoS 1.
    pub fn receive(&mut self) -> io::Result<(String, String)> {
        let (first, body) = self.expect(0x30)?;
        let mut rest = &body[..];
        let mut take = |length: usize| rest.split_off(..length).ok_or(ErrorKind::UnexpectedEof);
        let length = take(2)?;
        let topic = take(usize::from(u16::from_be_bytes([length[0], length[1]])))?;
        if first & 0b110 != 0 {
            self.send(0x40, &[take(2)?])?;
        }
        if !self.properties.is_empty() {
            let length = take(1)?;
            take(length[0].into())?;
        }
        Ok((String::from_utf8_lossy(topic).into(), String::from_utf8_lossy(rest).into()))
    }

    /// Sends a packet with this first byte.
    pub fn send(&mut self, first: u8, parts: &[&[u8]]) -> io::Result<()> {
        self.stream.get_mut().write_all(&packet(first, parts))
    }

    /// Returns the first byte and the body of the next packet.
    pub fn read(&mut self) -> io::Result<(u8, Vec<u8>)> {
        let mut header = Vec::new();
        let length = loop {
            let mut byte = [0];
            self.stream.read_exact(&mut byte)?;
            header.extend(byte);
            if let Some((_, length)) = lengths(&header) {
                break length;
            }
        };
        let mut body = vec![0; length];
        self.stream.read_exact(&mut body)?;
        Ok((header[0], body))
    }

    fn expect(&mut self, kind: u8) -> io::Result<(u8, Vec<u8>)> {
        match self.read()? {
            (first, body) if first & 0xF0 == kind => Ok((first, body)),
            (first, _) => Err(io::Error::other(format!("expected packet {kind:#x}, got {first:#x}"))),
        }
    }

    const fn next_id(&mut self) -> [u8; 2] {
        self.packet_id = self.packet_id % u16::MAX + 1;
        self.packet_id.to_be_bytes()
    }
}

/// Encodes a packet with this first byte.
pub fn packet(first: u8, parts: &[&[u8]]) -> Vec<u8> {
    let mut packet = vec![first];
    let mut length = parts.iter().map(|part| part.len()).sum::<usize>();
    while length >= 0x80 {
        packet.push(length as u8 | 0x80);
        length >>= 7;
    }
    packet.push(length as u8);
    parts.iter().for_each(|part| packet.extend_from_slice(part));
    packet
}

/// Returns the lengths of a packet's fixed header and of its body, or `None` if the header is incomplete.
pub fn lengths(packet: &[u8]) -> Option<(usize, usize)> {
    let last = 1 + packet.iter().skip(1).position(|byte| *byte < 0x80)?;
    Some((
        last + 1,
        packet[1..=last].iter().rev().fold(0, |length, byte| length << 7 | usize::from(byte & 0x7F)),
    ))
}

/// Encodes a length-prefixed string.
pub fn text(text: &str) -> Vec<u8> {
    [&(text.len() as u16).to_be_bytes(), text.as_bytes()].concat()
}

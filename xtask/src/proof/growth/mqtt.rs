//! A minimal blocking MQTT 3.1.1 client that publishes at QoS 1 and subscribes at QoS 0.

use std::io::{self, BufReader, Read as _, Write as _};
use std::net::TcpStream;

use crate::proof::mesh::TIMEOUT;

// Packet types, including their flags.
const CONNECT: u8 = 0x10;
const CONNACK: u8 = 0x20;
const PUBLISH_QOS_0: u8 = 0x30;
const PUBLISH_QOS_1: u8 = 0x32;
const PUBACK: u8 = 0x40;
const SUBSCRIBE: u8 = 0x82;
const SUBACK: u8 = 0x90;

/// Session mode. The discriminants are the CONNECT flags.
#[derive(Clone, Copy)]
pub(super) enum Session {
    Persistent = 0,
    Clean = 2,
}

pub(super) struct Client {
    stream: BufReader<TcpStream>,
    packet_id: u16,
}

impl Client {
    pub(super) fn connect(addr: &str, id: &str, session: Session) -> Result<Self, String> {
        let open = || -> io::Result<TcpStream> {
            let stream = TcpStream::connect(addr)?;
            stream.set_nodelay(true)?;
            stream.set_read_timeout(Some(TIMEOUT))?;
            stream.set_write_timeout(Some(TIMEOUT))?;
            Ok(stream)
        };
        let stream = open().map_err(|error| format!("{id} could not connect: {error}"))?;
        let mut client = Self { stream: BufReader::new(stream), packet_id: 0 };
        // Protocol level 4, and no keep-alive.
        client.send(CONNECT, &[&text("MQTT"), &[4, session as u8, 0, 0], &text(id)])?;
        if client.expect(CONNACK)?.ends_with(&[0]) { Ok(client) } else { Err(format!("{id} was refused")) }
    }

    /// Subscribes and waits for the SUBACK.
    pub(super) fn subscribe(&mut self, filter: &str) -> Result<(), String> {
        let id = self.next_id();
        self.send(SUBSCRIBE, &[&id, &text(filter), &[0]])?;
        if self.expect(SUBACK)?.ends_with(&[0]) { Ok(()) } else { Err(format!("{filter} was refused")) }
    }

    /// Publishes without waiting for the PUBACK.
    pub(super) fn publish(&mut self, topic: &str, payload: &[u8]) -> Result<(), String> {
        let id = self.next_id();
        self.send(PUBLISH_QOS_1, &[&text(topic), &id, payload])
    }

    pub(super) fn await_puback(&mut self) -> Result<(), String> {
        self.expect(PUBACK).map(drop)
    }

    /// Returns the payload of the next message.
    pub(super) fn receive(&mut self) -> Result<Vec<u8>, String> {
        let body = self.expect(PUBLISH_QOS_0)?;
        let payload = body
            .split_first_chunk()
            .and_then(|(length, rest)| rest.get(usize::from(u16::from_be_bytes(*length))..));
        payload.map(<[u8]>::to_vec).ok_or_else(|| "truncated PUBLISH".to_owned())
    }

    fn next_id(&mut self) -> [u8; 2] {
        self.packet_id = self.packet_id % u16::MAX + 1;
        self.packet_id.to_be_bytes()
    }

    fn send(&mut self, kind: u8, parts: &[&[u8]]) -> Result<(), String> {
        let mut packet = vec![kind];
        let mut length = parts.iter().map(|part| part.len()).sum::<usize>();
        while length >= 0x80 {
            packet.push(length as u8 | 0x80);
            length >>= 7;
        }
        packet.push(length as u8);
        parts.iter().for_each(|part| packet.extend_from_slice(part));
        self.stream.get_mut().write_all(&packet).map_err(|error| format!("cannot send a packet: {error}"))
    }

    /// Reads the next packet, which must be of type `kind`, and returns its body.
    fn expect(&mut self, kind: u8) -> Result<Vec<u8>, String> {
        match self.read() {
            Ok((actual, body)) if actual == kind => Ok(body),
            Ok((actual, _)) => Err(format!("expected packet {kind:#x}, got {actual:#x}")),
            Err(error) => Err(format!("cannot read packet {kind:#x}: {error}")),
        }
    }

    fn read(&mut self) -> io::Result<(u8, Vec<u8>)> {
        let mut next = || {
            let mut byte = [0];
            self.stream.read_exact(&mut byte).map(|()| byte[0])
        };
        let kind = next()?;
        let mut length = 0;
        for shift in [0, 7, 14, 21] {
            let byte = next()?;
            length |= usize::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                break;
            }
        }
        let mut body = vec![0; length];
        self.stream.read_exact(&mut body)?;
        Ok((kind, body))
    }
}

/// Encodes a length-prefixed string.
fn text(text: &str) -> Vec<u8> {
    [&(text.len() as u16).to_be_bytes()[..], text.as_bytes()].concat()
}

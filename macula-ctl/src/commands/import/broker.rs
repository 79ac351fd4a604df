//! A minimal MQTT 5 client that downloads a broker's retained messages.
//!
//! Section numbers refer to the MQTT 5 specification.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use macula::pubsub::Payload;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{interval, timeout};

/// Time allowed for the whole download.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Interval between pings. Mosquitto drops the response while its queue for the client is full.
const PING_INTERVAL: Duration = Duration::from_secs(1);

const CONNECT: u8 = 0x10;
const CONNACK: u8 = 0x20;
const PUBLISH: u8 = 0x30;
const SUBSCRIBE: u8 = 0x82;
const SUBACK: u8 = 0x90;
const PINGREQ: u8 = 0xC0;
const PINGRESP: u8 = 0xD0;
const DISCONNECT: u8 = 0xE0;

/// The lowest Reason Code that indicates failure (section 2.4).
const FAILURE: u8 = 0x80;

pub(super) struct Login {
    pub(super) user: String,
    pub(super) password: String,
}

pub(super) struct RetainedMessage {
    /// The content, with the properties and the QoS in the headers that the gateway uses for them.
    pub(super) payload: Payload,
    /// The rest of the Message Expiry Interval.
    pub(super) lifetime: Option<Duration>,
}

/// Returns the retained messages that match `#` or `$SYS/#`, by topic.
pub(super) async fn download(
    address: &str,
    login: Option<&Login>,
) -> io::Result<BTreeMap<String, RetainedMessage>> {
    timeout(TIMEOUT, session(address, login)).await.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
}

async fn session(address: &str, login: Option<&Login>) -> io::Result<BTreeMap<String, RetainedMessage>> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(&packet(CONNECT, &connect(login))).await?;
    let mut input = BytesMut::new();
    let mut messages = BTreeMap::new();
    let mut is_subscribed = false;
    let mut pings = interval(PING_INTERVAL);
    loop {
        while let Some((first, mut body)) = next_packet(&mut input)? {
            match first & 0xF0 {
                CONNACK => {
                    if take(&mut body, 2)?[1] != 0 {
                        return Err(io::Error::other("the broker refused the connection"));
                    }
                    let filters = [&[0, 1, 0][..], &field("#"), &[2], &field("$SYS/#"), &[2]].concat();
                    stream.write_all(&packet(SUBSCRIBE, &filters)).await?;
                }
                SUBACK => {
                    take(&mut body, 2)?;
                    take_properties(&mut body)?;
                    if take(&mut body, 1)?[0] >= FAILURE {
                        return Err(io::Error::other("the broker refused the subscription to `#`"));
                    }
                    is_subscribed = true;
                }
                // Live messages arrive without the RETAIN flag.
                PUBLISH if first & 1 == 1 => {
                    let (topic, message) = read_publish(first, body)?;
                    messages.insert(topic, message);
                }
                // The broker has queued all retained messages ahead of this response.
                PINGRESP => {
                    // The download is complete even if the broker has closed the connection.
                    let _ = stream.write_all(&packet(DISCONNECT, &[])).await;
                    return Ok(messages);
                }
                _ => {}
            }
        }
        input.reserve(1 << 16);
        tokio::select! {
            read = stream.read_buf(&mut input) => {
                if read? == 0 {
                    return Err(io::Error::other("the broker closed the connection"));
                }
            }
            _ = pings.tick(), if is_subscribed => stream.write_all(&packet(PINGREQ, &[])).await?,
        }
    }
}

/// Encodes the body of a CONNECT with Clean Start (section 3.1).
///
/// The largest Receive Maximum lets the broker send everything without acknowledgements. Mosquitto would
/// otherwise drop all but `max_queued_messages` of the waiting messages.
fn connect(login: Option<&Login>) -> Vec<u8> {
    let flags = if login.is_some() { 0xC2 } else { 0x02 };
    let mut body =
        [&field("MQTT")[..], &[5, flags, 0, 60], &[3, 0x21, 0xFF, 0xFF], &field("macula-import")].concat();
    if let Some(login) = login {
        body.extend(field(&login.user));
        body.extend(field(&login.password));
    }
    body
}

/// Decodes a PUBLISH (section 3.3) into its topic and message.
fn read_publish(first: u8, mut body: Bytes) -> io::Result<(String, RetainedMessage)> {
    let topic = take_text(&mut body)?;
    let qos = (first >> 1) & 0b11;
    if qos > 0 {
        take(&mut body, 2)?;
    }
    let mut properties = take_properties(&mut body)?;
    let mut payload = Payload::new(body);
    let mut lifetime = None;
    while !properties.is_empty() {
        match properties.get_u8() {
            0x01 => {
                let is_text = take(&mut properties, 1)?[0] == 1;
                if is_text {
                    payload = payload.header("mqtt-payload-format", "1");
                }
            }
            0x02 => lifetime = Some(Duration::from_secs(take(&mut properties, 4)?.get_u32().into())),
            0x03 => payload = payload.content_type(&take_text(&mut properties)?),
            0x08 => payload = payload.header("mqtt-response-topic", take_field(&mut properties)?),
            0x09 => payload = payload.header("mqtt-correlation-data", take_field(&mut properties)?),
            0x26 => {
                let name = take_text(&mut properties)?;
                payload = payload.header(&name, take_field(&mut properties)?);
            }
            _ => return Err(malformed()),
        }
    }
    if qos > 0 {
        payload = payload.header("mqtt-qos", qos.to_string());
    }
    Ok((topic, RetainedMessage { payload, lifetime }))
}

/// Removes the next complete packet from `input`, and returns its first byte and its body.
fn next_packet(input: &mut BytesMut) -> io::Result<Option<(u8, Bytes)>> {
    let Some((length, width)) = variable_integer(input.get(1..).unwrap_or_default())? else {
        return Ok(None);
    };
    if input.len() < 1 + width + length {
        return Ok(None);
    }
    let first = input[0];
    input.advance(1 + width);
    Ok(Some((first, input.split_to(length).freeze())))
}

/// Decodes a Variable Byte Integer (section 1.5.5) into its value and width, unless it is incomplete.
fn variable_integer(bytes: &[u8]) -> io::Result<Option<(usize, usize)>> {
    let mut value = 0;
    for (at, byte) in bytes.iter().take(4).enumerate() {
        value |= usize::from(byte & 0x7F) << (7 * at);
        if byte & 0x80 == 0 {
            return Ok(Some((value, at + 1)));
        }
    }
    if bytes.len() < 4 { Ok(None) } else { Err(malformed()) }
}

fn take(body: &mut Bytes, length: usize) -> io::Result<Bytes> {
    if body.len() < length { Err(malformed()) } else { Ok(body.split_to(length)) }
}

fn take_properties(body: &mut Bytes) -> io::Result<Bytes> {
    let (length, width) = variable_integer(body)?.ok_or_else(malformed)?;
    body.advance(width);
    take(body, length)
}

fn take_field(body: &mut Bytes) -> io::Result<Bytes> {
    let length = take(body, 2)?.get_u16();
    take(body, length.into())
}

fn take_text(body: &mut Bytes) -> io::Result<String> {
    String::from_utf8(take_field(body)?.to_vec()).map_err(|_| malformed())
}

fn malformed() -> io::Error {
    io::Error::other("the response is not valid MQTT 5")
}

fn packet(first: u8, body: &[u8]) -> Vec<u8> {
    let mut packet = vec![first];
    let mut length = body.len();
    while length > 0x7F {
        packet.push((length & 0x7F) as u8 | 0x80);
        length >>= 7;
    }
    packet.push(length as u8);
    packet.extend_from_slice(body);
    packet
}

fn field(text: &str) -> Vec<u8> {
    let length = u16::try_from(text.len()).unwrap_or(u16::MAX);
    [&length.to_be_bytes()[..], &text.as_bytes()[..usize::from(length)]].concat()
}

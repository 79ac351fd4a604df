//! The link protocol. Each WebSocket message is a [`Frame`] encoded as Protocol Buffers.
//!
//! Unknown fields are skipped, so that later versions can add fields.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost::{DecodeError, Message as _};

/// Maximum number of fields in a frame, including those of its hello, messages, calls and replies.
///
/// A 2-byte field can take about 300 bytes once decoded. The largest frame that a node sends (511 messages
/// with the maximum number of headers) uses a third of this limit.
const FIELDS_MAX: usize = 65_536;

/// Tags of the [`Frame`] fields that are nested messages.
const PARTS: [u32; 4] = [1, 2, 5, 6];

/// A batch of everything that is ready to send. Most fields are usually empty.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Frame {
    /// Sent by both ends in their first frame.
    #[prost(message, optional, tag = "1")]
    pub(crate) hello: Option<Hello>,
    /// Messages in publication order.
    #[prost(message, repeated, tag = "2")]
    pub(crate) messages: Vec<LinkMessage>,
    /// Numbers of the messages that reached all subscribers.
    #[prost(uint64, repeated, tag = "3")]
    pub(crate) taken: Vec<u64>,
    /// Numbers of the messages that at least one subscriber missed.
    #[prost(uint64, repeated, tag = "4")]
    pub(crate) missed: Vec<u64>,
    #[prost(message, repeated, tag = "5")]
    pub(crate) calls: Vec<LinkCall>,
    #[prost(message, repeated, tag = "6")]
    pub(crate) answers: Vec<LinkReply>,
    /// Ids of cancelled calls.
    #[prost(uint64, repeated, tag = "7")]
    pub(crate) cancelled: Vec<u64>,
}

/// The link handshake. The dialling side sends the link's settings, and the accepting side replies with
/// either [`run`](Self::run) or [`refusal`](Self::refusal) set.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Hello {
    /// Identifies the sender's message sequence. It stays the same across reconnections and changes on restart.
    #[prost(uint64, tag = "1")]
    pub(crate) run: u64,
    /// Reason for refusing or closing the link.
    #[prost(string, tag = "2")]
    pub(crate) refusal: String,
    /// Realm to join on the accepting side; empty for its default realm.
    #[prost(string, tag = "3")]
    pub(crate) realm: String,
    /// Patterns that the dialling side wants to receive.
    #[prost(string, repeated, tag = "4")]
    pub(crate) receives: Vec<String>,
    /// Patterns that the dialling side will send.
    #[prost(string, repeated, tag = "5")]
    pub(crate) sends: Vec<String>,
    /// Procedures that the dialling side provides.
    #[prost(string, repeated, tag = "6")]
    pub(crate) offers: Vec<String>,
    /// Procedures that the dialling side will call.
    #[prost(string, repeated, tag = "7")]
    pub(crate) calls: Vec<String>,
    /// Id that the dialling side keeps across restarts, or 0 if it has none.
    #[prost(uint64, tag = "8")]
    pub(crate) link_id: u64,
    /// Whether the sender has connected before, and so already has the receiver's earlier retained values.
    #[prost(bool, tag = "9")]
    pub(crate) is_resumed: bool,
    /// Whether the sender wants [echoes](LinkMessage::is_echo). Only the accepting side sets it.
    #[prost(bool, tag = "10")]
    pub(crate) wants_echoes: bool,
    /// Whether the dialling side has removed the link, and connects only to have its queue deleted.
    #[prost(bool, tag = "11")]
    pub(crate) is_removed: bool,
    /// Whether the sender can receive payloads above 1 MiB. Set by the [writer](super::wire::Writer).
    #[prost(bool, tag = "12")]
    pub(crate) accepts_large_messages: bool,
}

/// A message forwarded over a link.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct LinkMessage {
    /// Sequence number. Restarts from 1 whenever [`Hello::run`] changes.
    #[prost(uint64, tag = "1")]
    pub(crate) number: u64,
    #[prost(string, tag = "2")]
    pub(crate) topic: String,
    #[prost(bytes = "bytes", tag = "3")]
    pub(crate) payload: Bytes,
    #[prost(string, tag = "4")]
    pub(crate) content_type: String,
    /// Headers, including the message id and the loop detection path.
    #[prost(message, repeated, tag = "5")]
    pub(crate) headers: Vec<Header>,
    /// Whether the publisher waits for all subscribers to acknowledge.
    #[prost(bool, tag = "6")]
    pub(crate) is_awaited: bool,
    /// Whether the message is retained.
    #[prost(bool, tag = "7")]
    pub(crate) is_retained: bool,
    /// Whether this retained value came from a lookup, and so may be older than the other mesh's value.
    #[prost(bool, tag = "8")]
    pub(crate) is_value: bool,
    /// Whether the topic's retained value was cleared.
    #[prost(bool, tag = "9")]
    pub(crate) is_cleared: bool,
    /// Whether this echoes a retained-value update that the receiver sent and the sender has applied. The
    /// receiver reapplies the update if a concurrent one from the sender has overwritten it.
    #[prost(bool, tag = "10")]
    pub(crate) is_echo: bool,
    /// The [encoded](macula::pubsub::PublicationTime::to_wire) time of publication, or 0.
    #[prost(uint64, tag = "11")]
    pub(crate) time: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Header {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) value: Bytes,
}

/// A call forwarded over a link.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct LinkCall {
    #[prost(uint64, tag = "1")]
    pub(crate) number: u64,
    #[prost(string, tag = "2")]
    pub(crate) procedure: String,
    #[prost(bytes = "bytes", tag = "3")]
    pub(crate) payload: Bytes,
    #[prost(string, tag = "4")]
    pub(crate) content_type: String,
    /// Headers, including the loop detection path.
    #[prost(btree_map = "string, string", tag = "5")]
    pub(crate) headers: BTreeMap<String, String>,
    /// Time remaining until the caller's deadline.
    #[prost(uint64, tag = "6")]
    pub(crate) timeout_ms: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct LinkReply {
    #[prost(uint64, tag = "1")]
    pub(crate) number: u64,
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) payload: Bytes,
    #[prost(string, tag = "3")]
    pub(crate) content_type: String,
    #[prost(btree_map = "string, string", tag = "4")]
    pub(crate) headers: BTreeMap<String, String>,
    /// Set if the call failed.
    #[prost(message, optional, tag = "5")]
    pub(crate) failure: Option<LinkFailure>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct LinkFailure {
    #[prost(string, tag = "1")]
    pub(crate) text: String,
    /// Application error code, or 0 if there is none.
    #[prost(uint32, tag = "2")]
    pub(crate) code: u32,
}

impl Frame {
    /// Decodes a frame. Fields are counted first, to bound the allocation.
    pub(crate) fn read(bytes: Bytes) -> Result<Self, String> {
        let fields = count_fields(&bytes, &PARTS).map_err(|error| error.to_string())?;
        if fields > FIELDS_MAX {
            return Err(format!("a frame has {fields} fields, and at most {FIELDS_MAX} are allowed"));
        }
        Self::decode(bytes).map_err(|error| error.to_string())
    }

    /// Returns whether there is nothing to send.
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns a frame that refuses or closes the link.
    pub(crate) fn refusal(why: &str) -> Self {
        Self { hello: Some(Hello { refusal: why.into(), ..Hello::default() }), ..Self::default() }
    }

    /// Appends the calls, replies and cancellations of another frame.
    pub(crate) fn add(&mut self, Self { calls, answers, cancelled, .. }: Self) {
        self.calls.extend(calls);
        self.answers.extend(answers);
        self.cancelled.extend(cancelled);
    }
}

/// Counts the fields of a message, descending one level into the fields whose tags are in `nested`.
fn count_fields(mut message: &[u8], nested: &[u32]) -> Result<usize, DecodeError> {
    let mut count = 0;
    while !message.is_empty() {
        let (tag, wire_type) = decode_key(&mut message)?;
        let mut value = message;
        skip_field(wire_type, tag, &mut message, DecodeContext::default())?;
        count += 1;
        if wire_type == WireType::LengthDelimited && nested.contains(&tag) {
            let length = decode_varint(&mut value)? as usize;
            count += count_fields(&value[..length], &[])?;
        }
    }
    Ok(count)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(frame: &Frame) -> Result<Frame, String> {
        Frame::read(frame.encode_to_vec().into())
    }

    #[test]
    fn largest_valid_frame_is_decoded() {
        let headers = vec![Header { name: "a".into(), value: "b".into() }; 34];
        let message = LinkMessage {
            number: 1,
            topic: "a".into(),
            payload: "b".into(),
            headers,
            ..LinkMessage::default()
        };
        let frame = Frame { messages: vec![message; 511], taken: (0..100_000).collect(), ..Frame::default() };
        assert_eq!(read(&frame), Ok(frame));
    }

    #[test]
    fn field_limit_covers_nested_messages() {
        let headers = vec![Header::default(); FIELDS_MAX];
        let named: BTreeMap<_, _> = (0..FIELDS_MAX).map(|n| (n.to_string(), String::new())).collect();
        let hello = Hello { sends: vec![String::new(); FIELDS_MAX], ..Hello::default() };
        for frame in [
            Frame { messages: vec![LinkMessage::default(); FIELDS_MAX + 1], ..Frame::default() },
            Frame { messages: vec![LinkMessage { headers, ..LinkMessage::default() }], ..Frame::default() },
            Frame {
                calls: vec![LinkCall { headers: named.clone(), ..LinkCall::default() }],
                ..Frame::default()
            },
            Frame { answers: vec![LinkReply { headers: named, ..LinkReply::default() }], ..Frame::default() },
            Frame { hello: Some(hello), ..Frame::default() },
        ] {
            assert!(read(&frame).is_err_and(|why| why.contains("65537 fields")));
        }
    }
}

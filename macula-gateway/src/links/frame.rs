//! What the two ends of a link tell each other: each message of their WebSocket is a [`Frame`] in Protocol Buffers. Fields are added as the
//! protocol grows, and unknown ones are skipped.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost::{DecodeError, Message as _};

/// Most fields of a frame, with those of its hello, messages, calls and answers. A field of 2 bytes may take some 300 in memory. The fullest
/// frame that a node sends, 511 messages with all the headers that they may have, has a third of this.
const FIELDS_MAX: usize = 65_536;

/// The fields of a [`Frame`] that are messages themselves.
const PARTS: [u32; 4] = [1, 2, 5, 6];

/// Whatever there is to say at the moment; most fields are empty.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Frame {
    /// What both ends say first.
    #[prost(message, optional, tag = "1")]
    pub(super) hello: Option<Hello>,
    /// In the order in which they were published.
    #[prost(message, repeated, tag = "2")]
    pub(super) messages: Vec<Passed>,
    /// Numbers of messages that have reached all who want them.
    #[prost(uint64, repeated, tag = "3")]
    pub(super) taken: Vec<u64>,
    /// Numbers of messages that somebody who wants them did not get.
    #[prost(uint64, repeated, tag = "4")]
    pub(super) missed: Vec<u64>,
    #[prost(message, repeated, tag = "5")]
    pub(super) calls: Vec<Called>,
    #[prost(message, repeated, tag = "6")]
    pub(super) answers: Vec<Answered>,
    /// Numbers of calls whose callers do not wait any more.
    #[prost(uint64, repeated, tag = "7")]
    pub(super) cancelled: Vec<u64>,
}

/// Who dials says all of this; who lets it in answers with `run` or `refusal`.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Hello {
    /// Names the count of this end's messages: it goes on from connection to connection, and ends with the process.
    #[prost(uint64, tag = "1")]
    pub(super) run: u64,
    /// Why there is no link.
    #[prost(string, tag = "2")]
    pub(super) refusal: String,
    /// The realm there that is joined; empty: the door's first one.
    #[prost(string, tag = "3")]
    pub(super) realm: String,
    /// Patterns of the messages that are to come from there.
    #[prost(string, repeated, tag = "4")]
    pub(super) receives: Vec<String>,
    /// Patterns of the messages that will come.
    #[prost(string, repeated, tag = "5")]
    pub(super) sends: Vec<String>,
    /// Procedures that it answers.
    #[prost(string, repeated, tag = "6")]
    pub(super) offers: Vec<String>,
    /// Procedures that it will call.
    #[prost(string, repeated, tag = "7")]
    pub(super) calls: Vec<String>,
}

/// A message of one mesh for the other.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Passed {
    /// Counts from 1 on in each [run](Hello::run).
    #[prost(uint64, tag = "1")]
    pub(super) number: u64,
    #[prost(string, tag = "2")]
    pub(super) topic: String,
    #[prost(bytes = "bytes", tag = "3")]
    pub(super) payload: Bytes,
    #[prost(string, tag = "4")]
    pub(super) content_type: String,
    /// With the message's id, and where it has been.
    #[prost(message, repeated, tag = "5")]
    pub(super) headers: Vec<Header>,
    /// Its publisher waits until all who want it have it.
    #[prost(bool, tag = "6")]
    pub(super) is_awaited: bool,
    /// It is the last value of its topic.
    #[prost(bool, tag = "7")]
    pub(super) is_retained: bool,
    /// The same, and it was looked up: it may be older than what the other mesh has.
    #[prost(bool, tag = "8")]
    pub(super) is_value: bool,
    /// The topic has no value any more.
    #[prost(bool, tag = "9")]
    pub(super) is_cleared: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Header {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) value: Bytes,
}

/// A call of one mesh that the other is to answer.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Called {
    #[prost(uint64, tag = "1")]
    pub(super) number: u64,
    #[prost(string, tag = "2")]
    pub(super) procedure: String,
    #[prost(bytes = "bytes", tag = "3")]
    pub(super) payload: Bytes,
    #[prost(string, tag = "4")]
    pub(super) content_type: String,
    /// With where it has been.
    #[prost(btree_map = "string, string", tag = "5")]
    pub(super) headers: BTreeMap<String, String>,
    /// How much longer its caller waits.
    #[prost(uint64, tag = "6")]
    pub(super) timeout_ms: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Answered {
    #[prost(uint64, tag = "1")]
    pub(super) number: u64,
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) payload: Bytes,
    #[prost(string, tag = "3")]
    pub(super) content_type: String,
    #[prost(btree_map = "string, string", tag = "4")]
    pub(super) headers: BTreeMap<String, String>,
    /// There is no answer, for this reason.
    #[prost(message, optional, tag = "5")]
    pub(super) failure: Option<Failed>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Failed {
    #[prost(string, tag = "1")]
    pub(super) text: String,
    /// The application's own number; 0: none.
    #[prost(uint32, tag = "2")]
    pub(super) code: u32,
}

impl Frame {
    /// Reads what the other end sent, or says what is wrong with it. Fields are counted before memory is taken for them.
    pub(super) fn read(bytes: Bytes) -> Result<Self, String> {
        let fields = count_fields(&bytes, &PARTS).map_err(|error| error.to_string())?;
        if fields > FIELDS_MAX {
            return Err(format!("a frame has {fields} fields, and at most {FIELDS_MAX} are allowed"));
        }
        Self::decode(bytes).map_err(|error| error.to_string())
    }

    /// Whether there is something to say.
    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// That there is no link, or none any more, for this reason.
    pub(super) fn refusal(why: &str) -> Self {
        Self { hello: Some(Hello { refusal: why.into(), ..Hello::default() }), ..Self::default() }
    }

    /// Adds what there is to say about calls.
    pub(super) fn add(&mut self, Self { calls, answers, cancelled, .. }: Self) {
        self.calls.extend(calls);
        self.answers.extend(answers);
        self.cancelled.extend(cancelled);
    }
}

/// Counts the fields of a message, and those of its fields with the tags `nested`.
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
    fn the_fullest_frame_of_a_node_is_read() {
        let headers = vec![Header { name: "a".into(), value: "b".into() }; 34];
        let message =
            Passed { number: 1, topic: "a".into(), payload: "b".into(), headers, ..Passed::default() };
        let frame = Frame { messages: vec![message; 511], taken: (0..100_000).collect(), ..Frame::default() };
        assert_eq!(read(&frame), Ok(frame));
    }

    #[test]
    fn too_many_fields_are_refused_wherever_they_are() {
        let headers = vec![Header::default(); FIELDS_MAX];
        let named: BTreeMap<_, _> = (0..FIELDS_MAX).map(|n| (n.to_string(), String::new())).collect();
        let hello = Hello { sends: vec![String::new(); FIELDS_MAX], ..Hello::default() };
        for frame in [
            Frame { messages: vec![Passed::default(); FIELDS_MAX + 1], ..Frame::default() },
            Frame { messages: vec![Passed { headers, ..Passed::default() }], ..Frame::default() },
            Frame { calls: vec![Called { headers: named.clone(), ..Called::default() }], ..Frame::default() },
            Frame { answers: vec![Answered { headers: named, ..Answered::default() }], ..Frame::default() },
            Frame { hello: Some(hello), ..Frame::default() },
        ] {
            assert!(read(&frame).is_err_and(|why| why.contains("65537 fields")));
        }
    }
}

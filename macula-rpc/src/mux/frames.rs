//! Encoding and decoding of multiplexed calls and their answers.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::{Frame, FrameKind, NodeId, ProtoError, decode, wire};
use prost::Message as _;

use crate::message::{self, Answer, Failure};
use crate::server::host::{Incoming, Shape};
use crate::{CallRequest, Reply};

/// Number of recently decoded call headers that are cached for each stream.
const CACHED_HEADERS_MAX: usize = 8;

const UNARY: Shape = Shape { streamed: false, parts: false };

pub(super) fn calls() -> Frame {
    Frame::new(FrameKind::CALLS, &wire::Calls {}, Bytes::new()).expect("an empty header is within the limit")
}

/// Encodes the part of the header that is the same for repeated calls.
pub(crate) fn call_body(request: &CallRequest) -> Bytes {
    message::call_header(request, UNARY).encode_to_vec().into()
}

/// Builds the header of a [`FrameKind::NUMBERED_CALL`] frame.
pub(super) fn call_header(number: u64, body: Bytes, remaining: Duration) -> wire::NumberedCall {
    let timeout_ms = message::timeout_ms(remaining);
    wire::NumberedCall { number, timeout_ms, call: body, cancelled: false }
}

pub(super) fn cancelled(number: u64) -> Frame {
    let header = wire::NumberedCall { number, cancelled: true, ..wire::NumberedCall::default() };
    Frame::new(FrameKind::NUMBERED_CALL, &header, Bytes::new()).expect("a short header is within the limit")
}

/// The header and payload of a [`FrameKind::NUMBERED_ANSWER`] frame.
pub(super) struct EncodedAnswer {
    pub(super) header: wire::NumberedAnswer,
    pub(super) payload: Bytes,
}

pub(super) fn answer(number: u64, reply: Reply, load: u32, cache_for: Option<Duration>) -> EncodedAnswer {
    let result = message::last_header(&reply, load, cache_for).encode_to_vec().into();
    let header = wire::NumberedAnswer { number, result, failure: Bytes::new() };
    EncodedAnswer { header, payload: reply.payload }
}

pub(super) fn failure(number: u64, failure: Failure, load: u32) -> EncodedAnswer {
    let failure = message::failure_header(failure, load).encode_to_vec().into();
    let header = wire::NumberedAnswer { number, result: Bytes::new(), failure };
    EncodedAnswer { header, payload: Bytes::new() }
}

/// Builds the frame that opens the stream for a large answer. A stream's first frame must arrive quickly,
/// whereas the answer itself may take longer.
pub(super) fn announced(number: u64) -> Frame {
    let header = wire::NumberedAnswer { number, ..wire::NumberedAnswer::default() };
    Frame::new(FrameKind::NUMBERED_ANSWER, &header, Bytes::new()).expect("a short header is within the limit")
}

/// Returns the call number if `frame` announces a large answer.
pub(super) fn read_announced(frame: &Frame) -> Option<u64> {
    let answer: wire::NumberedAnswer = frame.header().ok()?;
    (answer.result.is_empty() && answer.failure.is_empty()).then_some(answer.number)
}

/// Decodes the answers from one peer.
#[derive(Default)]
pub(super) struct AnswerReader {
    /// The most recent result header and its decoded form, to avoid decoding it again.
    cached: Option<(Bytes, Answer)>,
}

impl AnswerReader {
    /// Returns the call number and either the answer or the reason why it is invalid.
    pub(super) fn read(&mut self, frame: Frame) -> Result<(u64, Result<Answer, String>), ProtoError> {
        let wire::NumberedAnswer { number, result, failure } = frame.header()?;
        let answer = if failure.is_empty() {
            self.result(&result).map(|answer| answer.with_payload(frame.into_payload()))
        } else {
            decode(failure).map_err(|error| error.to_string()).map(message::read_failure)
        };
        Ok((number, answer))
    }

    fn result(&mut self, result: &Bytes) -> Result<Answer, String> {
        if let Some((_, answer)) = self.cached.as_ref().filter(|(cached, _)| cached == result) {
            return Ok(answer.clone());
        }
        let header = decode(result.clone()).map_err(|error| error.to_string())?;
        let answer = message::read_result(header, Bytes::new())?;
        // Copy the bytes so that they do not keep the whole packet alive.
        self.cached = Some((Bytes::copy_from_slice(result), answer.clone()));
        Ok(answer)
    }
}

/// A caller's message about a numbered call.
pub(super) enum CallerMessage {
    Call(u64, Result<Incoming, String>),
    Cancelled(u64),
}

/// Decodes the calls from one peer.
pub(super) struct CallReader {
    caller: NodeId,
    /// Recently decoded headers, oldest first.
    cached: Vec<(Bytes, Incoming)>,
}

impl CallReader {
    pub(super) const fn new(caller: NodeId) -> Self {
        Self { caller, cached: Vec::new() }
    }

    pub(super) fn read(&mut self, frame: Frame) -> Result<CallerMessage, ProtoError> {
        let wire::NumberedCall { number, timeout_ms, call, cancelled } = frame.header()?;
        if cancelled {
            return Ok(CallerMessage::Cancelled(number));
        }
        let timeout = Duration::from_millis(timeout_ms.into());
        let incoming = self.incoming(&call).map(|incoming| Incoming {
            payload: frame.into_payload(),
            timeout,
            ..incoming
        });
        Ok(CallerMessage::Call(number, incoming))
    }

    fn incoming(&mut self, call: &Bytes) -> Result<Incoming, String> {
        if let Some((_, incoming)) = self.cached.iter().rev().find(|(cached, _)| cached == call) {
            return Ok(incoming.clone());
        }
        let header: wire::Call = decode(call.clone()).map_err(|error| error.to_string())?;
        if header.streamed || header.parts {
            return Err("a numbered call cannot be streamed".into());
        }
        let permit = Some(Arc::default());
        let incoming = Incoming { permit, ..message::read_call_header(self.caller, header, Bytes::new())? };
        if self.cached.len() == CACHED_HEADERS_MAX {
            self.cached.remove(0);
        }
        // Copy the bytes so that they do not keep the whole packet alive.
        self.cached.push((Bytes::copy_from_slice(call), incoming.clone()));
        Ok(incoming)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_answer(frame: Frame) -> (u64, Result<Answer, String>) {
        AnswerReader::default().read(frame).unwrap()
    }

    const CALLER: NodeId = NodeId::from_bytes([1; 32]);

    fn call(number: u64, body: Bytes, remaining: Duration, payload: Bytes) -> Frame {
        Frame::new(FrameKind::NUMBERED_CALL, &call_header(number, body, remaining), payload).unwrap()
    }

    #[test]
    fn calls_round_trip_through_the_header_cache() {
        let mut reader = CallReader::new(CALLER);
        for n in 0..CACHED_HEADERS_MAX as u64 + 3 {
            let request = CallRequest::new(format!("p.{n}").parse().unwrap()).header("h", "v");
            for payload in ["x", "y"] {
                let timeout = Duration::from_millis(70);
                let frame = call(n, call_body(&request), timeout, payload.into());
                let CallerMessage::Call(number, Ok(incoming)) = reader.read(frame).unwrap() else { panic!() };
                assert_eq!((number, incoming.timeout, incoming.caller), (n, timeout, CALLER));
                assert_eq!(
                    (incoming.procedure.name, incoming.payload),
                    (request.procedure.clone(), payload.into())
                );
                assert_eq!(incoming.headers, request.headers);
            }
        }
        assert_eq!(reader.cached.len(), CACHED_HEADERS_MAX);
    }

    #[test]
    fn invalid_call_is_reported_with_its_number() {
        let mut reader = CallReader::new(CALLER);
        let streamed = wire::Call { procedure: "p".into(), streamed: true, ..Default::default() };
        for body in [Bytes::new(), Bytes::from_static(b"\xff"), streamed.encode_to_vec().into()] {
            let frame = call(7, body, Duration::ZERO, Bytes::new());
            assert!(matches!(reader.read(frame), Ok(CallerMessage::Call(7, Err(_)))));
        }
        assert!(matches!(reader.read(cancelled(8)), Ok(CallerMessage::Cancelled(8))));
        assert!(reader.read(calls()).is_ok_and(|decoded| matches!(decoded, CallerMessage::Call(0, Err(_)))));
    }

    #[test]
    fn cached_reply_header_gets_the_new_payload() {
        let mut reader = AnswerReader::default();
        for (text, load) in [("one", 1), ("two", 1), ("three", 2), ("four", 1)] {
            let EncodedAnswer { header, payload } = answer(5, Reply::new(text).content_type("t"), load, None);
            let frame = Frame::new(FrameKind::NUMBERED_ANSWER, &header, payload).unwrap();
            let Ok((5, Ok(Answer::Last { reply, load: decoded, .. }))) = reader.read(frame) else { panic!() };
            assert_eq!((reply.payload, reply.content_type, decoded), (text.into(), "t".to_owned(), load));
        }
    }

    #[test]
    fn answers_and_failures_round_trip() {
        let frame = |encoded: EncodedAnswer| {
            Frame::new(FrameKind::NUMBERED_ANSWER, &encoded.header, encoded.payload).unwrap()
        };
        let answered = frame(answer(3, Reply::new("five").content_type("t"), 2, None));
        assert_eq!(read_announced(&answered), None);
        let (3, Ok(Answer::Last { reply, load: 2, cache_for: None })) = read_answer(answered) else {
            panic!()
        };
        assert_eq!((reply.payload, reply.content_type), ("five".into(), "t".to_owned()));
        assert_eq!((read_announced(&announced(9)), read_announced(&calls())), (Some(9), Some(0)));
        let failed = frame(failure(4, Failure::BadRequest("why".into()), 0));
        let (4, Ok(Answer::Failure { failure, load: 0 })) = read_answer(failed) else { panic!() };
        assert_eq!(failure, Failure::BadRequest("why".into()));
    }
}

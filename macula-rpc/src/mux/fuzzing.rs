//! Fuzzing entry points for the private decoders. Each function returns whether the input was accepted, and
//! panics if an invariant is violated.

use macula_proto::{Frame, NodeId};

use super::frames::{AnswerReader, CallReader, CallerMessage, read_announced};
use crate::message::{self, Answer, Failure};

const PEER: NodeId = NodeId::from_bytes([1; 32]);

/// Decodes a plain or numbered call, and checks that the header cache does not change the result.
pub fn call(frame: &Frame) -> bool {
    let mut reader = CallReader::new(PEER);
    let mut read = || match reader.read(frame.clone()) {
        Ok(CallerMessage::Call(number, Ok(call))) => {
            Some((number, call.procedure.name, call.content_type, call.headers, call.timeout, call.payload))
        }
        Ok(CallerMessage::Call(_, Err(_)) | CallerMessage::Cancelled(_)) | Err(_) => None,
    };
    let first = read();
    assert_eq!(read(), first);
    message::read_call(PEER, frame.clone()).is_ok() || first.is_some()
}

/// Decodes an answer, and checks that the header cache does not change the result and that re-encoding is
/// stable.
pub fn answer(frame: &Frame) -> bool {
    let mut reader = AnswerReader::default();
    let mut read = || reader.read(frame.clone()).ok().and_then(|(_, answer)| encoded(answer.ok()?));
    let numbered = read();
    assert_eq!(read(), numbered);
    let _ = read_announced(frame);
    let again = |frame: Frame| encoded(message::read_answer(frame).ok()??);
    let Some(once) = again(frame.clone()).or(numbered) else { return false };
    assert_eq!(again(once.clone()), Some(once));
    true
}

/// Encodes an answer. Returns `None` for an unknown failure code, which this version never sends.
fn encoded(answer: Answer) -> Option<Frame> {
    let frame = match answer {
        Answer::Accepted => message::accepted_frame(),
        Answer::Progress(part) => message::progress_frame(part),
        Answer::Last { reply, load, cache_for } => message::last_frame(reply, load, cache_for),
        Answer::Failure { failure: Failure::Unknown { .. }, .. } => return None,
        Answer::Failure { failure, load } => message::failure_frame(failure, load),
    };
    Some(frame.expect("a decoded answer fits in a frame"))
}

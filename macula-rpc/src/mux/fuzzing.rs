//! Private decoders, as fuzzing calls them. Each function panics if a law is broken, and returns whether the input was accepted.

use macula_proto::{Frame, NodeId};

use super::frames::{AnswerReader, CallReader, Said, read_announced};
use crate::message::{self, Answer, Failure};

const PEER: NodeId = NodeId::from_bytes([1; 32]);

/// A call, on a stream of its own or numbered. A reader that remembers a header reads the same as one that does not.
pub fn call(frame: &Frame) -> bool {
    let mut reader = CallReader::new(PEER);
    let mut read = || match reader.read(frame.clone()) {
        Ok(Said::Call(number, Ok(call))) => {
            Some((number, call.procedure.name, call.content_type, call.headers, call.timeout, call.payload))
        }
        Ok(Said::Call(_, Err(_)) | Said::Cancelled(_)) | Err(_) => None,
    };
    let first = read();
    assert_eq!(read(), first);
    message::read_call(PEER, frame.clone()).is_ok() || first.is_some()
}

/// An answer, likewise. It settles on one encoding.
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

/// `None` for a failure of a later version, which this one never sends.
fn encoded(answer: Answer) -> Option<Frame> {
    let frame = match answer {
        Answer::Accepted => message::accepted_frame(),
        Answer::Progress(part) => message::progress_frame(part),
        Answer::Last { reply, load, cache_for } => message::last_frame(reply, load, cache_for),
        Answer::Failure { failure: Failure::Unknown { .. }, .. } => return None,
        Answer::Failure { failure, load } => message::failure_frame(failure, load),
    };
    Some(frame.expect("it came in a frame"))
}

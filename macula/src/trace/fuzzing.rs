//! The decoders of traces, as fuzzing calls them.

use macula_proto::{Frame, FrameKind, wire};

use super::exchange::{Subject, entry_from_wire, entry_to_wire};

/// A question, and the entries of an answer, are the same after they are written and read again.
pub fn trace(frame: &Frame) -> bool {
    if frame.kind() == FrameKind::TRACE_ASK {
        let again = |asked: &wire::TraceAsk| Some(Subject::from_wire(asked)?.to_wire());
        let Some(once) = frame.header().ok().as_ref().and_then(again) else { return false };
        assert_eq!(again(&once), Some(once));
        return true;
    }
    let Ok(told) = frame.header::<wire::TraceTold>() else { return false };
    for entry in told.entries.into_iter().filter_map(entry_from_wire) {
        assert_eq!(entry_from_wire(entry_to_wire(&entry)), Some(entry));
    }
    true
}

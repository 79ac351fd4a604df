//! Fuzzing entry point for the trace decoders.

use macula_proto::{Frame, FrameKind, wire};

use super::query::{Query, entry_from_wire, entry_to_wire};

/// Asserts that the query or response entries in `frame` survive an encoding round trip. Returns whether
/// `frame` could be decoded.
pub fn trace(frame: &Frame) -> bool {
    if frame.kind() == FrameKind::TRACE_ASK {
        let round_trip = |request: &wire::TraceAsk| Some(Query::from_wire(request)?.to_wire());
        let Some(once) = frame.header().ok().as_ref().and_then(round_trip) else { return false };
        assert_eq!(round_trip(&once), Some(once));
        return true;
    }
    let Ok(response) = frame.header::<wire::TraceTold>() else { return false };
    for entry in response.entries.into_iter().filter_map(entry_from_wire) {
        assert_eq!(entry_from_wire(entry_to_wire(&entry)), Some(entry));
    }
    true
}

//! Test vectors for delivery diagnostics.

use super::*;

#[test]
fn frames_of_traces() {
    let asked = wire::TraceAsk { topic: "home.kitchen".into(), ..Default::default() };
    let entry = wire::TraceEntry {
        name: "home.*".into(),
        filter: "json.celsius > 30".into(),
        waiting: 2,
        ..Default::default()
    };
    let told = wire::TraceTold { entries: vec![entry], ..Default::default() };
    let refused = wire::TraceTold { refusal: "no rule allows it".into(), ..Default::default() };
    check_file(
        "trace.txt",
        &[
            frame("trace-ask", "Asks for a topic's subscriptions.", FrameKind::TRACE_ASK, asked, b""),
            frame(
                "trace-told",
                "A subscription with a filter; two messages wait for it.",
                FrameKind::TRACE_TOLD,
                told,
                b"",
            ),
            frame("trace-refused", "Publishing is not allowed.", FrameKind::TRACE_TOLD, refused, b""),
        ],
    );
}

//! Test vectors for delivery diagnostics and remote administration.

use super::*;

#[test]
fn frames_of_the_list_of_sites() {
    let asked = wire::SiteAsk { absent: vec![id_bytes(2)] };
    let sighting = wire::SiteSighting {
        id: id_bytes(2),
        name: "van".into(),
        at_ms: 1_767_312_000_000,
        ..Default::default()
    };
    let told = wire::SiteTold {
        health: 1,
        failed_checks: vec!["disk".into()],
        sightings: vec![sighting],
        ..Default::default()
    };
    check_file(
        "sites.txt",
        &[
            frame("site-ask", "Also asks about one absent node.", FrameKind::SITE_ASK, asked, b""),
            frame("site-told", "A degraded node that has seen that node.", FrameKind::SITE_TOLD, told, b""),
        ],
    );
}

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

#[test]
fn frames_of_remote_administration() {
    check_file(
        "admin.txt",
        &[
            frame("admin-open", "No header and no payload.", FrameKind::ADMIN_OPEN, (), b""),
            frame("admin-opened", "The connection is accepted.", FrameKind::ADMIN_OPENED, (), b""),
            frame("admin-refused", "The reason is `no`.", FrameKind::ADMIN_OPENED, (), b"no"),
            frame("admin-data", "The bytes `GET`.", FrameKind::ADMIN_DATA, (), b"GET"),
            frame("admin-probe", "Any path will do.", FrameKind::ADMIN_PROBE, (), b""),
            frame("admin-probed", "The handshake succeeded.", FrameKind::ADMIN_PROBED, (), b""),
            frame(
                "forward-open",
                "Connection 7 to the service `ssh`.",
                FrameKind::FORWARD,
                wire::Forward { connection: 7, service: "ssh".into(), ..Default::default() },
                b"",
            ),
            frame(
                "policy-offer",
                "All 40 bytes of version and signer are 01.",
                FrameKind::POLICY_OFFER,
                (),
                &[1; 40],
            ),
            frame("policy-request", "Asks for the offered policy.", FrameKind::POLICY, (), b""),
        ],
    );
}

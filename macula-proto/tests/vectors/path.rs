//! Test vectors for relays and hole punching.

use macula_proto::encode_addrs;

use super::*;

fn addr(text: &str) -> Bytes {
    encode_addrs(&[text.parse().unwrap()])
}

#[test]
fn frames_of_paths() {
    let seen = addr("198.51.100.20:4000");
    let nonce = 0x0102_0304_0506_0708;
    let observed = wire::PathObserved { addr: seen.clone() };
    let dial_back = wire::PathDialBack { nonce, ports: vec![4000, 14000] };
    let punch = wire::PathPunch {
        nonce,
        local_addrs: addr("192.168.1.10:4000"),
        seen_addrs: seen.clone(),
        nat: 1,
        hop_limit: 2,
    };
    let introduce = wire::PathIntroduce { issuer: Bytes::from_static(&[0x1d; 32]), chain: Vec::new() };
    let granted = wire::PathAnswer { observed: seen.clone(), ..Default::default() };
    let refused = wire::PathAnswer { observed: seen, refusal: 10, reason: "relaying is switched off".into() };
    check_file(
        "path.txt",
        &[
            frame("path-observed", "198.51.100.20:4000.", FrameKind::PATH_OBSERVED, observed, b""),
            frame("path-dial-back", "Ports 4000 and 14000.", FrameKind::PATH_DIAL_BACK, dial_back, b""),
            frame("path-reserve", "An empty header.", FrameKind::PATH_RESERVE, wire::PathReserve {}, b""),
            frame("path-punch", "Behind a NAT that preserves the port.", FrameKind::PATH_PUNCH, punch, b""),
            frame("path-introduce", "The issuer is 32 times 1d.", FrameKind::PATH_INTRODUCE, introduce, b""),
            frame("path-answer", "The request is granted.", FrameKind::PATH_ANSWER, granted, b""),
            frame("path-answer-refused", "Refusal 10: policy.", FrameKind::PATH_ANSWER, refused, b""),
        ],
    );
}

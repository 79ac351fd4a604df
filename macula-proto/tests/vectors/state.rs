//! Test vectors for shared-state frames. `macula-platform` encodes and tests their payloads.

use macula_proto::FrameKind;

use super::{check_file, frame};

#[test]
fn frames_of_shared_state() {
    check_file(
        "state.txt",
        &[
            frame(
                "state-count",
                "In realm default, the counter `visits` was incremented to 3.",
                FrameKind::STATE,
                (),
                b"\x00\x00\x03\x06visits\x00\x00\x01\x01\x01\x02\x03\x04\x05\x06\x07\x08\x11\x12\x13\x14\x15\x16\x00\x2a\x03\x00",
            ),
            frame(
                "state-add",
                "In realm acme, `ada` was added to the set `present`; the other replicas were notified.",
                FrameKind::STATE,
                (),
                b"\x04acme\x00\x04\x07present\x01\x00\x02\x00\x01\x04\x03ada\x01\x01\x02\x03\x04\x05\x06\x07\x08\x11\x12\x13\x14\x15\x16\x00\x2a\x01\x00\x00",
            ),
            frame(
                "state-save",
                "Asks the receiver to confirm with 7 once all earlier messages are on disk.",
                FrameKind::STATE,
                (),
                b"\x00\x02\x07",
            ),
        ],
    );
}

#[test]
fn frames_of_blobs() {
    let stored =
        frame("blob-stored", "Confirms that an offered blob is on disk.", FrameKind::STATE_BLOB, (), b"\x02");
    check_file("blob.txt", &[stored]);
}

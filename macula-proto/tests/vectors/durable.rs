//! Test vectors for durable subscriptions.

use super::*;

#[test]
fn frames_of_durable_subscriptions() {
    let definition = wire::DurableDefinition {
        name: "archive".into(),
        patterns: vec!["meter.#".into()],
        ..Default::default()
    };
    let entry = wire::DurableListEntry {
        id: 7,
        expiry_secs: 86_400,
        definition: definition.encode_to_vec().into(),
        ..Default::default()
    };
    let list = wire::DurableList { version: 2, entries: vec![entry], ..Default::default() };
    let signed = seal(&SecretKey::from_seed([1; 32]), Domain::DURABLE, list.encode_to_vec().into());
    let announcement = wire::DurableAnnouncement {
        signed: signed.encode_to_vec().into(),
        absent_secs: 60,
        ..Default::default()
    };
    let message = wire::DurableMessage {
        topic: "meter.kitchen".into(),
        payload: "21.5".into(),
        is_acknowledged: true,
        ..Default::default()
    };
    let entry = wire::DurableEntry {
        run: 9,
        sequence: 5,
        ordinal: 3,
        message: message.encode_to_vec().into(),
        ..Default::default()
    };
    check_file(
        "durable.txt",
        &[
            frame(
                "durable-digest",
                "Opens a comparison.",
                FrameKind::DURABLE_DIGEST,
                wire::DurableDigest { sum: 0x0102_0304_0506_0708, ..Default::default() },
                b"",
            ),
            frame(
                "durable-announce",
                "Seed 01 has the subscription `archive` to `meter.#`, and has been absent for a minute.",
                FrameKind::DURABLE_ANNOUNCE,
                (),
                announcement.encode_to_vec().leak(),
            ),
            frame(
                "durable-open",
                "Opens the stream for that subscription.",
                FrameKind::DURABLE_OPEN,
                wire::DurableOpen { subscription: 7, ..Default::default() },
                b"",
            ),
            frame(
                "durable-batch",
                "The third message that matched, uncompressed.",
                FrameKind::DURABLE_BATCH,
                wire::DurableBatch::default(),
                entry.encode_length_delimited_to_vec().leak(),
            ),
            frame(
                "durable-stored",
                "The first batch is on disk.",
                FrameKind::DURABLE_STORED,
                wire::DurableStored { batches: 1, ..Default::default() },
                b"",
            ),
        ],
    );
}

//! Entry points for the fuzz targets.

use bytes::Bytes;
use macula_proto::{Frame, FrameKind, SecretKey, decode, wire};

use crate::forward::Batch;
use crate::interest::{Amendment, Announcement};
use crate::message::Content;

/// Decodes the payload of a batch or an announcement, and returns whether it is valid.
///
/// # Panics
/// If an accepted announcement does not survive being stored and loaded.
pub fn frame(frame: &Frame) -> bool {
    let payload = frame.payload().clone();
    match frame.kind() {
        FrameKind::DURABLE_BATCH => Batch::uncompressed(payload)
            .decode()
            .is_some_and(|entries| entries.iter().all(|entry| Content::decode(&entry.message).is_some())),
        FrameKind::DURABLE_ANNOUNCE => {
            let parse = |encoded| Announcement::parse(decode(encoded).ok()?);
            let received = complete_amendment(payload.clone()).or_else(|| parse(payload));
            let Some(stored) = received.map(|announcement| announcement.encode()) else { return false };
            assert_eq!(parse(stored.clone().into()).map(|loaded| loaded.encode()), Some(stored));
            true
        }
        _ => false,
    }
}

/// Decodes an amendment, and completes it from a fixed list.
fn complete_amendment(payload: Bytes) -> Option<Announcement> {
    let amendment = Amendment::parse(&decode(payload).ok()?)?;
    let list = wire::DurableList {
        version: 1,
        entries: vec![wire::DurableListEntry::default(); 2],
        ..Default::default()
    };
    amendment.complete(&Announcement::sign(&SecretKey::from_seed([1; 32]), &list)?)
}

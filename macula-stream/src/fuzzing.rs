//! Entry points for the fuzz targets.

use macula_proto::{Frame, FrameKind, decode};

use crate::forward::Batch;
use crate::interest::Announcement;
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
            let Some(stored) = parse(payload).map(|announcement| announcement.encode()) else { return false };
            assert_eq!(parse(stored.clone().into()).map(|loaded| loaded.encode()), Some(stored));
            true
        }
        _ => false,
    }
}

//! Frees the space of delivered entries on a disk that is completely full.
//!
//! A log file is normally deleted once a newer one has a checkpoint, but that needs room for all pending writes. Instead,
//! the newest log file is rewritten without its delivered entries, in the space of a small reserve file.

use std::collections::BTreeMap;
use std::io;

use super::disk::Disk;
use super::frame::{LogFileContent, Scanner};
use super::record::{Change, ReaderId, State, Tag};

pub(super) const RESERVE_FILE: &str = "reserve";
/// Size of the reserve. It is created once the newest log file is larger.
pub(super) const RESERVE_BYTES: u64 = 256 * 1024;

/// Creates the reserve file, or leaves none.
pub(super) fn create_reserve(disk: &dyn Disk) -> io::Result<()> {
    // Random content takes up its size on a compressing file system too.
    let mut content = vec![0; RESERVE_BYTES as usize];
    rand::fill(&mut content[..]);
    let created = disk.create(RESERVE_FILE).and_then(|()| disk.write(RESERVE_FILE, 0, &content));
    created.inspect_err(|_| _ = disk.remove(RESERVE_FILE))
}

/// Returns content that is equivalent to a log file of `bytes`: the entries after the `cursors`, and a checkpoint of the
/// state at its end. Returns `None` if the log file is damaged, or if half of it is still needed.
pub(super) fn without_delivered(
    disk: &dyn Disk,
    file: LogFileContent,
    bytes: u64,
    cursors: &BTreeMap<ReaderId, u64>,
) -> io::Result<Option<Vec<u8>>> {
    let is_needed = |tag: &Tag| cursors.get(&tag.reader).is_some_and(|at| *at < tag.offset.index);
    let mut scanner = Scanner::new(disk, file, 0);
    let mut state = State::default();
    let mut content = Vec::new();
    while let Some(change) = scanner.next()? {
        if scanner.has_skipped || content.len() as u64 > bytes / 2 {
            return Ok(None);
        }
        state.replay(&change);
        if let Change::Entry(mut entry) = change {
            entry.tags.retain(is_needed);
            if !entry.tags.is_empty() {
                file.frame(&Change::Entry(entry).to_record(), &mut content);
            }
        }
    }
    file.frame(&Change::Checkpoint(state).to_record(), &mut content);
    Ok((scanner.position == bytes && content.len() as u64 <= bytes / 2).then_some(content))
}

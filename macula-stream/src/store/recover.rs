//! Rebuilds the state from the files at startup, by replaying the log from its newest checkpoint.

use std::collections::BTreeMap;
use std::io;

use super::disk::Disk;
use super::files::{Files, STAGING_FILE};
use super::frame::{LogFileContent, Scanner};
use super::record::{Change, FORMAT_VERSION, State};

pub(super) struct Recovered {
    pub(super) files: Files,
    pub(super) state: State,
    /// Whether the last log file has a checkpoint and can therefore be appended to.
    pub(super) can_append: bool,
}

pub(super) fn recover(disk: Box<dyn Disk>) -> io::Result<Recovered> {
    let mut log_files = BTreeMap::new();
    let mut sizes = BTreeMap::new();
    for (name, bytes) in disk.list()? {
        if let Some(file) = LogFileContent::parse(&name) {
            log_files.insert(file.number, file);
            sizes.insert(file.number, bytes);
        } else if name == STAGING_FILE {
            disk.remove(&name)?;
        }
    }

    // Newest first. This is a single log file, unless a crash interrupted its creation.
    let mut replay: Vec<(u64, Vec<Change>)> = Vec::new();
    let mut checkpointed = None;
    for (number, file) in log_files.iter().rev() {
        let (changes, bytes) = read_log_file(&*disk, *file, replay.is_empty())?;
        if replay.is_empty() {
            disk.truncate(&file.name(), bytes)?;
            // After a process crash, the end of the file may still be only in the page cache.
            disk.sync(&file.name())?;
            disk.sync_names()?;
            sizes.insert(*number, bytes);
        }
        checkpointed =
            changes.iter().any(|change| matches!(change, Change::Checkpoint(_))).then_some(*number);
        replay.push((*number, changes));
        if checkpointed.is_some() {
            break;
        }
    }
    let Some(checkpointed) = checkpointed else {
        set_aside(&*disk, &log_files, &sizes)?;
        let files = Files::new(disk, BTreeMap::new(), 0, 0);
        return Ok(Recovered { files, state: State::default(), can_append: false });
    };

    let can_append = replay.len() == 1;
    let mut state = State::default();
    for (number, changes) in replay.into_iter().rev() {
        state.log_files.entry(number).or_default();
        changes.iter().for_each(|change| state.replay(change));
    }
    if state.version > FORMAT_VERSION {
        let problem = format!("format version {} requires a newer release of Macula", state.version);
        return Err(io::Error::new(io::ErrorKind::InvalidData, problem));
    }
    match_files(&mut state, &sizes);
    let last_bytes = sizes.values().next_back().copied().unwrap_or_default();
    Ok(Recovered { files: Files::new(disk, log_files, checkpointed, last_bytes), state, can_append })
}

/// Returns the records of a log file and the position at which they end.
///
/// A power failure can leave holes in the unsynced tail of the last log file. Records after such a hole are
/// discarded, because keeping them would mark the missing messages as received. Corruption elsewhere is skipped
/// and reported to subscribers as a gap.
fn read_log_file(disk: &dyn Disk, file: LogFileContent, is_last: bool) -> io::Result<(Vec<Change>, u64)> {
    let mut scanner = Scanner::new(disk, file, 0);
    let mut changes = Vec::new();
    let mut end = 0;
    // Record count and byte position at the first corruption that could be a torn write.
    let mut torn = None;
    while let Some(change) = scanner.next()? {
        if scanner.has_skipped {
            torn.get_or_insert((changes.len(), end));
        }
        if (!is_last || matches!(change, Change::Synced(_))) && torn.take().is_some() {
            tracing::error!(file = %file.name(), "skipped corrupt data in the log of durable messages");
        }
        changes.push(change);
        end = scanner.position;
    }
    let (records, bytes) = torn.unwrap_or((changes.len(), end));
    changes.truncate(records);
    Ok((changes, bytes))
}

/// Reconciles the log file metadata with files deleted or compacted since the checkpoint.
fn match_files(state: &mut State, sizes: &BTreeMap<u64, u64>) {
    for (number, bytes) in sizes {
        state.log_files.entry(*number).or_default().bytes = *bytes;
    }
    let missing: Vec<u64> = state.log_files.keys().copied().filter(|at| !sizes.contains_key(at)).collect();
    for number in missing {
        state.log_files.entry(number).or_default().bytes = 0;
        state.merge_into_previous(number);
    }
}

/// Renames the files of a log that has no valid checkpoint, so that a new log can be started.
fn set_aside(
    disk: &dyn Disk,
    log_files: &BTreeMap<u64, LogFileContent>,
    sizes: &BTreeMap<u64, u64>,
) -> io::Result<()> {
    for (number, file) in log_files {
        let name = file.name();
        if sizes[number] == 0 {
            disk.remove(&name)?;
        } else {
            tracing::error!(
                file = %name,
                "the log of durable messages is corrupt, so its subscriptions and messages are lost; \
                 renamed the file to *.damaged"
            );
            disk.rename(&name, &format!("{name}.damaged"))?;
        }
    }
    Ok(())
}

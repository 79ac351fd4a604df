//! The log file, with one JSON document per line. Each append is synced to disk.

use std::collections::BTreeSet;
use std::fs::{File, OpenOptions};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use crate::Event;

/// An append-only file of events.
pub(crate) struct LogFile {
    path: PathBuf,
    file: File,
    /// Length of the valid part of the file.
    end_bytes: u64,
    /// Offset of the next event, which equals the number of events.
    next: u64,
    ids: BTreeSet<String>,
}

impl LogFile {
    /// Opens or creates the log and indexes its events.
    ///
    /// An unterminated last line is the result of a crash during a write. That event was never acknowledged,
    /// so the line is truncated.
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?;
        let mut log = Self { path: path.to_owned(), file, end_bytes: 0, next: 0, ids: BTreeSet::new() };
        let mut lines = BufReader::new(File::open(path)?);
        let mut line = String::new();
        while lines.read_line(&mut line)? > 0 && line.ends_with('\n') {
            let event: Event = serde_json::from_str(&line)?;
            if event.offset != log.next {
                let message = format!("expected event {}, found event {}", log.next, event.offset);
                return Err(io::Error::new(io::ErrorKind::InvalidData, message));
            }
            log.ids.insert(event.id);
            log.next += 1;
            log.end_bytes += line.len() as u64;
            line.clear();
        }
        log.file.set_len(log.end_bytes)?;
        log.file.seek(SeekFrom::Start(log.end_bytes))?;
        Ok(log)
    }

    /// Appends an event and syncs it to disk. Returns `None` if an event with this `id` already exists. On
    /// error, the event is not added.
    pub(crate) fn append(&mut self, topic: &str, id: &str, text: String) -> io::Result<Option<Event>> {
        if self.ids.contains(id) {
            return Ok(None);
        }
        let event = Event { offset: self.next, topic: topic.to_owned(), id: id.to_owned(), text };
        let mut line = serde_json::to_vec(&event)?;
        line.push(b'\n');
        if let Err(error) = self.file.write_all(&line).and_then(|()| self.file.sync_data()) {
            // Roll back a partial write. If that fails too, the file's contents are unknown and the process
            // must exit.
            self.file.set_len(self.end_bytes)?;
            self.file.seek(SeekFrom::Start(self.end_bytes))?;
            return Err(error);
        }
        self.end_bytes += line.len() as u64;
        self.next += 1;
        self.ids.insert(event.id.clone());
        Ok(Some(event))
    }

    pub(crate) const fn next(&self) -> u64 {
        self.next
    }

    /// Returns the part of the file that is safe to read now.
    pub(crate) fn extent(&self) -> Extent {
        Extent { path: self.path.clone(), end_bytes: self.end_bytes }
    }
}

/// The prefix of a log file that contains only complete, synced events.
pub(crate) struct Extent {
    path: PathBuf,
    end_bytes: u64,
}

/// An independent read position in the log file.
pub(crate) struct Cursor {
    at_bytes: u64,
    /// Offset of the first event to return.
    from: u64,
}

impl Cursor {
    pub(crate) const fn new(from: u64) -> Self {
        Self { at_bytes: 0, from }
    }

    /// Reads up to `events_max` events from `extent`. Returns an empty list at the end.
    pub(crate) fn read(&mut self, extent: &Extent, events_max: usize) -> io::Result<Vec<Event>> {
        let mut file = File::open(&extent.path)?;
        file.seek(SeekFrom::Start(self.at_bytes))?;
        let mut lines = BufReader::new(file.take(extent.end_bytes - self.at_bytes));
        let mut events = Vec::new();
        let mut line = String::new();
        while events.len() < events_max && lines.read_line(&mut line)? > 0 {
            self.at_bytes += line.len() as u64;
            let event: Event = serde_json::from_str(&line)?;
            if event.offset >= self.from {
                events.push(event);
            }
            line.clear();
        }
        Ok(events)
    }
}

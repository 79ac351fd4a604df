//! One file of a snapshot, with the blocks that were overwritten since.

use std::fs::{File, Metadata};
use std::io::{self, ErrorKind, Read};
use std::ops::Range;
use std::path::PathBuf;

use macula_files::sys::{FileId, read_exact_at, write_all_at};
use parking_lot::Mutex;

/// Unit in which old content is saved, which is the page size of the databases.
const BLOCK_BYTES: u64 = 4_096;

/// The content of a file at the instant of its snapshot.
#[derive(Debug)]
pub struct SnapshotFile<'a>(pub(super) &'a Frozen);

#[derive(Debug)]
pub(super) struct Frozen {
    pub(super) id: FileId,
    metadata: Metadata,
    content: Mutex<Content>,
}

/// The file that the writers use.
#[derive(Debug)]
pub(super) enum Original {
    /// A hard link, which is opened on first use.
    Linked(PathBuf),
    Open(File),
    /// The file has been read to its end.
    Closed,
}

#[derive(Debug)]
struct Content {
    original: Original,
    /// Number of bytes that have been read, and so need not be preserved.
    position: u64,
    saved_path: PathBuf,
    /// A sparse file with the saved blocks at their original offsets.
    saved: Option<File>,
    /// Whether each block is in `saved`. Empty until the first one is.
    is_saved: Vec<bool>,
    /// The reason why a block could not be saved.
    failure: Option<io::Error>,
}

impl SnapshotFile<'_> {
    /// Returns the file's size, mode and times at the instant of the snapshot.
    pub const fn metadata(&self) -> &Metadata {
        &self.0.metadata
    }

    #[cfg(all(test, unix))]
    pub(super) fn skip_to(&self, position: u64) {
        self.0.content.lock().position = position;
    }
}

impl Read for SnapshotFile<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.content.lock().read(buffer, self.0.metadata.len())
    }
}

impl Frozen {
    pub(super) const fn new(original: Original, id: FileId, metadata: Metadata, saved_path: PathBuf) -> Self {
        let content =
            Content { original, position: 0, saved_path, saved: None, is_saved: Vec::new(), failure: None };
        Self { id, metadata, content: Mutex::new(content) }
    }

    /// Saves the unread blocks that overlap `bytes`, unless they are saved already.
    pub(super) fn preserve(&self, bytes: Range<u64>) {
        let mut content = self.content.lock();
        let length = self.metadata.len();
        let needed = bytes.start.max(content.position)..bytes.end.min(length);
        if needed.is_empty() || content.failure.is_some() {
            return;
        }
        let mut blocks = needed.start / BLOCK_BYTES..needed.end.div_ceil(BLOCK_BYTES);
        if let Err(error) = blocks.try_for_each(|block| content.save(block, length)) {
            // The disk may be full, and the writer needs the space more.
            let _ = content.saved.take().map(|saved| saved.set_len(0));
            content.failure = Some(error);
        }
    }
}

impl Content {
    fn save(&mut self, block: u64, length: u64) -> io::Result<()> {
        if self.has_saved(block) {
            return Ok(());
        }
        let start = block * BLOCK_BYTES;
        let mut buffer = [0; BLOCK_BYTES as usize];
        let old = &mut buffer[..BLOCK_BYTES.min(length - start) as usize];
        self.original.read_exact_at(old, start)?;
        let saved = match &self.saved {
            Some(saved) => saved,
            None => self.saved.insert(File::create_new(&self.saved_path)?),
        };
        write_all_at(saved, old, start)?;
        self.is_saved.resize(length.div_ceil(BLOCK_BYTES) as usize, false);
        self.is_saved[block as usize] = true;
        Ok(())
    }

    fn has_saved(&self, block: u64) -> bool {
        self.is_saved.get(block as usize) == Some(&true)
    }

    /// Reads consecutive blocks that are either all saved or all unchanged.
    fn read(&mut self, buffer: &mut [u8], length: u64) -> io::Result<usize> {
        if let Some(failure) = &self.failure {
            let message = format!("cannot preserve the blocks that are being overwritten: {failure}");
            return Err(io::Error::new(failure.kind(), message));
        }
        let first = self.position / BLOCK_BYTES;
        let is_saved = self.has_saved(first);
        let end = length.min(self.position + buffer.len() as u64);
        let other = (first + 1..end.div_ceil(BLOCK_BYTES)).find(|block| self.has_saved(*block) != is_saved);
        let end = other.map_or(end, |block| block * BLOCK_BYTES);
        let buffer = &mut buffer[..(end - self.position) as usize];
        match self.saved.as_ref().filter(|_| is_saved) {
            Some(saved) => read_exact_at(saved, buffer, self.position)?,
            None => self.original.read_exact_at(buffer, self.position)?,
        }
        self.position = end;
        if end == length {
            self.original = Original::Closed;
        }
        Ok(buffer.len())
    }
}

impl Original {
    fn read_exact_at(&mut self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        if let Self::Linked(path) = self {
            *self = Self::Open(File::open(path)?);
        }
        let Self::Open(file) = self else { return Ok(()) };
        read_exact_at(file, buffer, offset).map_err(|error| match error.kind() {
            ErrorKind::UnexpectedEof => io::Error::other("the file was truncated while it was being read"),
            _ => error,
        })
    }
}

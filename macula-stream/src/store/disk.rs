//! File system abstraction for the log, and its directory-backed implementation.

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::path::PathBuf;

use macula_files::sys::{DiskSpace, private_options, rename, sync_data, sync_directory};

const SECTOR_BYTES: usize = 512;

/// A flat directory of files. Changes may be lost in a power cut until they are synced.
pub(crate) trait Disk: Send + 'static {
    /// Returns the name and size of each file.
    fn list(&self) -> io::Result<Vec<(String, u64)>>;

    /// Reads `bytes` bytes, or fewer at the end of the file.
    fn read(&self, name: &str, position: u64, bytes: usize) -> io::Result<Vec<u8>>;

    /// Creates an empty file, replacing any existing file with that name.
    fn create(&self, name: &str) -> io::Result<()>;

    fn write(&self, name: &str, position: u64, bytes: &[u8]) -> io::Result<()>;

    fn truncate(&self, name: &str, bytes: u64) -> io::Result<()>;

    /// Flushes a file's contents to stable storage.
    fn sync(&self, name: &str) -> io::Result<()>;

    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    fn remove(&self, name: &str) -> io::Result<()>;

    /// Syncs the directory, so that file creations, renames and removals survive a power failure.
    fn sync_names(&self) -> io::Result<()>;

    /// Returns the free space, or `None` if it is unlimited or unknown.
    fn free_bytes(&self) -> Option<u64>;

    /// Returns whether a sync costs more if it has extended the file.
    fn has_metadata_journal(&self) -> bool {
        false
    }
}

/// A file system directory, created lazily when the first file is written.
///
/// Files are reopened for each operation so that writes fail if the directory is deleted. With a cached handle,
/// they would silently go to an unlinked file and be lost on restart.
pub(crate) struct Directory(pub(crate) PathBuf);

impl Directory {
    fn open_for_writing(&self, name: &str) -> io::Result<File> {
        File::options().write(true).open(self.0.join(name))
    }
}

impl Disk for Directory {
    fn list(&self) -> io::Result<Vec<(String, u64)>> {
        let entries = match fs::read_dir(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let describe = |entry: io::Result<fs::DirEntry>| {
            let entry = entry?;
            // On Windows, the size in a directory entry can be out of date.
            let bytes = fs::symlink_metadata(entry.path())?.len();
            Ok((entry.file_name().to_string_lossy().into_owned(), bytes))
        };
        entries.map(describe).collect()
    }

    fn read(&self, name: &str, position: u64, bytes: usize) -> io::Result<Vec<u8>> {
        let mut file = File::open(self.0.join(name))?;
        let available = file.metadata()?.len().saturating_sub(position);
        let mut content = vec![0; available.min(bytes as u64) as usize];
        let Err(error) = read_at(&mut file, position, &mut content) else { return Ok(content) };
        // Bad sectors and file system checksums cause errors rather than wrong data. Replace those sectors with
        // zeros, which the scanner skips. If nothing is readable, the whole device may be failing temporarily.
        let mut is_readable = false;
        for (sector, position) in content.chunks_mut(SECTOR_BYTES).zip((position..).step_by(SECTOR_BYTES)) {
            match read_at(&mut file, position, sector) {
                Ok(()) => is_readable = true,
                Err(_) => sector.fill(0),
            }
        }
        if is_readable { Ok(content) } else { Err(error) }
    }

    fn create(&self, name: &str) -> io::Result<()> {
        if !self.0.is_dir() {
            fs::create_dir(&self.0)?;
            self.0.parent().map_or(Ok(()), sync_directory)?;
        }
        private_options().write(true).create(true).truncate(true).open(self.0.join(name)).map(drop)
    }

    fn write(&self, name: &str, position: u64, bytes: &[u8]) -> io::Result<()> {
        let mut file = self.open_for_writing(name)?;
        file.seek(SeekFrom::Start(position))?;
        file.write_all(bytes)
    }

    fn truncate(&self, name: &str, bytes: u64) -> io::Result<()> {
        self.open_for_writing(name)?.set_len(bytes)
    }

    fn sync(&self, name: &str) -> io::Result<()> {
        sync_data(&self.open_for_writing(name)?)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        rename(&self.0.join(from), &self.0.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.0.join(name))
    }

    fn sync_names(&self) -> io::Result<()> {
        sync_directory(&self.0)
    }

    fn free_bytes(&self) -> Option<u64> {
        self.0.ancestors().find_map(|path| DiskSpace::of(path).ok())?.known_free_bytes()
    }

    fn has_metadata_journal(&self) -> bool {
        true
    }
}

fn read_at(file: &mut File, position: u64, content: &mut [u8]) -> io::Result<()> {
    file.seek(SeekFrom::Start(position))?;
    file.read_exact(content)
}

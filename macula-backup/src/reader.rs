//! Reads and verifies an archive in one pass.
//!
//! This accepts only what the writer produces. `tar::Archive` would accept more, buffer names of any length, and
//! report a truncated file like a damaged one.

use std::io::{self, BufReader, ErrorKind, Read};
use std::path::{Component, Path, PathBuf};

use flate2::read::MultiGzDecoder;
use macula_config::data_dir::is_transient;
use sha2::{Digest as _, Sha256};
use tar::{EntryType, Header};

use super::format::{BUFFER_BYTES, CHECKSUMS, DATA, MANIFEST, ROOT, checksum_line};
use super::{BackupError, Manifest};
use crate::sys;

/// The unit of a tar archive.
const BLOCK_BYTES: usize = 512;

const NAME_BYTES_MAX: u64 = 4_096;
const MANIFEST_BYTES_MAX: u64 = 1 << 20;

const GZIP_SIGNATURE: &[u8] = b"\x1f\x8b";

/// The first bytes of files that are likely to be passed by mistake, each with its description.
const SIGNATURES: [(&[u8], &str); 7] = [
    (b"\x28\xb5\x2f\xfd", "it is compressed with zstd, so decompress it first"),
    (b"\xfd7zXZ", "it is compressed with xz, so decompress it first"),
    (b"BZh", "it is compressed with bzip2, so decompress it first"),
    (b"PK\x03\x04", "it is a zip file, so extract the backup from it first"),
    (b"-----BEGIN CERTIFICATE", "it is a PEM file; `macula_ctl mesh import` installs an exported authority"),
    (b"\xff\xfe", "it is UTF-16 text, such as `>` writes in Windows PowerShell"),
    (b"\xef\xbb\xbf", "it was saved as text"),
];

/// A backup whose manifest has been read.
pub struct BackupReader<'a> {
    input: Input<'a>,
    manifest: Manifest,
    /// The expected content of [`CHECKSUMS`] so far.
    checksums: Vec<u8>,
}

/// A receiver of a backup's files, which are unverified until the reader returns.
pub(crate) trait Extractor {
    /// Begins the file at a relative path that stays within its directory.
    fn begin(&mut self, path: &Path) -> Result<(), BackupError>;
    fn write(&mut self, bytes: &[u8]) -> Result<(), BackupError>;
    fn finish(&mut self, entry: &Entry) -> Result<(), BackupError>;
}

/// The header of a file in the archive.
pub(crate) struct Entry {
    /// The path below [`ROOT`].
    name: PathBuf,
    pub(crate) bytes: u64,
    pub(crate) mode: u32,
    pub(crate) modified_secs: u64,
}

struct Input<'a> {
    reader: BufReader<Box<dyn Read + 'a>>,
    position: u64,
}

impl<'a> BackupReader<'a> {
    /// Reads the manifest at the start of a backup, which may be compressed with gzip. All methods block on I/O.
    ///
    /// # Errors
    /// [`BackupError`] if the input is not a backup, or if its start is unusable.
    pub fn open(input: impl Read + 'a) -> Result<Self, BackupError> {
        let (mut start, mut input) = peek(Box::new(input))?;
        if start.starts_with(GZIP_SIGNATURE) {
            (start, input) = peek(Box::new(MultiGzDecoder::new(input)))?;
        }
        check_start(&start)?;
        let mut input = Input { reader: BufReader::with_capacity(BUFFER_BYTES, input), position: 0 };
        let entry = input.entry()?;
        let json = input.small_content(entry.bytes, MANIFEST_BYTES_MAX)?;
        let checksums = checksum_line(&entry.name, Sha256::new_with_prefix(&json));
        Ok(Self { input, manifest: Manifest::parse(&json)?, checksums })
    }

    /// Returns the description of the backup, which has not been verified yet.
    pub const fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Reads the rest of the backup, and checks that it is intact and that this release can restore it.
    ///
    /// # Errors
    /// [`BackupError::Truncated`], [`BackupError::Damaged`], [`BackupError::Newer`] or [`BackupError::Stream`].
    pub fn verify(self) -> Result<Manifest, BackupError> {
        self.read(None)
    }

    /// Like [`verify`](Self::verify), but also accepts a backup that only a later release can restore.
    ///
    /// # Errors
    /// [`BackupError::Truncated`], [`BackupError::Damaged`] or [`BackupError::Stream`].
    pub fn verify_integrity(self) -> Result<Manifest, BackupError> {
        self.read_files(None)
    }

    pub(crate) fn read(self, extractor: Option<&mut dyn Extractor>) -> Result<Manifest, BackupError> {
        let manifest = self.read_files(extractor)?;
        manifest.check_release()?;
        Ok(manifest)
    }

    fn read_files(mut self, mut extractor: Option<&mut dyn Extractor>) -> Result<Manifest, BackupError> {
        let mut files = 0;
        let last = loop {
            let entry = self.input.entry()?;
            if entry.name == Path::new(CHECKSUMS) {
                break entry;
            }
            let path = entry.data_path()?;
            let mut hash = Sha256::new();
            extractor.as_mut().map_or(Ok(()), |it| it.begin(path))?;
            self.input.content(entry.bytes, &mut |bytes| {
                hash.update(bytes);
                extractor.as_mut().map_or(Ok(()), |it| it.write(bytes))
            })?;
            extractor.as_mut().map_or(Ok(()), |it| it.finish(&entry))?;
            self.checksums.extend(checksum_line(&entry.name, hash));
            files += 1;
        };
        if last.bytes != self.checksums.len() as u64 {
            return Err(BackupError::Damaged("its files are not those in its list of checksums".into()));
        }
        compare(&self.checksums, &self.input.small_content(last.bytes, last.bytes)?)?;
        if files != self.manifest.files {
            return Err(BackupError::Damaged(format!("it has {files} of {} files", self.manifest.files)));
        }
        self.input.end()?;
        Ok(self.manifest)
    }
}

impl std::fmt::Debug for BackupReader<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BackupReader").field("manifest", &self.manifest).finish_non_exhaustive()
    }
}

/// Returns the first block of `input`, and a reader that starts with it again.
fn peek<'a>(mut input: Box<dyn Read + 'a>) -> Result<(Vec<u8>, Box<dyn Read + 'a>), BackupError> {
    let mut start = Vec::new();
    input.by_ref().take(BLOCK_BYTES as u64).read_to_end(&mut start).map_err(|error| read_error(error, 0))?;
    Ok((start.clone(), Box::new(io::Cursor::new(start).chain(input))))
}

/// Converts an error at `position`, which may come from the decompression.
fn read_error(error: io::Error, position: u64) -> BackupError {
    match error.kind() {
        _ if error.raw_os_error().is_some() => BackupError::Stream(error),
        ErrorKind::UnexpectedEof => BackupError::Truncated(position),
        ErrorKind::InvalidInput | ErrorKind::InvalidData => {
            BackupError::Damaged(format!("its data cannot be decoded: {error}"))
        }
        _ => BackupError::Stream(error),
    }
}

/// Fails unless the first block, which may be incomplete, has the name of the manifest.
fn check_start(start: &[u8]) -> Result<(), BackupError> {
    let name = format!("{ROOT}/{MANIFEST}\0");
    if !start.is_empty() && start.iter().zip(name.as_bytes()).all(|(found, expected)| found == expected) {
        return Ok(());
    }
    let known = SIGNATURES.iter().find(|(signature, _)| start.starts_with(signature));
    Err(BackupError::Foreign(match known {
        Some((_, description)) => description,
        None if start.is_empty() => "it is empty",
        None if start.get(257..262) == Some(b"ustar") => {
            "it is a tar archive that does not begin with a manifest"
        }
        None => "it is not a tar archive",
    }))
}

/// Compares two lists of checksums, and names the first file that differs.
fn compare(computed: &[u8], stored: &[u8]) -> Result<(), BackupError> {
    let is_newline = |byte: &u8| *byte == b'\n';
    let mut pairs = computed.split_inclusive(is_newline).zip(stored.split_inclusive(is_newline));
    let Some((line, _)) = pairs.find(|(computed, stored)| computed != stored) else { return Ok(()) };
    let line = String::from_utf8_lossy(line);
    let name = line.split_once("  ").map_or("", |(_, name)| name.trim_end());
    Err(BackupError::Damaged(format!("{name} does not match its checksum")))
}

impl Entry {
    /// Returns the path within the data directory.
    fn data_path(&self) -> Result<&Path, BackupError> {
        let is_inside = |path: &&Path| {
            path.file_name().is_some()
                && path.components().all(|component| matches!(component, Component::Normal(_)))
                && !path.ancestors().any(is_transient)
        };
        self.name.strip_prefix(DATA).ok().filter(is_inside).ok_or_else(|| unexpected(&self.name))
    }
}

fn unexpected(name: &Path) -> BackupError {
    BackupError::Damaged(format!("it has an unexpected entry `{}`", name.display()))
}

impl Input<'_> {
    /// Reads the header of the next file.
    fn entry(&mut self) -> Result<Entry, BackupError> {
        let mut header = self.header()?;
        let mut name = header.path_bytes().into_owned();
        if header.entry_type() == EntryType::GNULongName {
            name = self.small_content(header.entry_size().unwrap_or(u64::MAX), NAME_BYTES_MAX)?;
            name.pop_if(|last| *last == 0);
            header = self.header()?;
        }
        let path = sys::archive::path(&name).ok_or_else(|| {
            BackupError::File(format!(
                "{} is not a valid file name on this system",
                String::from_utf8_lossy(&name)
            ))
        })?;
        let describe = || {
            Some(Entry {
                name: path.strip_prefix(ROOT).ok()?.to_owned(),
                bytes: header.entry_size().ok()?,
                mode: header.mode().ok()? & 0o777,
                modified_secs: header.mtime().ok()?,
            })
        };
        describe().filter(|_| header.entry_type() == EntryType::Regular).ok_or_else(|| unexpected(&path))
    }

    fn header(&mut self) -> Result<Header, BackupError> {
        let position = self.position;
        let mut header = Header::new_old();
        self.fill(header.as_mut_bytes())?;
        let mut expected = header.clone();
        expected.set_cksum();
        if expected.as_bytes() != header.as_bytes() {
            return Err(BackupError::Damaged(format!("there is no valid header at byte {position}")));
        }
        Ok(header)
    }

    /// Passes an entry's content to `consume` in parts, and skips its padding.
    fn content(
        &mut self,
        bytes: u64,
        consume: &mut dyn FnMut(&[u8]) -> Result<(), BackupError>,
    ) -> Result<(), BackupError> {
        let mut buffer = vec![0; bytes.min(BUFFER_BYTES as u64) as usize];
        let mut left = bytes;
        while left > 0 {
            let part = &mut buffer[..left.min(BUFFER_BYTES as u64) as usize];
            self.fill(part)?;
            consume(part)?;
            left -= part.len() as u64;
        }
        self.zeros((bytes.next_multiple_of(BLOCK_BYTES as u64) - bytes) as usize)
    }

    fn small_content(&mut self, bytes: u64, bytes_max: u64) -> Result<Vec<u8>, BackupError> {
        if bytes > bytes_max {
            return Err(BackupError::Damaged(format!("the entry at byte {} is too large", self.position)));
        }
        let mut content = Vec::new();
        self.content(bytes, &mut |part| {
            content.extend_from_slice(part);
            Ok(())
        })?;
        Ok(content)
    }

    /// Reads the two empty blocks that end an archive. More zeros may follow, as on a tape.
    fn end(&mut self) -> Result<(), BackupError> {
        self.zeros(2 * BLOCK_BYTES)?;
        match self.reader.by_ref().bytes().find(|byte| !matches!(byte, Ok(0))) {
            None => Ok(()),
            Some(Ok(_)) => {
                Err(BackupError::Damaged(format!("other data follows its end at byte {}", self.position)))
            }
            Some(Err(error)) => Err(read_error(error, self.position)),
        }
    }

    fn zeros(&mut self, bytes: usize) -> Result<(), BackupError> {
        let position = self.position;
        let mut padding = vec![0; bytes];
        self.fill(&mut padding)?;
        match padding.iter().all(|byte| *byte == 0) {
            true => Ok(()),
            false => Err(BackupError::Damaged(format!("the padding at byte {position} is not empty"))),
        }
    }

    fn fill(&mut self, mut buffer: &mut [u8]) -> Result<(), BackupError> {
        while !buffer.is_empty() {
            match self.reader.read(buffer) {
                Ok(0) => return Err(BackupError::Truncated(self.position)),
                Ok(read) => {
                    self.position += read as u64;
                    buffer = &mut buffer[read..];
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(read_error(error, self.position)),
            }
        }
        Ok(())
    }
}

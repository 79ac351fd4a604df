//! The layout of the archive, and its writer.
//!
//! ```text
//!   macula-backup/manifest.json
//!   macula-backup/data/…          the node's files
//!   macula-backup/SHA256SUMS      the checksums of all earlier entries, for `sha256sum --check`
//! ```

use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::Path;
use std::time::UNIX_EPOCH;

use macula_platform::storage::snapshot::Snapshot;
use sha2::{Digest as _, Sha256};
use tar::{Builder, EntryType, Header};

use super::{BackupError, Manifest};
use crate::sys;

pub(crate) const ROOT: &str = "macula-backup";
pub(crate) const MANIFEST: &str = "manifest.json";
pub(crate) const DATA: &str = "data";
pub(crate) const CHECKSUMS: &str = "SHA256SUMS";

/// Size of each read and write.
pub(crate) const BUFFER_BYTES: usize = 128 << 10;

/// Writes an archive. After an error it lacks its checksums, so no reader accepts it.
pub(crate) fn write(
    manifest: &Manifest,
    snapshot: &Snapshot,
    output: &mut dyn Write,
) -> Result<(), BackupError> {
    let mut archive = Builder::new(BufWriter::with_capacity(BUFFER_BYTES, output));
    let mut checksums = Vec::new();
    let json = serde_json::to_vec_pretty(manifest).expect("a manifest consists of strings and numbers");
    let own_header = |content: &[u8]| header(content.len() as u64, 0o600, manifest.created_ms / 1_000);
    append(&mut archive, own_header(&json), Path::new(MANIFEST), &mut json.as_slice())
        .map_err(BackupError::Stream)?;
    checksums.extend(checksum_line(Path::new(MANIFEST), Sha256::new_with_prefix(&json)));

    for (path, file) in snapshot.files() {
        let metadata = file.metadata();
        let modified = metadata.modified().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        let header =
            header(metadata.len(), sys::archive::mode(metadata), modified.unwrap_or_default().as_secs());
        let name = Path::new(DATA).join(path);
        let file = BufReader::with_capacity(BUFFER_BYTES, file);
        let mut source = Source { file, hash: Sha256::new(), has_failed: false };
        append(&mut archive, header, &name, &mut source).map_err(|error| match source.has_failed {
            true => BackupError::file(&manifest.data_dir.join(path))(error),
            false => BackupError::Stream(error),
        })?;
        checksums.extend(checksum_line(&name, source.hash));
    }

    let last = append(&mut archive, own_header(&checksums), Path::new(CHECKSUMS), &mut checksums.as_slice());
    last.and_then(|()| archive.into_inner()?.flush()).map_err(BackupError::Stream)
}

/// Returns an entry's line in [`CHECKSUMS`].
pub(crate) fn checksum_line(name: &Path, hash: Sha256) -> Vec<u8> {
    let name = sys::archive::name(name);
    let escape = |byte: &u8| match byte {
        b'\\' => b"\\\\".to_vec(),
        b'\n' => b"\\n".to_vec(),
        _ => vec![*byte],
    };
    let escaped: Vec<u8> = name.iter().flat_map(escape).collect();
    let flag = if escaped == name { "" } else { "\\" };
    let digest: String = hash.finalize().iter().map(|byte| format!("{byte:02x}")).collect();
    [format!("{flag}{digest}  ").as_bytes(), &escaped, b"\n"].concat()
}

fn header(bytes: u64, mode: u32, modified_secs: u64) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(EntryType::Regular);
    header.set_size(bytes);
    header.set_mode(mode & 0o777);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(modified_secs);
    header
}

fn append(
    archive: &mut Builder<impl Write>,
    mut header: Header,
    name: &Path,
    content: &mut dyn Read,
) -> io::Result<()> {
    archive.append_data(&mut header, Path::new(ROOT).join(name), content)
}

/// A file that is hashed as it is read.
struct Source<R> {
    file: R,
    hash: Sha256,
    has_failed: bool,
}

impl<R: Read> Read for Source<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read(buffer).inspect_err(|_| self.has_failed = true)?;
        self.hash.update(&buffer[..read]);
        Ok(read)
    }
}

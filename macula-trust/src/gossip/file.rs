//! Persists notices, so that a restarted node enforces revocations before it contacts any peer.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use macula_files::JournaledFile;
use macula_proto::FrameDecoder;
use macula_transport::TrustError;
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};

use super::notice::Notice;
use macula_files::last_good::MirroredFile;

/// File header, with the format's name and version.
const HEADER: &[u8] = b"macula notices 1\n";

/// Size of the trailing SHA-256 checksum.
const DIGEST_BYTES: usize = 32;

/// A file of notices, stored as wire frames. Loading and saving perform blocking I/O.
#[derive(Clone, Debug)]
pub struct GossipFile {
    file: MirroredFile,
    journal: Arc<Mutex<JournaledFile>>,
}

// Released programs rely on these traits, which the mutex lacks.
impl std::panic::UnwindSafe for GossipFile {}
impl std::panic::RefUnwindSafe for GossipFile {}

impl GossipFile {
    /// Creates a handle to the file at `path`, which need not exist.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        let file = MirroredFile::new(path);
        let data_dir = file.path().parent().unwrap_or(Path::new(""));
        Self { journal: Arc::new(Mutex::new(JournaledFile::new(file.path(), data_dir))), file }
    }

    pub(crate) fn path(&self) -> &Path {
        self.file.path()
    }

    /// Loads the notices, from the file's copy if necessary.
    pub(crate) fn load(&self) -> Result<Vec<Notice>, TrustError> {
        let loaded = self.file.load(|content| {
            let mut notices = decode(content)?;
            for change in self.journal.lock().changes(content) {
                notices.extend(decode_frames(&change)?);
            }
            Ok(notices)
        });
        loaded.map(Option::unwrap_or_default).map_err(|why| TrustError::File {
            path: self.path().into(),
            cause: format!(
                "{why}; delete both to start without the known revocations until a peer sends them"
            ),
        })
    }

    /// Replaces the file atomically.
    pub(crate) fn save(&self, notices: &[Notice]) -> io::Result<()> {
        let mut content = [HEADER, &encode_frames(notices)].concat();
        let digest = Sha256::digest(&content);
        content.extend_from_slice(&digest);
        self.journal.lock().replace(&content)?;
        self.file.write_copy(&content);
        Ok(())
    }

    /// Adds notices to the journal, or returns `false` if the file has to be saved instead. The journal has no copy, so they
    /// must take no right away.
    pub(crate) fn append(&self, notices: &[Notice]) -> bool {
        self.journal.lock().append(&encode_frames(notices))
    }

    pub(crate) fn has_journal(&self) -> bool {
        self.journal.lock().has_journal()
    }
}

fn encode_frames(notices: &[Notice]) -> Vec<u8> {
    let mut frames = Vec::new();
    notices.iter().for_each(|notice| notice.frame().write_to(&mut frames));
    frames
}

pub(super) fn decode(content: &[u8]) -> Result<Vec<Notice>, &'static str> {
    let (content, digest) = content.split_last_chunk::<DIGEST_BYTES>().ok_or("the file is too short")?;
    if Sha256::digest(content).as_slice() != digest {
        return Err("checksum mismatch");
    }
    decode_frames(content.strip_prefix(HEADER).ok_or("invalid header")?)
}

fn decode_frames(frames: &[u8]) -> Result<Vec<Notice>, &'static str> {
    let mut decoder = FrameDecoder::default();
    decoder.feed(Bytes::copy_from_slice(frames));
    let mut notices = Vec::new();
    while let Some(frame) = decoder.next_frame().map_err(|_| "invalid frame")? {
        notices.push(Notice::from_frame(&frame).map_err(|_| "invalid notice")?);
    }
    Ok(notices)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use macula_proto::{NodeId, SecretKey, UnixMillis};

    use super::super::Statement;
    use super::*;

    fn notice(n: u8) -> Notice {
        let statement = Statement::Revoked { node: NodeId::from_bytes([n; 32]), is_lifted: false };
        Notice::statement(&SecretKey::from_seed([n; 32]), UnixMillis(n.into()), &statement).unwrap()
    }

    #[test]
    fn notices_round_trip_and_damaged_file_is_restored() {
        let place = tempfile::tempdir().unwrap();
        let file = GossipFile::new(place.path().join("notices"));
        assert_eq!(file.load().unwrap(), []);
        let notices = [notice(1), notice(2)];
        file.save(&notices).unwrap();
        assert_eq!(file.load().unwrap(), notices);
        let good = fs::read(file.path()).unwrap();
        let mut flipped = good.clone();
        flipped[40] ^= 1;
        for damage in [&good[..good.len() - 3], &good[..20], b"", b"another file", &flipped] {
            fs::write(file.path(), damage).unwrap();
            assert_eq!(file.load().unwrap(), notices);
            assert_eq!(fs::read(file.path()).unwrap(), good);
        }
        fs::write(file.path(), flipped).unwrap();
        fs::remove_file(place.path().join("notices.copy")).unwrap();
        assert!(file.load().is_err());
    }
}

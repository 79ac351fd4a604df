//! The notices of the last run, kept in a file: a node knows who is revoked before it meets anybody.

use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use macula_proto::FrameDecoder;
use sha2::{Digest as _, Sha256};

use super::notice::Notice;
use macula_transport::file::{load_or_quarantine, replace_own};

/// Larger files are not ours, in bytes.
const FILE_BYTES_MAX: u64 = 512 << 20;

/// What a file begins with: a name and the format's version.
const HEADING: &[u8] = b"macula notices 1\n";

/// What it ends with: the SHA-256 of all before.
const DIGEST_BYTES: usize = 32;

/// A file with notices, each as the frame in which it travels. Both methods block for as long as the disk takes.
#[derive(Clone, Debug)]
pub(crate) struct NoticesFile {
    path: PathBuf,
}

impl NoticesFile {
    pub(crate) fn new(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into() }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// What is in the file. A damaged one is moved aside with a warning: the mesh's other nodes tell this one all again.
    pub(crate) fn load(&self) -> Vec<Notice> {
        load_or_quarantine(&self.path, "certificates and revocations", FILE_BYTES_MAX, notices_in)
            .unwrap_or_default()
    }

    /// Replaces the file in one step: after a crash it holds the old notices or the new ones.
    pub(crate) fn save(&self, notices: &[Notice]) -> io::Result<()> {
        let mut content = HEADING.to_vec();
        notices.iter().for_each(|notice| notice.frame().write_to(&mut content));
        let digest = Sha256::digest(&content);
        content.extend_from_slice(&digest);
        replace_own(&self.path, &content)
    }
}

pub(super) fn notices_in(content: &[u8]) -> Result<Vec<Notice>, &'static str> {
    let (content, digest) = content.split_last_chunk::<DIGEST_BYTES>().ok_or("it is too short")?;
    if Sha256::digest(content).as_slice() != digest {
        return Err("its checksum is wrong");
    }
    let frames = content.strip_prefix(HEADING).ok_or("its heading is wrong")?;
    let mut decoder = FrameDecoder::default();
    decoder.feed(Bytes::copy_from_slice(frames));
    let mut notices = Vec::new();
    while let Some(frame) = decoder.next_frame().map_err(|_| "it holds something else than frames")? {
        notices.push(Notice::from_frame(&frame).map_err(|_| "it holds something else than notices")?);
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
    fn notices_come_back_and_damage_of_any_kind_is_moved_aside() {
        let place = tempfile::tempdir().unwrap();
        let file = NoticesFile::new(place.path().join("notices"));
        assert_eq!(file.load(), []);
        let notices = [notice(1), notice(2)];
        file.save(&notices).unwrap();
        assert_eq!(file.load(), notices);
        let good = fs::read(file.path()).unwrap();
        let mut flipped = good.clone();
        flipped[40] ^= 1;
        for damage in [&good[..good.len() - 3], &good[..20], b"", b"another file", &flipped] {
            fs::write(file.path(), damage).unwrap();
            assert_eq!(file.load(), []);
            assert_eq!(fs::read(place.path().join("notices.broken")).unwrap(), damage);
            assert!(!file.path().exists());
        }
    }
}

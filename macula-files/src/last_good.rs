//! Second copies of the files that restrict a node, so that losing one neither lifts a restriction nor prevents a start.
//!
//! A [`MirroredFile`] belongs to the node, which repairs it from the copy. The files in [`LastGood`] belong to the
//! operator, so the node only reads the copy in their place. All methods block on disk I/O.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _};
use std::path::{Path, PathBuf, absolute};

use sha2::{Digest as _, Sha256};

use crate::write::{create_adopted, replace_own};

/// Maximum size of a file that is read.
const FILE_BYTES_MAX: u64 = 512 << 20;

/// Size of the SHA-256 checksum at the start of a copy in [`LastGood`].
const CHECKSUM_BYTES: usize = 32;

/// A file of the node that has a copy beside it, with the suffix `.copy`.
#[derive(Clone, Debug)]
pub struct MirroredFile {
    path: PathBuf,
}

/// The content of a [`MirroredFile`].
#[derive(Debug)]
#[non_exhaustive]
pub struct Mirrored<T> {
    /// The parsed content.
    pub value: T,
    /// The problem with the file, if the content comes from its copy.
    pub damage: Option<String>,
    /// Whether the file and its copy are equal.
    pub is_intact: bool,
    content: Vec<u8>,
}

impl MirroredFile {
    /// Creates a handle to the file at `path`, which need not exist.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into() }
    }

    /// Returns the path of the file itself.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns whether the file or its copy exists, or may exist in an inaccessible directory.
    pub fn exists(&self) -> bool {
        [self.path.clone(), self.copy()].iter().any(|path| path.try_exists().unwrap_or(true))
    }

    /// Parses the file, or else its copy. Returns `None` if neither exists. Writes nothing.
    ///
    /// # Errors
    /// Describes the problem with the file if neither is usable.
    pub fn read<T>(&self, parse: impl Fn(&[u8]) -> Result<T, String>) -> Result<Option<Mirrored<T>>, String> {
        let copy = read(&self.copy());
        let damage = match read(&self.path) {
            Ok(content) => match parse(&content) {
                Ok(value) => {
                    let is_intact = copy.is_ok_and(|copy| copy == content);
                    return Ok(Some(Mirrored { value, damage: None, is_intact, content }));
                }
                Err(why) => format!("is damaged: {why}"),
            },
            Err(error) if !is_missing(&error) => format!("cannot be read: {error}"),
            Err(_) if copy.as_ref().is_err_and(is_missing) => return Ok(None),
            Err(_) => "is missing".into(),
        };
        match copy.ok().and_then(|content| Some((parse(&content).ok()?, content))) {
            Some((value, content)) => {
                let damage = Some(format!("{} {damage}", self.path.display()));
                Ok(Some(Mirrored { value, damage, is_intact: false, content }))
            }
            None => Err(format!("it {damage}, and has no usable copy in {}", self.copy().display())),
        }
    }

    /// Like [`read`](Self::read), and also repairs whichever of the two differs.
    ///
    /// # Errors
    /// As for [`read`](Self::read). A failed repair is only logged.
    pub fn load<T>(&self, parse: impl Fn(&[u8]) -> Result<T, String>) -> Result<Option<T>, String> {
        let Some(Mirrored { value, damage, is_intact, content }) = self.read(parse)? else { return Ok(None) };
        match damage {
            Some(damage) => {
                let error = replace_own(&self.path, &content).err().map(tracing::field::display);
                tracing::warn!(error, "{damage}; restoring it from its copy");
            }
            None if !is_intact => replace_copy(&self.copy(), &content),
            None => {}
        }
        Ok(Some(value))
    }

    /// Replaces the file atomically, and then its copy.
    ///
    /// # Errors
    /// Fails if the file itself cannot be written.
    pub fn write(&self, content: &[u8]) -> io::Result<()> {
        replace_own(&self.path, content)?;
        self.write_copy(content);
        Ok(())
    }

    /// Replaces the copy, after the caller has replaced the file.
    pub fn write_copy(&self, content: &[u8]) {
        replace_copy(&self.copy(), content);
    }

    fn copy(&self) -> PathBuf {
        let mut path = OsString::from(&self.path);
        path.push(".copy");
        path.into()
    }
}

/// A directory with the last usable content of the operator's files, each under the name of its setting.
///
/// A copy stands in only for the path that it came from, so a mistyped path is still an error. The default keeps nothing.
#[derive(Clone, Debug, Default)]
pub struct LastGood {
    directory: Option<PathBuf>,
}

impl LastGood {
    /// Creates a handle to the copies under the data directory `data`.
    pub fn of(data: &Path) -> Self {
        Self { directory: Some(data.join("last-good")) }
    }

    /// Records that the file `source`, which `setting` names, was usable with `content`.
    pub fn keep(&self, setting: &str, source: &Path, content: &[u8]) {
        let Some(directory) = &self.directory else { return };
        if self.get(setting, source).as_deref() != Some(content) {
            // The write reports a failure.
            let _ = create_adopted(directory);
            replace_copy(&directory.join(setting), &[&checksum(source, content)[..], content].concat());
        }
    }

    /// Removes the copy of the file that `setting` names.
    pub fn forget(&self, setting: &str) {
        if let Some(directory) = &self.directory {
            let _ = fs::remove_file(directory.join(setting));
        }
    }

    /// Returns a name for the copy of `source`, for use in place of a setting in a directory that nodes share.
    pub fn name_of(source: &Path) -> String {
        let [a, b, c, d, e, f, g, h, ..] = checksum(source, &[]);
        format!("{:016x}", u64::from_be_bytes([a, b, c, d, e, f, g, h]))
    }

    /// Returns the last usable content of `source`, if `setting` named that file then.
    pub fn get(&self, setting: &str, source: &Path) -> Option<Vec<u8>> {
        let copy = read(&self.directory.as_ref()?.join(setting)).ok()?;
        let (stored, content) = copy.split_first_chunk::<CHECKSUM_BYTES>()?;
        (*stored == checksum(source, content)).then(|| content.to_vec())
    }
}

fn checksum(source: &Path, content: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let source = absolute(source).unwrap_or_else(|_| source.into());
    let path = Sha256::digest(source.as_os_str().as_encoded_bytes());
    Sha256::new().chain_update(path).chain_update(content).finalize().into()
}

/// Writes a copy. If that fails, removes the outdated one, which may allow more than its file.
fn replace_copy(path: &Path, content: &[u8]) {
    if let Err(error) = replace_own(path, content) {
        let _ = fs::remove_file(path);
        tracing::warn!(path = %path.display(), %error, "could not write the copy of a file");
    }
}

fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    File::open(path)?.take(FILE_BYTES_MAX).read_to_end(&mut content)?;
    Ok(content)
}

fn is_missing(error: &io::Error) -> bool {
    error.kind() == ErrorKind::NotFound
}

#[cfg(test)]
mod tests {
    use super::*;

    fn number(content: &[u8]) -> Result<u32, String> {
        String::from_utf8_lossy(content).parse().map_err(|_| "not a number".into())
    }

    #[test]
    fn file_and_copy_repair_each_other() {
        let directory = tempfile::tempdir().unwrap();
        let file = MirroredFile::new(directory.path().join("file"));
        assert_eq!((file.exists(), file.load(number)), (false, Ok(None)));
        file.write(b"7").unwrap();
        for path in [file.path.clone(), file.copy()] {
            for damage in [Some("x"), Some(""), None] {
                damage.map_or_else(|| fs::remove_file(&path), |damage| fs::write(&path, damage)).unwrap();
                assert_eq!((file.exists(), file.load(number)), (true, Ok(Some(7))));
                assert_eq!(fs::read(&path).unwrap(), b"7");
            }
        }
        fs::write(file.path(), "8").unwrap();
        assert_eq!(file.load(number), Ok(Some(8)), "a release without copies writes only the file");

        fs::write(file.copy(), "x").unwrap();
        fs::remove_file(file.path()).unwrap();
        assert!(file.load(number).unwrap_err().contains("is missing, and has no usable copy"));
    }

    #[test]
    fn last_good_content_stands_in_only_for_its_own_path() {
        let directory = tempfile::tempdir().unwrap();
        let copies = LastGood::of(directory.path());
        let [first, second] = ["first", "second"].map(Path::new);
        copies.keep("key", first, b"1");
        assert_eq!((copies.get("key", first), copies.get("key", second)), (Some(b"1".to_vec()), None));
        copies.keep("key", second, b"22");
        assert_eq!(copies.get("key", first), None, "it is no longer what the node last used");

        let copy = directory.path().join("last-good/key");
        fs::write(&copy, &fs::read(&copy).unwrap()[..=CHECKSUM_BYTES]).unwrap();
        assert_eq!(copies.get("key", second), None);
    }
}

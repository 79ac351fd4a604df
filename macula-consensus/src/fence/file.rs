//! File-backed storage for fencing tokens.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::PathBuf;

use macula_proto::{Name, NameError};

use super::{Fences, Seen};
use crate::objects::ParsePositionError;

/// Maximum number of names in one file. Every new token rewrites the whole file.
pub const FENCES_MAX: usize = 10_000;

/// First line of the file. The records follow, and the last line holds their count.
const TITLE: &str = "macula fences 1";

/// An error from [`FileFences`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FileFencesError {
    /// The file could not be read or written.
    #[error("{path}: {cause}")]
    Io {
        /// Path of the file.
        path: PathBuf,
        /// The underlying error.
        cause: io::Error,
    },
    /// The file is malformed or truncated.
    #[error("{path}, line {line}: {cause}")]
    Damaged {
        /// Path of the file.
        path: PathBuf,
        /// Line number, starting at 1.
        line: usize,
        /// The syntax error in the line.
        cause: Damage,
    },
    /// An earlier write failed. The file's contents are unknown, so new tokens are rejected until it is
    /// reopened.
    #[error("{0}: an earlier write failed; reopen the file")]
    Broken(PathBuf),
    /// The file already holds [`FENCES_MAX`] names.
    #[error("{0}: the limit of {FENCES_MAX} names is reached")]
    Full(PathBuf),
}

/// A syntax error in a token file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Damage {
    /// The header line is wrong.
    #[error("the first line is not `{TITLE}`")]
    Title,
    /// The line does not consist of two tokens and a name.
    #[error("expected two tokens and a name")]
    Parts,
    /// A token is invalid.
    #[error(transparent)]
    Token(#[from] ParsePositionError),
    /// The name is invalid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// The last line is missing or has the wrong record count.
    #[error("the record count in the last line is missing or wrong")]
    End,
}

/// Token storage in a file, which is synced and replaced atomically on every update.
///
/// Open each file only once. Two instances overwrite each other's tokens.
#[derive(Debug)]
pub struct FileFences {
    path: PathBuf,
    seen: BTreeMap<Name, Seen>,
    broken: bool,
}

impl FileFences {
    /// Opens the file, or starts empty if it does not exist.
    ///
    /// # Errors
    /// [`FileFencesError::Io`] if the file is unreadable, or [`FileFencesError::Damaged`] if it is malformed.
    pub fn open(path: impl Into<PathBuf>) -> Result<Self, FileFencesError> {
        let path = path.into();
        let seen = match fs::read_to_string(&path) {
            Ok(text) => read(&text).map_err(|(line, cause)| FileFencesError::Damaged {
                path: path.clone(),
                line,
                cause,
            })?,
            Err(cause) if cause.kind() == ErrorKind::NotFound => BTreeMap::new(),
            Err(cause) => return Err(FileFencesError::Io { path, cause }),
        };
        Ok(Self { path, seen, broken: false })
    }

    fn write(&self) -> io::Result<()> {
        let mut text = format!("{TITLE}\n");
        for (name, seen) in &self.seen {
            text.push_str(&format!("{} {} {name}\n", seen.exclusive, seen.any));
        }
        text.push_str(&format!("end {}\n", self.seen.len()));
        macula_files::replace_own(&self.path, text.as_bytes())
    }
}

impl Fences for FileFences {
    type Error = FileFencesError;

    fn seen(&self, name: &Name) -> Seen {
        self.seen.get(name).copied().unwrap_or_default()
    }

    fn keep(&mut self, name: &Name, seen: Seen) -> Result<(), FileFencesError> {
        if self.broken {
            return Err(FileFencesError::Broken(self.path.clone()));
        }
        if self.seen.len() >= FENCES_MAX && !self.seen.contains_key(name) {
            return Err(FileFencesError::Full(self.path.clone()));
        }
        self.seen.insert(name.clone(), seen);
        self.write().map_err(|cause| {
            self.broken = true;
            FileFencesError::Io { path: self.path.clone(), cause }
        })
    }
}

pub(crate) fn read(text: &str) -> Result<BTreeMap<Name, Seen>, (usize, Damage)> {
    let mut lines = text.lines().zip(1..);
    if lines.next().is_none_or(|(title, _)| title != TITLE) {
        return Err((1, Damage::Title));
    }
    let mut seen = BTreeMap::new();
    for (text, line) in lines {
        if let Some(count) = text.strip_prefix("end ") {
            let whole = count.parse() == Ok(seen.len());
            return if whole { Ok(seen) } else { Err((line, Damage::End)) };
        }
        let (name, tokens) = read_line(text).map_err(|damage| (line, damage))?;
        seen.insert(name, tokens);
    }
    Err((text.lines().count() + 1, Damage::End))
}

fn read_line(text: &str) -> Result<(Name, Seen), Damage> {
    let parts: Vec<&str> = text.split(' ').collect();
    let [exclusive, any, name] = parts[..] else { return Err(Damage::Parts) };
    Ok((name.parse()?, Seen { exclusive: exclusive.parse()?, any: any.parse()? }))
}

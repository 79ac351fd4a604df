//! Writes several files, all or none.

use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use macula::data_dir::file::{create_adopted, replace};

use super::conversion::GeneratedFile;
use crate::error::{CliError, Kind};
use crate::{output, sys};

/// Changes to the file system, which are undone on drop unless they are committed.
#[derive(Debug, Default)]
pub(super) struct Transaction {
    changes: Vec<Change>,
}

#[derive(Debug)]
enum Change {
    CreatedDirectory(PathBuf),
    CreatedFile(PathBuf),
    ReplacedFile { path: PathBuf, content: Vec<u8>, permissions: Permissions },
}

impl Transaction {
    /// Creates a directory with its parents, if it is missing. Undoing this also removes its content.
    pub(super) fn create_directory(&mut self, path: &Path) -> Result<(), CliError> {
        let is_missing =
            |path: &&Path| fs::symlink_metadata(path).is_err_and(|error| error.kind() == ErrorKind::NotFound);
        let Some(outermost) = path.ancestors().take_while(is_missing).last() else { return Ok(()) };
        self.changes.push(Change::CreatedDirectory(outermost.into()));
        create_adopted(path).map_err(|cause| unwritable(path, &cause))
    }

    /// Creates or replaces a file. New files and secrets get mode 0600.
    pub(super) fn write(&mut self, file: &GeneratedFile) -> Result<(), CliError> {
        self.try_write(file).map_err(|cause| unwritable(&file.path, &cause))
    }

    fn try_write(&mut self, file: &GeneratedFile) -> io::Result<()> {
        let path = &file.path;
        match fs::read(path) {
            Ok(content) => {
                let permissions = fs::metadata(path)?.permissions();
                self.changes.push(Change::ReplacedFile { path: path.clone(), content, permissions });
                if file.is_secret {
                    sys::file::make_private(path)?;
                }
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {
                self.changes.push(Change::CreatedFile(path.clone()));
            }
            Err(error) => return Err(error),
        }
        replace(path, file.content.as_bytes())
    }

    pub(super) fn commit(mut self) {
        self.changes.clear();
    }
}

impl Drop for Transaction {
    fn drop(&mut self) {
        for change in self.changes.iter().rev() {
            let (path, outcome) = match change {
                Change::CreatedDirectory(path) => (path, fs::remove_dir_all(path)),
                Change::CreatedFile(path) => (path, fs::remove_file(path)),
                Change::ReplacedFile { path, content, permissions } => (
                    path,
                    replace(path, content).and_then(|()| fs::set_permissions(path, permissions.clone())),
                ),
            };
            if let Err(cause) = outcome
                && cause.kind() != ErrorKind::NotFound
            {
                output::say(&format!("warning: cannot undo the change to {}: {cause}", path.display()));
            }
        }
    }
}

fn unwritable(path: &Path, cause: &io::Error) -> CliError {
    CliError::Local {
        kind: Kind::Other,
        message: format!("cannot write {}: {cause}", path.display()),
        hint: Some(format!("{}; `--to` sets the directory", output::advice(cause))),
    }
}

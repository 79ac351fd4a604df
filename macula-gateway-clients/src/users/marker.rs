//! Records in the data directory that a users file had users, so that its loss is noticed even after a restart.

use std::fs;
use std::path::{Path, PathBuf};

use macula::data_dir::file::replace;

/// A file that contains the path of the users file.
pub(super) struct UsersMarker {
    path: PathBuf,
}

impl UsersMarker {
    pub(super) fn in_directory(data_dir: &Path) -> Self {
        Self { path: data_dir.join("users.made") }
    }

    /// Records whether `file` has users. A failure only costs the warning.
    pub(super) fn record(&self, file: &Path, has_users: bool) {
        if !has_users {
            let _ = fs::remove_file(&self.path);
        } else if !self.names(file) {
            let _ = replace(&self.path, file.as_os_str().as_encoded_bytes());
        }
    }

    /// Returns a warning about `file`, which is missing or empty, if it had users.
    pub(super) fn loss_warning(&self, file: &Path) -> Option<String> {
        self.names(file).then(|| {
            format!(
                "{} had users, but is missing or empty; if that is intended, delete {}",
                file.display(),
                self.path.display()
            )
        })
    }

    fn names(&self, file: &Path) -> bool {
        fs::read(&self.path).is_ok_and(|content| content == file.as_os_str().as_encoded_bytes())
    }
}

//! Paths, standard output and shell words.

pub(crate) use std::fs::canonicalize;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::AsFd as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use tempfile::TempDir;
use tokio::net::unix::pipe;

use super::kernel;

/// The variable that selects the temporary directory, for messages.
pub(crate) const TEMP_VARIABLE: &str = "$TMPDIR";

/// The place at which Mosquitto's installer puts its configuration.
pub(crate) const MOSQUITTO_CONF: &str = kernel::MOSQUITTO_CONF;

/// Returns the default directory for the user's settings.
pub(crate) fn config_dir() -> Option<PathBuf> {
    // Service managers may not set HOME, in which case the user database is used.
    std::env::home_dir().map(|home| home.join(".config"))
}

/// Restricts a file to its owner before its content is replaced.
pub(crate) fn make_private(path: &Path) -> io::Result<()> {
    fs::set_permissions(path, Permissions::from_mode(0o600))
}

/// Takes all rights to a file from the users outside its group.
pub(crate) fn hide_from_others(path: &Path) -> io::Result<()> {
    fs::set_permissions(path, Permissions::from_mode(fs::metadata(path)?.mode() & !0o007))
}

/// Lets the group of `directory` read a file, if root has the file and another user has the directory.
pub(crate) fn share_with_group_of(directory: &Path, path: &Path) -> io::Result<()> {
    let (directory, file) = (fs::metadata(directory)?, fs::metadata(path)?);
    if file.uid() != 0 || directory.uid() == 0 {
        return Ok(());
    }
    std::os::unix::fs::chown(path, None, Some(directory.gid()))?;
    fs::set_permissions(path, Permissions::from_mode(file.mode() | 0o040))
}

/// Creates a temporary directory that only its owner can enter.
pub(crate) fn private_temp_dir(parent: &Path, prefix: &str) -> io::Result<TempDir> {
    tempfile::Builder::new().prefix(prefix).permissions(Permissions::from_mode(0o700)).tempdir_in(parent)
}

/// Returns whether `path` is a directory of this user, and not a link to one.
pub(crate) fn is_own_directory(path: &Path) -> bool {
    let user = rustix::process::geteuid().as_raw();
    path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir() && metadata.uid() == user)
}

/// Opens the file whose lock stands for `directory`.
pub(crate) fn open_directory_lock(directory: &Path) -> io::Result<File> {
    File::open(directory)
}

/// Returns stdout as an unbuffered file.
pub(crate) fn stdout() -> io::Result<File> {
    io::stdout().as_fd().try_clone_to_owned().map(File::from)
}

/// Waits until the reader closes stdout. Never completes if stdout is not a pipe.
pub(crate) async fn stdout_closed() {
    if let Ok(stdout) = stdout().and_then(pipe::Sender::from_file_unchecked)
        && kernel::reader_gone(&stdout).await.is_ok()
    {
        return;
    }
    std::future::pending::<()>().await;
}

/// Quotes a word for a POSIX shell, if necessary.
pub(crate) fn shell_word(word: &str) -> String {
    if word.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '/' | '.' | '_' | '-')) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn start_command_is_quoted() {
        assert_eq!(shell_word("/etc/macula/macula.toml"), "/etc/macula/macula.toml");
        assert_eq!(shell_word("/srv/anna's $x"), r"'/srv/anna'\''s $x'");
    }
}

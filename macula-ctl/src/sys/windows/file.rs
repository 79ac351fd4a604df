//! Paths, standard output and shell words.

use std::fs::File;
use std::io;
use std::os::windows::io::AsHandle as _;
use std::path::{Path, PathBuf};

/// Unlike the standard library's, this avoids the prefix `\\?\`, which many programs reject.
pub(crate) use dunce::canonicalize;
use tempfile::TempDir;

/// The variable that selects the temporary directory, for messages.
pub(crate) const TEMP_VARIABLE: &str = "%TMP%";

/// The place at which Mosquitto's installer puts its configuration.
pub(crate) const MOSQUITTO_CONF: &str = r"C:\Program Files\mosquitto\mosquitto.conf";

/// Returns the default directory for the user's settings.
pub(crate) fn config_dir() -> Option<PathBuf> {
    let chosen = std::env::var_os("APPDATA").map(PathBuf::from).filter(|path| path.is_absolute());
    chosen.or_else(|| std::env::home_dir().map(|home| home.join(r"AppData\Roaming")))
}

/// Restricts a file to its owner before its content is replaced. The old content may be lost.
pub(crate) fn make_private(path: &Path) -> io::Result<()> {
    std::fs::remove_file(path)?;
    macula::data_dir::file::create_private_file(path).map(drop)
}

/// Does nothing, because a file keeps the access list of its directory.
pub(crate) fn hide_from_others(_path: &Path) -> io::Result<()> {
    Ok(())
}

/// Does nothing, because the node has no service user on this system.
pub(crate) fn share_with_group_of(_directory: &Path, _path: &Path) -> io::Result<()> {
    Ok(())
}

/// Creates a temporary directory that only its owner can enter.
pub(crate) fn private_temp_dir(parent: &Path, prefix: &str) -> io::Result<TempDir> {
    tempfile::Builder::new().prefix(prefix).tempdir_in(parent)
}

/// Returns whether `path` is a directory, and not a link to one. Each user has a temporary directory of their own.
pub(crate) fn is_own_directory(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir())
}

/// Opens the file whose lock stands for `directory`, which cannot be locked itself.
pub(crate) fn open_directory_lock(directory: &Path) -> io::Result<File> {
    File::options().write(true).create(true).truncate(false).open(directory.join(".lock"))
}

/// Returns stdout as an unbuffered file.
pub(crate) fn stdout() -> io::Result<File> {
    io::stdout().as_handle().try_clone_to_owned().map(File::from)
}

/// Never completes. Windows reports that the reader has closed stdout only at the next write.
pub(crate) async fn stdout_closed() {
    std::future::pending::<()>().await;
}

/// Quotes a word for `cmd` and PowerShell, if necessary. File names cannot contain quotes.
pub(crate) fn shell_word(word: &str) -> String {
    if word.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '\\' | '/' | ':' | '.' | '_' | '-')) {
        return word.to_owned();
    }
    format!("\"{word}\"")
}

//! [`UsersFile`]: users and their passwords, a line each.

use std::collections::HashMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use macula::config::decoded;
use macula::file::{lock_directory, replace};

use super::password::Hashed;
use crate::client::ANONYMOUS;

/// Longest name, in bytes: policies know no longer ones.
const NAME_BYTES_MAX: usize = 255;

/// The users of a gateway and their passwords, in the format of `mosquitto_passwd`.
///
/// ```
/// use macula_gateway::UsersFile;
///
/// # let place = tempfile::tempdir()?;
/// let file = UsersFile::at(place.path().join("users"));
/// file.set("anna", "a long secret")?;
/// assert_eq!(file.names()?, ["anna"]);
/// assert!(file.remove("anna")? && !file.remove("anna")?);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct UsersFile {
    path: PathBuf,
}

/// Why the users cannot be read or changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum UsersError {
    /// The file cannot be read or written.
    #[error("{}: {cause}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The system's error.
        cause: io::Error,
    },
    /// No user can have this name.
    #[error(
        "`{}` cannot be the name of a user: it has 1 to {NAME_BYTES_MAX} bytes, no `:`, no control characters, no blanks at its ends, does \
         not begin with `#`, and is not `{ANONYMOUS}`", .0.escape_debug()
    )]
    Name(String),
    /// The password is empty.
    #[error("the password is empty")]
    Password,
}

/// The users of a file, and what is wrong with its other lines.
#[derive(Debug, Default)]
pub(super) struct Table {
    pub(super) users: HashMap<String, Arc<Hashed>>,
    /// The number of a line, and what is wrong with it.
    pub(super) faults: Vec<(usize, String)>,
}

impl Table {
    pub(super) fn read(text: &str) -> Self {
        let mut table = Self::default();
        for (at, line) in text.lines().map(trimmed).enumerate() {
            let fault = match line.split_once(':') {
                _ if line.is_empty() || line.starts_with('#') => continue,
                None => "there is no `:` between a name and a password".to_owned(),
                Some((name, _)) if !is_name(name) => {
                    format!("no user can be called `{}`", name.escape_debug())
                }
                Some((name, _)) if table.users.contains_key(name) => {
                    format!("`{name}` is there twice, and the first line counts")
                }
                Some((name, password)) => match Hashed::read(password) {
                    Ok(hashed) => {
                        table.users.insert(name.into(), Arc::new(hashed));
                        continue;
                    }
                    Err(why) => format!("the password of `{name}` cannot be used: {why}"),
                },
            };
            table.faults.push((at + 1, fault));
        }
        table
    }
}

/// Removes surrounding blanks, and the byte order mark that a line starts with where two files were joined.
fn trimmed(line: &str) -> &str {
    line.trim_start_matches('\u{feff}').trim()
}

fn is_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len())
        && !name.contains(|c: char| c == ':' || c.is_control())
        && !name.starts_with('#')
        && name.trim() == name
        && name != ANONYMOUS
}

impl UsersFile {
    /// The file at this path. It need not exist.
    pub fn at(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into() }
    }

    /// Where it is.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The names of all users, sorted.
    ///
    /// # Errors
    /// [`UsersError::File`] if the file is there and cannot be read.
    pub fn names(&self) -> Result<Vec<String>, UsersError> {
        let users = self.table()?.unwrap_or_default().users;
        let mut names: Vec<String> = users.into_keys().collect();
        names.sort_unstable();
        Ok(names)
    }

    /// Sets a user's password, and returns whether the user is new. Blocks for a fraction of a second. The
    /// lines of other users stay as they are.
    ///
    /// # Errors
    /// [`UsersError`] if the name is invalid, the password is empty, or the file cannot be read or written.
    /// Nothing has changed then.
    pub fn set(&self, name: &str, password: &str) -> Result<bool, UsersError> {
        if !is_name(name) {
            return Err(UsersError::Name(name.into()));
        }
        if password.is_empty() {
            return Err(UsersError::Password);
        }
        let line = format!("{name}:{}", Hashed::new(password.as_bytes()));
        self.change(name, Some(line)).map(|had| !had)
    }

    /// Removes a user; returns whether there was one.
    ///
    /// # Errors
    /// [`UsersError::File`]; then nothing has changed.
    pub fn remove(&self, name: &str) -> Result<bool, UsersError> {
        self.change(name, None)
    }

    /// `None`: there is no file.
    pub(super) fn table(&self) -> Result<Option<Table>, UsersError> {
        Ok(self.text()?.map(|text| Table::read(&text)))
    }

    fn text(&self) -> Result<Option<String>, UsersError> {
        let text = match fs::read(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            text => text.map_err(|cause| self.failed(cause))?,
        };
        let text = decoded(&text).map_err(|error| self.failed(io::Error::other(error)))?;
        // Some programs end lines with a return alone.
        Ok(Some(if text.contains('\n') { text.into_owned() } else { text.replace('\r', "\n") }))
    }

    fn failed(&self, cause: io::Error) -> UsersError {
        UsersError::File { path: self.path.clone(), cause }
    }

    /// Puts a line in the place of those that a user has; returns whether there were some.
    fn change(&self, name: &str, line: Option<String>) -> Result<bool, UsersError> {
        // Another process may change the file at the same time.
        let _lock = lock_directory(&self.path);
        let text = self.text()?.unwrap_or_default();
        let is_other = |line: &&str| trimmed(line).split_once(':').is_none_or(|(found, _)| found != name);
        let others: Vec<&str> = text.lines().filter(is_other).collect();
        let had = others.len() < text.lines().count();
        if had || line.is_some() {
            let lines = others.into_iter().chain(line.as_deref());
            let text: String = lines.flat_map(|line| [line, "\n"]).collect();
            replace(&self.path, text.as_bytes()).map_err(|cause| self.failed(cause))?;
        }
        Ok(had)
    }
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    const ANNA: &str = "anna:$7$101$OeSvI54RJcQo4747$nXsuZH6MCso71llqbtBrjFFH6AXhm+GmI4Xe/8mdHRVE96k3qmUvHQqIaoOqBjTED8x90GgO1zYK/mc6rYKueg==";

    fn file() -> (tempfile::TempDir, UsersFile) {
        let place = tempfile::tempdir().unwrap();
        let file = UsersFile::at(place.path().join("users"));
        (place, file)
    }

    #[test]
    fn lines_that_are_wrong_are_named_and_the_others_count() {
        let text = format!("# mine\r\n\r\n{ANNA}\r\nben:secret\r\n:x\r\ndora\r\n{ANNA}\r\nanonymous:x\r\n");
        let table = Table::read(&text);
        assert!(table.users.keys().eq(["anna"]));
        let lines: Vec<usize> = table.faults.iter().map(|(line, _)| *line).collect();
        assert_eq!(lines, [4, 5, 6, 7, 8]);
        assert_eq!(table.faults[0].1, "the password of `ben` cannot be used: it is not hashed");
        assert!(table.faults[3].1.contains("twice"), "{:?}", table.faults);
    }

    #[test]
    fn a_file_may_be_saved_by_windows() {
        let (_place, file) = file();
        let text = format!("\u{feff}# mine\r\n{ANNA}\r\n");
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [text.as_bytes(), &utf16, text.replace('\n', "").as_bytes()] {
            fs::write(&file.path, bytes).unwrap();
            assert_eq!(file.names().unwrap(), ["anna"]);
        }
    }

    #[test]
    fn a_user_from_a_joined_file_can_be_found_and_removed() {
        let (_place, file) = file();
        fs::write(&file.path, format!("\u{feff}# first\r\n\u{feff}{ANNA}\r\n")).unwrap();
        assert_eq!(file.names().unwrap(), ["anna"]);
        assert!(file.remove("anna").unwrap());
        assert_eq!(file.names().unwrap(), [""; 0]);
    }

    #[test]
    fn a_change_leaves_the_other_lines_alone_and_keeps_the_permissions() {
        let (_place, file) = file();
        assert_eq!(file.names().unwrap(), [""; 0], "there is no file yet");
        assert!(!file.remove("anna").unwrap() && !file.path.exists());
        fs::write(&file.path, format!("# mine\n{ANNA}\nodd line")).unwrap();
        fs::set_permissions(&file.path, Permissions::from_mode(0o640)).unwrap();
        assert!(file.set("ben", "secret").unwrap());
        assert!(!file.set("anna", "other").unwrap(), "she is known");
        let text = fs::read_to_string(&file.path).unwrap();
        assert!(text.starts_with("# mine\nodd line\nben:$7$") && !text.contains(ANNA), "{text}");
        assert_eq!(fs::metadata(&file.path).unwrap().permissions().mode() & 0o777, 0o640);
        assert!(file.remove("ben").unwrap() && file.remove("anna").unwrap());
        assert_eq!(fs::read_to_string(&file.path).unwrap(), "# mine\nodd line\n");
    }

    #[test]
    fn names_that_the_file_cannot_hold_are_refused() {
        let (_place, file) = file();
        for name in ["", "a:b", "a\nb", " a", "#a", "anonymous", &"a".repeat(256)] {
            assert!(matches!(file.set(name, "secret"), Err(UsersError::Name(_))), "{name:?}");
        }
        assert!(matches!(file.set("anna", ""), Err(UsersError::Password)));
        assert!(!file.path.exists());
    }
}

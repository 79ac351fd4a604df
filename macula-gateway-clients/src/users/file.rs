//! The users file, which has one `name:hash` entry per line.

use std::collections::{HashMap, HashSet};
use std::fs;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use macula::config::decoded;
use macula::config::fleet::is_hash;
use macula::data_dir::file::{lock_directory, replace};

use super::password::PasswordHash;
use super::withdrawn::WithdrawnPasswords;

/// User name of clients without credentials. Policies refer to it as `user:anonymous`.
pub const ANONYMOUS: &str = "anonymous";

/// Maximum length of a user name, which is the limit in policies.
const NAME_BYTES_MAX: usize = 255;

/// The content after the last user is removed. A gateway takes a blank file for a damaged one.
const NO_USERS: &str = "# There are no users.\n";

/// The users of a gateway and their passwords, in the format of `mosquitto_passwd`.
///
/// ```
/// use macula_gateway_clients::UsersFile;
///
/// # let directory = tempfile::tempdir()?;
/// let file = UsersFile::at(directory.path().join("users"));
/// file.set("anna", "a long secret")?;
/// assert_eq!(file.names()?, ["anna"]);
/// assert!(file.remove("anna")? && !file.remove("anna")?);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct UsersFile {
    path: PathBuf,
    withdrawn: Option<WithdrawnPasswords>,
}

/// An error from reading or changing a users file.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum UsersError {
    /// The file cannot be read or written.
    #[error("{}: {cause}", path.display())]
    File {
        /// The path of the file.
        path: PathBuf,
        /// The underlying I/O error.
        cause: io::Error,
    },
    /// The user name is invalid.
    #[error(
        "`{}` is not a valid user name: it must have 1 to {NAME_BYTES_MAX} bytes, no `:`, no control characters and no surrounding whitespace, must \
         not begin with `#`, and must not be `{ANONYMOUS}`", .0.escape_debug()
    )]
    Name(String),
    /// The password is empty.
    #[error("the password is empty")]
    Password,
    /// A password hash is invalid.
    #[error("the password cannot be used: {0}")]
    Hash(&'static str),
}

/// The parsed contents of a users file.
#[derive(Debug, Default)]
pub(super) struct Table {
    pub(super) users: HashMap<String, Arc<PasswordHash>>,
    /// The line number and error of each invalid line.
    pub(super) faults: Vec<(usize, String)>,
    /// Whether the file has not even a comment, as after a power cut during an edit.
    pub(super) is_blank: bool,
    /// The users that vanished when the file was damaged. They cannot sign in, but do not count as removed.
    suspended: HashMap<String, Arc<PasswordHash>>,
    /// A hash of each invalid line, by which new damage is told from old.
    invalid_lines: HashSet<u64>,
}

impl Table {
    pub(super) fn read(text: &str) -> Self {
        let mut table = Self { is_blank: text.trim().is_empty(), ..Self::default() };
        for (at, line) in text.lines().map(trimmed).enumerate() {
            let fault = match line.split_once(':') {
                _ if line.is_empty() || line.starts_with('#') => continue,
                None => "missing `:` between the user name and the password".to_owned(),
                Some((name, _)) if !is_name(name) => {
                    format!("`{}` is not a valid user name", name.escape_debug())
                }
                Some((name, _)) if table.users.contains_key(name) => {
                    format!("`{name}` is listed twice; the first entry is used")
                }
                Some((name, password)) => match PasswordHash::read(password) {
                    Ok(hashed) => {
                        table.users.insert(name.into(), Arc::new(hashed));
                        continue;
                    }
                    Err(why) => format!("the password of `{name}` cannot be used: {why}"),
                },
            };
            table.faults.push((at + 1, fault));
            table.invalid_lines.insert(BuildHasherDefault::<DefaultHasher>::new().hash_one(line));
        }
        table
    }

    /// Returns whether the file shows no sign of damage.
    pub(super) const fn is_whole(&self) -> bool {
        !self.is_blank && self.faults.is_empty()
    }

    /// Suspends the users of the `previous` reading that are missing because of damage, until the file is whole again.
    pub(super) fn succeeding(mut self, previous: Option<&Self>) -> Self {
        let Some(previous) = previous.filter(|_| !self.is_whole()) else { return self };
        // An old invalid line must not prevent the removal of a user.
        let has_new_damage = self.is_blank || !self.invalid_lines.is_subset(&previous.invalid_lines);
        let vanished = previous.users.iter().filter(|_| has_new_damage).chain(&previous.suspended);
        let missing = vanished.filter(|(name, _)| !self.users.contains_key(*name));
        self.suspended = missing.map(|(name, hashed)| (name.clone(), hashed.clone())).collect();
        self
    }

    /// Returns the last known password of a user that has not been removed.
    pub(super) fn known(&self, name: &str) -> Option<&Arc<PasswordHash>> {
        self.users.get(name).or_else(|| self.suspended.get(name))
    }

    /// Returns the users that have not been removed.
    pub(super) fn known_names(&self) -> impl Iterator<Item = &str> {
        self.users.keys().chain(self.suspended.keys()).map(String::as_str)
    }
}

/// Removes surrounding whitespace, and the byte order mark that concatenating two files leaves at the start
/// of a line.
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
    /// Creates a handle for the file at `path`, which need not exist yet.
    pub fn at(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into(), withdrawn: None }
    }

    /// Makes the handle ignore the `withdrawn` passwords, and add those that [`set_hashes`](Self::set_hashes) supersedes.
    pub(super) fn without(self, withdrawn: WithdrawnPasswords) -> Self {
        Self { withdrawn: Some(withdrawn), ..self }
    }

    /// Returns the path of the file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the names of all users, sorted.
    ///
    /// # Errors
    /// [`UsersError::File`] if the file exists but cannot be read.
    pub fn names(&self) -> Result<Vec<String>, UsersError> {
        let users = self.table()?.unwrap_or_default().users;
        let mut names: Vec<String> = users.into_keys().collect();
        names.sort_unstable();
        Ok(names)
    }

    /// Returns the user and the hashes on each line.
    ///
    /// # Errors
    /// As for [`names`](Self::names).
    pub fn hashes(&self) -> Result<Vec<(String, String)>, UsersError> {
        let text = self.valid_text()?.unwrap_or_default();
        let entries = text.lines().filter_map(|line| trimmed(line).split_once(':'));
        Ok(entries.map(|(name, hashes)| (name.to_owned(), hashes.to_owned())).collect())
    }

    /// Sets a user's password, and returns whether the user is new.
    ///
    /// Blocks for a fraction of a second to hash the password. Other lines of the file are preserved.
    ///
    /// # Errors
    /// [`UsersError`] if the name is invalid, the password is empty, or the file cannot be read or written.
    /// The file is unchanged in that case.
    pub fn set(&self, name: &str, password: &str) -> Result<bool, UsersError> {
        Self::check(name, "")?;
        if password.is_empty() {
            return Err(UsersError::Password);
        }
        self.change(&[(name.into(), Self::hash(password, &[]))]).map(|had| !had)
    }

    /// Returns the first of the `known` hashes that matches `password`, or else a new one. Blocks for a fraction of a second.
    pub fn hash(password: &str, known: &[String]) -> String {
        let matches = |hash: &&String| {
            PasswordHash::read(hash).is_ok_and(|it| it.matches(password.as_bytes()) == Some(true))
        };
        known
            .iter()
            .find(matches)
            .cloned()
            .unwrap_or_else(|| PasswordHash::new(password.as_bytes()).to_string())
    }

    /// Applies [`hash`](Self::hash) to each of a user's passwords that is not a hash already. An unchanged password thus keeps its
    /// hash, and its devices stay connected.
    ///
    /// # Errors
    /// As for [`check`](Self::check).
    pub fn hash_all(name: &str, passwords: &[String], known: &[String]) -> Result<Vec<String>, UsersError> {
        let mut hashes = passwords.to_vec();
        for password in &mut hashes {
            if !is_hash(password) {
                *password = Self::hash(password, known);
            }
        }
        Self::check(name, &hashes.join(" "))?;
        Ok(hashes)
    }

    /// Checks one entry for [`set_hashes`](Self::set_hashes).
    ///
    /// # Errors
    /// [`UsersError::Name`] or [`UsersError::Hash`].
    pub fn check(name: &str, hashes: &str) -> Result<(), UsersError> {
        if !is_name(name) {
            return Err(UsersError::Name(name.into()));
        }
        if hashes.is_empty() {
            Ok(())
        } else {
            PasswordHash::read(hashes).map(drop).map_err(UsersError::Hash)
        }
    }

    /// Changes several users at once. Each has one or two hashes, separated by a space, or none to be removed.
    ///
    /// # Errors
    /// As for [`check`](Self::check) and [`remove`](Self::remove). The file is unchanged in that case.
    pub fn set_hashes(&self, users: &[(String, String)]) -> Result<(), UsersError> {
        users.iter().try_for_each(|(name, hashes)| Self::check(name, hashes))?;
        let present = self.hashes().unwrap_or_default();
        // Either step alone ends a user's access, so neither depends on the other's success.
        let withdrawn = self.withdrawn.as_ref().map_or(Ok(()), |withdrawn| {
            withdrawn
                .update(users, &present)
                .map_err(|cause| UsersError::File { path: withdrawn.path().into(), cause })
        });
        self.change(users).and(withdrawn)
    }

    /// Removes a user, and returns whether the user existed.
    ///
    /// # Errors
    /// [`UsersError::File`] if the file cannot be read or written. The file is unchanged in that case.
    pub fn remove(&self, name: &str) -> Result<bool, UsersError> {
        self.change(&[(name.into(), String::new())])
    }

    /// Returns the line number and the error of each invalid line.
    pub fn faults(&self) -> Result<Vec<(usize, String)>, UsersError> {
        Ok(self.table()?.unwrap_or_default().faults)
    }

    /// Parses the file. Returns `None` if it does not exist.
    pub(super) fn table(&self) -> Result<Option<Table>, UsersError> {
        Ok(self.valid_text()?.map(|text| Table::read(&text)))
    }

    /// Returns the text without the withdrawn passwords. An entry that has no other becomes a comment.
    fn valid_text(&self) -> Result<Option<String>, UsersError> {
        let text = self.text()?;
        let Some((text, withdrawn)) = text.as_ref().zip(self.withdrawn.as_ref()) else { return Ok(text) };
        let is_withdrawn = withdrawn.matcher();
        let valid_line = |line: &str| {
            let Some((name, hashes)) = trimmed(line).split_once(':') else { return format!("{line}\n") };
            let valid = Vec::from_iter(hashes.split(' ').filter(|hash| !is_withdrawn(name, hash)));
            if valid.is_empty() { "#\n".to_owned() } else { format!("{name}:{}\n", valid.join(" ")) }
        };
        Ok(Some(text.lines().map(valid_line).collect()))
    }

    fn text(&self) -> Result<Option<String>, UsersError> {
        let text = match fs::read(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            text => text.map_err(|cause| self.failed(cause))?,
        };
        let text = decoded(&text).map_err(|error| self.failed(io::Error::other(error)))?;
        // Some programs end lines with a bare carriage return.
        Ok(Some(if text.contains('\n') { text.into_owned() } else { text.replace('\r', "\n") }))
    }

    fn failed(&self, cause: io::Error) -> UsersError {
        UsersError::File { path: self.path.clone(), cause }
    }

    /// Replaces the entries of users, or removes those without a hash. Returns whether there were any.
    fn change(&self, users: &[(String, String)]) -> Result<bool, UsersError> {
        // Lock the directory, since another process may be changing the file at the same time.
        let _lock = lock_directory(&self.path);
        let text = self.text()?.unwrap_or_default();
        let text = text.strip_prefix(NO_USERS).unwrap_or(&text);
        let names: HashSet<&str> = users.iter().map(|(name, _)| name.as_str()).collect();
        let kept = users.iter().filter(|(_, hashes)| !hashes.is_empty());
        let added: Vec<String> = kept.map(|(name, hashes)| format!("{name}:{hashes}")).collect();
        let is_other =
            |line: &&str| trimmed(line).split_once(':').is_none_or(|(found, _)| !names.contains(found));
        let others: Vec<&str> = text.lines().filter(is_other).collect();
        let had = others.len() < text.lines().count();
        if had || !added.is_empty() {
            let lines = others.into_iter().chain(added.iter().map(String::as_str));
            let text: String = lines.flat_map(|line| [line, "\n"]).collect();
            let text = if text.trim().is_empty() { NO_USERS } else { &text };
            replace(&self.path, text.as_bytes()).map_err(|cause| self.failed(cause))?;
        }
        Ok(had)
    }
}

#[cfg(test)]
mod tests {
    #[cfg(unix)]
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    const ANNA: &str = "anna:$7$101$OeSvI54RJcQo4747$nXsuZH6MCso71llqbtBrjFFH6AXhm+GmI4Xe/8mdHRVE96k3qmUvHQqIaoOqBjTED8x90GgO1zYK/mc6rYKueg==";

    fn file() -> (tempfile::TempDir, UsersFile) {
        let directory = tempfile::tempdir().unwrap();
        let file = UsersFile::at(directory.path().join("users"));
        (directory, file)
    }

    #[test]
    fn invalid_lines_are_reported_and_skipped() {
        let text = format!("# mine\r\n\r\n{ANNA}\r\nben:secret\r\n:x\r\ndora\r\n{ANNA}\r\nanonymous:x\r\n");
        let table = Table::read(&text);
        assert!(table.users.keys().eq(["anna"]));
        let lines: Vec<usize> = table.faults.iter().map(|(line, _)| *line).collect();
        assert_eq!(lines, [4, 5, 6, 7, 8]);
        assert_eq!(table.faults[0].1, "the password of `ben` cannot be used: it is not hashed");
        assert!(table.faults[3].1.contains("twice"), "{:?}", table.faults);
    }

    #[test]
    fn damage_suspends_users_and_only_an_edit_removes_them() {
        let anna = format!("{ANNA}\n");
        let mut table = Table::default();
        for (text, is_known) in [
            (&*anna, true),
            ("", true),
            (&ANNA[..30], true),
            (&ANNA[..30], true),
            (NO_USERS, false),
            (&format!("odd\n{anna}"), true),
            ("odd\nan", true),
            (&format!("odd\n{anna}"), true),
            ("odd\n", false),
        ] {
            table = Table::read(text).succeeding(Some(&table));
            assert_eq!(table.known("anna").is_some(), is_known, "{text:?}");
            assert_eq!(table.users.contains_key("anna"), text.contains(ANNA));
        }
    }

    #[test]
    fn windows_encodings_and_line_endings_are_accepted() {
        let (_directory, file) = file();
        let text = format!("\u{feff}# mine\r\n{ANNA}\r\n");
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [text.as_bytes(), &utf16, text.replace('\n', "").as_bytes()] {
            fs::write(&file.path, bytes).unwrap();
            assert_eq!(file.names().unwrap(), ["anna"]);
        }
    }

    #[test]
    fn user_in_concatenated_file_can_be_removed() {
        let (_directory, file) = file();
        fs::write(&file.path, format!("\u{feff}# first\r\n\u{feff}{ANNA}\r\n")).unwrap();
        assert_eq!(file.names().unwrap(), ["anna"]);
        assert!(file.remove("anna").unwrap());
        assert_eq!(file.names().unwrap(), [""; 0]);
    }

    #[test]
    fn update_preserves_other_lines_and_permissions() {
        let (_directory, file) = file();
        assert_eq!(file.names().unwrap(), [""; 0], "there is no file yet");
        assert!(!file.remove("anna").unwrap() && !file.path.exists());
        fs::write(&file.path, format!("# mine\n{ANNA}\nodd line")).unwrap();
        #[cfg(unix)]
        fs::set_permissions(&file.path, fs::Permissions::from_mode(0o640)).unwrap();
        assert!(file.set("ben", "secret").unwrap());
        assert!(!file.set("anna", "other").unwrap(), "the user already exists");
        let text = fs::read_to_string(&file.path).unwrap();
        assert!(text.starts_with("# mine\nodd line\nben:$7$") && !text.contains(ANNA), "{text}");
        #[cfg(unix)]
        assert_eq!(fs::metadata(&file.path).unwrap().permissions().mode() & 0o777, 0o640);
        assert!(file.remove("ben").unwrap() && file.remove("anna").unwrap());
        assert_eq!(fs::read_to_string(&file.path).unwrap(), "# mine\nodd line\n");
    }

    #[test]
    fn invalid_user_names_are_rejected() {
        let (_directory, file) = file();
        for name in ["", "a:b", "a\nb", " a", "#a", "anonymous", &"a".repeat(256)] {
            assert!(matches!(file.set(name, "secret"), Err(UsersError::Name(_))), "{name:?}");
        }
        assert!(matches!(file.set("anna", ""), Err(UsersError::Password)));
        assert!(!file.path.exists());
    }
}

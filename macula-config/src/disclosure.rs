//! Keeps secrets out of messages about values, and about the files that they name.

use std::path::Path;

use toml::de::{DeTable, DeValue};

use crate::source::{line_of, read_text};
use crate::{Config, ConfigError, Entry, Origin, Raw, Value};

impl Config {
    /// Fails, without quoting the file, if `raw` names a file that is evidently not of the kind that `key` needs.
    ///
    /// Errors in a policy, a links file or a users file quote it, so they would reveal a secret file that was named in
    /// its place. With `is_strict`, this also rejects a file of the right kind that has a syntax error.
    ///
    /// # Errors
    /// [`ConfigError::Invalid`] with the number of the first line that does not fit.
    pub fn check_file_kind(&self, key: &str, raw: &Raw, is_strict: bool) -> Result<(), ConfigError> {
        let find_misfit = match key {
            "security.policy_file" | "gateway.links_file" => misfit_in_sections,
            "gateway.users_file" => misfit_in_users,
            _ => return Ok(()),
        };
        let Entry { key, value, origin, .. } = self.parse(key, raw, Origin::Runtime)?;
        let Value::Text(path) = &value else { return Ok(()) };
        let path = Path::new(path);
        // The file's real reader reports a missing file. Opening a pipe would block.
        let text = match path.is_file() {
            true => read_text(path),
            false if path.exists() => Err("it is not a regular file".into()),
            false => return Ok(()),
        };
        let misfit = match text {
            Ok(text) => find_misfit(&text, is_strict),
            Err(cause) => is_strict.then_some(cause),
        };
        let invalid = |rule| ConfigError::Invalid { key: key.name, value: value.to_string(), rule, origin };
        misfit.map(invalid).map_or(Ok(()), Err)
    }
}

fn misfit_in_sections(text: &str, is_strict: bool) -> Option<String> {
    if !is_strict && text.lines().any(|line| line.trim_start().starts_with('[')) {
        return None;
    }
    match DeTable::parse(text) {
        Ok(table) => {
            let mut entries = table.get_ref().iter();
            let (key, _) = entries.find(|(_, value)| !matches!(value.get_ref(), DeValue::Table(_)))?;
            Some(format!("line {} must be inside a section", line_of(text, key.span().start)))
        }
        Err(error) => Some(format!(
            "line {} is not valid TOML",
            line_of(text, error.span().map_or(0, |span| span.start))
        )),
    }
}

fn misfit_in_users(text: &str, is_strict: bool) -> Option<String> {
    if !is_strict && text.contains(":$") {
        return None;
    }
    let is_misfit = |line: &str| {
        let line = line.trim();
        !line.is_empty()
            && !line.starts_with('#')
            && line.split_once(':').is_none_or(|it| !it.1.starts_with('$'))
    };
    let index = text.lines().position(is_misfit)?;
    Some(format!("line {} is not a user name with a hashed password", index + 1))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use macula_transport::Identity;

    use crate::Config;

    fn check(key: &str, content: &str, is_strict: bool) -> Result<(), String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, content).unwrap();
        let raw = file.path().display().into();
        Config::default().check_file_kind(key, &raw, is_strict).map_err(|error| error.to_string())
    }

    #[test]
    fn secret_files_are_rejected_without_being_quoted() {
        let key_pem = Identity::generate().key_pem();
        for key in ["security.policy_file", "gateway.links_file", "gateway.users_file"] {
            for secret in [&key_pem, "horse=battery\n", "horse = 1\n", "horse:battery\n"] {
                for is_strict in [false, true] {
                    let error = check(key, secret, is_strict).unwrap_err();
                    assert!(error.contains(": line 1 ") && !error.contains("horse"), "{error}");
                }
            }
            let error = check(key, "[default]\ntoken = horse\n", true).unwrap_err();
            assert!(!error.contains("horse"), "{error}");
        }
    }

    #[test]
    fn files_of_the_right_kind_pass() {
        for (key, content) in [
            ("security.policy_file", "# all\n[everybody]\npublish = [\"#\"]\n"),
            ("gateway.links_file", "cloud.url = \"ws://cloud\"\n"),
            ("gateway.links_file", ""),
            ("gateway.users_file", "# users\n\nanna:$7$101$salt$hash\n"),
        ] {
            assert_eq!(check(key, content, true), Ok(()));
        }
    }
}

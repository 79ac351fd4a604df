//! The settings of an export, and the files that they name.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use data_encoding::BASE64;
use hyper::header::HeaderValue;
use macula::Config;
use macula::config::tls_files;
use macula_http::client_tls;
use rustls::ClientConfig;
use toml::de::DeTable;

/// The form of a credentials file. An error quotes nothing from the file, which may be another secret that was named by mistake.
const CREDENTIALS_FORM: &str =
    r#"it must have a line `token = "…"`, or the lines `username = "…"` and `password = "…"`"#;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Settings {
    pub(crate) url: String,
    pub(crate) log: String,
    /// The value of `scope.prefix`.
    pub(crate) prefix: String,
    pub(crate) credentials_file: Option<PathBuf>,
    pub(crate) certificate_file: Option<PathBuf>,
}

impl Settings {
    /// Returns `None` if nothing is exported. An isolated node may be a trial of a restore, which must not reach the real database.
    pub(crate) fn of(config: &Config) -> Option<Self> {
        let history = &config.history;
        Some(Self {
            url: history.export_url.clone().filter(|_| !config.node.isolated)?,
            log: history.export_log.clone(),
            prefix: config.scope.prefix.clone(),
            credentials_file: history.credentials_file.clone(),
            certificate_file: history.certificate_file.clone(),
        })
    }

    /// Reads the value of the header `Authorization`.
    pub(crate) fn authorization(&self) -> Result<Option<HeaderValue>, String> {
        self.credentials_file.as_deref().map(read_credentials).transpose()
    }

    pub(crate) fn tls(&self) -> Result<Arc<ClientConfig>, String> {
        let config = match &self.certificate_file {
            Some(path) => {
                client_tls::config(&tls_files::certificates(path).map_err(|error| error.to_string())?)
            }
            None => client_tls::system_config(),
        };
        config.map_err(|error| error.to_string())
    }
}

fn read_credentials(path: &Path) -> Result<HeaderValue, String> {
    // Opening a pipe would block.
    if !path.is_file() {
        return Err(format!("{} is missing, or not a regular file", path.display()));
    }
    let text = macula::config::fleet::read(path).map_err(|error| error.to_string())?;
    let table = DeTable::parse(&text).map(toml::Spanned::into_inner).unwrap_or_default();
    let get = |key: &str| table.get(key).and_then(|value| value.get_ref().as_str());
    let value = match (table.len(), get("token"), get("username").zip(get("password"))) {
        (1, Some(token), _) => Some(format!("Token {}", token.trim())),
        (2, _, Some((username, password))) => {
            Some(format!("Basic {}", BASE64.encode(format!("{username}:{password}").as_bytes())))
        }
        _ => None,
    };
    let value = value.and_then(|value| HeaderValue::try_from(value).ok());
    let mut value =
        value.ok_or_else(|| format!("{} is not a credentials file: {CREDENTIALS_FORM}", path.display()))?;
    value.set_sensitive(true);
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(content: &str) -> Result<HeaderValue, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, content).unwrap();
        read_credentials(file.path())
    }

    #[test]
    fn only_a_credentials_file_is_sent_and_none_is_quoted() {
        assert_eq!(read("\u{feff}token = \"horse\"\r\n").unwrap(), "Token horse");
        assert_eq!(read("username = 'a'\npassword = 'b'").unwrap(), "Basic YTpi");
        for other in [
            "horse",
            "anna:horse",
            "password = 'horse'",
            "token = \"horse\\nHost: x\"",
            "token = 'horse'\nurl = 'x'",
        ] {
            let error = read(other).unwrap_err();
            assert!(error.contains("not a credentials file") && !error.contains("horse"), "{error}");
        }
    }
}

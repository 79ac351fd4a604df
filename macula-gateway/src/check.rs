//! Validation of the files that only the gateway can parse, without starting a node.

use std::path::{Path, PathBuf};

use macula::config::{Config, ConfigError, Findings};
use macula::data_dir::BaseDirs;

use crate::UsersFile;

const USERS_KEY: &str = "gateway.users_file";
const LINKS_KEY: &str = "gateway.links_file";

/// Checks the users file, the links file and the files that the links refer to. Without a configured path, it checks the
/// default file in the data directory if that exists.
///
/// ```
/// use macula::config::RawConfig;
///
/// let sources = RawConfig::new().set("gateway.links_file", "/no/such/links.toml");
/// let findings = sources.check_with(macula_gateway::check_files);
/// assert!(findings.errors[0].to_string().contains("cannot be read"));
/// ```
pub fn check_files(config: &Config, findings: &mut Findings) {
    let data_dir = BaseDirs::from_environment().data_dir(config).ok();
    let path_of = |configured: &Option<PathBuf>, default: &str| {
        configured.clone().or_else(|| Some(data_dir.as_ref()?.join(default)).filter(|path| path.exists()))
    };
    if let Some(path) = path_of(&config.gateway.users_file, "users") {
        record(config, USERS_KEY, users_warnings(&path), findings);
    }
    if let Some(path) = path_of(&config.gateway.links_file, "links.toml") {
        record(config, LINKS_KEY, macula_links::warnings(&path), findings);
    }
}

/// Returns a warning for each line that the gateway would skip.
fn users_warnings(path: &Path) -> Result<Vec<String>, String> {
    let faults = UsersFile::at(path).faults().map_err(|error| error.to_string())?;
    Ok(faults.iter().map(|(line, why)| format!("{}:{line}: {why}", path.display())).collect())
}

/// Adds a file's warnings to `findings`, or its error unless `key` already has one.
fn record(config: &Config, key: &'static str, outcome: Result<Vec<String>, String>, findings: &mut Findings) {
    let is_reported =
        |error: &ConfigError| matches!(error, ConfigError::Invalid { key: other, .. } if *other == key);
    match outcome {
        Ok(warnings) => findings.warnings.extend(warnings),
        Err(_) if findings.errors.iter().any(is_reported) => {}
        Err(rule) => findings.errors.extend(config.entry(key).map(|entry| ConfigError::Invalid {
            key,
            value: entry.value.to_string(),
            rule,
            origin: entry.origin,
        })),
    }
}

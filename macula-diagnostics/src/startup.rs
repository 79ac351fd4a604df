//! Checks of the files that a node needs in order to start.
//!
//! These functions read files but never write them. The subject of each finding is the configuration key
//! that names the file.

use std::fs::File;
use std::io::ErrorKind;
use std::path::Path;

use macula_transport::{CertificateWarning, tls_files};

use crate::{Finding, Severity};

/// A finding about the value of a configuration key.
pub type StartupFinding = Finding<&'static str>;

/// A configuration key and the path that it is set to.
#[derive(Clone, Copy, Debug)]
pub struct FileSetting<'a> {
    /// Name of the key, such as `gateway.cert_file`.
    pub key: &'static str,
    /// The path, or `None` if the key is not set.
    pub path: Option<&'a Path>,
}

impl FileSetting<'_> {
    fn failure(self, cause: &impl ToString) -> StartupFinding {
        Finding::new(Severity::Failure, self.key, cause.to_string())
    }
}

/// Fails if the path is not a directory. If the path does not exist, checks its nearest existing ancestor.
pub fn directory(setting: FileSetting<'_>) -> Option<StartupFinding> {
    let existing = setting.path?.ancestors().find(|path| path.exists())?;
    (!existing.is_dir()).then(|| setting.failure(&format!("{} is not a directory", existing.display())))
}

/// Fails if the file cannot be opened. A missing file is accepted if `is_created_on_start` is set.
pub fn openable(setting: FileSetting<'_>, is_created_on_start: bool) -> Option<StartupFinding> {
    let error = File::open(setting.path?).err()?;
    let is_accepted = is_created_on_start && error.kind() == ErrorKind::NotFound;
    (!is_accepted).then(|| setting.failure(&error))
}

/// Fails if the file cannot be read to its end.
pub fn readable(setting: FileSetting<'_>) -> Option<StartupFinding> {
    std::fs::read(setting.path?).err().map(|error| setting.failure(&error))
}

/// Fails if the CAs for client certificates or their revocation lists are unusable.
pub fn client_authorities(authorities: FileSetting<'_>, lists: FileSetting<'_>) -> Option<StartupFinding> {
    let error = tls_files::ClientAuthorities::load(authorities.path?, lists.path).err()?;
    let at_fault = if authorities.path == Some(error.path.as_path()) { authorities } else { lists };
    Some(at_fault.failure(&error.cause))
}

/// Checks a listener's certificate chain and private key files.
///
/// Each file is checked only if `selected` contains the name of its setting. The certificate and the private
/// key are compared only if both are selected, so that an operator can change them one at a time while no
/// listener uses them. If `private_key` has no path, the private key is expected in the chain's file.
pub fn tls_pair(
    chain: FileSetting<'_>,
    private_key: FileSetting<'_>,
    selected: &[&str],
) -> Option<StartupFinding> {
    let chain_path = chain.path?;
    let is_key_selected = selected.contains(&private_key.key);
    let error = match (selected.contains(&chain.key), is_key_selected) {
        (true, true) => tls_files::certified_key(chain_path, private_key.path.unwrap_or(chain_path)).err()?,
        (true, false) => tls_files::certificates(chain_path).err()?,
        (false, true) => tls_files::private_key(private_key.path?).err()?,
        (false, false) => return None,
    };
    let is_key_at_fault = is_key_selected && private_key.path == Some(error.path.as_path());
    Some(if is_key_at_fault { private_key } else { chain }.failure(&error.cause))
}

/// Evaluates a warning about the node's certificate or revocation lists.
///
/// A certificate that peers would refuse is a failure, but only if all credential files were loaded.
/// Otherwise the refusal is probably caused by a file that has already been reported.
pub fn certificate(
    key: &'static str,
    warning: &CertificateWarning,
    has_all_files: bool,
) -> Option<StartupFinding> {
    let severity = match warning {
        CertificateWarning::Refused { .. } if has_all_files => Severity::Failure,
        CertificateWarning::Refused { .. } => return None,
        _ => Severity::Warning,
    };
    Some(Finding::new(severity, key, warning.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_below_a_file_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("file"), "").unwrap();
        let check =
            |path: &str| directory(FileSetting { key: "node.data_dir", path: Some(&dir.path().join(path)) });
        assert_eq!(check("new/data"), None);
        assert!(check("file/data").unwrap().message.ends_with("file is not a directory"));
    }

    #[test]
    fn missing_file_is_accepted_only_if_created_on_start() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.key");
        let setting = FileSetting { key: "quic.key_file", path: Some(&path) };
        assert_eq!(openable(setting, true), None);
        assert_eq!(openable(setting, false).unwrap().subject, "quic.key_file");
    }

    #[test]
    fn only_selected_tls_files_are_checked() {
        let dir = tempfile::tempdir().unwrap();
        let chain_path = dir.path().join("chain.pem");
        let key_path = dir.path().join("key.pem");
        let chain = FileSetting { key: "chain", path: Some(&chain_path) };
        let key = FileSetting { key: "key", path: Some(&key_path) };
        let at_fault = |selected: &[&str]| tls_pair(chain, key, selected).map(|finding| finding.subject);
        assert_eq!(at_fault(&[]), None);
        assert_eq!(at_fault(&["chain"]), Some("chain"));
        assert_eq!(at_fault(&["key"]), Some("key"));
    }
}

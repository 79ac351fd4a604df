//! What would keep a node from starting as configured, found without starting one.

use std::fs::File;
use std::io::ErrorKind;
use std::path::PathBuf;

use macula_transport::{BindError, CertificateWarning, Identity, IdentityError, TrustError, tls_files};

use crate::StartError;
use crate::authorization::Policy;
use crate::config::{Config, ConfigError, ConfigErrors, Entry, KEYS, RawConfig};
use crate::credentials::CredentialFiles;
use crate::data_dir::Places;
use crate::mesh::{MeshError, MeshFiles, read_passphrase};

/// What is wrong with a configuration, and what is odd.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Findings {
    /// What keeps a node from starting, or every peer from letting it in.
    pub errors: Vec<ConfigError>,
    /// What does not, and may be a mistake all the same.
    pub warnings: Vec<String>,
}

impl RawConfig {
    /// Checks everything that can be checked without starting a node: keys, values, and the files that they name, which must be
    /// readable and hold what they are there for. The node's certificate must pass the check that peers make. Nothing is written.
    ///
    /// ```
    /// use macula::config::RawConfig;
    ///
    /// let file = "[quic]\nca_file = \"/no/such/ca.pem\"\nkeepalive = \"1s\"\n";
    /// let findings = RawConfig::new().text("macula.toml", file).check();
    /// assert!(findings.errors.iter().any(|error| error.to_string().contains("did you mean `quic.keep_alive`?")));
    /// ```
    pub fn check(self) -> Findings {
        let (config, errors) = self.resolve();
        let warnings = config.warnings().to_vec();
        let mut findings = Findings { errors, warnings };
        findings.directory(&config);
        let missing = findings.missing(&config);
        let files = CredentialFiles::of(&config).without(&missing);
        let has_key = !missing.contains(&"quic.key_file");
        let identity = if has_key { findings.identity(&config, &files) } else { None };
        // What is missing was said already, and is not to be blamed on the rest.
        let is_complete = files.are_certified() && missing.is_empty() && identity.is_some();
        // The authorities in its chain may have signed revocation lists.
        let own = identity.unwrap_or_else(Identity::generate);
        match files.warnings(&own) {
            Ok(warnings) => findings.certificates(&config, &files, &warnings, is_complete),
            Err(error) => {
                let key = named_by(&config, &["quic.ca_file", "quic.crl_file"], &error);
                findings.broken(&config, key, &error);
            }
        }
        let every_key: Vec<&str> = KEYS.iter().map(|key| key.name).collect();
        findings.errors.extend(listener_files(&config, &every_key));
        if let Some(Err(error)) = config.security.passphrase_file.as_deref().map(read_passphrase) {
            findings.broken(&config, "security.passphrase_file", &error);
        }
        match config.security.policy_file.as_deref().map(Policy::read).transpose() {
            Ok(policy) => findings.warnings.extend(policy.iter().flat_map(Policy::warnings).cloned()),
            Err(errors) => findings.errors.extend(of_policy(&config, errors).0),
        }
        if let Err(error) = Places::from_environment().admin_socket(&config) {
            findings.broken(&config, "admin.socket", &error);
        }
        findings
    }
}

impl Findings {
    /// The data directory, or what stands where it is to be made.
    fn directory(&mut self, config: &Config) {
        let path = match Places::from_environment().data_dir(config) {
            Ok(path) => path,
            Err(error) => return self.broken(config, "node.data_dir", &error),
        };
        let found = path.ancestors().find(|path| path.exists());
        if let Some(file) = found.filter(|found| !found.is_dir()) {
            self.broken(config, "node.data_dir", &format!("{} is not a directory", file.display()));
        }
        let mesh = MeshFiles::of(&path);
        if let Some(key) = CredentialFiles::of(config).configured().filter(|_| mesh.is_member()) {
            let directory = mesh.directory().to_owned();
            self.broken(config, key, &MeshError::Configured { key, directory });
        }
    }

    /// Notes which files cannot be opened, and returns their keys. A key that is missing would be made if it needs no certificate.
    fn missing(&mut self, config: &Config) -> Vec<&'static str> {
        let mut missing = vec![];
        for (key, path) in files(config) {
            let Some(Err(error)) = path.as_ref().map(File::open) else { continue };
            let is_made = key == "quic.key_file" && config.quic.cert_file.is_none();
            if !(is_made && error.kind() == ErrorKind::NotFound) {
                self.broken(config, key, &error);
                missing.push(key);
            }
        }
        missing
    }

    /// The key and its certificate. A key that is missing would be made, which is said once nothing else is wrong: it may be looked for elsewhere
    /// then.
    fn identity(&mut self, config: &Config, files: &CredentialFiles) -> Option<Identity> {
        let of_directory = || Some(Places::from_environment().data_dir(config).ok()?.join("node.key"));
        let key = config.quic.key_file.clone().or_else(of_directory)?;
        if !key.exists() {
            if self.errors.is_empty() {
                let key = key.display();
                self.warnings.push(format!("there is no key at {key}: the node would make a new identity"));
            }
            return None;
        }
        let identity = match config.quic.key_file {
            Some(_) => files.identity(None),
            None => Identity::load_or_create(&key).map_err(StartError::from),
        };
        match identity {
            Ok(identity) => {
                self.errors.extend(config.check_id(identity.id()).err());
                Some(identity)
            }
            Err(error) => {
                let key = named_by(config, &["quic.key_file", "quic.cert_file"], &error);
                self.broken(config, key, &error);
                None
            }
        }
    }

    /// What peers will say of the node's certificate, if that `is_complete`, and what is wrong with revocation lists.
    fn certificates(
        &mut self,
        config: &Config,
        files: &CredentialFiles,
        warnings: &[CertificateWarning],
        is_complete: bool,
    ) {
        for warning in warnings {
            let key = files.key_of(warning);
            match warning {
                CertificateWarning::Refused { .. } if is_complete => self.broken(config, key, warning),
                CertificateWarning::Refused { .. } => {}
                _ => self.warnings.push(invalid(config, key, warning).to_string()),
            }
        }
    }

    /// Notes what is wrong with the value of a key.
    fn broken(&mut self, config: &Config, key: &str, rule: &impl ToString) {
        self.errors.push(invalid(config, key, rule));
    }
}

/// The error that the value of a key breaks this rule.
pub(crate) fn invalid(config: &Config, key: &str, rule: &impl ToString) -> ConfigError {
    let Entry { key, value, origin, .. } =
        config.entry(key).expect("only keys of the schema are named above");
    ConfigError::Invalid { key: key.name, value: value.to_string(), rule: rule.to_string(), origin }
}

/// Checks the TLS files and the users file that `keys` name.
///
/// A certificate and its key must match only if both are among `keys`. While no listener uses them, they may be set one after the other.
pub(crate) fn listener_files(config: &Config, keys: &[&str]) -> Vec<ConfigError> {
    let admin = &config.admin;
    let gateway = &config.gateway;
    let mut errors = Vec::new();
    for (chain_setting, chain, key_setting, key) in [
        ("admin.https_cert_file", &admin.https_cert_file, "admin.https_key_file", &admin.https_key_file),
        ("gateway.cert_file", &gateway.cert_file, "gateway.key_file", &gateway.key_file),
    ] {
        let Some(chain) = chain else { continue };
        let checked = match (keys.contains(&chain_setting), keys.contains(&key_setting), key) {
            (true, true, key) => tls_files::certified_key(chain, key.as_ref().unwrap_or(chain)).map(drop),
            (true, false, _) => tls_files::certificates(chain).map(drop),
            (false, true, Some(key)) => tls_files::private_key(key).map(drop),
            (false, _, _) => Ok(()),
        };
        if let Err(error) = checked {
            let is_key = key.as_ref() == Some(&error.path) && keys.contains(&key_setting);
            errors.push(invalid(config, if is_key { key_setting } else { chain_setting }, &error.cause));
        }
    }
    let bundle = gateway.client_ca_file.as_deref().filter(|_| keys.contains(&"gateway.client_ca_file"));
    if let Some(Err(error)) = bundle.map(tls_files::authorities) {
        errors.push(invalid(config, "gateway.client_ca_file", &error.cause));
    }
    let users = gateway.users_file.as_deref().filter(|_| keys.contains(&"gateway.users_file"));
    if let Some(Err(error)) = users.map(std::fs::read) {
        errors.push(invalid(config, "gateway.users_file", &error));
    }
    errors
}

/// The errors of the policy that a configuration names. If there is no such file, that is the configuration's.
pub(crate) fn of_policy(config: &Config, errors: ConfigErrors) -> ConfigErrors {
    let blame = |error| match error {
        ConfigError::Unreadable { cause, .. } => invalid(config, "security.policy_file", &cause),
        error => error,
    };
    ConfigErrors(errors.0.into_iter().map(blame).collect())
}

/// Which of two keys names the file that an error is about; the first if neither does.
pub(crate) fn named_by(config: &Config, keys: &[&'static str; 2], error: &StartError) -> &'static str {
    let file = match error {
        StartError::Identity(IdentityError::File { path, .. } | IdentityError::Content { path, .. })
        | StartError::Bind(BindError::Trust(TrustError::File { path, .. })) => Some(path),
        _ => None,
    };
    let is_it = |(key, named): &(&str, &Option<PathBuf>)| keys.contains(key) && named.as_ref() == file;
    files(config).into_iter().find(is_it).filter(|_| file.is_some()).map_or(keys[0], |(key, _)| key)
}

/// The files of the node's credentials, by the keys that name them.
fn files(config: &Config) -> [(&'static str, &Option<PathBuf>); 4] {
    let quic = &config.quic;
    [
        ("quic.key_file", &quic.key_file),
        ("quic.cert_file", &quic.cert_file),
        ("quic.ca_file", &quic.ca_file),
        ("quic.crl_file", &quic.crl_file),
    ]
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;

    fn findings(file: &Path, text: &str) -> (Vec<String>, Vec<String>) {
        fs::write(file, text).unwrap();
        let Findings { errors, warnings } = RawConfig::new().file(file).check();
        (errors.iter().map(ToString::to_string).collect(), warnings)
    }

    #[test]
    fn all_that_is_wrong_is_said_at_once_and_nothing_is_made() {
        let place = tempfile::tempdir().unwrap();
        let file = place.path().join("node.toml");
        let text = "[node]\ndata_dir = \"node.toml/data\"\n[quic]\nkey_file = \"ca.pem\"\ncert_file = \"node.pem\"\n\
                    ca_file = \"ca.pem\"\nkeep_alive = \"soon\"\n[log]\nlevel = loud\nlevl = 1\n";
        fs::write(place.path().join("ca.pem"), "no certificate").unwrap();
        let (errors, _) = findings(&file, text);
        for (line, says) in [
            (2, "is not a directory"),
            (4, "ca.pem"),
            (5, "No such file"),
            (6, "neither PEM nor DER"),
            (7, "as in 500ms"),
            (9, "not valid TOML"),
            (10, "unknown key `log.levl`; did you mean `log.level`?"),
        ] {
            let begins = format!("{}:{line}: ", file.display());
            assert!(
                errors.iter().any(|error| error.starts_with(&begins) && error.contains(says)),
                "{says}: {errors:#?}"
            );
        }
        assert_eq!(fs::read_dir(place.path()).unwrap().count(), 2);
    }

    #[test]
    fn a_certificate_that_peers_refuse_is_an_error() {
        let place = tempfile::tempdir().unwrap();
        let samples =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("../macula-transport/src/credential/samples");
        for sample in ["node.pem", "ed25519.key", "authority.pem", "list.pem"] {
            fs::copy(samples.join(sample), place.path().join(sample)).unwrap();
        }
        let file = place.path().join("node.toml");
        let text = |authority: &str| {
            let certificate = "[quic]\ncert_file = \"node.pem\"\nkey_file = \"ed25519.key\"\n";
            format!("{certificate}{authority}[node]\ndata_dir = \"data\"\n")
        };
        assert_eq!(findings(&file, &text("ca_file = \"authority.pem\"\n")), (vec![], vec![]));
        for (authority, blamed, says) in [
            ("ca_file = \"node.pem\"\n", ":4: `quic.ca_file`", "`Authority` signed it"),
            (
                "ca_file = \"authority.pem\"\ncrl_file = \"list.pem\"\n",
                ":2: `quic.cert_file`",
                "it is revoked",
            ),
        ] {
            let (errors, _) = findings(&file, &text(authority));
            let why = format!("peers refuse this node's certificate: {says}");
            assert!(
                errors.len() == 1 && errors[0].contains(blamed) && errors[0].contains(&why),
                "{errors:?}"
            );
        }
        // What is missing is one fault, not two.
        let (errors, _) = findings(&file, &text("ca_file = \"none.pem\"\n"));
        assert!(errors.len() == 1 && errors[0].contains("No such file"), "{errors:?}");
    }

    #[test]
    fn security_settings_without_effect_are_reported() {
        let place = tempfile::tempdir().unwrap();
        let file = place.path().join("node.toml");
        let samples =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("../macula-transport/src/credential/samples");
        let sample = |name: &str| fs::read_to_string(samples.join(name)).unwrap();
        for name in ["server.pem", "server.key", "ec.key", "node.pem", "ed25519.key"] {
            fs::write(place.path().join(name), sample(name)).unwrap();
        }
        fs::write(place.path().join("with-list.pem"), sample("authority.pem") + &sample("list.pem")).unwrap();
        let check = |text: &str| findings(&file, &format!("[node]\ndata_dir = 'data'\n{text}\n"));
        let certified = "[quic]\ncert_file = 'node.pem'\nkey_file = 'ed25519.key'";
        for (text, key, cause) in [
            (
                "[gateway]\ncert_file = 'server.pem'\nkey_file = 'ec.key'",
                "gateway.key_file",
                "does not match",
            ),
            ("[admin]\nhttps_cert_file = 'server.pem'", "admin.https_cert_file", "no private key"),
            ("[gateway]\nclient_ca_file = 'server.key'", "gateway.client_ca_file", "no certificate"),
            ("[gateway]\nclient_ca_file = 'with-list.pem'", "gateway.client_ca_file", "revocation list"),
            ("[security]\npassphrase_file = 'missing'", "security.passphrase_file", "No such file"),
            (&format!("{certified}\nca_file = 'with-list.pem'"), "quic.ca_file", "revocation list"),
            (
                &format!("{certified}\n[security]\npassphrase_file = 'ec.key'"),
                "security.passphrase_file",
                "no effect",
            ),
        ] {
            let (errors, _) = check(text);
            assert!(
                errors.len() == 1 && errors[0].contains(key) && errors[0].contains(cause),
                "{text}: {errors:?}"
            );
        }
        let pair = "[gateway]\ncert_file = 'server.pem'\nkey_file = 'server.key'";
        for (listener, is_unused) in [("", true), ("mqtt_tls = '8883'", false)] {
            let (errors, warnings) = check(&format!("{pair}\n{listener}"));
            assert_eq!(errors, [""; 0]);
            assert_eq!(
                warnings.iter().any(|warning| warning.contains("has no effect")),
                is_unused,
                "{warnings:?}"
            );
        }
    }

    #[test]
    fn a_key_that_would_be_made_is_a_warning_and_one_that_is_there_is_read() {
        let place = tempfile::tempdir().unwrap();
        let file = place.path().join("node.toml");
        let text = "[node]\ndata_dir = \"data\"\n[quic]\nkey_file = \"node.key\"\n";
        let (errors, warnings) = findings(&file, text);
        assert_eq!(errors, [""; 0]);
        assert!(warnings.iter().any(|warning| warning.contains("new identity")), "{warnings:?}");
        let (errors, warnings) = findings(&file, &format!("{text}keep_alive = \"soon\"\n"));
        assert_eq!((errors.len(), warnings), (1, vec![]), "errors come first");
        let key = place.path().join("node.key");
        fs::write(&key, Identity::generate().key_pem()).unwrap();
        assert_eq!(findings(&file, text), (vec![], vec![]));
        fs::write(&key, "rubbish").unwrap();
        let (errors, _) = findings(&file, text);
        assert!(errors.len() == 1 && errors[0].contains(":4: `quic.key_file` is"), "{errors:?}");
    }
}

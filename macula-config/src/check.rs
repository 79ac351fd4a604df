//! Validation of a configuration and the files that it names, without starting a node.

use std::path::{Path, PathBuf};

use macula_diagnostics::startup::{self, FileSetting, StartupFinding};
use macula_diagnostics::{Finding, Severity};
use macula_proto::NodeId;
use macula_transport::{BindError, CertificateWarning, Identity, IdentityError, TrustError};
use macula_trust::{CredentialFiles, MeshError, MeshFiles};

use crate::credentials::{self, read_passphrase};
use crate::data_dir::BaseDirs;
use crate::policy::Policy;
use crate::{Config, ConfigError, ConfigErrors, Entry, KEYS, RawConfig};

/// The keys for the node's own certificate and private key.
pub const OWN_FILES: [&str; 2] = ["quic.cert_file", "quic.key_file"];

/// The errors and warnings found by [`RawConfig::check`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Findings {
    /// Problems that prevent the node from starting, or cause every peer to refuse it.
    pub errors: Vec<ConfigError>,
    /// Settings that work, but may be mistakes.
    pub warnings: Vec<String>,
}

impl RawConfig {
    /// Checks everything that can be checked without starting a node. Does not write any files.
    ///
    /// This validates all keys and values, and loads the files that they name. The node's certificate must
    /// pass the same verification that peers apply.
    ///
    /// ```
    /// use macula_config::RawConfig;
    ///
    /// let file = "[quic]\nca_file = \"/no/such/ca.pem\"\nkeepalive = \"1s\"\n";
    /// let findings = RawConfig::new().text("macula.toml", file).check();
    /// let hint = "did you mean `quic.keep_alive`?";
    /// assert!(findings.errors.iter().any(|error| error.to_string().contains(hint)));
    /// ```
    pub fn check(self) -> Findings {
        self.check_with(|_, _| ())
    }

    /// Like [`check`](Self::check), but lets `extension` add its own findings, as `macula_gateway::check_files` does.
    /// Invalid values have their defaults in the configuration that it receives.
    pub fn check_with(self, extension: fn(&Config, &mut Findings)) -> Findings {
        let (config, errors) = self.resolve();
        let mut checker = ConfigChecker {
            config: &config,
            findings: Findings { errors, warnings: config.warnings().to_vec() },
        };
        let empty = config.files.iter().filter(|file| file.is_blank());
        checker.findings.warnings.extend(empty.map(|file| format!("{} is empty", file.path.display())));
        checker.data_dir();
        checker.credentials(Scrutiny::Change);
        let all_keys: Vec<&str> = KEYS.iter().map(|key| key.name).collect();
        checker.report(listener_findings(&config, &all_keys));
        if let Some(Err(error)) = config.security.passphrase_file.as_deref().map(read_passphrase) {
            checker.fail("security.passphrase_file", &error);
        }
        checker.policy();
        if let Err(error) = BaseDirs::from_environment().admin_socket(&config) {
            checker.fail("admin.socket", &error);
        }
        extension(&config, &mut checker.findings);
        checker.findings
    }
}

/// The occasion on which files are checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Scrutiny {
    /// A start, which only needs to load the files. The clock may still be wrong.
    Start,
    /// A change, for which peers must also accept the node's certificate.
    Change,
}

/// Checks the files that `keys` name. The errors do not quote their content.
pub fn named_files(config: &Config, keys: &[&str], scrutiny: Scrutiny) -> Vec<ConfigError> {
    let mut checker = ConfigChecker { config, findings: Findings::default() };
    if credential_files(config).iter().any(|file| file.path.is_some() && keys.contains(&file.key)) {
        checker.data_dir();
        checker.credentials(scrutiny);
        // A missing key would be generated, and give the node a new identity.
        let key_file = setting("quic.key_file", &config.quic.key_file);
        checker.report(startup::openable(key_file, false).filter(|_| keys.contains(&key_file.key)));
    }
    if scrutiny == Scrutiny::Change || !config.supervision.partial_start {
        checker.report(listener_findings(config, keys));
    }
    let selected = |key, path| setting(key, path).path.filter(|_| keys.contains(&key));
    let passphrase_file = selected("security.passphrase_file", &config.security.passphrase_file);
    if let Some(Err(error)) = passphrase_file.map(read_passphrase) {
        checker.fail("security.passphrase_file", &error);
    }
    if let Some(Err(errors)) =
        selected("security.policy_file", &config.security.policy_file).map(Policy::read)
    {
        let cause = match errors.0.first() {
            Some(ConfigError::Unreadable { cause, .. }) => cause.as_str(),
            _ => "it is not a valid policy; `macula_ctl authz check FILE` shows the errors",
        };
        checker.fail("security.policy_file", &cause);
    }
    checker.findings.errors
}

struct ConfigChecker<'a> {
    config: &'a Config,
    findings: Findings,
}

impl ConfigChecker<'_> {
    fn data_dir(&mut self) {
        let path = match BaseDirs::from_environment().data_dir(self.config) {
            Ok(path) => path,
            Err(error) => return self.fail("node.data_dir", &error),
        };
        self.report(startup::directory(FileSetting { key: "node.data_dir", path: Some(&path) }));
        let mesh = MeshFiles::of(&path);
        if let Some(key) = credentials::files(self.config, None).configured().filter(|_| mesh.is_member()) {
            let directory = mesh.directory().to_owned();
            self.fail(key, &MeshError::Configured { key, directory });
        }
    }

    fn credentials(&mut self, scrutiny: Scrutiny) {
        let config = self.config;
        // The node generates a missing key, unless the key has to match a certificate.
        let is_generated = |key| key == "quic.key_file" && config.quic.cert_file.is_none();
        let unopenable: Vec<_> = credential_files(config)
            .into_iter()
            .filter_map(|file| startup::openable(file, is_generated(file.key)))
            .collect();
        let missing: Vec<&'static str> = unopenable.iter().map(|finding| finding.subject).collect();
        self.report(unopenable);

        let files = credentials::files(config, None).without(&missing);
        let identity = if missing.contains(&"quic.key_file") { None } else { self.identity(&files) };
        let has_all_files = files.are_certified() && missing.is_empty() && identity.is_some();
        // Prefer the real identity, because the authorities in its chain may have signed the revocation
        // lists.
        let identity = identity.unwrap_or_else(Identity::generate);
        match files.warnings(&identity) {
            Ok(_) if scrutiny == Scrutiny::Start => {}
            Ok(warnings) => {
                for warning in &warnings {
                    self.report(startup::certificate(files.key_of(warning), warning, has_all_files));
                }
            }
            Err(error) => {
                self.findings.errors.push(trust_error(config, &["quic.ca_file", "quic.crl_file"], error));
            }
        }
    }

    /// Loads the node's key and certificate, if the key exists.
    fn identity(&mut self, files: &CredentialFiles) -> Option<Identity> {
        let config = self.config;
        let default_path = || Some(BaseDirs::from_environment().data_dir(config).ok()?.join("node.key"));
        let path = config.quic.key_file.clone().or_else(default_path)?;
        if !path.exists() {
            // Fixing the other errors may change the path, so warn only if there are none.
            if self.findings.errors.is_empty() {
                let warning =
                    format!("there is no key at {}: the node would make a new identity", path.display());
                self.findings.warnings.push(warning);
            }
            return None;
        }
        let identity = match config.quic.key_file {
            Some(_) => files.identity(None),
            None => Identity::load_or_create(&path),
        };
        match identity {
            Ok(identity) => {
                self.findings.errors.extend(config.check_id(identity.id()).err());
                Some(identity)
            }
            Err(error) => {
                self.findings.errors.push(identity_error(
                    config,
                    &["quic.key_file", "quic.cert_file"],
                    &error,
                ));
                None
            }
        }
    }

    fn policy(&mut self) {
        match self.config.security.policy_file.as_deref().map(Policy::read).transpose() {
            Ok(policy) => self.findings.warnings.extend(policy.iter().flat_map(Policy::warnings).cloned()),
            Err(errors) => self.findings.errors.extend(of_policy(self.config, errors).0),
        }
    }

    fn fail(&mut self, key: &'static str, cause: &impl ToString) {
        self.report([Finding::new(Severity::Failure, key, cause.to_string())]);
    }

    /// Records findings as errors or warnings, adding the value and origin of each key.
    fn report(&mut self, findings: impl IntoIterator<Item = StartupFinding>) {
        for finding in findings {
            let error = invalid(self.config, finding.subject, &finding);
            match finding.severity {
                Severity::Failure => self.findings.errors.push(error),
                Severity::Warning => self.findings.warnings.push(error.to_string()),
                Severity::Ok => {}
            }
        }
    }
}

/// Returns the error for a value of `key` that violates `rule`.
///
/// # Panics
/// Panics if `key` is not in [`KEYS`].
pub fn invalid(config: &Config, key: &str, rule: &impl ToString) -> ConfigError {
    let Entry { key, value, origin, .. } = config.entry(key).expect("callers pass only keys from the schema");
    ConfigError::Invalid { key: key.name, value: value.to_string(), rule: rule.to_string(), origin }
}

/// Checks the TLS files and the users file that `keys` name.
pub fn listener_files(config: &Config, keys: &[&str]) -> Vec<ConfigError> {
    listener_findings(config, keys).iter().map(|finding| invalid(config, finding.subject, finding)).collect()
}

fn listener_findings(config: &Config, keys: &[&str]) -> Vec<StartupFinding> {
    let admin = &config.admin;
    let gateway = &config.gateway;
    let selected = |key, path| keys.contains(&key).then(|| setting(key, path));
    let findings = [
        startup::tls_pair(
            setting("admin.https_cert_file", &admin.https_cert_file),
            setting("admin.https_key_file", &admin.https_key_file),
            keys,
        ),
        startup::tls_pair(
            setting("gateway.cert_file", &gateway.cert_file),
            setting("gateway.key_file", &gateway.key_file),
            keys,
        ),
        startup::tls_pair(
            setting("gateway.rsa_cert_file", &gateway.rsa_cert_file),
            setting("gateway.rsa_key_file", &gateway.rsa_key_file),
            keys,
        ),
        selected("gateway.client_ca_file", &gateway.client_ca_file)
            .or_else(|| selected("gateway.client_crl_file", &gateway.client_crl_file))
            .and_then(|_| {
                startup::client_authorities(
                    setting("gateway.client_ca_file", &gateway.client_ca_file),
                    setting("gateway.client_crl_file", &gateway.client_crl_file),
                )
            }),
        selected("gateway.users_file", &gateway.users_file).and_then(startup::readable),
    ];
    findings.into_iter().flatten().collect()
}

/// Attributes an unreadable policy file to the key `security.policy_file`. Other errors are left unchanged.
pub fn of_policy(config: &Config, errors: ConfigErrors) -> ConfigErrors {
    let attribute = |error| match error {
        ConfigError::Unreadable { cause, .. } => invalid(config, "security.policy_file", &cause),
        error => error,
    };
    ConfigErrors(errors.0.into_iter().map(attribute).collect())
}

/// Loads the certificate and key that `config` names, and checks that the node `id` can switch to them while
/// it runs with `current`. `changed` is the one of [`OWN_FILES`] that the caller has changed.
///
/// # Errors
/// [`ConfigError::Fixed`] if the change needs a restart, or [`ConfigError::Invalid`] if a file is unusable or
/// peers would refuse the certificate.
pub fn replacement_identity(
    current: &Config,
    config: &Config,
    id: NodeId,
    changed: &'static str,
) -> Result<Identity, ConfigError> {
    if current.quic.cert_file.is_none() || config.quic.cert_file.is_none() {
        let why = "only a configured certificate can be replaced, and only by another one";
        return Err(ConfigError::Fixed { key: changed, why });
    }
    let files = credentials::files(config, None);
    let identity = files.identity(None).map_err(|error| identity_error(config, &OWN_FILES, &error))?;
    if identity.id() != id {
        let why = "a different key would change the node's identity";
        return Err(ConfigError::Fixed { key: "quic.key_file", why });
    }
    let warnings = files.warnings(&identity).map_err(|error| trust_error(config, &OWN_FILES, error))?;
    match warnings.iter().find(|warning| matches!(warning, CertificateWarning::Refused { .. })) {
        Some(warning) => Err(invalid(config, "quic.cert_file", warning)),
        None => Ok(identity),
    }
}

fn identity_error(config: &Config, keys: &[&'static str; 2], error: &IdentityError) -> ConfigError {
    let key = match error {
        IdentityError::File { path, .. } | IdentityError::Content { path, .. } => key_of(config, keys, path),
        _ => keys[0],
    };
    invalid(config, key, error)
}

fn trust_error(config: &Config, keys: &[&'static str; 2], error: TrustError) -> ConfigError {
    let key = match &error {
        TrustError::File { path, .. } => key_of(config, keys, path),
        _ => keys[0],
    };
    invalid(config, key, &BindError::Trust(error))
}

/// Returns the one of `keys` that is set to `path`, or the first if neither is.
fn key_of(config: &Config, keys: &[&'static str; 2], path: &Path) -> &'static str {
    let names_file = |file: &FileSetting<'_>| keys.contains(&file.key) && file.path == Some(path);
    credential_files(config).into_iter().find(names_file).map_or(keys[0], |file| file.key)
}

fn credential_files(config: &Config) -> [FileSetting<'_>; 4] {
    let quic = &config.quic;
    [
        setting("quic.key_file", &quic.key_file),
        setting("quic.cert_file", &quic.cert_file),
        setting("quic.ca_file", &quic.ca_file),
        setting("quic.crl_file", &quic.crl_file),
    ]
}

fn setting<'a>(key: &'static str, path: &'a Option<PathBuf>) -> FileSetting<'a> {
    FileSetting { key, path: path.as_deref() }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn findings(file: &Path, text: &str) -> (Vec<String>, Vec<String>) {
        fs::write(file, text).unwrap();
        let Findings { errors, warnings } = RawConfig::new().file(file).check();
        (errors.iter().map(ToString::to_string).collect(), warnings)
    }

    #[test]
    fn all_errors_are_reported_and_nothing_is_written() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("node.toml");
        let text = "[node]\ndata_dir = \"node.toml/data\"\n[quic]\nkey_file = \"ca.pem\"\ncert_file = \"node.pem\"\n\
                    ca_file = \"ca.pem\"\nkeep_alive = \"soon\"\n[log]\nlevel = loud\nlevl = 1\n";
        fs::write(dir.path().join("ca.pem"), "no certificate").unwrap();
        let (errors, _) = findings(&file, text);
        for (line, expected) in [
            (2, "is not a directory"),
            (4, "ca.pem"),
            (5, "(os error 2)"),
            (6, "neither PEM nor DER"),
            (7, "as in 500ms"),
            (9, "not valid TOML"),
            (10, "unknown key `log.levl`; did you mean `log.level`?"),
        ] {
            let prefix = format!("{}:{line}: ", file.display());
            assert!(
                errors.iter().any(|error| error.starts_with(&prefix) && error.contains(expected)),
                "{expected}: {errors:#?}"
            );
        }
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
    }

    #[test]
    fn certificate_refused_by_peers_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let samples =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("../macula-transport/src/credential/samples");
        for sample in ["node.pem", "ed25519.key", "authority.pem", "list.pem"] {
            fs::copy(samples.join(sample), dir.path().join(sample)).unwrap();
        }
        let file = dir.path().join("node.toml");
        let text = |authority: &str| {
            let certificate = "[quic]\ncert_file = \"node.pem\"\nkey_file = \"ed25519.key\"\n";
            format!("{certificate}{authority}[node]\ndata_dir = \"data\"\n")
        };
        assert_eq!(findings(&file, &text("ca_file = \"authority.pem\"\n")), (vec![], vec![]));
        for (authority, blamed, expected) in [
            ("ca_file = \"node.pem\"\n", ":4: `quic.ca_file`", "`Authority` signed it"),
            (
                "ca_file = \"authority.pem\"\ncrl_file = \"list.pem\"\n",
                ":2: `quic.cert_file`",
                "it is revoked",
            ),
        ] {
            let (errors, _) = findings(&file, &text(authority));
            let why = format!("peers refuse this node's certificate: {expected}");
            assert!(
                errors.len() == 1 && errors[0].contains(blamed) && errors[0].contains(&why),
                "{errors:?}"
            );
        }
        // A missing file must not also be reported as a refused certificate.
        let (errors, _) = findings(&file, &text("ca_file = \"none.pem\"\n"));
        assert!(errors.len() == 1 && errors[0].contains("(os error 2)"), "{errors:?}");
    }

    #[test]
    fn security_settings_without_effect_are_reported() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("node.toml");
        let samples =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("../macula-transport/src/credential/samples");
        let sample = |name: &str| fs::read_to_string(samples.join(name)).unwrap();
        for name in ["server.pem", "server.key", "ec.key", "node.pem", "ed25519.key"] {
            fs::write(dir.path().join(name), sample(name)).unwrap();
        }
        fs::write(dir.path().join("with-list.pem"), sample("authority.pem") + &sample("list.pem")).unwrap();
        let check = |text: &str| findings(&file, &format!("[node]\ndata_dir = 'data'\n{text}\n"));
        let certified = "[quic]\ncert_file = 'node.pem'\nkey_file = 'ed25519.key'";
        for (text, key, cause) in [
            (
                "[gateway]\ncert_file = 'server.pem'\nkey_file = 'ec.key'",
                "gateway.key_file",
                "does not match",
            ),
            ("[admin]\nhttps_cert_file = 'server.pem'", "admin.https_cert_file", "expected a private key"),
            ("[gateway]\nclient_ca_file = 'server.key'", "gateway.client_ca_file", "expected a certificate"),
            (
                "[gateway]\nclient_ca_file = 'with-list.pem'\nclient_crl_file = 'server.pem'",
                "gateway.client_crl_file",
                "expected a revocation list",
            ),
            ("[security]\npassphrase_file = 'missing'", "security.passphrase_file", "(os error 2)"),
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
    fn missing_key_warns_and_existing_key_is_validated() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("node.toml");
        let text = "[node]\ndata_dir = \"data\"\n[quic]\nkey_file = \"node.key\"\n";
        let (errors, warnings) = findings(&file, text);
        assert_eq!(errors, [""; 0]);
        assert!(warnings.iter().any(|warning| warning.contains("new identity")), "{warnings:?}");
        let (errors, warnings) = findings(&file, &format!("{text}keep_alive = \"soon\"\n"));
        assert_eq!((errors.len(), warnings), (1, vec![]), "the warning is omitted while there are errors");
        let key = dir.path().join("node.key");
        fs::write(&key, Identity::generate().key_pem()).unwrap();
        assert_eq!(findings(&file, text), (vec![], vec![]));
        fs::write(&key, "rubbish").unwrap();
        let (errors, _) = findings(&file, text);
        assert!(errors.len() == 1 && errors[0].contains(":4: `quic.key_file` is"), "{errors:?}");
    }
}

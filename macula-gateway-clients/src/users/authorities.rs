//! Authentication by client certificate. The subject's common name is the user name.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use macula::config::GatewaySection;
use macula::config::tls_files::ClientAuthorities;
use macula::data_dir::file::digest;
use macula::mesh::{subject_name, version_one_key};
use parking_lot::Mutex;
use rustls::CertificateError;
use rustls::pki_types::{CertificateDer, UnixTime};
use tokio::time::Instant;

use super::stamp::FileStamp;
use crate::clock;
use crate::error::CertificateRejection;

/// Minimum interval between log lines about rejected certificates.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The CAs from `gateway.client_ca_file` that are trusted to sign client certificates, and their revocation
/// lists.
#[derive(Default)]
pub struct Authorities {
    read: Mutex<LoadedFiles>,
    /// Time of the last log line about a rejected certificate.
    last_logged: Mutex<Option<Instant>>,
}

#[derive(Default)]
struct LoadedFiles {
    ca_file: WatchedFile,
    crl_file: WatchedFile,
    trusted: Option<Arc<ClientAuthorities>>,
    /// Incremented whenever the files are loaded.
    generation: u64,
    /// The error from the last load. No client signs in by certificate while it is set.
    error: Option<String>,
    /// The problems that have been logged and still exist.
    troubles: Vec<String>,
}

/// The state of an optional file when it was last checked.
#[derive(Default)]
struct WatchedFile {
    stamp: Option<FileStamp>,
    digest: Option<u64>,
}

/// The certificate chain that a connected client signed in with.
pub struct ClientChain {
    chain: Arc<[CertificateDer<'static>]>,
    /// The generation of the files that it was last verified against.
    generation: Mutex<u64>,
}

impl Authorities {
    /// Reloads the files if they have changed, and logs new problems.
    pub(super) fn refresh(&self, config: &GatewaySection) {
        let ca_path = config.client_ca_file.as_deref();
        let crl_path = config.client_crl_file.as_deref();
        let mut read = self.read.lock();
        let has_ca_file_changed = read.ca_file.update(ca_path);
        let has_crl_file_changed = read.crl_file.update(crl_path);
        // If only the lists are unusable, as while they are being rewritten, the previous ones keep the open
        // connections valid.
        if has_ca_file_changed {
            read.trusted = None;
        }
        if has_ca_file_changed || has_crl_file_changed {
            read.generation += 1;
            read.error = None;
            match ca_path.map(|path| ClientAuthorities::load(path, crl_path)).transpose() {
                Ok(trusted) => read.trusted = trusted.map(Arc::new),
                Err(error) => {
                    let is_of_ca_file = ca_path == Some(error.path.as_path());
                    let key =
                        if is_of_ca_file { "gateway.client_ca_file" } else { "gateway.client_crl_file" };
                    read.error = Some(format!("`{key}`: {error}; no client certificate is accepted"));
                }
            }
        }
        let troubles = match &read.error {
            Some(error) => vec![error.clone()],
            None => read.trusted.as_ref().map(|trusted| trusted.warnings(now())).unwrap_or_default(),
        };
        for trouble in troubles.iter().filter(|trouble| !read.troubles.contains(trouble)) {
            tracing::warn!("{trouble}");
        }
        read.troubles = troubles;
    }

    /// Returns the CA certificates in DER.
    pub fn certificates(&self) -> Vec<Vec<u8>> {
        let read = self.read.lock();
        let certificates = read.trusted.iter().flat_map(|trusted| trusted.certificates());
        certificates.map(|certificate| certificate.to_vec()).collect()
    }

    /// Returns the error from loading the files, or else the warnings about the revocation lists.
    pub(super) fn troubles(&self) -> Vec<String> {
        self.read.lock().troubles.clone()
    }

    /// Logs a rejected certificate, at most once a minute.
    pub fn log_rejection(&self, from: IpAddr, why: CertificateRejection) {
        let mut last_logged = self.last_logged.lock();
        if last_logged.is_none_or(|last_logged| last_logged.elapsed() >= LOG_INTERVAL) {
            *last_logged = Some(Instant::now());
            tracing::warn!(%from, %why, "rejected a client certificate; further rejections are not logged for a minute");
        }
    }

    /// Verifies a client's chain and returns its user, or `None` if the chain is empty or no CA is
    /// configured.
    pub fn sign_in(
        &self,
        chain: &Arc<[CertificateDer<'static>]>,
    ) -> Result<Option<(String, ClientChain)>, CertificateRejection> {
        let generation = Mutex::new(self.read.lock().generation);
        let Some(user) = self.user(chain)? else { return Ok(None) };
        if self.read.lock().error.is_some() {
            return Err(CertificateRejection::RevocationUnknown);
        }
        Ok(Some((user, ClientChain { chain: chain.clone(), generation })))
    }

    /// Returns whether a client's chain is still trusted. It is only reverified after the files change.
    pub fn still_trusts(&self, client: &ClientChain) -> bool {
        let current = self.read.lock().generation;
        let mut generation = client.generation.lock();
        if *generation != current {
            if !matches!(self.user(&client.chain), Ok(Some(_))) {
                return false;
            }
            *generation = current;
        }
        true
    }

    fn user(&self, chain: &[CertificateDer<'_>]) -> Result<Option<String>, CertificateRejection> {
        let trusted = self.read.lock().trusted.clone();
        let Some(((own, others), trusted)) = chain.split_first().zip(trusted) else { return Ok(None) };
        if version_one_key(own).is_some() {
            return Err(CertificateRejection::VersionOne);
        }
        trusted.verify(own, others, now()).map_err(|error| rejection(&error))?;
        subject_name(own).map(Some).ok_or(CertificateRejection::NoCommonName)
    }
}

impl WatchedFile {
    /// Records the current state of the file at `path`, and returns whether its content has changed.
    fn update(&mut self, path: Option<&Path>) -> bool {
        let stamp = path.map(FileStamp::of);
        let current = path.and_then(digest);
        let has_changed = if current.is_some() {
            current != self.digest
        } else if self.digest.is_some() {
            // If an unchanged file cannot be opened, the process is out of file descriptors. That must not
            // revoke any client.
            stamp != self.stamp
        } else {
            // A pipe never has a digest, and can be read only once.
            path != self.stamp.as_ref().map(|stamp| stamp.path.as_path())
        };
        if has_changed {
            self.digest = current;
        }
        self.stamp = stamp;
        has_changed
    }
}

fn now() -> UnixTime {
    UnixTime::since_unix_epoch(clock::unix())
}

fn rejection(error: &CertificateError) -> CertificateRejection {
    match error {
        CertificateError::Expired => CertificateRejection::Expired,
        CertificateError::NotValidYet => CertificateRejection::NotYetValid,
        CertificateError::UnknownIssuer => CertificateRejection::UnknownIssuer,
        CertificateError::Revoked => CertificateRejection::Revoked,
        CertificateError::InvalidPurpose => CertificateRejection::Purpose,
        _ => CertificateRejection::Unreadable,
    }
}

//! Authentication by client certificate. The subject's common name is the user name.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use macula::config::tls_files;
use macula::data_dir::file::digest;
use macula::mesh::{subject_name, version_one_key};
use parking_lot::Mutex;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::{CertificateError, Error, RootCertStore};
use tokio::time::Instant;

use super::FileStamp;
use crate::clock;
use crate::error::CertificateRejection;

/// Minimum interval between log lines about rejected certificates.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The CAs from `gateway.client_ca_file` that are trusted to sign client certificates.
#[derive(Default)]
pub(crate) struct Authorities {
    read: Mutex<LoadedBundle>,
    /// Time of the last log line about a rejected certificate.
    last_logged: Mutex<Option<Instant>>,
}

#[derive(Default)]
struct LoadedBundle {
    /// The file's path and a digest of its contents.
    source: Option<(PathBuf, Option<u64>)>,
    stamp: Option<FileStamp>,
    certificates: Arc<[Vec<u8>]>,
    verifier: Option<Arc<dyn ClientCertVerifier>>,
    trouble: Option<String>,
}

/// The certificate chain that a connected client signed in with.
pub(crate) struct ClientChain {
    chain: Arc<[CertificateDer<'static>]>,
    /// The bundle of authorities that it was last verified against.
    verified_with: Mutex<Arc<[Vec<u8>]>>,
}

impl Authorities {
    /// Reloads the file if it has changed. No certificate is accepted while the file is invalid.
    pub(super) fn refresh(&self, file: Option<&PathBuf>) {
        let source = file.map(|path| (path.clone(), digest(path)));
        let stamp = file.map(|path| FileStamp::of(path));
        let mut read = self.read.lock();
        // If an unchanged file cannot be opened, the process is out of file descriptors. That must not revoke
        // any client.
        let is_out_of_reach = matches!(source, Some((_, None))) && read.stamp == stamp;
        if read.source == source || is_out_of_reach {
            read.stamp = stamp;
            return;
        }
        *read = match file.map(|path| authorities(path)) {
            None => LoadedBundle::default(),
            Some(Ok((certificates, verifier))) => {
                LoadedBundle { certificates, verifier: Some(verifier), ..LoadedBundle::default() }
            }
            Some(Err(cause)) => {
                let trouble = format!("`gateway.client_ca_file`: {cause}; no client certificate is accepted");
                tracing::warn!("{trouble}");
                LoadedBundle { trouble: Some(trouble), ..LoadedBundle::default() }
            }
        };
        read.source = source;
        read.stamp = stamp;
    }

    /// Returns the CA certificates in DER. The same `Arc` is returned until the file changes.
    pub(crate) fn certificates(&self) -> Arc<[Vec<u8>]> {
        self.read.lock().certificates.clone()
    }

    /// Returns the error from loading the file, if any.
    pub(super) fn trouble(&self) -> Option<String> {
        self.read.lock().trouble.clone()
    }

    /// Logs a rejected certificate, at most once a minute.
    pub(crate) fn log_rejection(&self, from: IpAddr, why: CertificateRejection) {
        let mut last_logged = self.last_logged.lock();
        if last_logged.is_none_or(|last_logged| last_logged.elapsed() >= LOG_INTERVAL) {
            *last_logged = Some(Instant::now());
            tracing::warn!(%from, %why, "rejected a client certificate; further rejections are not logged for a minute");
        }
    }

    /// Verifies a client's chain and returns its user, or `None` if the chain is empty or no CA is
    /// configured.
    pub(crate) fn sign_in(
        &self,
        chain: &Arc<[CertificateDer<'static>]>,
    ) -> Result<Option<(String, ClientChain)>, CertificateRejection> {
        let verified_with = Mutex::new(self.certificates());
        Ok(self.user(chain)?.map(|user| (user, ClientChain { chain: chain.clone(), verified_with })))
    }

    /// Returns whether a client's chain is still trusted. It is only reverified after the CA file changes.
    pub(crate) fn still_trusts(&self, client: &ClientChain) -> bool {
        let current = self.certificates();
        let mut verified_with = client.verified_with.lock();
        if !Arc::ptr_eq(&verified_with, &current) {
            if !matches!(self.user(&client.chain), Ok(Some(_))) {
                return false;
            }
            *verified_with = current;
        }
        true
    }

    fn user(&self, chain: &[CertificateDer<'_>]) -> Result<Option<String>, CertificateRejection> {
        let verifier = self.read.lock().verifier.clone();
        let Some(((own, others), verifier)) = chain.split_first().zip(verifier) else { return Ok(None) };
        if version_one_key(own).is_some() {
            return Err(CertificateRejection::VersionOne);
        }
        verifier
            .verify_client_cert(own, others, UnixTime::since_unix_epoch(clock::unix()))
            .map_err(|error| rejection(&error))?;
        subject_name(own).map(Some).ok_or(CertificateRejection::NoCommonName)
    }
}

fn rejection(error: &Error) -> CertificateRejection {
    use CertificateError::{
        Expired, ExpiredContext, InvalidPurpose, InvalidPurposeContext, NotValidYet, NotValidYetContext,
        UnknownIssuer,
    };
    match error {
        Error::InvalidCertificate(Expired | ExpiredContext { .. }) => CertificateRejection::Expired,
        Error::InvalidCertificate(NotValidYet | NotValidYetContext { .. }) => {
            CertificateRejection::NotYetValid
        }
        Error::InvalidCertificate(UnknownIssuer) => CertificateRejection::UnknownIssuer,
        Error::InvalidCertificate(InvalidPurpose | InvalidPurposeContext { .. }) => {
            CertificateRejection::Purpose
        }
        _ => CertificateRejection::Unreadable,
    }
}

/// The certificates of a CA file and a verifier that trusts them.
type TrustAnchors = (Arc<[Vec<u8>]>, Arc<dyn ClientCertVerifier>);

fn authorities(path: &Path) -> Result<TrustAnchors, String> {
    let failed = |error: &dyn std::fmt::Display| format!("{}: {error}", path.display());
    let found = tls_files::authorities(path).map_err(|error| error.to_string())?;
    let mut roots = RootCertStore::empty();
    for certificate in &found {
        roots.add(certificate.clone()).map_err(|error| failed(&error))?;
    }
    let verifier =
        WebPkiClientVerifier::builder_with_provider(roots.into(), default_provider().into()).build();
    let verifier = verifier.map_err(|error| failed(&error))?;
    Ok((found.iter().map(|certificate| certificate.to_vec()).collect(), verifier))
}

//! Clients that show a certificate: its common name is the user, who needs no password.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use macula::file::digest;
use macula::mesh::{subject_name, version_one_key};
use macula::tls_files;
use parking_lot::Mutex;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::{CertificateError, Error, RootCertStore};

use super::Stamp;
use crate::error::Unfit;

/// How often the log tells of certificates that do not count.
const COMPLAINT_EVERY: Duration = Duration::from_secs(60);

/// Whose certificates count: those that `gateway.client_ca_file` names.
#[derive(Default)]
pub(crate) struct Authorities {
    read: Mutex<Read>,
    /// When the log last told of a certificate that does not count.
    told: Mutex<Option<Instant>>,
}

#[derive(Default)]
struct Read {
    /// The file, and the digest of its content.
    source: Option<(PathBuf, Option<u64>)>,
    stamp: Option<Stamp>,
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
    /// Reads the file again if it has changed. While it cannot be used, no certificate counts.
    pub(super) fn follow(&self, file: Option<&PathBuf>) {
        let source = file.map(|path| (path.clone(), digest(path)));
        let stamp = file.map(|path| Stamp::of(path));
        let mut read = self.read.lock();
        // An untouched file that cannot be opened means that the process is out of descriptors. That must not revoke any client.
        let is_out_of_reach = matches!(source, Some((_, None))) && read.stamp == stamp;
        if read.source == source || is_out_of_reach {
            read.stamp = stamp;
            return;
        }
        *read = match file.map(|path| authorities(path)) {
            None => Read::default(),
            Some(Ok((certificates, verifier))) => {
                Read { certificates, verifier: Some(verifier), ..Read::default() }
            }
            Some(Err(cause)) => {
                let trouble = format!("`gateway.client_ca_file`: {cause}; no client certificate is accepted");
                tracing::warn!("{trouble}");
                Read { trouble: Some(trouble), ..Read::default() }
            }
        };
        read.source = source;
        read.stamp = stamp;
    }

    /// In DER. They are the same object until the file changes.
    pub(crate) fn certificates(&self) -> Arc<[Vec<u8>]> {
        self.read.lock().certificates.clone()
    }

    /// What is wrong with the file.
    pub(super) fn trouble(&self) -> Option<String> {
        self.read.lock().trouble.clone()
    }

    /// Logs why a client's certificate does not count, once in a minute.
    pub(crate) fn complain(&self, from: IpAddr, why: Unfit) {
        let mut told = self.told.lock();
        if told.is_none_or(|told| told.elapsed() >= COMPLAINT_EVERY) {
            *told = Some(Instant::now());
            tracing::warn!(%from, %why, "a client's certificate does not count; others are not logged for a minute");
        }
    }

    /// Verifies a client's chain and returns its user. Returns `None` if the chain is empty or no authority is configured.
    pub(crate) fn sign_in(
        &self,
        chain: &Arc<[CertificateDer<'static>]>,
    ) -> Result<Option<(String, ClientChain)>, Unfit> {
        let verified_with = Mutex::new(self.certificates());
        Ok(self.user(chain)?.map(|user| (user, ClientChain { chain: chain.clone(), verified_with })))
    }

    /// Returns whether a client's chain is still trusted. It is verified again only after the file has changed.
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

    fn user(&self, chain: &[CertificateDer<'_>]) -> Result<Option<String>, Unfit> {
        let verifier = self.read.lock().verifier.clone();
        let Some(((own, others), verifier)) = chain.split_first().zip(verifier) else { return Ok(None) };
        if version_one_key(own).is_some() {
            return Err(Unfit::VersionOne);
        }
        verifier.verify_client_cert(own, others, UnixTime::now()).map_err(|error| unfit(&error))?;
        subject_name(own).map(Some).ok_or(Unfit::Nameless)
    }
}

fn unfit(error: &Error) -> Unfit {
    use CertificateError::{
        Expired, ExpiredContext, InvalidPurpose, InvalidPurposeContext, NotValidYet, NotValidYetContext,
        UnknownIssuer,
    };
    match error {
        Error::InvalidCertificate(Expired | ExpiredContext { .. }) => Unfit::Expired,
        Error::InvalidCertificate(NotValidYet | NotValidYetContext { .. }) => Unfit::TooEarly,
        Error::InvalidCertificate(UnknownIssuer) => Unfit::Stranger,
        Error::InvalidCertificate(InvalidPurpose | InvalidPurposeContext { .. }) => Unfit::Purpose,
        _ => Unfit::Unreadable,
    }
}

/// What is in a file: the certificates, and who judges by them.
type Found = (Arc<[Vec<u8>]>, Arc<dyn ClientCertVerifier>);

fn authorities(path: &Path) -> Result<Found, String> {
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

//! Converts a listener's certificate to a file with its whole chain.
//!
//! If `certfile` holds a single certificate, mosquitto adds the intermediate CAs from `cafile` and `capath`. The
//! gateway presents only the content of `gateway.cert_file`.

use std::path::PathBuf;

use macula::config::tls_files;

use super::authorities::Authorities;
use super::conversion::Conversion;
use super::directive::{Directive, LineError};
use crate::error::CliError;

/// The names under which certbot and acme.sh store a certificate together with its intermediate CAs.
const FULL_CHAIN_NAMES: [&str; 2] = ["fullchain.pem", "fullchain.cer"];

/// The server certificate of a TLS listener.
pub(super) struct Certificate {
    /// The `certfile` line.
    directive: Directive,
    file: PathBuf,
    pub(super) key_file: PathBuf,
}

impl Certificate {
    pub(super) fn new(certfile: Directive, keyfile: &Directive) -> Result<Self, LineError> {
        let file = certfile.path()?;
        let key_file = keyfile.path()?;
        // Mosquitto accepts some keys that the gateway does not. Neither starts without any certificate.
        if tls_files::certificates(&file).is_ok() {
            tls_files::certified_key(&file, &key_file)
                .map_err(|error| keyfile.invalid(format!("is unusable: {error}")))?;
        }
        Ok(Self { directive: certfile, file, key_file })
    }

    pub(super) fn has_same_files(&self, other: &Self) -> bool {
        self.file == other.file && self.key_file == other.key_file
    }

    /// Returns a file with the chain that mosquitto presents. Prefers an existing one, which renewals update.
    pub(super) fn chain_file(
        &self,
        authorities: &[&Authorities],
        conversion: &mut Conversion,
    ) -> Result<PathBuf, CliError> {
        // The validation of the new configuration reports an unusable file.
        let own = tls_files::certificates(&self.file).unwrap_or_default();
        let [leaf] = own.as_slice() else { return Ok(self.file.clone()) };
        let mut candidates = Vec::new();
        for source in authorities {
            for file in source.files()? {
                match tls_files::certificates(&file) {
                    Ok(certificates) => candidates.extend(certificates),
                    Err(error) => {
                        conversion.note(&self.directive, format!("its chain may be incomplete: {error}"));
                    }
                }
            }
        }
        let intermediates = tls_files::intermediates(leaf, &candidates);
        if intermediates.is_empty() {
            return Ok(self.file.clone());
        }

        for name in FULL_CHAIN_NAMES {
            let sibling = self.file.with_file_name(name);
            if tls_files::certificates(&sibling).is_ok_and(|chain| chain.len() > 1 && chain[0] == *leaf) {
                let consequence = format!(
                    "it lacks the intermediate CAs, so the node presents {}. Renewals must update that file too",
                    sibling.display()
                );
                conversion.note(&self.directive, consequence);
                return Ok(sibling);
            }
        }
        let chain = tls_files::certificates_pem(&[own, intermediates].concat());
        let copy = conversion.add_file("server-chain.pem", chain, false);
        let consequence = format!(
            "it lacks the intermediate CAs, so the node presents a copy that has them. At each renewal, write \
             the new certificate and its intermediate CAs to {}",
            copy.display()
        );
        conversion.note(&self.directive, consequence);
        Ok(copy)
    }
}

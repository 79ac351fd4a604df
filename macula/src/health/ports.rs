//! Whether clients accept the certificates that ports of this node show.

use std::path::Path;

use macula_transport::file::is_pipe;
use macula_transport::{dates_warning, tls_files};

use super::HealthCheck;
use crate::Node;

const PORT_CERTIFICATE: &str = "port_certificate";

impl Node {
    /// One for each configured certificate that is in use.
    pub(super) fn port_certificates(&self) -> Vec<HealthCheck> {
        let config = self.config();
        let admin = &config.admin;
        let gateway = &config.gateway;
        let has_doors = self.doors().is_some_and(|doors| !doors.open().is_empty());
        let is_shared = has_doors && gateway.cert_file.is_none();
        let mut checks = Vec::new();
        if let Some(chain) = admin.https_cert_file.as_deref().filter(|_| admin.http.is_some() || is_shared) {
            checks.push(check("admin.https_cert_file", chain, admin.https_key_file.as_deref()));
        }
        if let Some(chain) = gateway.cert_file.as_deref().filter(|_| has_doors) {
            checks.push(check("gateway.cert_file", chain, gateway.key_file.as_deref()));
        }
        checks
    }
}

fn check(setting: &str, chain: &Path, key: Option<&Path>) -> HealthCheck {
    let key = key.unwrap_or(chain);
    if !is_pipe(chain)
        && !is_pipe(key)
        && let Err(error) = tls_files::certified_key(chain, key)
    {
        let fix = "correct the files, which are read again when they change";
        return HealthCheck::warning(
            PORT_CERTIFICATE,
            format!("that of `{setting}` cannot be used: {error}"),
            fix,
        );
    }
    match dates_warning(chain) {
        None => HealthCheck::ok(PORT_CERTIFICATE, format!("that of `{setting}` is in date")),
        Some(why) => {
            let fix = "put a new one into the file, which is read again when it changes";
            HealthCheck::warning(PORT_CERTIFICATE, format!("that of `{setting}`: {why}"), fix)
        }
    }
}
